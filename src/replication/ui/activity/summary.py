"""The totals of a list of tool calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from replication.ui.activity.outcomes import CallOutcome, LoggedCall


@dataclass(frozen=True, slots=True)
class CallSummary:
    """The numbers of calls in a list.

    Attributes:
        outcomes: The calls outside shadow mode, by outcome.
        shadow_outcomes: The calls in shadow mode, by the outcome that they would have had.
        outvoted: For each voter, the calls that a quorum allowed although that voter objected.
    """

    calls: int
    outcomes: Counter[CallOutcome]
    shadow_outcomes: Counter[CallOutcome]
    outvoted: Counter[str]

    @classmethod
    def of(cls, calls: Sequence[LoggedCall]) -> CallSummary:
        """Count calls."""
        return cls(
            len(calls),
            Counter(call.outcome for call in calls if not call.is_shadow),
            Counter(call.outcome for call in calls if call.is_shadow),
            Counter(voter for call in calls for voter in call.outvoted),
        )
