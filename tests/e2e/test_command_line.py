"""End-to-end tests of `acp` commands against a real local cluster."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.real_cluster import WAIT_SECONDS, run_acp, until, wait_for_proposal

from agent_consensus.results import AgentStatus
from replication.admin.enrollment.ca import renew_clients
from replication.admin.local.local_cluster import running_pid
from replication.api.client import Client
from replication.cli.common.main import ExitCode
from replication.enforcer.gate.gate import Gate

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield the directory of a cluster that `acp up --detach` starts and `acp down` stops."""
    directory = tmp_path_factory.mktemp("up") / "cluster"
    started = run_acp("up", "--nodes", "4", "--detach", "--json", directory=directory)
    try:
        assert started.code == ExitCode.OK, started.err
        assert len(started.json["started"]) == 5  # four nodes and the sidecar
        assert "policy.toml" in started.err
        yield directory
    finally:
        stopped = run_acp("down", "--json", directory=directory)
    assert stopped.code == ExitCode.OK
    assert stopped.json == {"stopped": ["node-1", "node-2", "node-3", "node-4", "gate"]}
    assert all(running_pid(directory / f"node-{number}") is None for number in range(1, 5))


def run_json(directory: Path, *arguments: str) -> Any:
    """Run a command with --json, assert that it succeeds, and return its parsed output."""
    result = run_acp(*arguments, "--json", directory=directory)
    assert result.code == ExitCode.OK, result.err
    return result.json


def decided(directory: Path, target: str, *votes: str, action: str = "quarantine") -> str:
    """Create a proposal, cast the given votes, and return the proposal ID."""
    with Client.from_directory(directory) as client:
        proposal = client.propose(action, target, {"score": 0.97}, window_ms=0)
        for number, vote in enumerate(votes, start=1):
            wait_for_proposal(client, proposal, f"node-{number}")
            client.vote(proposal.id, vote, "seen it", node=f"node-{number}")
    return proposal.id


def test_up_with_running_cluster_starts_no_processes(running: Path) -> None:
    again = run_acp("up", "--detach", "--json", directory=running)
    assert (again.code, again.json["started"]) == (ExitCode.OK, {})


def test_up_renews_expiring_tls_certificates(running: Path) -> None:
    renewed = run_acp("admin", "certs", "renew", str(running / "node-1"), "--ca-dir", str(running), "--days", "1")
    assert renewed.code == ExitCode.OK, renewed.err
    refused = run_acp("admin", "certs", "renew", str(running), "--ca-dir", str(running / "node-1"))
    assert (refused.code, "has its own CA" in refused.err) == (ExitCode.USAGE, True)
    renew_clients(running, 1)
    again = run_acp("up", "--detach", "--json", directory=running)
    assert (again.code, list(again.json["started"])) == (ExitCode.OK, []), "no process restarts"
    assert "Renewed the TLS certificates of node-1, cluster." in again.err


def test_up_interrupted_during_startup_stops_all_nodes(tmp_path: Path) -> None:
    node_dirs = [tmp_path / "cluster" / name for name in ("node-1", "node-2", "node-3", "node-4")]
    command = [sys.executable, "-m", "replication.cli", "up", "--dir", str(tmp_path / "cluster")]
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        until(lambda: any(map(running_pid, node_dirs)), "a node runs")
        for number in (signal.SIGINT, signal.SIGTERM):
            child.send_signal(number)
        assert child.wait(WAIT_SECONDS) == ExitCode.INTERRUPTED
        assert not any(map(running_pid, node_dirs))
    finally:
        child.kill()
        run_acp("down", directory=tmp_path / "cluster")


def test_local_gate_blocks_quarantined_agent_without_an_executor(running: Path) -> None:
    gate = Gate.from_directory(running)
    assert gate.check("agent-gated").allowed
    proposal = decided(running, "agent-gated", "approve", "approve", "approve")
    until(lambda: gate.check("agent-gated").status is AgentStatus.QUARANTINED, "the gate blocks the agent")
    until(lambda: run_json(running, "show", proposal)["status"] == "executed", "the quarantine is marked as executed")


def test_status_of_healthy_cluster_reports_all_voters(running: Path) -> None:
    status = run_json(running, "status")
    assert (status["n"], status["f"], status["tally_quorum"], status["commit_quorum"]) == (4, 1, 3, 3)
    assert status["coordinator"] in {voter["id"] for voter in status["voters"]}
    assert all(voter["reachable"] and voter["responded"] for voter in status["voters"])
    table = run_acp("status", directory=running)
    assert (table.code, "Healthy: 4 of 4 nodes online" in table.out) == (ExitCode.OK, True)


