"""Execution of fuzz inputs in one or more processes.

Seeds are assigned to targets in a fixed pattern, so a range of seeds can be split, repeated and resumed.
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

from acp_harness.fuzzing.targets import TARGETS, Target, generate_input
from acp_harness.simulation.runner import RunsSummary, spread
from acp_harness.simulation.signatures import fast_signatures
from replication._util.files import write_file
from replication._util.paths import make_directory

MAX_SECONDS: Final = 2.0
"""The CPU time limit for one input. The slowest valid input, a long audit log export, takes tens of milliseconds."""

MAX_GROWTH_MIB: Final = 128
"""The limit on the growth of a process's peak memory over one chunk of seeds."""

CHUNK: Final = 5_000
"""The number of seeds in one unit of work."""

CHUNKS_PER_STEP: Final = 10
"""The number of chunks that each worker runs between two progress checkpoints."""


@dataclass(frozen=True)
class FailingInput:
    """An input that made a target fail, with its seed and a description of the failure."""

    target: str
    seed: int
    detail: str
    text: bytes

    def save(self, directory: Path) -> Path:
        """Write the input to a file in `directory`, and return the file's path."""
        make_directory(directory, parents=True)
        path = directory / f"{self.target}-{self.seed}.input"
        write_file(path, self.text)
        return path


@lru_cache(maxsize=1)
def schedule() -> tuple[str, ...]:
    """Return the shuffled target names, each repeated by its weight. Consecutive seeds cycle through the names."""
    names = [target.name for target in TARGETS.values() for _ in range(target.weight)]
    Random("shares").shuffle(names)
    return tuple(names)


def run_input(target: Target, text: bytes) -> tuple[bool, tuple[str, str] | None]:
    """Run one input through a target.

    Returns:
        Whether the target accepted the input, and the (kind, detail) of the failure, or None if the target behaved
        correctly.
    """
    began = time.thread_time()
    try:
        with fast_signatures():  # The fuzzer tests decoding, not cryptography.
            target.read(text)
        accepted = True
    except target.expected_errors:
        accepted = False
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        kind = f"{type(error).__name__} in {frame.name}"
        return False, (kind, f"{type(error).__name__}: {str(error)[:200]}")
    seconds = time.thread_time() - began
    if seconds > MAX_SECONDS:
        return accepted, ("too slow", f"{seconds:.1f} s of CPU for {len(text)} bytes")
    return accepted, None


def run_seed(name: str, seed: int, summary: RunsSummary) -> None:
    """Run the input for one seed and add the result to `summary`, whose `seen` counter counts accepted inputs."""
    text = generate_input(name, seed)
    began = time.thread_time()
    accepted, failure = run_input(TARGETS[name], text)
    summary.highest |= Counter({"slowest, ms": round(1000 * (time.thread_time() - began))})
    summary.runs[name] += 1
    summary.seen[name] += accepted
    if failure is not None:
        summary.failures.setdefault(f"{name}: {failure[0]}", FailingInput(name, seed, failure[1], text))


def run_range(
    first: int, count: int, *, only: str | None = None, workers: int = 1
) -> Iterator[tuple[int, RunsSummary]]:
    """Run `count` seeds from `first`, yielding the next seed and a summary after each step.

    If `only` names a target, all seeds go to that target.
    """
    end = first + count
    step = CHUNK * CHUNKS_PER_STEP * workers
    for start in range(first, end, step):
        stop = min(start + step, end)
        summary = RunsSummary()
        chunks = [range(at, min(at + CHUNK, stop)) for at in range(start, stop, CHUNK)]
        for part in spread(partial(_run_chunk, only), chunks, workers):
            summary.add(part)
        yield stop, summary


def _run_chunk(only: str | None, seeds: range) -> RunsSummary:
    names = schedule() if only is None else (only,)
    for name in set(names):
        generate_input(name, 0)  # Build the corpus first, so that it does not count as memory growth.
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
