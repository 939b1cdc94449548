"""Each guard against a proposal that is dated for one member's clock is removed once, and the tests must notice."""

from __future__ import annotations

import pytest
from tests.simulation import test_permit_bugs

BUGS = [
    ("ordering/pool.py", "not could_order(entry.command)", "False"),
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
def test_a_removed_guard_is_noticed(file: str, old: str, new: str) -> None:
    test_permit_bugs.test_a_removed_guard_is_noticed("unit/ordering/test_holding.py -k clock", file, old, new)
