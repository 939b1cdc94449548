"""Remembers how far a list or a stream of tool calls has read, so that the next page can continue from there.

Each voter numbers its verdicts in its own order, so one offset is not enough: a `Cursor` has a position in every
voter's verdict log. `reader.CallReader` advances the cursor, and *emits* a call when it hands the call to its caller.
A *list* reads from newer to older calls and a *stream* the other way, so the *furthest* call is the oldest in a list
and the newest in a stream. A call is *confirmed* if enough voters report it, normally f + 1.

Between two pages, the caller keeps the cursor as text, for example in the URL of the console's Activity page.
"""

from __future__ import annotations

import base64
from hashlib import sha256
from typing import Annotated, Final, Self

from msgspec import Meta, MsgspecError, Struct, msgpack

from replication._util.codec import Name, Number, encode
from replication.api.messages.tool_calls.verdicts import CallKey
from replication.errors import UsageError
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.ui.activity.outcomes import Subject

MAX_REMEMBERED: Final = 1024
"""The number of calls that a cursor remembers in each of `Cursor.emitted` and `Cursor.waiting`."""


class Position(Struct, array_like=True):
    """The part of one voter's verdict log that a reader has passed.

    Attributes:
        number: The verdict number at which the next `ListVerdictsRequest` continues, or 0 at the start.
        time_ms: The time of the furthest confirmed call that was read from this log, or 0.
        is_finished: Whether a list has reached the oldest matching verdict.
    """

    number: Number = 0
    time_ms: Number = 0
    is_finished: bool = False


class Cursor(Struct, array_like=True):
    """The state from which a list or a stream of calls continues.

    Attributes:
        is_forward: Whether the reader moves from older to newer calls.
        positions: The position in each voter's log.
        time_ms: The time of the furthest confirmed call that was emitted, or 0.
        emitted: The emitted calls that can still turn up in other voters' logs, oldest first. Each `fingerprint` maps
            to the `CallOutcome.rank` with which the call was emitted. Voters log concurrent calls in different orders,
            so the positions alone cannot separate emitted calls from the others.
        waiting: The calls under review that a stream has passed, and may have to emit once the approvers decide.
    """

    is_forward: bool
    positions: Annotated[dict[Name, Position], Meta(max_length=MAX_VOTERS)] = {}
    time_ms: Number = 0
    emitted: Annotated[dict[bytes, Number], Meta(max_length=MAX_REMEMBERED)] = {}
    waiting: Annotated[list[CallKey], Meta(max_length=MAX_REMEMBERED)] = []

    @classmethod
    def parse(cls, text: str, *, is_forward: bool) -> Self:
        """Read the `text` of a cursor. An empty string is the start.

        Raises:
            UsageError: The text is not a cursor for this direction.
        """
        if not text:
            return cls(is_forward)
        try:
            cursor = msgpack.decode(base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True), type=cls)
        except (ValueError, MsgspecError, RecursionError):
            cursor = None
        if cursor is None or cursor.is_forward != is_forward:
            kind = "a stream" if is_forward else "a list"
            raise UsageError(f"{text!r:.40} is not a cursor of {kind} of calls. Start again without a cursor.")
        return cursor

    @property
    def text(self) -> str:
        """The cursor as URL-safe text."""
        return base64.urlsafe_b64encode(msgpack.encode(self)).decode().rstrip("=")

    def position(self, voter: str) -> Position:
        """Return the position in a voter's log, which the caller may change."""
        return self.positions.setdefault(voter, Position())

    def has_passed(self, voter: str, number: int) -> bool:
        """Return whether the position in a voter's log is past a verdict number."""
        position = self.position(voter)
        if self.is_forward:
            return number < position.number
        return position.is_finished or 0 < position.number <= number

    def is_beyond(self, time_ms: int, reached_ms: int) -> bool:
        """Return whether a time lies further in the reader's direction than `reached_ms`, which is 0 at the start."""
        return not reached_ms or (time_ms > reached_ms if self.is_forward else time_ms < reached_ms)


def fingerprint(subject: Subject) -> bytes:
    """Return a short digest that identifies a call."""
    return sha256(encode(subject)).digest()[:12]
