// One request to the example of a web chat. Its model makes the calls that a test requests, and then answers.
import { MockLanguageModelV4 } from "ai/test";

import { cancel, chat, history, runDecidedCalls } from "./chat.mjs";
import { request } from "./report.js";

const { conversation, text, emails = [], isKilled = false, cancels = false } = request;
const model = new MockLanguageModelV4({
  doGenerate: async () => {
    const email = emails.shift();
    if (email === undefined && isKilled) {
      console.log("[]");
      process.exit(); // The host's time limit.
    }
    const call = { type: "tool-call", toolCallId: "reused", toolName: "send_email", input: JSON.stringify(email) };
    return {
      content: [email ? call : { type: "text", text: "Done." }],
      finishReason: { unified: email ? "tool-calls" : "stop" },
      usage: { inputTokens: {}, outputTokens: {} },
      warnings: [],
    };
  },
});

await (cancels ? cancel(conversation) : text === undefined ? runDecidedCalls() : chat(model, conversation, text));
console.log(JSON.stringify(await history(conversation)));
