/** The client of the Agent Consensus sidecar. The wrapper for the Vercel AI SDK is `agent-consensus-client/ai`. */

export { PermitClient } from "./client.js";
export type { CallOptions, ClientOptions, Logger, Permit, PermitOptions } from "./client.js";
export {
  AgentBlockedError,
  CallerError,
  CallStatusUnknownError,
  InvalidToolCallError,
  PermitDeniedError,
  PermitError,
  PermitPendingError,
  PermitUnavailableError,
  ReplicationError,
} from "./errors.js";
export { protect } from "./protect.js";
export type { AgentStatus, GateResult, Hold, Restriction } from "./status.js";
