"""Tests that a seed produces an identical trace in separate processes with different hash seeds."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SEEDS = 40
PROGRAM = """
from acp_harness.simulation.scenario import draw
from acp_harness.simulation.world import run
for seed in range({first}, {first} + {count}):
    print(seed, run(draw(seed)).digest)
"""


def test_simulation_with_different_hash_seeds_produces_identical_traces() -> None:
    runs = []
    for hash_seed in ("1", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        runs.append(
            subprocess.Popen(
                [sys.executable, "-c", PROGRAM.format(first=900_000, count=SEEDS)],
                stdout=subprocess.PIPE,
                env=environment,
                text=True,
            )
        )
    first, second = (run.communicate()[0].splitlines() for run in runs)
    assert [run.returncode for run in runs] == [0, 0]
    assert len(first) == SEEDS
    assert first == second
