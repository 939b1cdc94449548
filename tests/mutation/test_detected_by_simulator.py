"""Checks that the simulator detects the removal of each safety check in `acp_harness.bugs`."""

from __future__ import annotations

import pytest

from acp_harness.bugs import BUGS, ENUMERATED, Bug, detect
from acp_harness.simulation.families import FAMILIES
from acp_harness.simulation.world import run


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_seeded_bug_fails_a_simulation(bug: Bug) -> None:
    detection = detect(bug)
    assert detection is not None, f"no scenario of {bug.family!r} detects the bug"
    if bug.family.startswith(ENUMERATED):
        assert detection.rule.startswith(bug.family.removeprefix(ENUMERATED)), "the failure must name the message"
    print(
        f"{bug.name}: detected by {detection.rule} after {detection.scenarios} scenarios and "
        f"{detection.seconds:.2f} s: {detection.detail:.200}"
    )


@pytest.mark.parametrize("family", sorted({bug.family for bug in BUGS} & FAMILIES.keys()))
def test_scenario_family_without_seeded_bug_passes(family: str) -> None:
    """A family that also failed without a bug would appear to detect every bug."""
    failures = [(seed, result.violations[0]) for seed in range(15) if (result := run(FAMILIES[family](seed))).failed]
    assert failures == []
