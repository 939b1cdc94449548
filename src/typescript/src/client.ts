/** The client of the sidecar's native API, and the life cycle of a call. */

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import {
  AlreadyResumedError,
  CallerError,
  CallStatusUnknownError,
  InvalidToolCallError,
  PermitDeniedError,
  PermitError,
  PermitPendingError,
  PermitUnavailableError,
  ReviewExpiredError,
} from "./errors.js";
import { readPendingCall, type PendingCall } from "./pending.js";
import { malformedResponse, parseObject, Sidecar, SidecarUnreachableError, type Reply } from "./sidecar.js";
import { isGateResult, type GateResult } from "./status.js";
import { PermitSpan } from "./tracing.js";
import { canonicalJson, exactJson, isObject, requireKnownOptions, wellFormedJson } from "./values.js";

/** The first request waits only briefly, so that the log names the proposal of a pending call at once. */
const FIRST_WAIT_SECONDS = 0.1;
const WAIT_STEP_SECONDS = 30;
const RETRY_MS = 500;

/** The sidecar responds to a request for a permit within 55 seconds, and to a request for a status within 10. */
const REQUEST_SECONDS = 57;
const SHORT_REQUEST_SECONDS = 12;

/** The number of kinds of unrecognized messages that a client logs. */
const MAX_REPORTED_KINDS = 64;

const CALL_OPTIONS = ["context", "conversation", "idempotencyKey"];
export const PERMIT_OPTIONS = [...CALL_OPTIONS, "messages", "tools", "waitSeconds", "signal"];

/** The receiver of warnings, such as `console`. */
export interface Logger {
  warn(message: string): void;
}

/** The settings of a `PermitClient`. */
export interface ClientOptions {
  /**
   * The sidecar, as `HOST:PORT`, `unix:PATH` or `https://HOST[:PORT][/PATH]`. Default: `$ACP_SIDECAR`, or else the
   * sidecar of `acp dev`. To trust a private certificate authority, set `$NODE_EXTRA_CA_CERTS`.
   */
  address?: string | undefined;
  /** A token from `acp sidecar token`, which an `https://` address always needs. Default: `$ACP_SIDECAR_TOKEN`. */
  token?: string | undefined;
  /** The receiver of warnings about pending and invalid calls, shadow mode and the use of `acp dev`. Default: `console`. */
  logger?: Logger | undefined;
}

/** The options that identify a call, together with its agent, its tool and its arguments. */
export interface CallOptions {
  /** Facts that the policy trusts, as JSON values. Include nothing that a model wrote. */
  context?: object | undefined;
  /** The ID of the conversation. A retry in the same conversation finds the pending call. */
  conversation?: string | undefined;
  /** The ID of the call. A retry with the same key finds the pending call, and only one retry can use its approval. */
  idempotencyKey?: string | undefined;
}

/** The options of a request for a permit. */
export interface PermitOptions extends CallOptions {
  /**
   * The conversation so far in the format of OpenAI, Anthropic or Gemini: an array of all messages, or the request to
   * the model. Every voter can read it. An item that is not recognized counts as untrusted text, and is logged once.
   */
  messages?: object | undefined;
  /** The tool declarations, with `messages`. */
  tools?: readonly object[] | undefined;
  /** The time to wait for approvers, in seconds. Default: no limit. */
  waitSeconds?: number | undefined;
  /** A signal that cancels the request and withdraws a pending call. */
  signal?: AbortSignal | undefined;
}

/** The options of a wait for a decision. A wait outlasts an outage. */
export interface WaitOptions {
  /** The time to wait, in seconds, or `Infinity`. */
  waitSeconds?: number | undefined;
  /** A signal that ends the wait with its reason. No call is withdrawn. */
  signal?: AbortSignal | undefined;
}

/** The voters' or approvers' permission to run a tool once, now. */
export interface Permit<Arguments> {
  /** A private copy of the arguments that were judged. Run the tool with this copy. */
  readonly arguments: Arguments;
  /** The signed permit, as JSON text. */
  readonly text: string;
}

/** The fields of a request body, each as JSON text. Later changes to the caller's objects cannot affect them. */
type Fields = Readonly<Record<string, string>>;

/** A client that obtains the voters' approval of tool calls. It connects at each call, and needs no cleanup. */
export class PermitClient {
  readonly #sidecar: Sidecar;
  readonly #logger: Logger;
  readonly #reported = new Set<string>();

  /** @throws CallerError if an option is unknown or the address is malformed. */
  constructor(options: ClientOptions = {}) {
    requireKnownOptions(options, ["address", "token", "logger"]);
    this.#logger = options.logger ?? console;
    this.#sidecar = new Sidecar(options.address, options.token, (message) => this.#warn(message));
  }

