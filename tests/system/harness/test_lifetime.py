"""No process outlives the harness, however the harness ends."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.real_cluster import until

from replication._util.host.processes import ProcessTable

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs prctl"), pytest.mark.timeout(300)]

HANGING_VOTER = """
import pathlib, subprocess, sys

def vote(proposal):
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]):
        pathlib.Path("DIRECTORY", proposal.voter).touch()
"""

PLAIN_NODES = """
name = "plain"
group = "voter"
description = "Runs nodes without instrumentation, and a twin."
cluster.record_signatures = false
workload.duration_seconds = 200
faults = [{ kind = "twin", target = "node-2" }]
"""


def descendants(pid: int) -> list[int]:
    children = ProcessTable().children
    found = [pid]
    for parent in found:
        found += children.get(parent, ())
    return found[1:]


def has_ended(descriptor: int) -> bool:
    return bool(select.select([descriptor], [], [], 0)[0])


def is_busy(pid: int) -> bool:
    """Return whether a process has used enough CPU time to be past its start."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11]) >= 100


def slow(*values: object) -> object:
    return pytest.param(*values, marks=[pytest.mark.slow, pytest.mark.cluster])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "count", "number"),
    [
        ("simulate --seeds 100000", 2, signal.SIGTERM),
        slow("simulate --seeds 100000", 2, signal.SIGKILL),
        slow("fuzz --workers 2 --executions 10000000", 2, signal.SIGHUP),
        slow("bench --seconds 200", 4, signal.SIGKILL),
        slow("run plain.toml --output-dir run", 6, signal.SIGKILL),
        slow("run plain.toml --output-dir run --policy voter.py", 4, signal.SIGKILL),
    ],
)
def test_stopped_harness_leaves_no_process(arguments: str, count: int, number: signal.Signals, tmp_path: Path) -> None:
    (tmp_path / "voter.py").write_text(HANGING_VOTER.replace("DIRECTORY", str(tmp_path)))
    (tmp_path / "plain.toml").write_text(PLAIN_NODES)
    command = [sys.executable, "-m", "acp_harness", *arguments.split()]
    environment = {**os.environ, "TMPDIR": str(tmp_path)} if arguments.startswith("bench") else None
    descriptors: list[int] = []
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.DEVNULL) as harness:
        try:
            until(lambda: sum(map(is_busy, descendants(harness.pid))) >= count, "the children work", seconds=120)
            if "voter.py" in arguments:
                until((tmp_path / "node-1").exists, "the voter hangs", seconds=120)
            descriptors = [os.pidfd_open(pid) for pid in descendants(harness.pid)]
            harness.send_signal(number)
            harness.wait()
            until(lambda: all(map(has_ended, descriptors)), "all descendants have ended", seconds=10)
        finally:
            harness.kill()
            for descriptor in descriptors:
                if not has_ended(descriptor):
                    signal.pidfd_send_signal(descriptor, signal.SIGKILL)
                os.close(descriptor)
