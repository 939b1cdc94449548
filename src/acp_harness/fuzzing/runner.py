"""Many inputs, one after the other or on several processes. What fails is kept as a file, with its seed.

Seeds are shared out among the targets in a fixed pattern, so that a range of seeds is a piece of work: it can
be divided, repeated, and gone on with where it was interrupted.
"""

from __future__ import annotations

import resource
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from random import Random
from typing import Final

from acp_harness.fuzzing.targets import TARGETS, Target, input_of
from acp_harness.simulation.runner import RunsSummary, spread
from acp_harness.simulation.signatures import fast_signatures

MAX_SECONDS: Final = 2.0
"""CPU time that one input may take; the slowest, an export of many lines, takes some hundredths."""

MAX_GROWTH_MIB: Final = 128
"""How much the process may grow over a share of inputs."""

CHUNK: Final = 5_000
"""Seeds of one piece of work."""

CHUNKS_A_STEP: Final = 10
"""Pieces that a process is started for, and after which progress is noted."""


@dataclass(frozen=True)
class FailingInput:
    """An input that broke a rule; `detail` is for approvers."""

    target: str
    seed: int
    detail: str
    text: bytes

    def save(self, directory: Path) -> Path:
        directory.mkdir(parents=True, exist_ok=True)
        path = directory / f"{self.target}-{self.seed}.input"
        path.write_bytes(self.text)
        return path


@lru_cache(maxsize=1)
def schedule() -> tuple[str, ...]:
    """Names of targets, each as often as its share, well mixed: seed s is for the s-th, over and over."""
    names = [target.name for target in TARGETS.values() for _ in range(target.share)]
    Random("shares").shuffle(names)
    return tuple(names)


def judge(target: Target, text: bytes) -> tuple[bool, tuple[str, str] | None]:
    """Whether the target accepts the input, and the kind and the detail of what it did wrong, if it did."""
    began = time.thread_time()
    try:
        with fast_signatures():  # who signed what is not the question here
            target.read(text)
        accepted = True
    except target.refusals:
        accepted = False
    except Exception as error:
        place = traceback.extract_tb(error.__traceback__)[-1]
        kind = f"{type(error).__name__} in {place.name}"
        return False, (kind, f"{type(error).__name__}: {str(error)[:200]}")
    seconds = time.thread_time() - began
    if seconds > MAX_SECONDS:
        return accepted, ("too slow", f"{seconds:.1f} s of CPU for {len(text)} bytes")
    return accepted, None


def run_seed(name: str, seed: int, summary: RunsSummary) -> None:
    """One execution. `summary.seen` counts what was accepted."""
    text = input_of(name, seed)
    began = time.thread_time()
    accepted, wrong = judge(TARGETS[name], text)
    summary.highest |= Counter({"slowest, ms": round(1000 * (time.thread_time() - began))})
    summary.runs[name] += 1
    summary.seen[name] += accepted
    if wrong is not None:
        summary.failures.setdefault(f"{name}: {wrong[0]}", FailingInput(name, seed, wrong[1], text))


def run_range(
    first: int, count: int, *, only: str | None = None, workers: int = 1
) -> Iterator[tuple[int, RunsSummary]]:
    """Run seeds; yields, piece by piece, the next one to run and what came of those before. `only`: all for one."""
    end = first + count
    step = CHUNK * CHUNKS_A_STEP * workers
    for start in range(first, end, step):
        stop = min(start + step, end)
        summary = RunsSummary()
        pieces = [range(at, min(at + CHUNK, stop)) for at in range(start, stop, CHUNK)]
        for part in spread(partial(_run_piece, only), pieces, workers):
            summary.add(part)
        yield stop, summary


def _run_piece(only: str | None, seeds: range) -> RunsSummary:
    names = schedule() if only is None else (only,)
    for name in set(names):
        input_of(name, 0)  # the corpus is made once in a process; not to be counted as growth
    summary = RunsSummary()
    before = _peak_mib()
    began = time.process_time()
    for seed in seeds:
        run_seed(names[seed % len(names)], seed, summary)
    summary.totals["CPU ms"] = round(1000 * (time.process_time() - began))
    growth = _peak_mib() - before
    summary.highest["memory growth, MiB"] = growth
    if growth > MAX_GROWTH_MIB:
        detail = f"the process grew by {growth} MiB over the seeds {seeds[0]} to {seeds[-1]}"
        summary.failures["memory"] = FailingInput(names[0], seeds[0], detail, b"")
    return summary


def _peak_mib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
