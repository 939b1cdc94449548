/** A tool call that went to review, as its application sees it. */

import { malformedResponse } from "./sidecar.js";
import { isObject } from "./values.js";

/** One objection to a pending call. An attacker may have written its `value`, so do not pass it to a model. */
export interface CallFinding {
  readonly check: string;
  readonly reason: string;
  readonly argument: string;
  readonly value: string;
  readonly source: string;
}

/** A call that went to review, and has not been resumed to its end or withdrawn. It authorizes nothing. */
export interface PendingCall {
  /** The digest of the call's permit request. */
  readonly id: string;
  /** The last known result of the review. A confirmed call is `approved`. */
  readonly status: "pending" | "approved" | "denied" | "expired";
  readonly agent: string;
  readonly tool: string;
  /** The arguments as approvers see them, with their secrets masked. */
  readonly arguments: Record<string, unknown>;
  /** The context of the call, with its secrets masked. */
  readonly context: Record<string, unknown>;
  readonly conversation: string;
  /** The key with which to repeat the call. The client generates it for a call without a conversation or a key. */
  readonly idempotencyKey: string;
  /** The findings that at least f + 1 voters signed. */
  readonly findings: readonly CallFinding[];
  /** The time at which the review expires. */
  readonly deadline: Date;
  /** The ID for `acp approve`, or an empty string until the voters have received the call. */
  readonly proposalId: string;
  /** The call's page in the console, or empty. It needs a proposal ID, and `acp dev` or `acp sidecar --console`. */
  readonly url: string;
  /** Whether the call waits for your user instead of approvers. Pass the user's answer to `confirm` or `withdraw`. */
  readonly needsConfirmation: boolean;
  /** Lines of plain text for your user, with the whole call if the user must confirm it. Never render them as HTML or Markdown. */
  readonly text: string;
}

const TEXT_FIELDS = ["id", "status", "agent", "tool", "conversation", "idempotency_key", "deadline", "proposal_id", "url"];

/** Convert a call in a response, or throw `PermitUnavailableError`. */
export function readPendingCall(body: unknown): PendingCall {
  if (!isObject(body) || TEXT_FIELDS.some((name) => typeof body[name] !== "string")) {
    throw malformedResponse();
  }
  if (!isObject(body.arguments) || !isObject(body.context) || !Array.isArray(body.findings)) {
    throw malformedResponse();
  }
  const { idempotency_key: idempotencyKey, proposal_id: proposalId, needs_confirmation, deadline, ...fields } = body;
  const needsConfirmation = needs_confirmation === true;
  return { ...fields, idempotencyKey, proposalId, needsConfirmation, deadline: new Date(deadline as string) } as PendingCall;
}
