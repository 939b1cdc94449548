/** The OpenTelemetry span of a permit request. It has the same name and attributes as that of the Python client. */

import {
  AlreadyResumedError,
  PermitDeniedError,
  PermitError,
  PermitPendingError,
  PermitUnavailableError,
  ReplicationError,
} from "./errors.js";

const OPERATION = "request_permit";
const SPAN_KIND_CLIENT = 2;
const STATUS_CODE_ERROR = 2;

/** The key under which all 1.x copies of `@opentelemetry/api` share their providers. No import can fail in a bundler. */
const REGISTRY = Symbol.for("opentelemetry.js.api.1");

interface Span {
  setAttribute(name: string, value: string | number | string[]): unknown;
  setStatus(status: { code: number }): unknown;
  end(): void;
}

interface Registry {
  trace?: { getTracer(name: string): { startSpan(name: string, options: object): Span } };
}

/** A child of the active span that covers all attempts of one request. It has no arguments, reasons or messages. */
export class PermitSpan {
  readonly #span: Span | undefined;
  #pendingSince: number | undefined;

  constructor(agent: string, tool: string, conversation: string | undefined) {
    const attributes = {
      "gen_ai.operation.name": OPERATION,
      "gen_ai.agent.name": agent,
      "gen_ai.tool.name": tool,
      ...(conversation && { "gen_ai.conversation.id": conversation }),
      "acp.permit.checks": [],
    };
    const tracer = (globalThis as { [REGISTRY]?: Registry })[REGISTRY]?.trace?.getTracer("agent_consensus");
    this.#span = quietly(() => tracer?.startSpan(`${OPERATION} ${tool}`, { kind: SPAN_KIND_CLIENT, attributes }));
  }

  /** Keep the details of a refused attempt, which the response after a human's decision does not repeat. */
  note(refusal: PermitError): void {
    if (refusal.checks.length > 0) {
      this.#span?.setAttribute("acp.permit.checks", [...refusal.checks]);
    }
    if (refusal.proposalId) {
      this.#span?.setAttribute("acp.permit.proposal_id", refusal.proposalId);
    }
    if (refusal instanceof PermitPendingError) {
      this.#pendingSince ??= performance.now();
    }
  }

  /** End the span of a request that was allowed, or that ended with an error. */
  end(error?: unknown, isCanceled = false): void {
    const waitMs = this.#pendingSince === undefined ? 0 : performance.now() - this.#pendingSince;
    if (error instanceof PermitError) {
      this.note(error);
    }
    const outcome = isCanceled ? "canceled" : outcomeOf(error);
    this.#span?.setAttribute("acp.permit.outcome", outcome);
    this.#span?.setAttribute("acp.permit.wait_seconds", waitMs / 1000);
    // A denial is an answer, and not a failure.
    if (outcome === "invalid" || outcome === "unavailable") {
      this.#span?.setAttribute("error.type", error instanceof ReplicationError ? error.code : "_OTHER");
      this.#span?.setStatus({ code: STATUS_CODE_ERROR });
    }
    quietly(() => this.#span?.end());
  }
}

/** Run the application's span processors. A faulty one must not lose an approval that has been used. */
function quietly<Result>(step: () => Result): Result | undefined {
  try {
    return step();
  } catch {
    return undefined;
  }
}

function outcomeOf(error: unknown): string {
  if (error === undefined) {
    return "allowed";
  }
  if (error instanceof PermitDeniedError || error instanceof AlreadyResumedError) {
    return "denied";
  }
  if (error instanceof PermitPendingError) {
    return "pending";
  }
  return error instanceof PermitUnavailableError ? "unavailable" : "invalid";
}
