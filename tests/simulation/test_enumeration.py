"""Tests that a cluster keeps working while one voter sends every variation of every message type.

Each failure lists the cases that reproduce it. Run them again with `acp-harness enumerate CASE`.
"""

from __future__ import annotations

import pytest

from acp_harness.simulation.enumeration import ATTACKERS, rows, run_row


@pytest.mark.slow
@pytest.mark.usefixtures("fast_signatures")
@pytest.mark.parametrize("method", ATTACKERS)
def test_cluster_keeps_deciding_under_every_enumerated_attack(method: str) -> None:
    results = [run_row(name) for name, cases in rows().items() if cases[0].method == method]
    failures = [f"{result.failing_cases}: {result.problem}" for result in results if result.problem]
    print(f"{method}: {sum(result.tried for result in results)} cases in {len(results)} rows")
    assert not failures, "\n".join(failures)
    assert any(result.tried for result in results), "no case was exercised"
