import { PermitClient } from "agent-consensus-client";
import { protectTools } from "agent-consensus-client/ai";
import { generateText, isStepCount, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { z } from "zod";

const tools = {
  transfer_funds: tool({
    description: "Transfer an amount to an account.",
    inputSchema: z.object({ amount: z.number(), to: z.string() }),
    execute: ({ amount, to }) => {
      console.log(`Transferred ${amount} to ${to}`);
      return "done";
    },
  }),
};

// This model requests one transfer in each step. Replace it with a model of your provider.
const amounts = [900, 9000, 2000];
const model = new MockLanguageModelV4({
  doGenerate: async ({ prompt }) => {
    if (prompt.length > 1) console.log("The model reads:", prompt.at(-1).content[0].output.value);
    const amount = amounts.shift();
    const input = JSON.stringify({ amount, to: "anna" });
    const call = { type: "tool-call", toolCallId: `call-${amount}`, toolName: "transfer_funds", input };
    return {
      content: [amount ? call : { type: "text", text: "Finished" }],
      finishReason: { unified: amount ? "tool-calls" : "stop" },
      usage: { inputTokens: {}, outputTokens: {} },
      warnings: [],
    };
  },
});

const { text } = await generateText({
  model,
  prompt: "Pay Anna's invoices.",
  stopWhen: isStepCount(10),
  ...protectTools(new PermitClient(), "agent-7", tools),
});
console.log(text);
