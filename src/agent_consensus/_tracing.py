"""The OpenTelemetry span of a permit request. It has no arguments, reasons or messages, which can contain secrets.

The GenAI semantic conventions define no operation for an authorization. The span therefore has a custom operation name,
as the conventions allow, with their attributes for the agent, the tool and the conversation.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import Final, Self

from agent_consensus.calls import ToolCall
from agent_consensus.errors import PermitError, ReplicationError
from agent_consensus.protocol import Outcome, outcome_of

OPERATION: Final = "request_permit"


class PermitSpan:
    """A context manager around all attempts of one request. It records a child of the current span when it exits."""

    def __init__(self, call: ToolCall) -> None:
        self._call = call
        self._start_ns = time.time_ns()
        self._pending_since: float | None = None
        self._checks: tuple[str, ...] = ()
        self._proposal_id = ""

    def note(self, refusal: PermitError) -> None:
        """Keep the details of a refused attempt, which the response after a human's decision does not repeat."""
        self._checks = refusal.checks or self._checks
        self._proposal_id = refusal.proposal_id or self._proposal_id
        if self._pending_since is None and outcome_of(refusal) is Outcome.PENDING:
            self._pending_since = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # An application that has configured OpenTelemetry has imported this module. No other pays for the import.
        if (trace := sys.modules.get("opentelemetry.trace")) is None:
            return
        wait_seconds = 0.0 if self._pending_since is None else time.monotonic() - self._pending_since
        if error is None:
            outcome = "allowed"
        elif isinstance(error, PermitError):
            self.note(error)
            outcome = outcome_of(error).value
        else:
            outcome = "invalid" if isinstance(error, Exception) else "canceled"
        attributes = {
            "gen_ai.operation.name": OPERATION,
            "gen_ai.agent.name": self._call.agent,
            "gen_ai.tool.name": self._call.tool,
            "gen_ai.conversation.id": self._call.conversation,
            "acp.permit.outcome": outcome,
            "acp.permit.checks": self._checks,
            "acp.permit.proposal_id": self._proposal_id,
            "acp.permit.wait_seconds": wait_seconds,
        }
        with suppress(Exception):  # A faulty span processor must not lose an approval that has been used.
            span = trace.get_tracer("agent_consensus").start_span(
                f"{OPERATION} {self._call.tool}",
                kind=trace.SpanKind.CLIENT,
                attributes={name: value for name, value in attributes.items() if value != ""},
                start_time=self._start_ns,
            )
            if outcome in (Outcome.INVALID, Outcome.UNAVAILABLE):  # A denial is an answer, and not a failure.
                span.set_attribute("error.type", error.reason if isinstance(error, ReplicationError) else "_OTHER")
                span.set_status(trace.StatusCode.ERROR)
            span.end()
