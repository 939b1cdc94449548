/** The errors of the client. They have the names and the codes of the errors of the Python client. */

import type { PendingCall } from "./pending.js";
import type { GateResult } from "./status.js";

/** The base class of all errors that Agent Consensus throws. */
export class ReplicationError extends Error {
  override name = "ReplicationError";
  /** The stable error code. */
  readonly code: string = "INTERNAL";
}

/** The program made a mistake, such as a wrong agent name or an invalid option. Correct it as the message describes. */
export class CallerError extends ReplicationError {
  override name = "CallerError";
  override readonly code: string = "BAD_REQUEST";
}

/** The agent may not run, because it is quarantined or terminated. End the run. */
export class AgentBlockedError extends CallerError {
  override name = "AgentBlockedError";
  override readonly code: string = "AGENT_BLOCKED";
  /** The agent's status and holds. */
  readonly result: GateResult;

  constructor(result: GateResult) {
    super(`${result.agent} may not run: ${result.reason}`);
    this.result = result;
  }
}

/** The details of a `PermitError`. */
export interface PermitErrorOptions {
  reasons?: Readonly<Record<string, string>>;
  proposalId?: string;
  checks?: readonly string[];
  cause?: unknown;
}

/** The phrases by which a transcript recognizes a refusal, which can quote an attacker. */
const REFUSAL = / may not (call [^"\n]+|run): |the (pending )?call of [^"\n]+? by .+: |no permit: /;

/** The tool must not run. The message contains no argument values, so the model may read it. */
export class PermitError extends ReplicationError {
  override name = "PermitError";
  override readonly code: string = "NO_PERMIT";
  /** The reason of each voter that did not allow the call. The reason of an approver is under `@NAME`. */
  readonly reasons: Readonly<Record<string, string>>;
  /** The proposal on which approvers vote, or an empty string if the call has none. */
  readonly proposalId: string;
  /** The names of the checks that objected, if f + 1 voters denied the call or sent it to review for them. */
  readonly checks: readonly string[];

  constructor(message: string, options: PermitErrorOptions = {}) {
    super(REFUSAL.test(String(message).slice(0, 200)) ? message : `no permit: ${message}`, options);
    this.reasons = options.reasons ?? {};
    this.proposalId = options.proposalId ?? "";
    this.checks = options.checks ?? [];
  }
}

/** The voters or approvers denied the call, or a hold blocks the agent. Repeating the call does not help. */
export class PermitDeniedError extends PermitError {
  override name = "PermitDeniedError";
  override readonly code: string = "PERMIT_DENIED";
}

/** No approver decided in time, or too many calls were waiting. Give the message to the model, as for any denial. */
export class ReviewExpiredError extends PermitDeniedError {
  override name = "ReviewExpiredError";
  override readonly code: string = "REVIEW_EXPIRED";
}

/** Another request with the same `idempotencyKey` has used the approval. End this run, and do not tell the model. */
export class AlreadyResumedError extends PermitError {
  override name = "AlreadyResumedError";
  override readonly code: string = "CALL_ALREADY_RESUMED";
}

/** The call is waiting for approvers. Repeat it with the same arguments, `conversation` and `idempotencyKey`. */
export class PermitPendingError extends PermitError {
  override name = "PermitPendingError";
  override readonly code: string = "PERMIT_PENDING";
  /** The call, with its arguments, findings, deadline, link and idempotency key. */
  readonly call: PendingCall;

  constructor(message: string, call: PendingCall, options: PermitErrorOptions = {}) {
    super(message, options);
    this.call = call;
    // Loggers and frameworks print an error's properties, and the call has argument values and untrusted text.
    Object.defineProperty(this, "call", { enumerable: false });
  }
}

/** The call was neither allowed nor denied, because of an outage or a quota. A later attempt may succeed. */
export class PermitUnavailableError extends PermitError {
  override name = "PermitUnavailableError";
  override readonly code: string = "PERMIT_UNAVAILABLE";
}

/** The call needs an approval, but too few voters could be reached to submit it or to read its status. */
export class CallStatusUnknownError extends PermitUnavailableError {
  override name = "CallStatusUnknownError";
  override readonly code: string = "CALL_STATUS_UNKNOWN";
}

/** The call is malformed, or has an argument that cannot be shown to voters without loss. */
export class InvalidToolCallError extends PermitError {
  override name = "InvalidToolCallError";
  override readonly code: string = "TOOL_CALL_INVALID";
}
