"""Parallel execution of simulations. Each seed is an independent run, so the order does not affect results."""

from __future__ import annotations

import multiprocessing
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeVar
from unittest.mock import patch

from acp_harness.lifetime import end_with_parent
from acp_harness.simulation.scenario import draw
from acp_harness.simulation.world import run

T_ = TypeVar("T_")
R_ = TypeVar("R_")

DEFAULT_SIZES: Final = (1, 31)
"""The smallest and the largest cluster of a simulation without `--nodes`."""


@dataclass
class RunsSummary:
    """The aggregated results of many runs.

    Attributes:
        runs: The number of runs, by kind.
        seen: The number of times that each fault or event occurred.
        totals: Measurements that are summed over runs, by display name.
        highest: Measurements for which the maximum is kept, by display name.
        failures: The first failure of each kind.
    """

    runs: Counter[str] = field(default_factory=Counter)
    seen: Counter[str] = field(default_factory=Counter)
    totals: Counter[str] = field(default_factory=Counter)
    highest: Counter[str] = field(default_factory=Counter)
    failures: dict[str, Any] = field(default_factory=dict)

    def add(self, other: RunsSummary) -> None:
        self.runs += other.runs
        self.seen += other.seen
        self.totals += other.totals
        self.highest |= other.highest
        self.failures = other.failures | self.failures


def run_seeds(seeds: Iterable[int], *, lowest: int = 1, highest: int = 31) -> RunsSummary:
    """Run one scenario for each seed in this process. Each has between `lowest` and `highest` voters."""
    summary = RunsSummary()
    for seed in seeds:
        result = run(draw(seed, lowest=lowest, highest=highest))
        counts = {"blocks committed": result.height, "events": result.events, "view changes": result.views}
        progress = Counter({"longest recovery time, ms": result.progress_ms})
        summary.add(RunsSummary(Counter(["scenarios"]), result.fired, Counter(counts), progress))
        if result.failed:
            summary.failures[f"seed {seed_name(seed, lowest, highest)}"] = str(result.violations[0])
    return summary


def seed_name(seed: int, lowest: int, highest: int) -> str:
    """Return the value of `--seed` that repeats a scenario. The scenario also depends on the range of sizes."""
    return str(seed) if (lowest, highest) == DEFAULT_SIZES else f"{seed}:{lowest}..{highest}"


def simulate(seeds: Sequence[int], *, workers: int = 2, lowest: int = 1, highest: int = 31) -> Iterator[RunsSummary]:
    """Run seeds in `workers` processes, as `run_seeds` does, and yield a summary of each batch as it finishes."""
    batch_size = max(1, min(50, len(seeds) // (4 * workers)))
    batches = [seeds[start : start + batch_size] for start in range(0, len(seeds), batch_size)]
    return spread(partial(run_seeds, lowest=lowest, highest=highest), batches, workers)


def spread(call: Callable[[T_], R_], jobs: Sequence[T_], workers: int) -> Iterator[R_]:
    """Yield the result of `call` for each job, using `workers` processes, or the current process if `workers` is 1."""
    if workers <= 1:
        yield from map(call, jobs)
        return
    with patch.dict(os.environ, PYTHONSAFEPATH="1"):  # keeps the working directory off the workers' import path
        pool = multiprocessing.get_context("spawn").Pool(workers, end_with_parent, (os.getpid(),))
    with pool:
        yield from pool.imap_unordered(call, jobs)
