"""The totals of one limit, and the classification of the open calls that it covers (PROTOCOL.md §17.9).

The Limit invariant rests on one fact: no correct voter omits an open call that another correct voter finds within the
limit. A voter therefore omits a call only if every voter must refuse it, whatever that voter has forgotten.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum, auto
from heapq import nlargest
from typing import Final

from agent_consensus.formats.names import EVERY_TARGET
from replication.api.messages import LimitUsage
from replication.ledger.state import DAY_MS
from replication.node.core.sliding_window import SlidingWindow
from replication.policy.file.limits import Charge, Limit, format_amount

MAX_LISTED_VALUES: Final = 10

LOADING: Final = "the node is still counting the earlier calls; retry shortly"
MISSING_EVIDENCE: Final = "the node lacks the evidence of an earlier call"
OUT_OF_MEMORY: Final = "memory_mib is too small for the earlier calls"


class CallKind(Enum):
    """What the verdicts in a call's proposal ask for. All voters agree on it."""

    AUTOMATIC = auto()
    """An approval without a human."""
    REVIEW = auto()
    """An approval by humans, within all limits."""
    EXCESS = auto()
    """An approval by humans, who are told that the call exceeds a limit."""


class Standing(Enum):
    """The classification of an open call under one limit."""

    WAITING = auto()
    """The totals are not known. All later calls wait too."""
    WITHIN = auto()
    UNCLASSIFIED = auto()
    """This voter rejects the call. Another voter may find it within the limit, so it counts."""
    EXCESS = auto()
    """No correct voter finds the call within the limit, so it counts only once it is approved."""


@dataclass(slots=True)
class OpenCall:
    """An open call under one limit.

    Attributes:
        charge: What the call adds, or None if its evidence is missing.
        rejection: The reason why this voter rejects the call, or an empty string.
    """

    kind: CallKind
    charge: Charge | None
    rejection: str = ""
    standing: Standing = Standing.WAITING


