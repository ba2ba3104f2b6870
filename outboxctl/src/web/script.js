// Keeps the page up to date. The server sends its content again whenever it has changed.

const content = document.getElementById("content");
const connection = document.getElementById("connection");
let changes;

function listen() {
  if (document.hidden) {
    changes?.close();
    changes = undefined;
  } else if (!changes) {
    changes = new EventSource(location.href);
    changes.onopen = () => (connection.hidden = true);
    changes.onerror = () => (connection.hidden = false);
    changes.onmessage = ({ data }) => show(JSON.parse(data));
  }
}

function show(html) {
  const fresh = content.cloneNode(false);
  fresh.append(...new DOMParser().parseFromString("<body>" + html, "text/html").body.childNodes);
  update(content, fresh);
}

// Changes only what differs, so that focus, selection and open details stay.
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
}

// Remembers the operator's name in this tab.
for (const input of document.querySelectorAll("[data-remember]")) {
  input.value = sessionStorage.getItem(input.name) ?? input.value;
  input.form.addEventListener("submit", () => sessionStorage.setItem(input.name, input.value));
}
