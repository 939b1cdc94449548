// What the programs that pytest drives have in common. Each prints one JSON object as its result.
import { readFileSync } from "node:fs";

import { PermitError, ReplicationError } from "agent-consensus-client";

/** The request of the test. */
export const request = JSON.parse(readFileSync(process.argv[2], "utf8"));

/** A signal that the test aborts with SIGINT. */
const controller = new AbortController();
process.on("SIGINT", () => controller.abort());
export const signal = controller.signal;

export function describe(error: unknown): object {
  return {
    ...(error as object),
    error: (error as Error).name,
    message: (error as Error).message,
    code: error instanceof ReplicationError ? error.code : "",
    reasons: error instanceof PermitError ? error.reasons : {},
  };
}
