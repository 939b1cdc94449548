"""Runs a sample of the persistent Byzantine strategies. `make strategies` runs all of them."""

from __future__ import annotations

import pytest

from acp_harness.bugs import BUGS, STRATEGIES
from acp_harness.simulation.families import FAMILIES
from acp_harness.simulation.strategies import KINDS, Tactic, matching, run_strategy, strategies
from acp_harness.simulation.world import run

pytestmark = pytest.mark.slow

STRIDE = 47
"""The sampling step, which is coprime to the size of each strategy dimension so that the sample varies in all of them.
"""

FIND_BUGS = [matching(bug.family.removeprefix(STRATEGIES))[0] for bug in BUGS if bug.family.startswith(STRATEGIES)]
SAMPLE = list(dict.fromkeys([*FIND_BUGS, *list(strategies())[::STRIDE]]))


@pytest.mark.parametrize("name", SAMPLE)
def test_persistent_byzantine_strategy_violates_no_invariant(name: str) -> None:
    result = run_strategy(name)
    assert result.problem is None
    assert result.slowest_approval_ms > 0, "no request was made"


def test_liveness_invariants_hold_after_random_faults() -> None:
    results = {seed: run(FAMILIES["liveness"](seed)) for seed in range(8)}
    assert {seed: result.violations[0] for seed, result in results.items() if result.failed} == {}


def test_byzantine_strategies_withhold_delay_and_bundle_every_kind_of_message() -> None:
    pairs = {(strategy.tactic, strategy.kind) for strategy in strategies().values()}
    assert pairs >= {(tactic, kind) for tactic in (Tactic.WITHHOLD, Tactic.DELAY, Tactic.BUNDLE) for kind in KINDS}
    assert {"agenda", "heartbeat", "proposed", "quorumcertificate commit", "signedballot", "page"} <= set(KINDS)
