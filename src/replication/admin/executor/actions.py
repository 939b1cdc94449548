"""What the executor gives to an action handler, and what it gets back.

A handler may be called more than once for the same decision, always with the same idempotency key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from msgspec import Struct, field

from replication._util.limits import MAX_TEXT
from replication.api.messages.voting import ExecutionOutcome
from replication.protocol.schema.free_text import mask_reason

HEAD_CHARACTERS: Final = 200
"""The part of a shortened detail that comes from its start. The rest comes from its end, where errors usually are."""


class ActionRequest(Struct, frozen=True):
    """An approved decision with a verified decision certificate. Commands and webhooks receive it as JSON.

    Attributes:
        key: The idempotency key, which is the digest of the proposal. Its JSON name is `idempotency_key`.
        proposal_id: The ID of the approved proposal.
        action: The approved action.
        target: The target of the action.
        evidence: The evidence attached to the proposal, with its credentials masked.
        height: The height of the block that contains the decision.
        decided_ms: The time of the decision, in milliseconds since the Unix epoch.
        certificate: The decision certificate as JSON text.
        sequence: The sequence number of the decision in the audit log. A later decision has a higher one.
    """

    key: str = field(name="idempotency_key")
    proposal_id: str
    action: str
    target: str
    evidence: Mapping[str, object]
    height: int
    decided_ms: int
    certificate: str
    sequence: int


class ActionResult(Struct, frozen=True):
    """The outcome of an attempt, the detail text for its receipt, and any pause that the receiver has asked for."""

    outcome: ExecutionOutcome
    detail: str = ""
    retry_seconds: float = 0


ActionHandler = Callable[[ActionRequest, float], Awaitable[ActionResult]]
"""A coroutine function that executes an action within a number of seconds. An exception counts as a failed attempt."""


def shorten(detail: str) -> str:
    """Mask a text, and fit it into a receipt by cutting its middle, because output usually ends with its error."""
    return mask_reason(detail, _cut_middle)


def _cut_middle(detail: str) -> str:
    return (
        f"{detail[:HEAD_CHARACTERS]}…{detail[HEAD_CHARACTERS + 1 - MAX_TEXT :]}" if len(detail) > MAX_TEXT else detail
    )
