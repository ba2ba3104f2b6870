// Sends a form without leaving the page. The page shows the effect by itself.
document.addEventListener("submit", (event) => {
  const { target: form, submitter: button } = event;
  if (form.method !== "post") return;
  event.preventDefault();
  // Selected text pauses the updates, and a click on a button leaves it selected.
  getSelection().removeAllRanges();
  if (button.ariaBusy === "true") return;
  // A switch answers at once. The next update of the page brings its real state.
  if (button.ariaBusy === "false") button.ariaBusy = "true";
  const body = new URLSearchParams(new FormData(form, button));
  fetch(form.action, { method: "POST", body, redirect: "manual" }).catch(() => {
    if (button.ariaBusy === "true") button.ariaBusy = "false";
  });
});
