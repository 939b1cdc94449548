// The Inbox without page loads: its links, forms and keyboard shortcuts. It builds on console.js and device.js.
// A key only ever presses a button of the displayed proposal or calls, and only if a click could press that button too.
"use strict";

const VOTE_TIMEOUT_MS = 120000;
const TYPING_MS = 2000;

const inbox = document.getElementById("inbox");
const useShortcuts = document.getElementById("use-shortcuts");
const displayedCalls = () => inbox.querySelector(".case")?.dataset.calls.split(" ") ?? [];

let selected = new Set(); // The checkboxes cannot hold this state, because an update recreates a row that has moved.
let requestedRow = ""; // The row whose call is loading, from which j and k continue.
let isVoting = false;
let typingUntil = 0;

function showSelection() {
  const boxes = [...inbox.querySelectorAll("#rows [name=call]")];
  for (const box of boxes) box.checked = selected.has(box.value);
  selected = new Set(boxes.filter((box) => box.checked).map((box) => box.value));
}

// Display the Inbox that `request` returns. Until it arrives, nothing can be decided. The newest request wins.
async function load(request, advice = "") {
  const own = ++pageVersion;
  const alarm = document.getElementById("unsigned");
  inbox.ariaBusy = "true";
  let fresh, problem;
  try {
    fresh = await readPage(await request());
    if (!fresh.getElementById("inbox")) problem = fresh.getElementById("problem")?.textContent ?? "Reload the page.";
  } catch (error) {
    problem = error.name === "Error" ? error.message : `The console did not respond. ${advice}`;
  }
  if (own !== pageVersion) return false;
  inbox.ariaBusy = null;
  requestedRow = "";
  alarm.hidden = !problem;
  alarm.lastChild.textContent = problem ?? "";
  scrollTo(0, 0);
  if (problem) return false;
  document.getElementById("voted").replaceChildren(...fresh.getElementById("voted").childNodes);
  show(fresh, true);
  if (displayedCalls().length > 1) selected = new Set(displayedCalls());
  showSelection();
  inbox.querySelector("#rows [aria-current]")?.scrollIntoView({ block: "nearest" });
  if (!document.activeElement.closest("#filters")) inbox.querySelector(".case, #empty").focus({ preventScroll: true });
  return true;
}

async function visit(url) {
  if (isVoting) return; // The result of a vote must not be lost.
  const wasOpened = inbox.matches(".opened");
  if (!await load(() => fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) }))) return;
  // The browser's Back button leads from a call to the list, and not through every call.
  if (!wasOpened && inbox.matches(".opened")) history.pushState(null, "", url);
  else history.replaceState(null, "", url);
}

async function vote(form, button) {
  if (inbox.ariaBusy) return;
  isVoting = true;
  const body = new URLSearchParams(new FormData(form, button));
  button.closest("[popover]")?.hidePopover();
  const isShown = await load(async () => {
    if (form.dataset.approval) body.set("signed", await signedVotes(form, button));
    return fetch(form.action, { method: "POST", body, signal: AbortSignal.timeout(VOTE_TIMEOUT_MS) });
  }, "Your vote may still take effect. It is safe to repeat.");
  isVoting = false;
  if (isShown) history.replaceState(null, "", inbox.dataset.source);
}

inbox.addEventListener("submit", (event) => {
  const form = event.target;
  if (!form.matches("#decide, #filters, #rows")) return;
  event.preventDefault();
  if (form.id === "decide") vote(form, event.submitter);
  else visit(`${form.action}?${new URLSearchParams(new FormData(form))}`);
});
inbox.addEventListener("click", (event) => {
  const link = event.target.closest("a[data-show]");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  requestedRow = link.id;
  visit(link.href);
});
inbox.addEventListener("change", ({ target }) => {
  if (target.closest("#filters")) target.form.requestSubmit();
  if (target.name !== "call") return;
  selected[target.checked ? "add" : "delete"](target.value);
  if (displayedCalls().length > 1) reviewSelection(); // or the buttons would still cover a deselected call
});
inbox.addEventListener("reset", () => selected.clear());
document.addEventListener("updated", showSelection);
addEventListener("popstate", () => location.hash || location.reload());

function move(step) {
  const rows = [...inbox.querySelectorAll("#rows li a[data-show]")];
  const current = rows.findIndex((row) => row.id === (requestedRow || displayedCalls()[0]));
  const firstCall = rows.find((row) => row.closest("[id^=group-]"));
  (current < 0 ? firstCall ?? rows[0] : rows[current + step])?.click();
}

function reviewSelection() {
  if (selected.size) document.getElementById("rows").requestSubmit();
}

function decide(buttonId) {
  // A user who has selected rows may mean those rows, so the key displays them and decides nothing.
  if (selected.size && [...selected].sort().join() !== displayedCalls().sort().join()) return reviewSelection();
  const button = document.getElementById(buttonId);
  if (button?.getClientRects().length && getComputedStyle(button).pointerEvents !== "none") button.click();
}

const SHORTCUTS = {
  j: () => move(1),
  k: () => move(-1),
  a: () => decide("approve"),
  d: () => decide("reject"),
  y: () => inbox.querySelector("#decide :popover-open [name=vote]")?.click(),
  x: () => document.getElementById(`select-${requestedRow || displayedCalls()}`)?.click(),
  s: reviewSelection,
  r: () => {
    typingUntil = performance.now() + TYPING_MS;
    document.getElementById("reason")?.focus();
  },
};

document.addEventListener("keydown", (event) => {
  const isInField = event.target.matches("textarea, select, input:not([type=checkbox])");
  const hasDialog = document.querySelector(":popover-open");
  if (event.key === "Escape") {
    typingUntil = 0;
    if (hasDialog || event.isComposing) return;
    if (isInField) inbox.querySelector(".case")?.focus({ preventScroll: true });
    else document.getElementById("rows")?.reset();
  }
  if (!useShortcuts.checked || event.repeat || event.ctrlKey || event.metaKey || event.altKey || !/^\S$/u.test(event.key)) return;
  // Typing can continue outside a field, for example if the field has disappeared. Its letters are not shortcuts.
  if (isInField || !(event.key in SHORTCUTS) || performance.now() < typingUntil) {
    typingUntil = performance.now() + TYPING_MS;
  } else if (!hasDialog || event.key === "y") {
    event.preventDefault();
    SHORTCUTS[event.key]();
  }
});

// Speech input and tremors can trigger single-key shortcuts, so a user can turn them off (WCAG 2.1.4).
useShortcuts.checked = localStorage.getItem("shortcuts") !== "off";
useShortcuts.addEventListener("change", () => localStorage.setItem("shortcuts", useShortcuts.checked ? "on" : "off"));
document.getElementById("shortcuts").hidden = false;
