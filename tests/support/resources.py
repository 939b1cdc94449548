"""The resources that processes use, as /proc reports them, and the criterion for a leak."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple


class Usage(NamedTuple):
    """The total use of some processes.

    Attributes:
        pid: The process that has used the most CPU time, or 0 without any.
        memory_mib: The anonymous memory, resident or swapped. Mapped files do not count, because the kernel drops their
            pages at any time, which would hide a leak.
    """

    pid: int
    cpu_seconds: float
    memory_mib: float
    files: int
    threads: int


def children_of(pid: int) -> list[int]:
    """Return the child processes of a process, or none if the process has exited."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return []


def usage_of(pids: Iterable[int]) -> Usage:
    """Return the total use of those processes that still exist."""
    usages = [Usage(0, 0, 0, 0, 0)]
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # A zombie's files belong to root.
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
            cpu_seconds = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
            sizes_kib = re.findall(r"(?:RssAnon|VmSwap):\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
            memory_mib = sum(map(int, sizes_kib)) / 1024
            files = len(list(Path(f"/proc/{pid}/fd").iterdir()))
            usages.append(Usage(pid, cpu_seconds, memory_mib, files, threads=int(fields[17])))
    return Usage(
        max(usages, key=lambda usage: usage.cpu_seconds).pid,
        sum(usage.cpu_seconds for usage in usages),
        sum(usage.memory_mib for usage in usages),
        sum(usage.files for usage in usages),
        sum(usage.threads for usage in usages),
    )


PERIODS = 6


def levels(series: Sequence[float]) -> list[float]:
    """Return the median of each of `PERIODS` equal parts of a series. A median ignores the peak of a fault."""
    return [median(series[len(series) * i // PERIODS : len(series) * (i + 1) // PERIODS]) for i in range(PERIODS)]


class Plateau(NamedTuple):
    """The requirement that a resource grows by at most `tolerance` after the first `warm_up_periods`."""

    warm_up_periods: int
    tolerance: float

    def is_reached(self, series: Sequence[float]) -> bool:
        """Return whether the last period is within the tolerance of the first period after the warm-up."""
        first, *_, last = levels(series)[self.warm_up_periods :]
        return last - first <= self.tolerance


PLATEAUS = {"memory_mib": Plateau(3, 4), "files": Plateau(1, 2), "threads": Plateau(1, 2)}
"""The requirement for each field of `Usage`. In a run of one hour, a leak of more than 12 MiB per hour fails."""
