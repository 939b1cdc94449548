/** The status of an agent, as the sidecar reports it. */

import { isObject } from "./values.js";

const STATUSES = ["active", "restricted", "quarantined", "terminated", "unverifiable"] as const;

/** The status of an agent. It is `unverifiable` if the name is invalid or no fresh status list is available. */
export type AgentStatus = (typeof STATUSES)[number];

/** The patterns of the tools that an agent may not call, and of those that need an approval. */
export interface Restriction {
  readonly deny: readonly string[];
  readonly review: readonly string[];
}

/** An approved quarantine, termination or restriction that is in force. */
export interface Hold {
  readonly proposal_id: string;
  readonly action: string;
  readonly target: string;
  /** The time of the decision, in milliseconds since the Unix epoch. */
  readonly time_ms: number;
}

/** The result of checking an agent. */
export interface GateResult {
  readonly agent: string;
  /** Whether the agent may run. A restricted agent may run within its `restrictions`. */
  readonly allowed: boolean;
  readonly status: AgentStatus;
  /** An explanation of the status. */
  readonly reason: string;
  /** The holds on the agent and on its parents, strictest first. */
  readonly holds: readonly Hold[];
  readonly restrictions: readonly Restriction[];
}

/** Return whether a response is a consistent status. */
export function isGateResult(body: unknown): body is GateResult {
  return (
    isObject(body) &&
    STATUSES.some((status) => status === body.status) &&
    body.allowed === (body.status === "active" || body.status === "restricted") &&
    typeof body.agent === "string" &&
    typeof body.reason === "string" &&
    Array.isArray(body.holds) &&
    Array.isArray(body.restrictions)
  );
}