  /**
   * Request a permit for a tool call, and wait for approvers if the call needs them.
   *
   * @param agent - The agent's name, such as `agent-7` or `agent-7/researcher`.
   * @param tool - The tool's name.
   * @param args - The arguments, as a plain object of JSON values. They are copied before this method returns.
   * @throws PermitError if the tool must not run. The subclass says why.
   * @throws CallerError if the caller may not act as the agent, or an option is invalid.
   * @throws The signal's reason if the signal is aborted.
   */
  async permit<Arguments extends object>(
    agent: string,
    tool: string,
    args: Arguments,
    options: PermitOptions = {},
  ): Promise<Permit<Arguments>> {
    requireKnownOptions(options, PERMIT_OPTIONS);
    const { signal, waitSeconds = Infinity } = options;
    requireWaitSeconds(waitSeconds);
    const canResume = isResumable(options);
    const idempotencyKey = canResume ? (options.idempotencyKey ?? "") : randomUUID();
    const call = callFields(agent, tool, args, { ...options, idempotencyKey });
    const step = JSON.stringify(options.idempotencyKey ?? "");
    const fields = { ...call, step, can_confirm: "true", ...transcriptFields(options) };
    signal?.throwIfAborted();
    const span = new PermitSpan(agent, tool, options.conversation);
    try {
      const text = await this.#wait(fields, waitSeconds, signal, span);
      span.end();
      return { arguments: JSON.parse(call.arguments) as Arguments, text };
    } catch (error) {
      span.end(error, signal?.aborted);
      if (signal?.aborted || (error instanceof PermitUnavailableError && !canResume)) {
        // Nobody will ask for this call again. If the withdrawal fails too, the call expires.
        await this.#post(call, "/v1/withdraw").catch(() => {});
        signal?.throwIfAborted();
      }
      if (error instanceof InvalidToolCallError) {
        // A framework tells only the model, which cannot supply a missing context.
        this.#warn(error.message);
      }
      throw error;
    }
  }

  /**
   * Return up to 128 calls of an agent and its sub-agents that wait for a human, or are decided but not yet resumed.
   *
   * With `waitSeconds`, wait until one of the calls is decided or none is left.
   *
   * @throws PermitUnavailableError if the sidecar is down.
   * @throws CallerError if the caller may not act as the agent, or an option is invalid.
   */
  async pending(agent: string, options: WaitOptions & Pick<CallOptions, "conversation"> = {}): Promise<PendingCall[]> {
    requireKnownOptions(options, ["conversation", "waitSeconds", "signal"]);
    const { conversation, waitSeconds = 0, signal } = options;
    const isReady = (calls: PendingCall[]) => calls.length === 0 || calls.some((call) => call.status !== "pending");
    return await this.#longPoll("/v1/pending", { agent, conversation }, isReady, waitSeconds, signal);
  }

  /**
   * Yield each pending call when it is decided, including those that were decided while your program was down.
   *
   * Resume or withdraw each call. Otherwise it is yielded again after 60 seconds. Within that time, only one of the
   * workers that share the sidecar receives the call. The iteration ends only if `waitSeconds` pass without a decision.
   *
   * @throws PermitUnavailableError if the wait ends during an outage.
   * @throws CallerError if the caller may not act as the agent, or an option is invalid.
   */
  async *decisions(agent: string, options: WaitOptions = {}): AsyncGenerator<PendingCall, void> {
    requireKnownOptions(options, ["waitSeconds", "signal"]);
    const { waitSeconds = Infinity, signal } = options;
    for (;;) {
      const [call] = await this.#longPoll("/v1/pending/next", { agent }, (calls) => calls.length > 0, waitSeconds, signal);
      if (call === undefined) {
        return;
      }
      yield call;
    }
  }

  /**
   * Record that your user has read the `text` of a call with `needsConfirmation`, and wants the call to run once.
   *
   * Then repeat the call. A request that is still waiting continues by itself. If the user declines, call `withdraw`.
   *
   * @param options - `by` is the name or ID of the user. The voters log it as your application's claim.
   * @throws ReviewExpiredError if the call has expired or ended, or is pending at another sidecar.
   * @throws PermitDeniedError if only approvers can decide on the call.
   * @throws PermitError if the name is invalid, or the sidecar did not record the confirmation.
   * @throws CallerError if the caller may not act as the call's agent, or an option is unknown.
   */
  async confirm({ agent, id }: Pick<PendingCall, "agent" | "id">, options: { by: string }): Promise<void> {
    requireAgent(agent);
    requireKnownOptions(options, ["by"]);
    const fields = { agent: JSON.stringify(agent), id: JSON.stringify(id), by: JSON.stringify(options.by ?? null) };
    await this.#post(fields, "/v1/pending/confirm");
  }

