/** The client of the Agent Consensus sidecar. The wrapper for the Vercel AI SDK is `agent-consensus-client/ai`. */

export { PermitClient } from "./client.js";
export type { CallOptions, ClientOptions, Logger, Permit, PermitOptions, WaitOptions } from "./client.js";
export {
  AgentBlockedError,
  AlreadyResumedError,
  CallerError,
  CallStatusUnknownError,
  InvalidToolCallError,
  PermitDeniedError,
  PermitError,
  PermitPendingError,
  PermitUnavailableError,
  ReplicationError,
  ReviewExpiredError,
} from "./errors.js";
export type { CallFinding, PendingCall } from "./pending.js";
export { protect } from "./protect.js";
export type { AgentStatus, GateResult, Hold, Restriction } from "./status.js";
