// Keeps the page as the record is. Without this script it shows what was so when it was loaded, and works all the same.
"use strict";

// The server's clock counts: those of approvers's devices are often wrong.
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

// Put in the parts that have changed. What somebody has typed stays, and so does the focus.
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

// A browser keeps only six lines to one host: pages that nobody sees give theirs back.
let line = null;
function listen() {
  line?.close();
  line = null;
  if (document.hidden || !document.querySelector("main [data-part]")) return;
  line = new EventSource(`${document.getElementById("node_dir").href}live?page=${encodeURIComponent(location.pathname)}`);
  line.onmessage = (event) => show(event.data);
  line.onopen = () => { document.getElementById("lost").hidden = true; };
  line.onerror = () => { document.getElementById("lost").hidden = false; };
}

// A question opens with the harmless answer in focus. Not by `autofocus`, which also competes when a page is loaded.
document.addEventListener("toggle", (event) => {
  if (event.newState === "open") event.target.querySelector("[popovertargetaction=hide]")?.focus();
}, true);

const door = document.getElementById("door");
if (door) {
  door.submit();
} else {
  readClock(document);
  countDown();
  setInterval(countDown, 1000);
  document.addEventListener("visibilitychange", listen);
  listen();
}
