// Live updates. Without this script the page still works, but shows the state at the time it was loaded.
"use strict";

// The offset to the server's clock, because device clocks are often wrong.
let ahead = 0;

function countDown() {
  for (const time of document.querySelectorAll("time[data-until]")) {
    const seconds = Math.max(0, Math.floor((time.dataset.until - Date.now() - ahead) / 1000));
    const units = [[Math.floor(seconds / 86400), "d"], [Math.floor(seconds / 3600) % 24, "h"],
                   [Math.floor(seconds / 60) % 60, "min"], [seconds < 60 ? seconds : 0, "s"]];
    const first = Math.max(0, units.findIndex(([count]) => count > 0));
    const shown = units.slice(first, first + 2).filter(([count], place) => count > 0 || place === 0);
    time.textContent = seconds ? shown.map((unit) => unit.join(" ")).join(" ") : "0 s";
  }
}

function readClock(page) {
  ahead = page.querySelector("main").dataset.now - Date.now();
}

// Make `old` equal to `fresh` without replacing what is unchanged, which keeps the focus, typed text, open dialogs and
// expanded details. An element with an ID only ever matches that ID, and a form only matches a form for the same
// purpose. A focused button therefore never becomes the button of another proposal.
function patch(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  if (old.matches("[data-kept]")) return; // The user's own input, which the server's page does not have.
  // The buttons of an open form end only the holds that the user has read. Other ones wait until the user asks for them.
  if (old.matches("details[open] [data-ends]") && fresh.dataset.ends && fresh.dataset.ends !== old.dataset.ends) {
    old.querySelector(".changed").hidden = false;
    return;
  }
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    if (name === "open" || name === "inert" || old.getAttribute(name) === fresh.getAttribute(name)) continue;
    if (fresh.hasAttribute(name)) old.setAttribute(name, fresh.getAttribute(name));
    else old.removeAttribute(name);
  }
  if (old.matches("textarea, select:focus, time[data-until]") && old.hasChildNodes()) return;
  const key = (node) => [node.nodeName, ...["id", "action", "data-record"].map((name) => node.getAttribute?.(name))].join();
  const unused = [...old.childNodes];
  let next = 0;
  for (const child of [...fresh.childNodes]) {
    // Text never skips ahead, because the elements that it passed would be removed.
    const index = child.nodeType === Node.ELEMENT_NODE
      ? unused.findIndex((node, place) => place >= next && key(node) === key(child))
      : unused[next]?.nodeType === child.nodeType ? next : -1;
    if (index < 0) {
      old.insertBefore(child, unused[next] ?? null);
      continue;
    }
    unused.slice(next, index).forEach(discard);
    patch(unused[index], child);
    next = index + 1;
  }
  unused.slice(next).forEach(discard);
}

// A stop's dialog with a typed reason stays until the user closes it. A press then says what has happened meanwhile.
function discard(node) {
  if (!node.querySelector?.(".stop :popover-open [name=reason]")?.value) node.remove();
}

// An agent can withdraw its call, and so move the button of another call under the pointer. A button that has just
// appeared or moved therefore ignores the pointer, and the shortcuts of inbox.js, for a moment.
const SETTLE_MS = 1000;
const settling = new WeakMap();
const placeOf = (button) => `${Math.round(button.getBoundingClientRect().x)} ${Math.round(button.getBoundingClientRect().y)}`;

function show(fresh, isLive) {
  if (document.querySelector("form[aria-busy]")) return;
  // A restore of the only voter reuses proposal IDs, so an update could put another call behind an open dialog.
  const repaired = (page) => page.querySelector("main").dataset.repaired;
  if (fresh && repaired(fresh) !== repaired(document)) return location.replace(location.pathname + location.search);
  const buttons = () => [...document.querySelectorAll("form .buttons")];
  const places = new Map(buttons().map((group) => [group, placeOf(group)]));
  document.getElementById("lost").hidden = isLive;
  if (fresh) {
    readClock(fresh);
    document.title = fresh.title;
    for (const part of fresh.querySelectorAll("[data-live]")) {
      const old = document.getElementById(part.id);
      if (old) patch(old, part);
    }
    countDown();
    document.dispatchEvent(new Event("updated"));
  }
  for (const group of buttons()) {
    if (places.get(group) === placeOf(group)) continue;
    settling.get(group)?.cancel();
    settling.set(group, group.animate({ pointerEvents: ["none", "none"], opacity: [0.6, 1] }, SETTLE_MS));
  }
}

const POLL_MS = 1500;
const TIMEOUT_MS = 20000;

const readPage = async (response) => new DOMParser().parseFromString(await response.text(), "text/html");

// It changes whenever the user asks for other content. A slow update must not bring the earlier content back.
let pageVersion = 0;

async function update() {
  const version = pageVersion;
  if (!document.hidden && !document.querySelector("[aria-busy]")) {
    try {
      const source = document.querySelector("[data-source]")?.dataset.source ?? location.href;
      const response = await fetch(source, { headers: { "x-live-update": "1" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
      const fresh = await readPage(response);
      if (version === pageVersion) show(fresh, response.ok); // An error page also has the alarms about the cluster's health.
    } catch {
      show(null, false); // The next attempt may succeed.
    }
  }
}

async function refresh() {
  const started = Date.now();
  await update();
  // A slow page is refreshed less often, so that open tabs do not overload the nodes.
  setTimeout(refresh, Math.max(POLL_MS, 3 * Math.min(Date.now() - started, POLL_MS * 2)));
}

document.addEventListener("click", (event) => {
  if (!event.target.matches("[data-ends] .changed button")) return;
  delete event.target.closest("[data-ends]").dataset.ends;
  update();
});

// A confirmation dialog opens with Cancel in focus. `autofocus` would also take effect when the page loads.
document.addEventListener("toggle", (event) => {
  if (event.newState !== "open") return;
  event.target.querySelector("[popovertargetaction=hide]")?.focus({ preventScroll: true });
  const reason = event.target.querySelector(".grant [name=reason]");
  if (reason) reason.value ||= document.getElementById("reason").value.replaceAll("\n", " ");
}, true);

const signInForm = document.getElementById("sign-in-form");
if (signInForm) {
  signInForm.submit();
  localStorage.setItem("base", location.pathname.replace(/\/enter$/, "")); // See `proposal_links` in links.py.
} else {
  if (location.hash === "#until") document.querySelector("#until > :only-child")?.click();
  readClock(document);
  countDown();
  setInterval(countDown, 1000);
  if (document.querySelector("main [data-live]:not(#health)")) setTimeout(refresh, POLL_MS);
  // A browser's tabs share one session. Each reloads when another signs out, and when another has signed in again.
  if (location.hash === "#signed-out" && !document.getElementById("sign-out")) localStorage.setItem("signed-out", Date.now());
  if (document.getElementById("sign-out")) localStorage.removeItem("signed-out");
  addEventListener("storage", ({ key }) => {
    if (key === "signed-out" && !location.pathname.endsWith("/enter")) location.replace(location.pathname + location.search);
  });
}
