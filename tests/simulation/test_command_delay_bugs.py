"""Each guard that excuses a coordinator is removed once, and the tests must notice."""

from __future__ import annotations

import pytest
from tests.simulation import test_permit_bugs

BUGS = [
    ("ordering/mempool.py", "not could_order(entry.command)", "False"),
    ("ledger/application.py", "(-skew_ms, skew_ms)", "(0, skew_ms)"),
    ("ledger/application.py", "(-skew_ms, skew_ms)", "(-skew_ms, 0)"),
    ("ledger/application.py", "MAX_PROPOSAL_AHEAD_MS // 2", "10**9"),
    (
        "ledger/application.py",
        "any(early.has_effect and late.has_effect for early, late in zip(*ends, strict=True))",
        "all(any(one.has_effect for one in end) for end in ends)",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("file", "old", "new"), BUGS, ids=range(len(BUGS)))
def test_removed_safety_check_is_detected(file: str, old: str, new: str) -> None:
    test_permit_bugs.test_removed_safety_check_is_detected("unit/ordering/test_holding.py -k clock", file, old, new)


@pytest.mark.slow
def test_filing_is_missed_by_itself() -> None:
    """In a whole cluster the guard above covers for it."""
    old = "if entry is None or entry.is_filed:"
    test_permit_bugs.test_removed_safety_check_is_detected(
        "unit/ordering/test_pool.py", "ordering/mempool.py", old, "if True:"
    )
