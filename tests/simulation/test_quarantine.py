"""Runs scenarios in which Byzantine voters try to cause or prevent the quarantines that follow from attacks."""

from __future__ import annotations

import pytest

from acp_harness.simulation.families import FAMILIES
from acp_harness.simulation.world import run


@pytest.mark.parametrize("seed", range(20))
def test_byzantine_voters_neither_cause_nor_prevent_a_quarantine(seed: int) -> None:
    result = run(FAMILIES["offenders"](seed))
    assert result.violations == ()
    assert result.fired["offenders: quarantine"]


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 20))])
def test_voter_functions_that_reject_or_hang_prevent_no_counted_quarantine(seed: int) -> None:
    result = run(FAMILIES["offenders-and-functions"](seed))
    assert result.violations == ()
    assert result.fired["offenders: quarantine"]
