/** Converts the messages of the AI SDK to the OpenAI chat format, from which the sidecar builds the transcript. */

import { asSchema } from "ai";
import type { Instructions, ModelMessage, PrepareStepFunction, ToolResultPart, ToolSet } from "ai";

import { gap, untrusted } from "../delegation.js";

type Step = Parameters<PrepareStepFunction<ToolSet>>[0];
type Part = Exclude<ModelMessage["content"], string>[number];

/** Everything that the model has seen in one run. It only grows, because a model can remember a trimmed message. */
export class History {
  readonly #messages: object[] = [];
  /** The JSON text of each message in `#messages`, with its original role. */
  readonly #known = new Set<string>();
  #responseCount = 0;

  /** Begin with the prompt of the run, which the user and the operator wrote. */
  constructor({ initialInstructions, initialMessages }: Step) {
    this.#append(convertPrompt([...asMessages(initialInstructions), ...initialMessages]));
  }

  /** Add what is new in a model request, and return the messages so far. */
  observe(step: Step, instructions: Instructions | undefined, messages: ModelMessage[]): object[] {
    this.#append(step.responseMessages.slice(this.#responseCount).flatMap(convert));
    this.#responseCount = step.responseMessages.length;
    // Code has added any other message during the run, and may have copied its text from a tool's result.
    for (const message of [...asMessages(instructions), ...messages].flatMap(convert)) {
      const text = JSON.stringify(message);
      if (!this.#known.has(text)) {
        this.#known.add(text);
        this.#messages.push(untrusted(message));
      }
    }
    return [...this.#messages];
  }

  #append(messages: object[]): void {
    for (const message of messages) {
      this.#known.add(JSON.stringify(message));
      this.#messages.push(message);
    }
  }
}

/** Return the messages of a call whose step `History` has not observed. */
export function unobserved(messages: ModelMessage[]): object[] {
  // After an approval of its own, the SDK runs the tool before the first step, with the unchanged messages of the run.
  const last = messages.at(-1);
  const isResumed = last?.role === "tool" && last.content.some((part) => part.type === "tool-approval-response");
  return isResumed
    ? convertPrompt(messages)
    : [gap("a run without the prepareStep of protectTools"), ...messages.flatMap(convert).map(untrusted)];
}

/** Return the declarations of tools in the OpenAI format. A description that a function computes is omitted. */
export function declarations(tools: ToolSet): Promise<object[]> {
  return Promise.all(
    Object.entries(tools).map(async ([name, tool]) => ({
      name,
      description: typeof tool.description === "string" ? tool.description : undefined,
      parameters: tool.type === "provider" ? undefined : await asSchema(tool.inputSchema).jsonSchema,
      // The SDK's MCP client gives each tool the key `_meta`. Other MCP clients create dynamic tools.
      mcp: "_meta" in tool || tool.type === "dynamic",
    })),
  );
}

function asMessages(instructions: Instructions | undefined): ModelMessage[] {
  return typeof instructions === "string" ? [{ role: "system", content: instructions }] : [instructions ?? []].flat();
}

/** Convert the messages with which a run begins. If the user's first message is missing, they have been trimmed. */
function convertPrompt(messages: ModelMessage[]): object[] {
  const first = messages.find((message) => message.role !== "system");
  const isTrimmed = first?.role === "tool" || (first?.role === "assistant" && partsOf(first).some(isToolCall));
  return [...(isTrimmed ? [gap("the beginning of the conversation")] : []), ...messages.flatMap(convertTurn)];
}

/** The sidecar distrusts a prompt that directly follows a result. The AI SDK never gives a result such a role. */
function convertTurn(message: ModelMessage): object[] {
  const isPrompt = message.role === "user" || message.role === "system";
  return [...(isPrompt ? [{ role: "assistant" }] : []), ...convert(message)];
}

function isToolCall(part: Part): boolean {
  return part.type === "tool-call";
}

function partsOf({ content }: ModelMessage): Part[] {
  return typeof content === "string" ? [{ type: "text", text: content }] : content;
}

/** Return one message for each part that voters need. The model's own prose is omitted. */
function convert(message: ModelMessage): object[] {
  return partsOf(message).flatMap((part): object[] => {
    switch (part.type) {
      case "text":
        if (message.summary === true) {
          return [{ role: "tool", content: part.text }];
        }
        return message.role === "assistant" ? [] : [{ role: message.role, content: part.text }];
      case "tool-call": {
        const call = { id: part.toolCallId, function: { name: part.toolName, arguments: JSON.stringify(part.input) } };
        return [{ role: "assistant", tool_calls: [call] }];
      }
      case "tool-result": {
        // An error names no tool, so that the tool's `trusted` label does not apply to it.
        const isResult = ["text", "json", "content"].includes(part.output.type);
        const source = isResult && { tool_call_id: part.toolCallId, name: part.toolName };
        const result = { role: "tool", ...source, content: contentOf(part) };
        // A result in the model's own message is from the provider, which can show the model more than it returns.
        return message.role === "assistant" ? [result, gap("the output of a hosted tool")] : [result];
      }
      case "reasoning":
      case "tool-approval-request":
      case "tool-approval-response":
        return [];
      default:
        return [gap(`content of type ${part.type}`)];
    }
  });
}

/** Return the content of a result. The sidecar turns each part that is not text into a gap. */
function contentOf({ output }: ToolResultPart): string | object[] {
  switch (output.type) {
    case "text":
    case "error-text":
      return output.value;
    case "json":
    case "error-json":
      return JSON.stringify(output.value ?? null);
    case "execution-denied":
      return output.reason ?? "";
    case "content":
      return output.value.map((item) => (item.type === "text" ? { type: "text", text: item.text } : { type: item.type }));
    default:
      return [{ type: "unknown" }];
  }
}
