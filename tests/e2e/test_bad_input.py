"""What can be wrong with a request, a certificate or a node's node directory: each gets its own status and reason (and exit code
at the command line), and none of it changes anything. What each field may hold is in tests/unit/api/test_messages.py.
"""

from __future__ import annotations

import datetime as dt
import json
import shutil
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from tests.support.real_cluster import Cluster, known, made_cluster, refusal, run_acp

from replication.admin.provision import provision_cluster
from replication.api.methods import CALLS
from replication.cli.main import ExitCode
from replication.client import Client, ClientConfig, open_directory
from replication.client.errors import RemoteError
from replication.crypto.roles import Role

pytestmark = pytest.mark.cluster

DEADLINE_SECONDS = 10.0


@pytest.fixture
def unchanged(manual_cluster: Cluster) -> Iterator[None]:
    """The record of every node is the same afterwards."""
    before = content(manual_cluster)
    yield
    assert content(manual_cluster) == before, "what was refused has changed something"


def content(cluster: Cluster) -> dict[str, list[tuple[str, str, str, str]]]:
    """Type, proposal, actor and data of the entries that each node has. Who coordinates may change at any time, if the
    machine stands still for a second: that is left out.
    """
    cluster.settle()
    found = {}
    with cluster.client("viewer") as client:
        for node in cluster.ids:
            page = client.audit_entries(0, 500, node=node)
            assert len(page.items) == page.audit_size, "there are more"
            found[node] = [
                (entry.event_type, entry.proposal_id, entry.actor_id, repr(entry.data))
                for entry in page.items
                if entry.event_type != "coordinator"
            ]
    return found


@pytest.fixture(scope="module")
def channel(manual_cluster: Cluster) -> Iterator[grpc.Channel]:
    with manual_cluster.channel(manual_cluster.issue(Role.ADMIN, "me")) as opened:
        yield opened


def refused(
    channel: grpc.Channel, method: str, timeout: float | None = DEADLINE_SECONDS, **fields: Any
) -> tuple[str, str, list[str]]:
    """The refusal of a call that must fail. What is left out is right."""
    called = next(call for call in CALLS.values() if call.method == method)
    right = {
        "request_id": "bad",
        "action": "restrict",
        "target": "agent-1",
        "proposal_id": "prop-9999",
        "value": "approve",
    }
    right["outcome"] = "succeeded"
    message = called.request_message
    given = {name: value for name, value in {**right, **fields}.items() if name in message.DESCRIPTOR.fields_by_name}
    call: Any = channel.unary_unary(called.path, request_serializer=message.SerializeToString)
    with pytest.raises(grpc.RpcError) as failed:
        call(message(**given), timeout=timeout)
    assert failed.value.details(), "it says nothing to an approver"
    return refusal(failed.value)


@pytest.mark.usefixtures("unchanged")
def test_requests_that_are_wrong(channel: grpc.Channel) -> None:
    deep = '{"a":' * 60 + "1" + "}" * 60
    long = json.dumps({"a": "x" * 65_536})
    cases: tuple[tuple[str, dict[str, Any], str, str, list[str]], ...] = (
        ("Propose", {"action": "Terminate"}, "INVALID_ARGUMENT", "INVALID_ACTION", ["action"]),
        ("Propose", {"target": ""}, "INVALID_ARGUMENT", "INVALID_TARGET", ["target"]),
        ("Propose", {"target": "crew-7/*"}, "INVALID_ARGUMENT", "INVALID_TARGET", ["target"]),
        ("Propose", {"evidence_json": "[1]"}, "INVALID_ARGUMENT", "INVALID_EVIDENCE", ["evidence_json"]),
        ("Propose", {"evidence_json": deep}, "INVALID_ARGUMENT", "INVALID_EVIDENCE", ["evidence_json"]),
        ("Propose", {"evidence_json": long}, "INVALID_ARGUMENT", "EVIDENCE_TOO_LARGE", ["evidence_json"]),
        ("Propose", {"action": "terminate-"}, "INVALID_ARGUMENT", "UNKNOWN_ACTION", []),
        *(
            (method, {}, "NOT_FOUND", "UNKNOWN_PROPOSAL", [])
            for method in ("CastVote", "CloseProposal", "RecordExecution", "GetProposal", "GetCertificate")
        ),
        ("GetHistory", {"voter_id": "node-9"}, "NOT_FOUND", "UNKNOWN_VOTER", []),
        ("Propose", {"timeout": None}, "INVALID_ARGUMENT", "DEADLINE_REQUIRED", []),
        ("GetStatus", {"timeout": None}, "INVALID_ARGUMENT", "DEADLINE_REQUIRED", []),
    )
    for method, given, status, reason, fields in cases:
        assert refused(channel, method, **given) == (status, reason, fields)
    assert refused(channel, "Propose", evidence_json="x" * (4 * 1024 * 1024))[0] == "RESOURCE_EXHAUSTED"


