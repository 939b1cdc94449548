"""The soak test's measurement of resources, and its criterion for a leak."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable

import pytest
from tests.support.resources import PLATEAUS, usage_of

SERIES: dict[str, tuple[str, Callable[[float], float], bool]] = {
    "a cache that fills early": ("memory_mib", lambda minute: 80 + 3 * min(minute, 25), True),
    "a peak for each archive": ("memory_mib", lambda minute: 80 + minute * (minute % 10 > 8), True),
    "a slow leak": ("memory_mib", lambda minute: 80 + minute / 4, False),
    "a slow leak beside a large cache": ("memory_mib", lambda minute: 40 * min(minute, 25) + minute / 4, False),
    "a leak under a sawtooth": ("memory_mib", lambda minute: 80 + 10 * (minute % 5) + minute / 4, False),
    "a leak that begins late": ("memory_mib", lambda minute: 80 + max(0, minute - 48), False),
    "connections that come and go": ("files", lambda minute: 30 + 8 * (minute % 7 < 2), True),
    "one file for each cycle of faults": ("files", lambda minute: 30 + minute // 10, False),
    "a pool that starts on demand": ("threads", lambda minute: 4 + min(minute // 1, 8), True),
    "one thread for each cycle of faults": ("threads", lambda minute: 9 + minute // 10, False),
}
"""A resource, its use as a function of the minute, and whether that use levels off."""

LEAKING_PROGRAM = """
import mmap, os, tempfile, threading
file = tempfile.TemporaryFile()
file.truncate(2**24)
mapped = mmap.mmap(file.fileno(), 0)
input("\\n")
mapped.find(b"x")  # This makes the pages of the file resident, which is no leak.
leaked = b"x" * 2**25, os.pipe(), threading.Thread(target=threading.Event().wait, daemon=True).start()
input("\\n")
"""


@pytest.mark.parametrize("name", SERIES)
def test_plateau_over_an_hour_is_reached_only_without_a_leak(name: str) -> None:
    resource, use, is_level = SERIES[name]
    assert PLATEAUS[resource].is_reached([use(second / 60) for second in range(0, 3600, 30)]) == is_level


def test_usage_of_a_leaking_process_shows_each_leak() -> None:
    usages = []
    command = [sys.executable, "-S", "-c", LEAKING_PROGRAM]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        while process.stdout.readline():
            usages.append(usage_of([process.pid]))
            os.write(process.stdin.fileno(), b"\n")
    before, after = usages
    assert (after.files - before.files, after.threads - before.threads) == (2, 1)
    assert after.memory_mib - before.memory_mib == pytest.approx(32, abs=4)
    assert usage_of([process.pid]).pid == 0
