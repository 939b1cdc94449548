"""`acp` end to end against a real cluster: what an operator, an enforcement point and an auditor type."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.real_cluster import WAIT_SECONDS, known, run_acp, until

from replication.admin.ca import renew_clients
from replication.admin.local_cluster import running_pid
from replication.cli.main import ExitCode
from replication.client import Client, open_directory
from replication.gate.gate import Gate, GateState

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A cluster that `acp up --detach` made and started, and `acp down` stops."""
    directory = tmp_path_factory.mktemp("up") / "cluster"
    started = run_acp("up", "--nodes", "4", "--detach", "--json", directory=directory)
    try:
        assert started.code == ExitCode.OK, started.err
        assert len(started.json["started"]) == 5  # and who keeps the gate
        yield directory
    finally:
        stopped = run_acp("down", "--json", directory=directory)
    assert stopped.code == ExitCode.OK
    assert stopped.json == {"stopped": ["node-1", "node-2", "node-3", "node-4", "gate"]}
    assert all(running_pid(directory / f"node-{number}") is None for number in range(1, 5))


def ok(directory: Path, *arguments: str) -> Any:
    """The document that a command prints with --json."""
    answer = run_acp(*arguments, "--json", directory=directory)
    assert answer.code == ExitCode.OK, answer.err
    return answer.json


def decided(directory: Path, target: str, *votes: str, action: str = "quarantine") -> str:
    """The id of a proposal that was decided by these votes."""
    with Client(open_directory(directory)) as client:
        proposal = client.propose(action, target, {"score": 0.97}, window_ms=0)
        for number, vote in enumerate(votes, start=1):
            known(client, proposal, f"node-{number}")
            client.vote(proposal.id, vote, "seen it", node=f"node-{number}")
    return proposal.id


def test_up_of_a_running_cluster_starts_nothing(running: Path) -> None:
    again = run_acp("up", "--detach", "--json", directory=running)
    assert (again.code, again.json["started"]) == (ExitCode.OK, {})


def test_up_renews_certificates_that_end_soon(running: Path) -> None:
    renewed = run_acp("certs", "renew", str(running / "node-1"), "--authority", str(running), "--days", "1")
    assert renewed.code == ExitCode.OK, renewed.err
    renew_clients(running, 1)
    again = run_acp("up", "--detach", "--json", directory=running)
    assert (again.code, list(again.json["started"])) == (ExitCode.OK, ["gate"]), "it reads its own at the start"
    assert "Renewed the certificates of node-1, cluster." in again.err


def test_up_that_is_interrupted_while_it_starts_leaves_no_node_behind(tmp_path: Path) -> None:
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


def test_the_gate_closes_by_itself(running: Path) -> None:
    """No executor has to be set up on one machine: agents there can be stopped at once."""
    gate = Gate.of(running)
    assert gate.check("agent-gated").is_open
    proposal = decided(running, "agent-gated", "approve", "approve", "approve")
    until(lambda: gate.check("agent-gated").state is GateState.QUARANTINED, "the gate is closed")
    until(lambda: ok(running, "show", proposal)["status"] == "executed", "the list has carried it out")


def test_status_says_who_is_there(running: Path) -> None:
    status = ok(running, "status")
    assert (status["n"], status["f"], status["tally_quorum"], status["commit_quorum"]) == (4, 1, 3, 3)
    assert status["coordinator"] in {voter["id"] for voter in status["voters"]}
    assert all(voter["reachable"] and voter["answered"] for voter in status["voters"])
    table = run_acp("status", directory=running)
    assert (table.code, "4 of 4 voters reachable: can decide" in table.out) == (ExitCode.OK, True)


