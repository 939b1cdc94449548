"""The check of the Limit invariant, on histories with and without a violation."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from acp_harness.simulation.limit_invariant import LimitInvariant, SumLimit
from replication.protocol.schema.audit_chain import CommittedBallot
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tally import Tally
from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.commands import ChargedCall

LIMIT = SumLimit("refund", window_seconds=10, exceeded="review")
DAY_MS = 86_400_000


def charge(amount: int, window_ms: int = 10_000) -> Charge:
    return Charge("0" * 32, window_ms, str(amount), "1000")


class History:
    """An audit log whose methods add a call, and return whether the invariant reports a violation."""

    def __init__(self, limit: SumLimit = LIMIT) -> None:
        self.invariant = LimitInvariant(limit, max_faulty=1)
        self._numbers = count()

    def add(self, data: Any, time_ms: int, actor: str = "") -> bool:
        entry = Mock(sequence=next(self._numbers), time_ms=time_ms, proposal_id="id", actor_id=actor, data=data)
        return bool(self.invariant.add(entry))

    def charged(self, amount: int, time_ms: int, request: str = "", charges: Sequence[Charge] | None = None) -> bool:
        subject = request or f"request-{next(self._numbers)}", "sidecar", LIMIT.call(amount).agent, LIMIT.tool, 0
        return self.add(ChargedCall(*subject, (charge(amount),) if charges is None else tuple(charges), 1), time_ms)

    def reviewed(
        self,
        amount: int,
        warnings: int = 0,
        approvers: int = 0,
        operators: int = 0,
        decision: str = "approved",
        late: bool = False,
    ) -> bool:
        verdicts = {voter: Mock(charges=(charge(amount),), excess=(0,) * (voter < warnings)) for voter in range(4)}
        proposal = Mock(Proposal, target=LIMIT.call(amount).agent, call=Mock(tool=LIMIT.tool, verdicts=verdicts))
        self.add(Mock(InclusionProof, item=proposal), 0)
        for voter in range(4):
            vote = Mock(proposal="digest", value="approve", requested_by="alice" * (voter < operators), late=late)
            self.add(Mock(CommittedBallot, ballot=Mock(votes=[vote])), 0, f"node-{voter}")
        approvals = dict.fromkeys(range(approvers), Mock(value="approve"))
        return self.add(Mock(Tally, proposal="digest", decision=decision, approvals=approvals), 0)


@given(st.lists(st.tuples(st.sampled_from((0, 1, 9, 10, 11, 20)), st.sampled_from((1, 500, 1000))), max_size=6))
def test_invariant_fails_exactly_if_any_window_is_too_full(calls: list[tuple[int, int]]) -> None:
    history = History()
    totals = (sum(amount for second, amount in calls if start <= second < start + 10) for start in range(21))
    assert any(history.charged(amount, 1000 * second) for second, amount in sorted(calls)) == (max(totals) > 1000)


@pytest.mark.parametrize("charges", [(), (charge(299),), (charge(300, window_ms=9_999),)])
def test_invariant_fails_for_a_call_without_its_charge(charges: tuple[Charge, ...]) -> None:
    assert History().charged(300, 0, charges=charges)


def test_invariant_takes_no_late_vote_for_the_approval_of_an_excess() -> None:
    assert History().reviewed(1001, warnings=2, operators=2, late=True)


def test_invariant_fails_for_a_request_that_is_charged_twice() -> None:
    history = History()
    assert [history.charged(1, time_ms, "same") for time_ms in (0, DAY_MS)] == [False, True]


@pytest.mark.parametrize(
    ("details", "is_violation"),
    [
        ({"warnings": 2, "approvers": 1}, False),
        ({"warnings": 2, "operators": 2}, False),
        ({"warnings": 1, "approvers": 1}, True),
        ({"warnings": 4, "operators": 1}, True),
        ({"decision": "no_quorum"}, False),
    ],
)
def test_invariant_accepts_an_excess_only_from_warned_humans(details: dict[str, Any], is_violation: bool) -> None:
    assert History().reviewed(1001, **details) == is_violation


def test_invariant_accepts_no_excess_of_a_limit_that_denies() -> None:
    assert History(SumLimit(LIMIT.tool, LIMIT.window_seconds)).reviewed(1001, warnings=4, approvers=2)


def test_invariant_counts_an_excess_for_later_calls() -> None:
    history = History()
    assert [history.reviewed(1001, warnings=2, approvers=1), history.charged(1, 9)] == [False, True]


@pytest.mark.parametrize(
    ("charged_ms", "time_ms", "is_violation"), [(DAY_MS, 9_999, True), (DAY_MS, 10_000, False), (0, 1, False)]
)
def test_invariant_after_a_clock_repair_counts_the_unexpired_calls_for_one_window(
    charged_ms: int, time_ms: int, is_violation: bool
) -> None:
    history = History()
    history.charged(1000, charged_ms)
    history.add(None, DAY_MS)
    history.add(None, 0)
    assert history.charged(1, time_ms) == is_violation