class LimitTotals:
    """The approved and the open calls of one limit.

    Attributes:
        calls: The open calls, by the digest of the request.
        is_loading: Whether the approved calls are still being read from the audit log.
        max_window_ms: The longest window for which the voting rules keep the calls.
    """

    def __init__(self, limit: Limit, *, is_loading: bool) -> None:
        self.limit = limit
        self.approved = SlidingWindow(limit.window_ms)
        self.calls: dict[str, OpenCall] = {}
        self.is_loading = is_loading
        self.max_window_ms = limit.window_ms
        self._waiting: dict[str, OpenCall] = {}
        self._reserved = Counter[tuple[Standing, str]]()
        self._gaps: dict[str, int] = {}
        """The time until which the totals are incomplete because they omit an approved call, by cause."""

    @property
    def lacks_evidence(self) -> bool:
        """Whether fetched evidence could complete the totals."""
        return MISSING_EVIDENCE in self._gaps or any(call.charge is None for call in self._waiting.values())

    def change(self, limit: Limit) -> None:
        """Switch to a limit that counts the same amounts in the same window."""
        if limit.settings != self.limit.settings:
            self.calls.clear()
            self._waiting.clear()
            self._reserved.clear()
        self.limit = limit

    def problem(self, now_ms: int) -> str:
        """Return why the totals are not known, or an empty string."""
        if self.limit.window_ms > self.max_window_ms:
            return f"its window exceeds the voting rule max_limit_window_days = {self.max_window_ms // DAY_MS}"
        if self.is_loading:
            return LOADING
        for cause, until_ms in self._gaps.items():
            if now_ms < until_ms:
                return f"{cause} until {_format_time(until_ms)}"
        first = next(iter(self._waiting.values()), None)
        return MISSING_EVIDENCE if first is not None and first.charge is None else ""

    def shortage(self, charge: Charge, now_ms: int, *, with_unclassified: bool = False) -> str:
        """Return why an amount does not fit and when it will, or an empty string if it fits."""
        room = self.limit.max - charge.amount - self._reserved[Standing.WITHIN, charge.value]
        if with_unclassified:
            room -= self._reserved[Standing.UNCLASSIFIED, charge.value]
        if self.approved.total(charge.value, now_ms) <= room:
            return ""
        if charge.amount > self.limit.max:
            outlook = "its amount alone is above the maximum"
        elif room < 0:
            outlook = f"open calls take the room, for {self.limit.settings.window} if approved"
        else:
            outlook = f"there is room for it at {_format_time(self.approved.falls_to_ms(charge.value, room))}"
        return f'the call exceeds "{self.limit.description}", and {outlook}'

    def open(self, digest: str, call: OpenCall, now_ms: int, *, is_late: bool) -> None:
        """Add a call, in the order of the audit log. `is_late` means that an earlier block committed the call."""
        self.advance(now_ms)
        # Reject an automatic call that cannot be classified at the block that committed it. Other voters may have found
        # it over the limit at that block, and approved later calls without counting it.
        if call.kind is CallKind.AUTOMATIC and (is_late or call.charge is None or self.problem(now_ms)):
            call.rejection = f'the voter could not count "{self.limit.description}" when the call was committed'
        self.calls[digest] = self._waiting[digest] = call
        self.advance(now_ms)

    def close(self, digest: str, now_ms: int, *, is_approved: bool) -> None:
        """Release the reservation of a call that has ended, and count the call if it was approved."""
        call = self.calls.pop(digest)
        self._waiting.pop(digest, None)
        self.set_standing(call, Standing.WAITING)
        if is_approved and not self.is_loading:  # Otherwise the call is read from the audit log in its turn.
            self.count(call.charge, now_ms)

    def count(self, charge: Charge | None, approved_ms: int) -> None:
        """Add an approved call. Without a charge, the totals are unknown until the call leaves the window."""
        if charge is None:
            self._gaps[MISSING_EVIDENCE] = approved_ms + self.limit.window_ms
        else:
            self.approved.add(charge, approved_ms)

    def evict(self) -> None:
        """Free the memory of the oldest call. The totals are unknown until that call leaves the window."""
        self._gaps[OUT_OF_MEMORY] = self.approved.remove_oldest() + self.limit.window_ms

    def advance(self, now_ms: int) -> None:
        """Move the window to a block time, and classify the waiting calls as far as the totals are known."""
        self.approved.expire(now_ms)
        self._gaps = {cause: until_ms for cause, until_ms in self._gaps.items() if now_ms < until_ms}
        while self._waiting and not self.problem(now_ms):
            call = self._waiting.pop(next(iter(self._waiting)))
            self.set_standing(call, self._classify(call, now_ms))

    def _classify(self, call: OpenCall, now_ms: int) -> Standing:
        if call.rejection or call.charge is None:
            return Standing.UNCLASSIFIED
        if call.kind is CallKind.EXCESS and self.limit.settings.exceeded == "review":
            return Standing.EXCESS
        call.rejection = self.shortage(call.charge, now_ms, with_unclassified=True)
        if not call.rejection:
            return Standing.WITHIN
        # A call in review is never certain to exceed the limit, because a voter that restarts classifies it again and
        # may then find that it fits.
        is_certain = call.kind is CallKind.AUTOMATIC and self.shortage(call.charge, now_ms)
        return Standing.EXCESS if is_certain else Standing.UNCLASSIFIED

    def set_standing(self, call: OpenCall, standing: Standing) -> None:
        """Move a call's amount to the total of another standing."""
        for changed, sign in (call.standing, -1), (standing, 1):
            if call.charge is not None and changed is not Standing.WAITING:
                key = changed, call.charge.value
                self._reserved[key] += sign * call.charge.amount
                if not self._reserved[key]:
                    del self._reserved[key]
        call.standing = standing

    def usage(self, now_ms: int) -> Iterator[LimitUsage]:
        """Yield the use of the limit, or of its fullest values of `per`, fullest first."""
        limit = self.limit
        reserved = Counter[str]()
        for (standing, value), amount in self._reserved.items():
            if standing is not Standing.EXCESS:
                reserved[value] += amount
        values = self.approved.values | reserved.keys()
        taken = ((self.approved.total(value, now_ms) + reserved.get(value, 0), value) for value in values)
        problem = self.problem(now_ms)
        for total, value in nlargest(MAX_LISTED_VALUES, (item for item in taken if item[0])) or [(0, "")]:
            yield LimitUsage(
                name=limit.name,
                description=limit.description,
                agents=limit.file.content.agents or (EVERY_TARGET,),
                exceeded=limit.settings.exceeded,
                max=format_amount(limit.max),
                used=format_amount(total - reserved[value]),
                reserved=format_amount(reserved[value]),
                left=format_amount(0 if problem else max(limit.max - total, 0)),
                per=limit.settings.per or "",
                value=value,
                problem=problem,
            )


def _format_time(time_ms: int) -> str:
    """Return the first whole second that is not before a time."""
    return f"{datetime.fromtimestamp((time_ms + 999) // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