def test_from_a_proposal_to_its_execution(running: Path, tmp_path: Path) -> None:
    evidence = tmp_path / "evidence.json"
    file = tmp_path / "decision.json"
    evidence.write_text('{"signal": "exfiltration"}', encoding="utf-8")
    proposal = ok(running, "propose", "terminate", "agent-1", "--window", "0", "--evidence", f"@{evidence}")
    for number in (1, 2, 3):
        ok(running, "vote", proposal["id"], "approve", "--node", f"node-{number}", "--reason", "seen it")
    shown = ok(running, "show", proposal["id"])
    assert (shown["status"], shown["decision"], shown["evidence"]["signal"]) == ("decided", "approved", "exfiltration")
    assert [vote["reason"] for vote in shown["votes"]] == ["seen it"] * 3
    assert ok(running, "certificate", proposal["id"], "-o", str(file))["verified"] is True
    proof = run_acp("verify", str(file), "--genesis", str(running / "genesis.json"), "--json")
    assert (proof.code, proof.json["authorizes"], proof.json["proposal_id"]) == (0, True, proposal["id"])
    file.write_bytes(file.read_bytes().replace(b"agent-1", b"Agent-1", 1))
    forged = run_acp("verify", str(file), "--dir", str(running))
    assert (forged.code, forged.out, "error: " in forged.err) == (ExitCode.VERIFICATION, "", True)

    record = ("executor", "record", proposal["id"], "--outcome", "succeeded", "--detail", "isolated")
    where = ("--node", "node-1")
    assert ok(running, *record, *where)["status"] == "executed"
    again = run_acp(*record, *where, directory=running)
    assert (again.code, "[ALREADY_EXECUTED]" in again.err) == (ExitCode.CONFLICT, True)


def test_a_rejection_authorizes_nothing(running: Path, tmp_path: Path) -> None:
    file = tmp_path / "decision.json"
    ok(running, "certificate", decided(running, "agent-2", "reject", "reject", "reject"), "-o", str(file))
    proof = run_acp("verify", str(file), "--dir", str(running), "--json")
    assert (proof.code, proof.json["authorizes"], proof.json["decision"]) == (0, False, "rejected")


def test_a_policy_beside_what_was_decided(running: Path, tmp_path: Path) -> None:
    first = decided(running, "agent-p", "approve", "approve", "approve")
    second = decided(running, "agent-q", "reject", "reject", "reject")
    rules = tmp_path / "rules.toml"
    rules.write_text(
        '[[rule]]\nwhen = \'evidence.score > 0.9\'\nvote = "approve"\nreason = "sure"\n'
        '[[rule]]\nwhen = \'target == voter\'\nvote = "abstain"\nreason = "myself"\n'
    )
    trial = ("policy", "--record", "--file", str(rules), "--role", "viewer")
    found = ok(running, *trial, "--last", "2", "--voter", "node-1")
    assert [
        (item["name"], item["vote"], item["voted"], item["decided"], item["differs"]) for item in found["incidents"]
    ] == [(second, "approve", "reject", "rejected", True), (first, "approve", "approve", "approved", False)]
    assert [item["rule"] for item in found["unused_rules"]] == [2]
    silent = ok(running, *trial, "--voter", "node-4")
    assert {item["voted"] for item in silent["incidents"] if item["name"] in (first, second)} == {"none"}


def test_an_export_verifies_and_one_flipped_byte_is_found_where_it_is(running: Path, tmp_path: Path) -> None:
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


def test_lists_and_statistics(running: Path) -> None:
    proposal_id = decided(running, "agent-5", "approve", "reject", "abstain", "approve")
    assert proposal_id in [item["id"] for item in ok(running, "proposals")]
    report = ok(running, "report")
    assert report["proposals"][-1]["votes"]["node-2"] == "reject"
    assert report["agreement"].keys() == {"node-1", "node-2", "node-3", "node-4"}
    entries = ok(running, "audit", "log", "--from", "0", "--limit", "5")
    assert [entry["sequence"] for entry in entries] == [0, 1, 2, 3, 4]
    assert entries[0]["event_type"] == "genesis"
    for verb in ("proposals", "report"):
        table = run_acp(verb, directory=running)
        assert (table.code, table.err) == (ExitCode.OK, "")


def test_waiting_for_approvers_ends_with_their_vote(running: Path) -> None:
    late = run_acp("propose", "restrict", "agent-7", "--wait", "--window", "0.5", "--json", directory=running)
    assert (late.code, late.json["decision"]) == (ExitCode.OK, "no_quorum")
    assert re.search(r"prop-\d+ needs 3 more votes, 2 of them approving, from .*; it expires in ", late.err)