def test_proposal_can_be_approved_verified_and_executed_once(running: Path, tmp_path: Path) -> None:
    evidence = tmp_path / "evidence.json"
    file = tmp_path / "decision.json"
    evidence.write_text('{"signal": "exfiltration"}', encoding="utf-8")
    proposal = run_json(running, "propose", "terminate", "agent-1", "--window", "0", "--evidence", f"@{evidence}")
    for number in (1, 2, 3):
        run_json(running, "vote", proposal["id"], "approve", "--node", f"node-{number}", "--reason", "seen it")
    shown = run_json(running, "show", proposal["id"])
    assert (shown["status"], shown["decision"], shown["evidence"]["signal"]) == ("decided", "approved", "exfiltration")
    assert [vote["reason"] for vote in shown["votes"]] == ["seen it"] * 3
    assert run_json(running, "proposal", "certificate", proposal["id"], "-o", str(file))["verified"] is True
    proof = run_acp("verify", str(file), "--genesis", str(running / "genesis.json"), "--json")
    assert (proof.code, proof.json["authorizes"], proof.json["proposal_id"]) == (0, True, proposal["id"])
    file.write_bytes(file.read_bytes().replace(b"agent-1", b"Agent-1", 1))
    forged = run_acp("verify", str(file), "--dir", str(running))
    assert (forged.code, forged.out, "error: " in forged.err) == (ExitCode.VERIFICATION, "", True)

    record = ("proposal", "receipt", proposal["id"], "--outcome", "succeeded", "--detail", "isolated")
    where = ("--node", "node-1")
    assert run_json(running, *record, *where)["status"] == "executed"
    again = run_acp(*record, *where, directory=running)
    assert (again.code, "[ALREADY_EXECUTED]" in again.err) == (ExitCode.CONFLICT, True)


def test_certificate_of_rejected_proposal_does_not_authorize(running: Path, tmp_path: Path) -> None:
    file = tmp_path / "decision.json"
    run_json(
        running, "proposal", "certificate", decided(running, "agent-2", "reject", "reject", "reject"), "-o", str(file)
    )
    proof = run_acp("verify", str(file), "--dir", str(running), "--json")
    assert (proof.code, proof.json["authorizes"], proof.json["decision"]) == (0, False, "rejected")


def test_policy_test_compares_policy_with_past_votes(running: Path, tmp_path: Path) -> None:
    first = decided(running, "agent-p", "approve", "approve", "approve")
    second = decided(running, "agent-q", "reject", "reject", "reject")
    rules = tmp_path / "rules.toml"
    rules.write_text(
        '[[proposal]]\nwhen = \'evidence.score > 0.9\'\nvote = "approve"\nreason = "sure"\n'
        '[[proposal]]\nwhen = \'target == voter\'\nvote = "abstain"\nreason = "myself"\n'
    )
    arguments = ("policy", "test", "--from-cluster", "--policy", str(rules), "--role", "viewer")
    result = run_json(running, *arguments, "--last", "2", "--voter", "node-1")
    assert [
        (item["location"], item["answer"], item["voted"], item["decided"], item["differs"]) for item in result["tests"]
    ] == [(second, "approve", "reject", "rejected", True), (first, "approve", "approve", "approved", False)]
    assert [item["rule"] for item in result["unused_rules"]] == ["rules.toml:6"]
    silent = run_json(running, *arguments, "--voter", "node-4")
    assert {item["voted"] for item in silent["tests"] if item["location"] in (first, second)} == {"none"}


def test_verify_accepts_export_and_locates_a_modified_byte(running: Path, tmp_path: Path) -> None:
    decided(running, "agent-4", "approve", "approve", "approve")
    piped = run_acp("audit", "export", "--node", "node-1", directory=running)
    assert (piped.code, run_acp("verify", "-", directory=running, stdin=piped.out).code) == (ExitCode.OK, ExitCode.OK)
    file = tmp_path / "audit.jsonl"
    exported = run_acp("audit", "export", "-o", str(file), "--role", "viewer", directory=running)
    assert exported.code == ExitCode.OK, exported.err
    report = run_acp("verify", str(file), "--genesis", str(running / "genesis.json"), "--json")
    assert (report.code, report.json["decisions"]["approved"] >= 1) == (ExitCode.OK, True), report.err
    lines = file.read_bytes().splitlines(keepends=True)
    number = next(index for index, line in enumerate(lines) if b"agent-4" in line)
    lines[number] = lines[number].replace(b"agent-4", b"Agent-4", 1)
    file.write_bytes(b"".join(lines))
    broken = run_acp("verify", str(file), "--genesis", str(running / "genesis.json"))
    assert (broken.code, broken.out) == (ExitCode.VERIFICATION, "")
    assert f"block {number - 1}: " in broken.err


def test_decided_proposal_appears_in_proposal_list_and_audit_report(running: Path) -> None:
    proposal_id = decided(running, "agent-5", "approve", "reject", "abstain", "approve")
    assert proposal_id in [item["id"] for item in run_json(running, "proposal", "list")]
    report = run_json(running, "audit", "report")
    assert report["proposals"][-1]["votes"]["node-2"] == "reject"
    assert report["agreement"].keys() == {"node-1", "node-2", "node-3", "node-4"}
    entries = run_json(running, "audit", "log", "--from", "0", "--limit", "5")
    assert [entry["sequence"] for entry in entries] == [0, 1, 2, 3, 4]
    assert entries[0]["event_type"] == "genesis"
    for command in (("proposal", "list"), ("audit", "report")):
        table = run_acp(*command, directory=running)
        assert (table.code, table.err) == (ExitCode.OK, "")


def test_propose_with_wait_and_no_votes_ends_without_quorum(running: Path) -> None:
    late = run_acp(
        "propose", "restrict", "agent-7", "--deny", "shell", "--wait", "--window", "0.5", "--json", directory=running
    )
    assert (late.code, late.json["decision"]) == (ExitCode.OK, "no_quorum")
    assert re.search(r"prop-\d+ needs 3 more approvals from .*; it expires in ", late.err)