  /**
   * Withdraw a pending call. Approvers no longer see it, and an approval that it already has cannot be used.
   *
   * @throws PermitError if the sidecar did not confirm the withdrawal.
   * @throws CallerError if the caller may not act as the call's agent.
   */
  async withdraw({ agent, id }: Pick<PendingCall, "agent" | "id">): Promise<void> {
    requireAgent(agent);
    await this.#post({ agent: JSON.stringify(agent), id: JSON.stringify(id) }, "/v1/pending/withdraw");
  }

  /**
   * Return the status of an agent. If the sidecar does not provide it, the status is `unverifiable`.
   *
   * @throws CallerError if the caller may not act as the agent.
   * @throws The signal's reason if the signal is aborted.
   */
  async check(agent: string, options: Pick<PermitOptions, "signal"> = {}): Promise<GateResult> {
    requireKnownOptions(options, ["signal"]);
    try {
      requireAgent(agent);
      const target = `/v1/status?agent=${encodeURIComponent(agent)}`;
      const request = { agent, target, timeoutSeconds: SHORT_REQUEST_SECONDS, ...options };
      const body = bodyOf(await this.#sidecar.send(request));
      if (!isGateResult(body)) {
        throw malformedResponse();
      }
      return body;
    } catch (error) {
      if (!(error instanceof PermitError)) {
        throw error;
      }
      const reason = `the agent's status cannot be verified: ${error.message}`;
      return { agent, allowed: false, status: "unverifiable", reason, holds: [], restrictions: [] };
    }
  }

  /** Repeat a request while its call is pending, and return the text of the permit. */
  async #wait(fields: Fields, waitSeconds: number, signal: AbortSignal | undefined, span: PermitSpan): Promise<string> {
    const deadline = performance.now() / 1000 + waitSeconds;
    let stepSeconds = Math.min(waitSeconds, FIRST_WAIT_SECONDS);
    let loggedState: string | undefined;
    for (;;) {
      try {
        return await this.#request({ ...fields, wait_seconds: String(stepSeconds) }, signal);
      } catch (error) {
        // A call that is known to be pending outlasts a restart of the sidecar. A new call fails at once.
        const isRestarting = error instanceof SidecarUnreachableError && loggedState !== undefined;
        const isOpen = isRestarting || error instanceof PermitPendingError || error instanceof CallStatusUnknownError;
        stepSeconds = Math.min(deadline - performance.now() / 1000, WAIT_STEP_SECONDS);
        if (!isOpen || stepSeconds <= 0) {
          throw error;
        }
        span.note(error);
        const state = `${error.code} ${error.proposalId}`;
        if (state !== loggedState) {
          loggedState = state;
          this.#warn(error.message);
        }
        if (isRestarting) {
          await sleep(RETRY_MS);
        }
      }
    }
  }

  async #request(fields: Fields, signal: AbortSignal | undefined): Promise<string> {
    const agent = agentOf(fields);
    const request = { agent, target: "/v1/permit", body: join(fields), timeoutSeconds: REQUEST_SECONDS, signal };
    const reply = await this.#sidecar.send(request);
    for (const kind of strings(reply.body.unrecognized)) {
      if (!this.#reported.has(kind) && this.#reported.size < MAX_REPORTED_KINDS) {
        this.#reported.add(kind);
        this.#warn(
          `the client does not recognize ${JSON.stringify(kind)}, so voters count it as untrusted text that they cannot ` +
            "read. Pass messages and tools in the format of OpenAI, Anthropic or Gemini",
        );
      }
    }
    const { outcome, permit, warning } = bodyOf(reply);
    if (outcome !== "allowed" || typeof permit !== "string" || !isObject(parseObject(permit).request)) {
      throw malformedResponse();
    }
    if (typeof warning === "string" && warning) {
      this.#warn(warning);
    }
    return permit;
  }

  /** Repeat a query until its result is ready or the time is up. An outage is logged once. */
  async #longPoll(
    target: string,
    query: { agent: string; conversation?: string | undefined },
    isReady: (calls: PendingCall[]) => boolean,
    waitSeconds: number,
    signal: AbortSignal | undefined,
  ): Promise<PendingCall[]> {
    requireAgent(query.agent);
    requireWaitSeconds(waitSeconds);
    const deadline = performance.now() / 1000 + waitSeconds;
    const secondsLeft = () => Math.max(0, deadline - performance.now() / 1000);
    let isDown = false;
    for (;;) {
      const body = JSON.stringify({ ...query, wait_seconds: Math.min(secondsLeft(), WAIT_STEP_SECONDS) });
      try {
        const request = { agent: query.agent, target, body, timeoutSeconds: REQUEST_SECONDS, signal };
        const listed = bodyOf(await this.#sidecar.send(request)).calls;
        if (!Array.isArray(listed)) {
          throw malformedResponse();
        }
        const calls = listed.map(readPendingCall);
        if (isReady(calls) || secondsLeft() === 0) {
          return calls;
        }
        isDown = false;
      } catch (error) {
        if (!(error instanceof PermitUnavailableError) || signal?.aborted || secondsLeft() === 0) {
          throw error;
        }
        if (!isDown) {
          this.#warn(error.message);
        }
        isDown = true;
        await sleep(RETRY_MS);
      }
    }
  }

  async #post(call: Fields, target: string): Promise<void> {
    const agent = agentOf(call);
    const request = { agent, target, body: join(call), timeoutSeconds: SHORT_REQUEST_SECONDS };
    if (bodyOf(await this.#sidecar.send(request)).ok !== true) {
      throw malformedResponse();
    }
  }

  #warn(message: string): void {
    this.#logger.warn(`agent-consensus: ${message}`);
  }
}

