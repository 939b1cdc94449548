"""From a vote to the last process of an agent: nodes, an executor, and a guard with its program, all real."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support import acp_processes
from tests.support.real_cluster import WAIT_SECONDS, until

pytestmark = pytest.mark.cluster

CONFIRM = Path(__file__).parents[2] / "deploy" / "examples" / "executors" / "supervised.py"
ACP = (sys.executable, "-m", "replication.cli")
USER = os.getuid() or 54321
"""Whom the agent runs as: not as root, as the handbook says."""


def test_an_agent_is_stopped(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(approving=True, executors=["fence-1"])
    node_dir = cluster.directory / "executors" / "fence-1"
    acting = (
        "executor",
        "run",
        "--node-dir",
        str(node_dir),
        "--run",
        f"env AGENTS_UID={USER} {sys.executable} {CONFIRM}",
    )
    guarding = (*ACP, "supervise", "agent-7", "--dir", str(cluster.directory), "--")
    executor = acp_processes.start(*acting, log=tmp_path / "log")
    try:
        cluster.keep_gate()
        program = ("setpriv", f"--reuid={USER}", "sh", "-c", "setsid sleep 600 & echo running; wait")
        guard = subprocess.Popen((*guarding, *program), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        assert guard.stdout
        assert guard.stdout.readline() == "running\n"
        with cluster.client() as client:
            stopped = client.propose("terminate", "agent-7", {"score": 1}, wait_for_decision=True, timeout_seconds=60)
            said = guard.communicate(timeout=WAIT_SECONDS)[1]
            assert guard.returncode == 77, said
            assert stopped.id in said
            found = until(lambda: client.get_proposal(stopped.id).receipts, "the executor has reported")
        assert [(one.outcome.value, one.detail) for one in found] == [
            ("succeeded", "no guarded process is left on this host")
        ]
        (seconds,) = re.findall(r"gone ([0-9.]+) s after the decision", said)
        print(f"decided, and {seconds} s later the last process was gone")
    finally:
        executor.terminate()
        executor.wait(WAIT_SECONDS)
