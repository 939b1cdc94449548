/**
 * Refuses the unprotected tools of a sub-agent, because a permit covers one tool body and not the calls within it.
 *
 * The SDK's only hook around every tool is a telemetry integration. This integration records and sends nothing.
 */

import { registerTelemetry, type Tool } from "ai";

import { runningTool } from "../delegation.js";
import { CallerError } from "../errors.js";

/** The key in a tool's metadata that marks it as protected. The SDK copies the metadata to each call of the tool. */
const MARK = "agentConsensus";

let isRegistered = false;

/** Return a marked copy of a tool, with the properties that are not enumerable, and optionally a new `execute`. */
export function markedCopy(tool: Tool, changes: { execute?: unknown }): Tool {
  const metadata = { ...tool.metadata, [MARK]: true };
  return Object.create(Object.getPrototypeOf(tool) as object | null, {
    ...Object.getOwnPropertyDescriptors(tool),
    ...Object.getOwnPropertyDescriptors({ ...changes, metadata }),
  }) as Tool;
}

/** From now on, refuse each unmarked tool that the SDK runs within the body of a protected tool. */
export function guardSubAgents(): void {
  if (isRegistered) {
    return;
  }
  isRegistered = true;
  registerTelemetry({
    async executeTool({ toolCall, execute }) {
      const parent = runningTool.getStore();
      if (parent !== undefined && toolCall?.toolMetadata?.[MARK] !== true) {
        const error = new CallerError(
          `The tool ${parent.name} started an agent whose tool ${toolCall?.toolName} would run without a permit. ` +
            "Wrap that agent's tools with protectTools.",
        );
        parent.endRun?.(error);
        throw error;
      }
      return await execute();
    },
  });
}
