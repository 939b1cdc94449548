// This device's Ed25519 key. WebCrypto generates the key and signs with it, and no script can export the private key.
// A form with `data-record` is sent with that record, completed from its fields and signed (`approvers.DeviceSigned`).
"use strict";

function withKeys(mode, ask) {
  return new Promise((resolve, reject) => {
    const opening = indexedDB.open("agent-consensus");
    opening.onupgradeneeded = () => opening.result.createObjectStore("keys");
    opening.onerror = () => reject(opening.error);
    opening.onsuccess = () => {
      const transaction = opening.result.transaction("keys", mode, { durability: "strict" });
      const request = ask(transaction.objectStore("keys"));
      transaction.oncomplete = () => resolve(request.result);
      transaction.onabort = () => reject(transaction.error);
      opening.result.close();
    };
  });
}

const storedKey = () => withKeys("readonly", (keys) => keys.get("device"));

async function enrolledKey() {
  const pair = await storedKey();
  if (!pair) throw new Error("This browser has no key. Use your enrolled browser, or ask an operator to run: acp admin approvers invite.");
  return pair;
}

async function newKey() {
  const pair = await crypto.subtle.generateKey("Ed25519", false, ["sign", "verify"]);
  await withKeys("readwrite", (keys) => keys.put(pair, "device"));
  navigator.storage.persist?.(); // or the browser may evict it
  return pair;
}

// The server writes records in canonical JSON (RFC 8785). Setting their fields keeps the order of the keys, and
// JSON.stringify writes strings and integers as that RFC does.
async function signed(pair, record) {
  const bytes = (text) => new TextEncoder().encode(text);
  const base64 = (buffer) => btoa(String.fromCharCode(...new Uint8Array(buffer)));
  const type = `application/vnd.agent-consensus.${record.type}+json`, payload = JSON.stringify(record);
  const message = bytes(`DSSEv1 ${type.length} ${type} ${bytes(payload).length} ${payload}`);
  const key = base64(await crypto.subtle.exportKey("raw", pair.publicKey));
  const signature = base64(await crypto.subtle.sign("Ed25519", pair.privateKey, message));
  return JSON.stringify({ key, record, signature, type: "devicesigned" });
}

async function post(path, fields, failure) {
  const response = await fetch(path, { method: "POST", body: new URLSearchParams(fields), redirect: "manual" });
  if (response.status < 400) return response;
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  throw new Error(`${failure} ${(page.getElementById("problem") ?? page.body).textContent}`);
}

// Nodes refuse a signed reason that contains a credential, so the console masks it first.
async function masked(reason, failure = "Nothing was signed.") {
  return reason && (await post("/reasons", { reason }, failure)).json();
}

// A grant takes two signatures: the request for its proposal, and the approval of that proposal.
async function approveGrants(form, pair, reason) {
  const requests = [...form.querySelectorAll("[data-request]:checked")].map((box) => JSON.parse(box.dataset.request));
  if (!requests.length) throw new Error("No value is selected, so the call was not allowed. Select a value.");
  // The grant includes the chosen day, as in `parse_end_time`.
  const ends = Number(form.elements.ends_ms?.value ?? form.elements.until.valueAsNumber + 86400000 - 1);
  const submit = async (path, record) =>
    post(path, { signed: await signed(pair, record) }, "The call was not allowed, because a grant failed:");
  for (const request of requests) {
    request.grant.ends_ms = ends;
    request.nonce = crypto.randomUUID();
    const approval = await (await submit("/grant-requests", request)).json();
    if (approval) await submit("/statements", { ...approval, reason, signed_ms: Date.now() });
  }
}

// The console returns the approvals to sign. If no stop is open yet, it first returns a request for one.
async function stopAgent(form) {
  const pair = await enrolledKey(), failure = "The agent may still be running.";
  const ask = async (fields) => (await post(form.action, { key: form.elements.key.value, ...fields }, failure)).json();
  const approve = async (approval) =>
    post("/statements", { signed: await signed(pair, { ...approval, reason, signed_ms: Date.now() }) }, failure);
  form.ariaBusy = "true";
  const reason = await masked(form.elements.reason.value.trim().toWellFormed(), failure);
  const answer = await ask({});
  const approvals = Array.isArray(answer) ? answer : await ask({ signed: await signed(pair, answer) });
  const failed = (await Promise.allSettled(approvals.map(approve))).find((result) => result.reason);
  // A vote also fails if other votes have stopped the agent first. Then nothing is left to sign.
  if (failed && (await ask({})).length !== 0) throw failed.reason;
  location.assign(form.dataset.stop + (answer.length === 0 ? "&after=stale" : ""));
}

// The fields that complete an approval.
async function chosenVote(form, button) {
  const typed = form.elements.reason?.value.trim().toWellFormed() ?? "";
  // The mark is `tool_calls.commands.ATTACK_MARK`.
  const reason = await masked(button.value === "attack" ? `[attack] ${typed}`.trim() : typed);
  return { value: { attack: "reject", grant: "approve" }[button.value] ?? button.value, reason, signed_ms: Date.now() };
}

// Sign the same vote on each call of the Inbox's form (`voting._SignedVotes`). Canonical JSON has sorted keys.
async function signedVotes(form, button) {
  const digests = form.dataset.digests.split(" ").sort();
  const record = { ...JSON.parse(form.dataset.approval), ...(await chosenVote(form, button)) };
  const pair = await enrolledKey(), signatures = {};
  for (const proposal of digests) signatures[proposal] = JSON.parse(await signed(pair, { ...record, proposal })).signature;
  return JSON.stringify({ record, signatures });
}

async function send(form, button) {
  const record = JSON.parse(form.dataset.record);
  if (record.type === "device") record.label = form.elements.label.value;
  if (record.type === "signin") form.elements.next.value += location.search;
  if (record.type === "approval") Object.assign(record, await chosenVote(form, button));
  const pair = await (record.type === "device" ? newKey() : enrolledKey());
  form.elements.signed.value = await signed(pair, record);
  if (!form.isConnected) throw new Error("The page has changed. Review it and try again.");
  if (button.value === "grant") {
    form.ariaBusy = "true"; // pauses the live updates, which would remove the form as soon as its value is granted
    await approveGrants(form, pair, record.reason);
    form.elements.reason.value = ""; // The signed record has it, and a second copy could exceed the size of a form.
  }
  form.submit();
}

let isSending = false;
addEventListener("pageshow", () => {
  isSending = false;
  for (const form of document.forms) form.ariaBusy = null;
});
document.addEventListener("submit", (event) => {
  const { record, stop } = event.target.dataset;
  if (!record && !stop) return;
  event.preventDefault();
  if (isSending) return; // a second tap would replace the key whose request is on its way
  isSending = true;
  (stop ? stopAgent : send)(event.target, event.submitter).catch((error) => {
    const alarm = document.getElementById("unsigned");
    const isOld = error.name === "NotSupportedError";
    alarm.lastChild.textContent = isOld ? "Signing requires Chrome 137, Safari 17, Firefox 129, or later." : error.message;
    event.target.ariaBusy = null;
    alarm.hidden = isSending = false;
    event.submitter.closest("[popover]")?.hidePopover();
    alarm.scrollIntoView();
  });
});

storedKey().then((pair) => {
  if (!pair) return;
  for (const part of document.querySelectorAll("[data-with-key]")) part.hidden = part.dataset.withKey === "hide";
  // After Sign out, only the user's own tap signs in again (see console.js).
  if (!localStorage.getItem("signed-out")) document.querySelector("#at-once button")?.click();
});
