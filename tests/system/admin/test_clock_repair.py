"""Recovery from clocks that were ahead, on the processes of `acp up`."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.real_cluster import Cluster, run_acp, until

from replication.enforcer.gate.gate import Gate
from replication.errors import PermitDeniedError, PermitPendingError, PermitUnavailableError
from replication.protocol.verify.genesis_file import load_genesis

pytestmark = pytest.mark.slow

DAY_SECONDS = 86_400

FALSE_CLOCK = """\
import os, time
real_ns = time.time_ns
offset = os.path.join(os.path.dirname(__file__), "offset")
time.time_ns = lambda: real_ns() + os.stat(offset).st_size * 10**9
time.time = lambda: time.time_ns() / 1e9
"""
"""A `sitecustomize` module that adds the size of a file, in seconds, to the clock of a process."""

POLICY = """\
tools.read.reads = true

[[proposal]]
when = 'action == "quarantine"'
vote = "approve"
reason = "routine"
"""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Return a stopped cluster whose nodes and sidecar follow `set_clocks`. Commands keep the true time."""
    (tmp_path / "policy.toml").write_text(POLICY)
    (tmp_path / "sitecustomize.py").write_text(FALSE_CLOCK)
    (tmp_path / "offset").touch()
    directory = tmp_path / "c"
    assert run_acp("init", str(directory), "--policy", str(tmp_path / "policy.toml")).code == 0
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    cluster = Cluster(directory, load_genesis(directory / "genesis.json"))
    yield cluster
    cluster.acp("down")


def set_clocks(cluster: Cluster, days_ahead: int) -> None:
    os.truncate(cluster.directory.with_name("offset"), days_ahead * DAY_SECONDS)


def up(cluster: Cluster) -> str:
    result = cluster.acp("up", "--detach", "--timeout", "55")
    assert result.code == 0, result
    return result.err


def call(cluster: Cluster, tool: str, key: str, agent: str = "agent-7") -> str:
    """Retry a tool call while it is unavailable, and return "allowed", "denied" or the ID of its proposal."""

    def attempt() -> str:
        with suppress(PermitUnavailableError):
            try:
                cluster.permits().permit(agent, tool, {}, wait=False, idempotency_key=key)
            except PermitPendingError as pending:
                return pending.proposal_id
            except PermitDeniedError:
                return "denied"
            return "allowed"
        return ""

    return str(until(attempt, f"the call of {tool} has a result", seconds=60))


def approve(cluster: Cluster, proposal_id: str) -> None:
    cluster.settle()
    with cluster.client() as client:
        cluster.approve(client.get_proposal(proposal_id))


def repair(cluster: Cluster, doctor_option: str = "--dir") -> None:
    """Follow the runbook, and check that permits, reviews and votes then work."""
    path = cluster.directory if doctor_option == "--dir" else cluster.node_dir("node-1")
    findings = run_acp("doctor", doctor_option, str(path), "--json").json
    assert any(item["severity"] == "critical" and "acp admin repair-clock" in item["advice"] for item in findings)
    with pytest.raises(PermitUnavailableError):
        cluster.permits().permit("agent-7", "read", {})
    cluster.approve_command("repair-clock")
    assert call(cluster, "read", "after") == "allowed"
    key = f"after-{time.time_ns()}"  # A key is approved only once.
    approve(cluster, call(cluster, "pay", key))
    until(lambda: call(cluster, "pay", key) == "allowed", "the approval is redeemed", seconds=60)
    assert cluster.decide("bystander").decided_ms <= 1000 * time.time()


def test_repair_after_a_day_and_a_week_ahead_restores_service_without_a_restart(cluster: Cluster) -> None:
    up(cluster)
    for days, doctor_option in (1, "--dir"), (7, "--node-dir"):
        set_clocks(cluster, days)
        assert call(cluster, "read", "awake") == "allowed"  # So far, this is a laptop that has slept.
        cluster.decide(f"suspect-{days}")
        unused = call(cluster, "pay", f"unused-{days}")
        approve(cluster, unused)
        undecided = call(cluster, "pay", f"undecided-{days}")
        set_clocks(cluster, 0)
        repair(cluster, doctor_option)
        assert call(cluster, "read", "held", f"suspect-{days}") == "denied"
        assert call(cluster, "pay", f"unused-{days}") not in ("allowed", "denied", unused)
        assert call(cluster, "pay", f"undecided-{days}") not in ("allowed", "denied", undecided)
    assert not [item for item in cluster.acp("doctor", "--json").json if item["severity"] == "critical"]
    assert call(cluster, "read", "last", "newcomer") == "allowed"
    until(lambda: "newcomer" in cluster.acp("permits").out, "the newest call is listed")
    cluster.verify()


def test_repair_after_a_wrong_clock_at_boot_and_a_restart_restores_service(cluster: Cluster) -> None:
    set_clocks(cluster, 30)
    up(cluster)
    cluster.decide("suspect")
    assert call(cluster, "read", "ahead") == "allowed"
    cluster.acp("down")
    set_clocks(cluster, 0)
    assert "acp admin repair-clock" in up(cluster)
    repair(cluster)
    cluster.verify()


def test_false_time_in_no_block_is_forgotten_when_the_nodes_restart(cluster: Cluster) -> None:
    up(cluster)
    gate = Gate.from_directory(cluster.directory)
    # A coordinator that is slow to start is replaced, and the block of that change must not get the false time.
    cluster.wait_for_all_votes(cluster.decide("other"))
    cluster.settle()
    set_clocks(cluster, 1)
    until(lambda: not gate.check_all().allowed, "a quorum has attested the false time")
    cluster.acp("down")
    set_clocks(cluster, 0)
    up(cluster)
    assert call(cluster, "read", "after") == "allowed"
    assert gate.check_all().allowed


def test_clock_step_of_70_seconds_heals_without_a_vote(cluster: Cluster) -> None:
    up(cluster)
    gate = Gate.from_directory(cluster.directory)
    os.truncate(cluster.directory.with_name("offset"), 70)
    cluster.decide("suspect")
    assert call(cluster, "read", "ahead") == "allowed"
    assert not gate.check_all().allowed
    set_clocks(cluster, 0)
    cluster.acp("down")
    assert "wait" in up(cluster)
    advice = run_acp("doctor", "--node-dir", str(cluster.node_dir("node-1")), "--json").out
    assert re.search(r"wait \d+ seconds", advice)
    assert "repair-clock" not in advice

    until(lambda: gate.check_all().allowed, "the false time has passed", seconds=70)

    assert call(cluster, "read", "after") == "allowed"
    approve(cluster, call(cluster, "pay", "reviewed"))
    until(lambda: call(cluster, "pay", "reviewed") == "allowed", "the approval is redeemed", seconds=60)
    assert call(cluster, "read", "held", "suspect") == "denied"
