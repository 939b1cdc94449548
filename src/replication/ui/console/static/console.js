// Live updates. Without this script the page still works, but shows the state at the time it was loaded.
"use strict";

// The offset to the server's clock, because device clocks are often wrong.
let ahead = 0;

function countDown() {
  for (const time of document.querySelectorAll("time[data-until]")) {
    const seconds = Math.max(0, Math.floor((time.dataset.until - Date.now() - ahead) / 1000));
    const units = [[Math.floor(seconds / 86400), "d"], [Math.floor(seconds / 3600) % 24, "h"],
                   [Math.floor(seconds / 60) % 60, "min"], [seconds % 60, "s"]];
    const first = Math.max(0, units.findIndex(([count]) => count > 0));
    const shown = units.slice(first, first + 2).filter(([count], place) => count > 0 || place === 0);
    time.textContent = seconds ? shown.map((unit) => unit.join(" ")).join(" ") : "0 s";
  }
}

function readClock(page) {
  ahead = page.querySelector("main").dataset.now - Date.now();
}

// Replace the parts of the page that changed, keeping typed text and the focus.
function show(text) {
  const fresh = new DOMParser().parseFromString(text, "text/html");
  const focused = document.activeElement?.id;
  readClock(fresh);
  document.title = fresh.title;
  for (const field of fresh.querySelectorAll("textarea")) {
    const typed = document.getElementById(field.id);
    if (typed) field.value = typed.value;
  }
  for (const part of fresh.querySelectorAll("[data-part]")) {
    const old = document.querySelector(`[data-part="${part.dataset.part}"]`);
    if (old && old.outerHTML !== part.outerHTML) old.replaceWith(part);
  }
  if (focused && document.activeElement?.id !== focused) document.getElementById(focused)?.focus();
  countDown();
}

// Browsers allow only six connections per host, so hidden pages close their event stream.
let line = null;
function listen() {
  line?.close();
  line = null;
  if (document.hidden || !document.querySelector("main [data-part]")) return;
  line = new EventSource(`${document.getElementById("home-link").href}live?page=${encodeURIComponent(location.pathname)}`);
  line.onmessage = (event) => show(event.data);
  line.onopen = () => { document.getElementById("lost").hidden = true; };
  line.onerror = () => { document.getElementById("lost").hidden = false; };
}

// A confirmation dialog opens with Cancel in focus. `autofocus` would also take effect when the page loads.
document.addEventListener("toggle", (event) => {
  if (event.newState === "open") event.target.querySelector("[popovertargetaction=hide]")?.focus({ preventScroll: true });
}, true);

const signInForm = document.getElementById("sign-in-form");
if (signInForm) {
  signInForm.submit();
} else {
  readClock(document);
  countDown();
  setInterval(countDown, 1000);
  document.addEventListener("visibilitychange", listen);
  listen();
}
