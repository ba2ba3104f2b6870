// Keeps the page up to date. The server sends its content again whenever it has changed.

const content = document.getElementById("content");
const connection = document.getElementById("connection");
const paused = document.getElementById("paused");
let changes;
// The newest content that the page does not show yet.
let pending;

function listen() {
  if (document.hidden) {
    changes?.close();
    changes = undefined;
  } else if (!changes) {
    changes = new EventSource(location.href);
    changes.onopen = () => (connection.hidden = true);
    changes.onerror = () => {
      connection.hidden = false;
      // A browser reconnects by itself, but gives up after a response such as a proxy's 502.
      if (changes.readyState === EventSource.CLOSED) {
        changes = undefined;
        setTimeout(listen, 3000);
      }
    };
    changes.onmessage = ({ data }) => {
      pending = JSON.parse(data);
      showPending();
    };
  }
}

// `update` matches rows by their position, so each new event moves every id down by a row. You would
// then copy or open another event than you meant to. So an update waits while you might do either.
function showPending() {
  if (pending === undefined) return;
  const isInUse = !getSelection().isCollapsed || content.querySelector("table:hover a") !== null;
  paused.hidden = !isInUse;
  if (isInUse) return;
  show(pending);
  pending = undefined;
}

function show(html) {
  const fresh = content.cloneNode(false);
  fresh.append(...new DOMParser().parseFromString("<body>" + html, "text/html").body.childNodes);
  update(content, fresh);
}

// Changes only what differs, so that focus and open details stay.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName || old.id !== fresh.id) return old.replaceWith(fresh);
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const children = [...fresh.childNodes];
  while (old.childNodes.length > children.length) old.lastChild.remove();
  children.forEach((child, index) => {
    const place = old.childNodes[index];
    if (place) update(place, child);
    else old.append(child);
  });
}

if ("live" in content.dataset) {
  document.addEventListener("visibilitychange", listen);
  listen();
  setInterval(showPending, 200);
}

// Remembers the operator's name in this tab.
for (const input of document.querySelectorAll("[data-remember]")) {
  input.value = sessionStorage.getItem(input.name) ?? input.value;
  input.form.addEventListener("submit", () => sessionStorage.setItem(input.name, input.value));
}