/** Return whether a later request can refer to a call with these options. */
export function isResumable(options: CallOptions): boolean {
  return Boolean(options.conversation || options.idempotencyKey);
}

/** Throw `CallerError` unless a value is a time to wait. */
export function requireWaitSeconds(seconds: unknown): void {
  if (typeof seconds !== "number" || !(seconds >= 0)) {
    throw new CallerError(`waitSeconds must be a number that is not negative, not ${String(seconds)}.`);
  }
}

function strings(value: unknown): string[] {
  return Array.isArray(value) ? value.map(String) : [];
}

function agentOf(fields: Fields): string {
  return JSON.parse(fields.agent ?? '""') as string;
}

function requireAgent(agent: unknown): void {
  // The sidecar would replace an empty name with the caller's.
  if (typeof agent !== "string" || !agent || !agent.isWellFormed()) {
    throw new InvalidToolCallError("the agent name must be Unicode text that is not empty");
  }
}

function callFields(agent: string, tool: string, args: object, options: CallOptions): Fields & { arguments: string } {
  requireAgent(agent);
  const { context = {}, conversation = "", idempotencyKey = "" } = options;
  if (typeof conversation !== "string" || typeof idempotencyKey !== "string") {
    throw new CallerError("conversation and idempotencyKey must be strings. Convert them with String().");
  }
  return {
    agent: JSON.stringify(agent),
    tool: JSON.stringify(tool ?? null),
    arguments: exactJson(args, "arguments"),
    // The sidecar would escape the keys of a plain `context` as it does those of arguments.
    encoded_context: JSON.stringify(canonicalJson(JSON.parse(exactJson(context, "context")))),
    conversation: JSON.stringify(conversation),
    idempotency_key: JSON.stringify(idempotencyKey),
  };
}

function transcriptFields({ messages, tools }: PermitOptions): Fields {
  try {
    return { messages: wellFormedJson(messages ?? null), tools: wellFormedJson(tools ?? null) };
  } catch (cause) {
    throw new InvalidToolCallError("messages and tools must consist of JSON values", { cause });
  }
}

function join(fields: Fields): string {
  const members = Object.entries(fields).map(([name, text]) => `"${name}":${text}`);
  return `{${members.join(",")}}`;
}

/** Return the body of a successful response, or throw the error that the response reports. */
function bodyOf({ status, body }: Reply): Record<string, unknown> {
  if (status === 200) {
    return body;
  }
  const { outcome, code, message, reasons, proposal_id: proposalId } = body;
  if (typeof message !== "string" || typeof proposalId !== "string" || !isObject(reasons)) {
    throw malformedResponse();
  }
  if (code === "BAD_REQUEST") {
    throw new CallerError(message);
  }
  const details = { reasons: reasons as Record<string, string>, proposalId, checks: strings(body.checks) };
  if (outcome === "pending") {
    throw new PermitPendingError(message, readPendingCall(body.call), details);
  }
  const errorClass = ERRORS_BY_CODE.get(code) ?? errorClassOf(outcome);
  throw new errorClass(message, details);
}

const ERRORS_BY_CODE = new Map<unknown, typeof PermitError>([
  ["CALL_ALREADY_RESUMED", AlreadyResumedError],
  ["CALL_STATUS_UNKNOWN", CallStatusUnknownError],
  ["REVIEW_EXPIRED", ReviewExpiredError],
]);

function errorClassOf(outcome: unknown): typeof PermitError {
  switch (outcome) {
    case "denied":
      return PermitDeniedError;
    case "invalid":
      return InvalidToolCallError;
    default:
      return PermitUnavailableError;
  }
}
