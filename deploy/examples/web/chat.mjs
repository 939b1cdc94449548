// A chat of the Vercel AI SDK for a host that limits the time of each request, so that no request can wait for approvers.
//
// Call `chat` from your chat route, once you have checked that the conversation belongs to the user. Call
// `runDecidedCalls` from a scheduled route, every minute or so, because an approval lasts one hour by default.
// The two share only the store, so they can run in different processes and at the same time.
import { appendFile, readFile } from "node:fs/promises";

import { PermitClient, PermitPendingError, PermitUnavailableError } from "agent-consensus-client";
import { protectTools } from "agent-consensus-client/ai";
import { generateText, isStepCount, tool } from "ai";
import { z } from "zod";

const AGENT = "assistant";
const INSTRUCTIONS = "A call that is waiting for approval runs by itself once it is approved, so do not repeat it.";

const permits = new PermitClient();

const tools = {
  send_email: tool({
    inputSchema: z.object({ to: z.string(), body: z.string() }),
    execute: async (email) => {
      await appendFile("outbox.jsonl", `${JSON.stringify(email)}\n`);
      return `Sent to ${email.to}`;
    },
  }),
};

// Replace these files with a table in your database. Events are only added, so two requests need no lock.
const store = {
  file: (conversation) => `chat-${encodeURIComponent(conversation)}.jsonl`,
  add: (conversation, event) => appendFile(store.file(conversation), `${JSON.stringify(event)}\n`),
  async events(conversation) {
    const text = await readFile(store.file(conversation), { encoding: "utf8", flag: "a+" });
    return text.split("\n").slice(0, -1).map(JSON.parse);
  },
};

// An approval is valid only for the same conversation and context, so both requests get their tools here.
function protectedTools(conversation) {
  return protectTools(permits, AGENT, tools, { conversation, waitSeconds: 0 });
}

/** Return the messages of a conversation. The outcome of a reviewed call replaces its earlier result, so each call has one. */
export async function history(conversation) {
  const events = await store.events(conversation);
  // Some providers reuse their IDs. In another step, an outcome could become the result of a trusted tool.
  for (const { step, toolCallId, toolName, output } of events.filter((event) => event.output)) {
    const results = events[step].messages.flatMap((message) => (message.role === "tool" ? message.content : []));
    const result = results.find((part) => part.toolCallId === toolCallId && part.toolName === toolName);
    if (result.output.type.startsWith("error")) {
      result.output = output; // A cancellation that comes too late must not hide that the call ran.
    }
  }
  return events.flatMap((event) => event.messages ?? []);
}

/** Answer a message of the user. A call that needs a review gets a result at once, which says that it is waiting. */
export async function chat(model, conversation, text) {
  await store.add(conversation, { messages: [{ role: "user", content: text }] });
  let saved = Promise.resolve();
  const result = await generateText({
    model,
    instructions: INSTRUCTIONS,
    messages: await history(conversation),
    stopWhen: isStepCount(10),
    ...protectedTools(conversation),
    // Each step is saved, because the host can end the request before the model has finished.
    onStepEnd: (step) => (saved = saved.then(() => saveStep(conversation, step))),
  });
  await saved; // The SDK ignores the errors of a callback.
  return result.text;
}

function saveStep(conversation, { content, response }) {
  const waiting = content
    .filter((part) => part.error instanceof PermitPendingError)
    .map(({ error, toolCallId, toolName, input }) => ({ id: error.call.id, toolCallId, toolName, input }));
  return store.add(conversation, { messages: response.messages, waiting });
}

/** Run the calls that were approved, and record those that were denied or have expired. No model is involved. */
export async function runDecidedCalls() {
  for await (const decided of permits.decisions(AGENT, { waitSeconds: 0 })) {
    const call = await savedCall(decided);
    if (call !== undefined) {
      await resume(decided, call);
    } else if (decided.deadline < new Date()) {
      await permits.withdraw(decided); // Until then, its step may still be saved, and the call is yielded again.
    }
  }
}

/** Withdraw the calls that still wait. A message does not cancel them, so call this from a button in your chat. */
export async function cancel(conversation) {
  for (const pending of await permits.pending(AGENT, { conversation })) {
    await permits.withdraw(pending);
    const call = await savedCall(pending);
    if (call !== undefined) {
      await store.add(conversation, { ...call, output: { type: "error-text", value: "The user canceled this call." } });
    }
  }
}

/** Return the tool call behind a pending call, with the position of its step in the store. */
async function savedCall(pending) {
  const events = await store.events(pending.conversation);
  const calls = events.flatMap(({ waiting = [] }, step) => waiting.map((call) => ({ ...call, step })));
  return calls.findLast(({ id }) => id === pending.id);
}

/** Repeat a call with its saved input, because `decided.arguments` has masks in place of secrets. */
async function resume(decided, { step, toolCallId, toolName, input }) {
  const { conversation } = decided;
  const record = (type, value, more) =>
    store.add(conversation, { step, toolCallId, toolName, output: { type, value }, ...more });
  const tell = (text) => ({ messages: [{ role: "assistant", content: `The call of ${toolName} ${text}.` }] });

  // The approval is used up before the tool runs. If the request ends between the two, this result remains.
  await record("error-text", "The outcome is unknown. Check whether the call ran before you repeat it.");
  let output;
  try {
    output = await protectedTools(conversation).tools[toolName].execute(input, { toolCallId, messages: [] });
  } catch (error) {
    if (error instanceof PermitPendingError) {
      // This attempt has opened a second review, whose approval could make the call run twice.
      await permits.withdraw(error.call);
      await record("error-text", "The approval has lapsed, or a repetition of this call has used it.");
    } else if (error instanceof PermitUnavailableError) {
      throw error; // A later request gets the call again.
    } else {
      await record("error-text", String(error), tell("was refused or has failed"));
      await permits.withdraw(decided);
    }
    return;
  }
  await record(typeof output === "string" ? "text" : "json", output ?? null, tell("was approved and has run"));
}