def test_votes_that_come_twice_or_too_late(manual_cluster: Cluster, client: Client, channel: grpc.Channel) -> None:
    voted = client.propose("restrict", "agent-1", window_ms=0)
    client.vote(voted.id, "approve", node="node-1")
    decided = client.propose("restrict", "agent-2", window_ms=0)
    for node in ("node-2", "node-3", "node-4"):
        known(client, decided, node)
        client.vote(decided.id, "reject", node=node)
    expired = client.propose("restrict", "agent-3", window_ms=0, expiry_ms=1, wait_for_decision=True)
    assert expired.status == "expired"
    closed = client.close(client.propose("restrict", "agent-4", window_ms=0).id)
    foreign = client.propose("restrict", "agent-5", window_ms=0, node="node-2")
    known(client, foreign, "node-1")
    before = content(manual_cluster)
    again = client.vote(voted.id, "approve", node="node-1")
    assert again.votes == client.get_proposal(voted.id).votes, "it says nothing new"
    for method, proposal, reason in (
        ("CastVote", voted, "ALREADY_VOTED"),
        ("CastVote", decided, "PROPOSAL_NOT_OPEN"),
        ("CastVote", expired, "PROPOSAL_EXPIRED"),
        ("CastVote", closed, "PROPOSAL_NOT_OPEN"),
        ("CloseProposal", decided, "PROPOSAL_NOT_OPEN"),
        ("CloseProposal", foreign, "NOT_PROPOSER"),
        ("RecordExecution", decided, "NOT_APPROVED"),
        ("RecordExecution", expired, "NOT_APPROVED"),
        ("RecordExecution", voted, "NOT_APPROVED"),
        ("GetCertificate", voted, "NOT_DECIDED"),
    ):
        answer = refused(channel, method, proposal_id=proposal.id, value="reject")
        assert answer == ("FAILED_PRECONDITION", reason, []), method
    run = manual_cluster.acp("vote", voted.id, "reject", "--node", "node-1")
    assert (run.code, run.out, "[ALREADY_VOTED]" in run.err) == (ExitCode.CONFLICT, "", True)
    assert content(manual_cluster) == before


@pytest.mark.usefixtures("unchanged")
def test_the_command_line_says_what_is_wrong(manual_cluster: Cluster) -> None:
    record = ("executor", "record", "prop-0001", "--outcome", "succeeded", "--detail", "by hand")
    for arguments, code, reason in (
        (("propose", "Terminate", "x"), ExitCode.USAGE, "USAGE"),
        (("propose", "terminate-", "x"), ExitCode.USAGE, "UNKNOWN_ACTION"),
        (("vote", "prop-9999", "approve", "--node", "node-1"), ExitCode.NOT_FOUND, "UNKNOWN_PROPOSAL"),
        (("certificate", "prop-9999"), ExitCode.NOT_FOUND, "UNKNOWN_PROPOSAL"),
        (("report", "--voter", "nobody"), ExitCode.USAGE, "UNKNOWN_VOTER"),
        (("propose", "restrict", "x", "--role", "viewer"), ExitCode.DENIED, "ROLE_NOT_ALLOWED"),
        ((*record, "--role", "viewer"), ExitCode.DENIED, "ROLE_NOT_ALLOWED"),
    ):
        run = manual_cluster.acp(*arguments)
        assert (run.code, run.out, f"[{reason}]" in run.err) == (code, "", True), run.err
        assert run.err.startswith("error: ")


