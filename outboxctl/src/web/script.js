// Keeps the page up to date. The server sends its content again whenever it has changed.

const content = document.getElementById("content");
const connection = document.getElementById("connection");
const paused = document.getElementById("paused");
let changes;
let watchdog;
// The newest content that the page does not show yet.
let pending;

function listen() {
  changes?.close();
  clearTimeout(watchdog);
  if (document.hidden) return;
  changes = new EventSource(location.href);
  changes.onerror = () => (connection.hidden = false);
  changes.addEventListener("alive", hasContact);
  changes.onmessage = ({ data }) => {
    pending = JSON.parse(data);
    showPending();
    hasContact();
  };
  awaitHeartbeat();
}

function hasContact() {
  connection.hidden = true;
  awaitHeartbeat();
}

// A connection that hangs reports no error, and a browser stops reconnecting after a proxy's 502.
// "No problems" would then stay on the page, whatever happens.
function awaitHeartbeat() {
  clearTimeout(watchdog);
  watchdog = setTimeout(() => {
    connection.hidden = false;
    listen();
  }, 10_000);
}

// Each new event moves the rows below it down. You would then copy or open another event than you
// meant to. So an update waits while you might do either, unless it reports a new problem.
function showPending() {
  if (pending === undefined) return;
  const isInUse = !getSelection().isCollapsed || content.querySelector("table:hover a") !== null;
  const mustWait = isInUse && alarms(pending) <= alarms(content.innerHTML);
  paused.hidden = !mustWait;
  if (mustWait) return;
  show(pending);
  pending = undefined;
}

function alarms(html) {
  return html.split(/ role="alert"| class="notice stuck"/).length;
}

function show(html) {
  const fresh = content.cloneNode(false);
  fresh.append(...new DOMParser().parseFromString("<body>" + html, "text/html").body.childNodes);
  update(content, fresh);
}

// Changes only what differs, so that the focus, typed text and open details stay.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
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
  const unused = Map.groupBy(old.childNodes, key);
  const pairs = [...fresh.childNodes].map((child) => [unused.get(key(child))?.shift(), child]);
  for (const node of [...unused.values()].flat()) node.remove();
  // A node that is moved loses the focus, so the new nodes go around those that stay.
  let next = old.firstChild;
  for (const [kept, child] of pairs) {
    if (kept === next) next = next.nextSibling;
    else old.insertBefore(kept ?? child, next);
    if (kept) update(kept, child);
  }
}

// Two nodes with the same key show the same thing. A row is known by its first link or its button's
// form. By its position alone, a focused "Requeue" would pass to another event when a row is added.
function key(node) {
  const own = node.nodeName === "TR" ? node.querySelector("a, [name=of]") : null;
  return [node.nodeName, node.id, own?.href ?? own?.value].join(" ");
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
