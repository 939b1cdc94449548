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
