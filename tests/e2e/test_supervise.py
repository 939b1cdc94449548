"""Termination of a supervised agent, with real nodes, a real executor and a real supervisor."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support import acp_processes
from tests.support.environment import require_programs
from tests.support.real_cluster import WAIT_SECONDS, until

pytestmark = [pytest.mark.cluster, pytest.mark.external]

CONFIRM = Path(__file__).parents[2] / "deploy" / "examples" / "executors" / "supervised.py"
ACP = (sys.executable, "-m", "replication.cli")
USER = os.getuid() or 54321
"""The agent's user ID, which is never root, as the documentation requires."""


def test_supervisor_stops_all_agent_processes_after_terminate_decision(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(approving=True, executors=["fence-1"])
    node_dir = cluster.directory / "executors" / "fence-1"
    execute = (
        "service",
        "execute",
        "--node-dir",
        str(node_dir),
        "--command",
        f"env AGENTS_UID={USER} {sys.executable} {CONFIRM}",
    )
    supervise = (*ACP, "supervise", "--agent", "agent-7", "--dir", str(cluster.directory), "--")
    executor = acp_processes.start(*execute, log=tmp_path / "log")
    try:
        cluster.start_gate()
        require_programs("setpriv", "setsid")
        program = ("setpriv", f"--reuid={USER}", "sh", "-c", "setsid sleep 600 & echo running; wait")
        supervisor = subprocess.Popen((*supervise, *program), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        assert supervisor.stdout
        assert supervisor.stdout.readline() == "running\n"
        with cluster.client() as client:
            stopped = client.propose("terminate", "agent-7", {"score": 1}, wait_for_decision=True, timeout_seconds=60)
            stderr = supervisor.communicate(timeout=WAIT_SECONDS)[1]
            assert supervisor.returncode == 77, stderr
            assert stopped.id in stderr
            receipts = until(lambda: client.get_proposal(stopped.id).receipts, "the executor has reported")
        assert [(receipt.outcome.value, receipt.detail) for receipt in receipts] == [
            ("succeeded", "no supervised process is left on this host")
        ]
        (seconds,) = re.findall(r"exited ([0-9.]+) s after the decision", stderr)
        print(f"the last process exited {seconds} s after the decision")
    finally:
        executor.terminate()
        executor.wait(WAIT_SECONDS)
