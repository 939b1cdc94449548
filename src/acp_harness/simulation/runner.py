"""Many runs at once, on all cores that are wanted. Each seed is a run of its own: their order changes nothing."""

from __future__ import annotations

import multiprocessing
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar
from unittest.mock import patch

from acp_harness.simulation.scenario import draw
from acp_harness.simulation.world import run

T_ = TypeVar("T_")
R_ = TypeVar("R_")


@dataclass
class RunsSummary:
    """What many runs came to: how many there were, by their kind, and what was `seen` in them.

    `totals` add up, of `highest` the highest counts; both are named as approvers read them. `failures` has the first of
    each kind.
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
    summary = RunsSummary()
    for seed in seeds:
        result = run(draw(seed, lowest=lowest, highest=highest))
        counts = {"blocks committed": result.height, "events": result.events, "view changes": result.views}
        progress = Counter({"longest way to progress, ms": result.progress_ms})
        summary.add(RunsSummary(Counter(["scenarios"]), result.fired, Counter(counts), progress))
        if result.failed:
            summary.failures[f"seed {seed}"] = str(result.violations[0])
    return summary


def simulate(seeds: Sequence[int], *, workers: int = 2, lowest: int = 1, highest: int = 31) -> Iterator[RunsSummary]:
    """Run seeds on several processes; a summary for each share of them as it is done."""
    share = max(1, min(50, len(seeds) // (4 * workers)))
    shares = [seeds[start : start + share] for start in range(0, len(seeds), share)]
    return spread(partial(run_seeds, lowest=lowest, highest=highest), shares, workers)


def spread(call: Callable[[T_], R_], jobs: Sequence[T_], workers: int) -> Iterator[R_]:
    """The results of `call` for each job, from `workers` processes; in this process when that is one."""
    if workers <= 1:
        yield from map(call, jobs)
        return
    with patch.dict(os.environ, PYTHONSAFEPATH="1"):  # or they look for modules in the working directory first
        pool = multiprocessing.get_context("spawn").Pool(workers)
    with pool:
        yield from pool.imap_unordered(call, jobs)
