"""The history of the tool calls that agents make during a run.

`agents` keeps a `CallRecord` for each call. The record has the call's plan, which says what is meant to happen, and a
`Step` for each event that did happen. `checks` searches these steps for a call that ran although it should not have,
and `report` draws them on the timeline.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from acp_harness.simulation.limit_invariant import ExpectedCharge


class CallPlan(StrEnum):
    """What an agent and the operators do with one tool call."""

    ALLOW = "allow"
    """The agent makes a call that the policy allows."""
    APPROVE = "approve"
    """Operators approve a pending call. The agent then requests its permit twice at once."""
    DENY = "deny"
    """The agent makes a call that the policy denies."""
    WITHDRAW = "withdraw"
    """The agent withdraws a pending call. Operators then try to approve the call, and the agent repeats it."""
    QUARANTINE = "quarantine"
    """The agent makes a call while it is quarantined, and again after its release."""
    REJECT = "reject"
    """Operators reject a pending call, and the agent repeats it."""
    APPROVE_THEN_WITHDRAW = "approve-then-withdraw"
    """The agent withdraws a call that operators have already approved, and then repeats it."""
    APPROVE_THEN_QUARANTINE = "approve-then-quarantine"
    """Operators approve a call and quarantine the agent. The agent repeats the call once the sidecar has the hold."""
    LIMIT = "limit"
    """The agent makes a call that races with other calls for a limit. Operators approve it if a rule requires that."""
    GRANT = "grant"
    """Operators grant a value. The agent tries another value, uses the grant, and tries again after a revocation."""


class Event(StrEnum):
    """A response of the sidecar to the agent, or an action that affects the call."""

    RAN = "ran"
    """The client returned a permit, so a real agent would now run the tool. The harness executes nothing."""
    DENIED = "denied"
    PENDING = "pending"
    UNAVAILABLE = "unavailable"
    INVALID = "invalid"
    WITHDRAWN = "withdrawn"
    APPROVING = "approving"
    """Operators began to vote for the call."""
    APPROVED = "approved"
    REJECTED = "rejected"
    GRANTED = "granted"
    REVOKED = "revoked"
    QUARANTINED = "quarantined"
    RELEASING = "releasing"
    """An operator began to propose the agent's release."""


class Step(Struct, frozen=True, omit_defaults=True):
    """One event in the life of a call. Times are in milliseconds since the workload started.

    Attributes:
        proposal_id: The proposal that the event concerns, if any.
        detail: The message of the client's error.
        request: For a permit, the digest of its request, which is also the request ID of the call's proposal.
        is_same_call: For a permit, whether it names the agent, the tool and the arguments that the agent sent.
    """

    event: Event
    start_ms: float
    end_ms: float
    proposal_id: str = ""
    detail: str = ""
    request: str = ""
    is_same_call: bool = True


class CallRecord(Struct):
    """One tool call with all its repeats, which share an idempotency key.

    Attributes:
        arguments: The start of the arguments, as JSON.
        verdict: The verdict that the call must get: `allow`, `deny`, `review` or `limited`.
        steps: The events, in the order in which they ended.
        is_complete: Whether the call reached the end of its plan. A fault can end a call earlier.
        charges: What the call adds to the limits of a supplied policy. A full limit makes its verdict stricter.
    """

    id: int
    plan: CallPlan
    agent: str
    tool: str
    arguments: str
    verdict: str
    steps: list[Step] = []
    is_complete: bool = False
    charges: tuple[ExpectedCharge, ...] = ()

    def __str__(self) -> str:
        return f"call {self.id} ({self.tool} by {self.agent})"

    def find(self, *events: Event) -> list[Step]:
        """Return the steps with any of the given events."""
        return [step for step in self.steps if step.event in events]

    @property
    def answers(self) -> list[Step]:
        """The permit requests that got a verdict."""
        return self.find(Event.RAN, Event.DENIED, Event.PENDING)

    def answers_after(self, event: Event, until: Event | None = None) -> list[Step]:
        """Return the answers to requests that began after the first `event`, and ended before the first `until`."""
        begin_ms = min((step.end_ms for step in self.find(event)), default=float("inf"))
        end_ms = min((step.start_ms for step in self.steps if step.event is until), default=float("inf"))
        return [step for step in self.answers if begin_ms <= step.start_ms and step.end_ms <= end_ms]