@pytest.mark.usefixtures("unchanged")
def test_certificates_that_are_expired_foreign_or_of_another_cluster(
    manual_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command line sees it before it connects. Where a client does not look, the node finds out."""
    other = provision_cluster(tmp_path / "other", nodes=1)
    directory = tmp_path / "other" / "clients"
    long_ago = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    stray = manual_cluster.issue(Role.ADMIN, "me", cluster=other.cluster)  # TLS is content, the node is not
    pairs = {
        "CERTIFICATE_EXPIRED": manual_cluster.issue(Role.ADMIN, "me", days=1, not_before=long_ago),
        "CERTIFICATE_FOREIGN": ((directory / "admin.crt").read_bytes(), (directory / "admin.key").read_bytes()),
    }
    certificate = tmp_path / "my.crt"
    key = tmp_path / "my.key"
    key.touch(0o600)
    for reason, pair in pairs.items():
        certificate.write_bytes(pair[0])
        key.write_bytes(pair[1])
        run = manual_cluster.acp("proposals", "--cert", str(certificate), "--key", str(key))
        assert (run.code, run.out, f"[{reason}]" in run.err) == (ExitCode.OPERATOR, "", True), run.err
    monkeypatch.setattr(ClientConfig, "check", lambda self, now=None: None)
    for pair, reason in (*((pair, "TLS_HANDSHAKE_REFUSED") for pair in pairs.values()), (stray, "CERTIFICATE_FOREIGN")):
        handle = replace(open_directory(manual_cluster.directory), certificate=pair[0], private_key=pair[1])
        with Client(handle, rounds=1) as client, pytest.raises(RemoteError) as refused:
            client.summary(node="node-1")
        assert refused.value.reason == reason


# ----------------------------------------------------------------------------------- a node directory that is not right


def start_fails(node_dir: Path, code: ExitCode, *words: str) -> None:
    """`acp node` on the node directory ends with this exit code and words, and leaves everything there alone."""
    before = {path: path.read_bytes() for path in node_dir.rglob("*") if path.is_file()}
    run = run_acp("node", "run", "--node-dir", str(node_dir))
    assert (run.code, run.out) == (code, "")
    assert [word for word in (*words, "error: ") if word not in run.err] == [], run.err
    assert {path: path.read_bytes() for path in node_dir.rglob("*") if path.is_file()} == before


def test_node_dirs_that_are_not_right(tmp_path: Path) -> None:
    """A node says what is wrong, and starts once it is right again."""
    other = tmp_path / "other"
    provision_cluster(other, nodes=1)
    with made_cluster(tmp_path / "cluster", nodes=1) as cluster, cluster.client() as client:
        client.vote(client.propose("restrict", "agent-1", window_ms=0).id, "approve")
        node_dir = cluster.node_dir("node-1")
        address = cluster.genesis.epoch.voters[0].address
        start_fails(node_dir, ExitCode.OPERATOR, "[NODE_DIR_IN_USE]", str(cluster.pid("node-1")))
        assert cluster.stop("node-1") == ExitCode.OK
        assert not (node_dir / "node.pid").exists()
        assert "level=error" not in cluster.log("node-1")
        genesis, config, ledger = (node_dir / name for name in ("genesis.json", "config.toml", "data/ledger.db"))
        damaged = ledger.read_bytes().replace(b"agent-1", b"agent-2", 1)
        for file, wrong, code, *words in (
            (genesis, (other / "genesis.json").read_bytes(), ExitCode.OPERATOR, "[NODE_DIR_INVALID]"),
            (genesis, genesis.read_bytes()[:-20], ExitCode.OPERATOR, "[GENESIS_REFUSED]", "genesis.json"),
            (
                config,
                config.read_bytes().replace(b"idle_", b"idel_"),
                ExitCode.OPERATOR,
                "[CONFIG_INVALID]",
                "known are",
            ),
            (
                config,
                config.read_bytes().replace(b'"manual"', b'"cel"\nfile = "missing.toml"'),
                ExitCode.OPERATOR,
                "[POLICY_INVALID]",
                "missing.toml",
            ),
            (ledger, damaged, ExitCode.STORAGE, "ledger.db"),
            (ledger, damaged[: len(damaged) // 2], ExitCode.STORAGE, "ledger.db"),
            (ledger, (other / "node-1/data/ledger.db").read_bytes(), ExitCode.STORAGE, "ledger.db"),
        ):
            shutil.copy2(file, tmp_path / "right")
            file.write_bytes(wrong)
            start_fails(node_dir, code, *words)
            shutil.copy2(tmp_path / "right", file)
        for key in (node_dir / "keys" / "signing.pem", node_dir / "tls" / "node.key"):
            key.chmod(0o640)
            start_fails(node_dir, ExitCode.OPERATOR, "[KEY_FILE_REFUSED]", key.name, "chmod")
            key.chmod(0o600)
        host, _, port = address.rpartition(":")
        with socket.create_server((host, int(port))):
            start_fails(node_dir, ExitCode.OPERATOR, "[CANNOT_LISTEN]", address)
        cluster.start()
        assert client.get_proposal("prop-0001").approved
