"""The check of the Limit invariant, on histories with and without a violation."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from acp_harness.simulation.limit_invariant import LimitInvariant, SumLimit

LIMIT = SumLimit("refund", window_seconds=10, exceeded="review")


def violates(invariant: LimitInvariant, amount: int, time_ms: int, warnings: int = 0, **tally: Any) -> bool:
    record: Any = SimpleNamespace
    call = record(tool=LIMIT.tool, verdicts=dict.fromkeys(range(warnings), record(excess=True)))
    fields = {"decision": "approved", "approvals": {}, "proposed_ms": time_ms, **tally}
    return bool(invariant.add("id", record(target=LIMIT.call(amount).agent, call=call), record(**fields), time_ms))


@given(st.lists(st.tuples(st.sampled_from((0, 1, 9, 10, 11, 20)), st.sampled_from((1, 500, 1000))), max_size=6))
def test_invariant_fails_exactly_if_any_window_is_too_full(calls: list[tuple[int, int]]) -> None:
    invariant = LimitInvariant(LIMIT, max_faulty=1)
    totals = (sum(amount for second, amount in calls if start <= second < start + 10) for start in range(21))
    assert any(violates(invariant, amount, 1000 * second) for second, amount in sorted(calls)) == (max(totals) > 1000)


APPROVED_BY_ANNA = {"anna": SimpleNamespace(value="approve")}


@pytest.mark.parametrize(
    ("details", "is_violation"),
    [
        ({"warnings": 2, "approvals": APPROVED_BY_ANNA}, False),
        ({"warnings": 1, "approvals": APPROVED_BY_ANNA}, True),
        ({"warnings": 4}, True),
        ({"decision": "rejected"}, False),
    ],
)
def test_invariant_accepts_an_excess_only_from_warned_approvers(details: dict[str, Any], is_violation: bool) -> None:
    assert violates(LimitInvariant(LIMIT, max_faulty=1), 1001, 0, **details) == is_violation


def test_invariant_counts_an_excess_only_for_later_proposals() -> None:
    invariant = LimitInvariant(LIMIT, max_faulty=1)
    violates(invariant, 1001, 5, warnings=2, approvals=APPROVED_BY_ANNA)
    assert [violates(invariant, 1, 9, proposed_ms=time_ms) for time_ms in (4, 6)] == [False, True]


@pytest.mark.parametrize(("time_ms", "is_violation"), [(9_999, True), (10_000, False)])
def test_invariant_after_a_clock_repair_counts_a_call_for_one_window(time_ms: int, is_violation: bool) -> None:
    invariant = LimitInvariant(LIMIT, max_faulty=1)
    violates(invariant, 1000, 86_400_000)
    invariant.repair_clock(0)
    assert violates(invariant, 1, time_ms) == is_violation
