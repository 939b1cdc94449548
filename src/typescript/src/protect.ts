/** The steps that `protect` and the framework wrappers take before a tool runs. */

import { isResumable, PERMIT_OPTIONS, PermitClient, type PermitOptions } from "./client.js";
import { gap, inherit, runningTool, start, type Messages } from "./delegation.js";
import {
  AgentBlockedError,
  CallerError,
  InvalidToolCallError,
  PermitDeniedError,
  PermitPendingError,
  PermitUnavailableError,
  ReviewExpiredError,
} from "./errors.js";
import type { GateResult } from "./status.js";
import { requireKnownOptions } from "./values.js";

/**
 * Return a function that needs a permit for each call. A protected function that it calls needs its own permit.
 *
 * The returned function throws the errors of `PermitClient.permit`, and `AgentBlockedError` after a quarantine. If
 * `waitSeconds` passes for a call without a `conversation` or an `idempotencyKey`, the call is withdrawn, and the error
 * is `ReviewExpiredError`.
 *
 * @param permits - The client that requests the permits.
 * @param agent - The agent's name.
 * @param tool - The tool's name, as policies and approvers see it.
 * @param body - The tool. It receives a private copy of the arguments that were judged.
 * @param settings - With `returnDenials`, a denied or invalid call returns the error's message, so that the model reads
 *   the reason. Use it only for functions that a model calls, because other code could mistake the message for a success.
 */
export function protect<Arguments extends object, Result, Returns extends boolean = false>(
  permits: PermitClient,
  agent: string,
  tool: string,
  body: (args: Arguments) => Result,
  settings: { returnDenials?: Returns } = {},
): (args: Arguments, options?: PermitOptions) => Promise<Awaited<Result> | Denial<Returns>> {
  requireClient(permits);
  requireKnownOptions(settings, ["returnDenials"]);
  return async (args, options = {}): Promise<Awaited<Result> | Denial<Returns>> => {
    requireKnownOptions(options, PERMIT_OPTIONS);
    const parent = runningTool.getStore();
    const messages = inherit(listOf(options.messages));
    const context = options.context ?? parent?.context;
    const tools = parent?.tools?.concat(options.tools ?? []) ?? options.tools;
    // Only the sidecar can read a request, so a request cannot be joined with the messages of an outer call.
    const sent = parent === undefined && !Array.isArray(options.messages) ? options.messages : messages;
    let judged: Arguments;
    try {
      judged = await admit(permits, agent, tool, args, { ...options, messages: sent, tools, context });
    } catch (error) {
      if (settings.returnDenials && (error instanceof PermitDeniedError || error instanceof InvalidToolCallError)) {
        return error.message as Denial<Returns>;
      }
      throw error;
    }
    return await start({ name: tool, messages, tools, context }, () => body(judged));
  };
}

type Denial<Returns> = Returns extends true ? string : never;

/** Return the messages of a call as a list. Mastra gives a tool only the messages with which the run began. */
function listOf(messages: object | undefined): Messages {
  if (!Array.isArray(messages)) {
    return messages && [gap("the request to the model")];
  }
  const mayBeStale = ["user", "system", "developer"].includes(messages.at(-1)?.role);
  return mayBeStale ? [...messages, gap("the calls and results after the user's last message")] : messages;
}

/** Throw `CallerError` for a mock or a subclass. A mock never runs a tool, so every test of a denial would pass. */
export function requireClient(permits: unknown): void {
  if (!permits || Object.getPrototypeOf(permits) !== PermitClient.prototype) {
    throw new CallerError("permits must be a PermitClient. In a test, connect one to acp dev instead of using a mock.");
  }
}

/** Obtain a permit, and return the arguments to run the tool with. The errors are those of `protect`. */
export async function admit<Arguments extends object>(
  permits: PermitClient,
  agent: string,
  tool: string,
  args: Arguments,
  options: PermitOptions,
): Promise<Arguments> {
  try {
    return (await permits.permit(agent, tool, args, options)).arguments;
  } catch (error) {
    if (error instanceof PermitDeniedError) {
      throwIfBlocked(await permits.check(agent, { signal: options.signal }));
    }
    if (error instanceof PermitPendingError && !isResumable(options)) {
      await permits.withdraw(error.call);
      const problem = "nobody approved this in time, so the call was withdrawn";
      throw new ReviewExpiredError(`${agent} may not call ${tool}: ${problem}`, {
        reasons: error.reasons,
        proposalId: error.proposalId,
      });
    }
    throw error;
  }
}

/** Return the status of an agent that may run, or throw `AgentBlockedError` or `PermitUnavailableError`. */
export async function requireAllowed(permits: PermitClient, agent: string, signal?: AbortSignal): Promise<GateResult> {
  const result = await permits.check(agent, { signal });
  throwIfBlocked(result);
  if (!result.allowed) {
    throw new PermitUnavailableError(`${agent} may not run: ${result.reason}`);
  }
  return result;
}

function throwIfBlocked(result: GateResult): void {
  if (result.status === "quarantined" || result.status === "terminated") {
    throw new AgentBlockedError(result);
  }
}
