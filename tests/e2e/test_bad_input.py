"""Invalid requests, TLS certificates and node directories on real nodes.

Each error must have the expected status, reason and exit code, and must change no state.
tests/unit/api/test_messages.py covers the valid values of each field.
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
from tests.support.real_cluster import Cluster, error_details, provisioned_cluster, run_acp, until, wait_for_proposal

from replication.admin.enrollment.pins import pin
from replication.admin.enrollment.provision import provision_cluster
from replication.api.client import Client, ClientConfig
from replication.api.methods import CALLS
from replication.cli.common.main import ExitCode
from replication.errors import RemoteError
from replication.node.setup.directory import DAMAGE_FILE
from replication.protocol.crypto.pki import key_digest
from replication.protocol.crypto.roles import Role

pytestmark = pytest.mark.cluster

DEADLINE_SECONDS = 10.0


@pytest.fixture
def unchanged(manual_cluster: Cluster) -> Iterator[None]:
    """Assert that the test does not change any node's audit log."""
    before = audit_logs(manual_cluster)
    yield
    assert audit_logs(manual_cluster) == before, "a rejected request changed the audit log"


def audit_logs(cluster: Cluster) -> dict[str, list[tuple[str, str, str, str]]]:
    """Return the type, proposal, actor and data of each node's audit entries.

    Coordinator entries are omitted, because a one-second stall of the machine can cause a view change at any time.
    """
    cluster.settle()
    logs = {}
    with cluster.client("viewer") as client:
        for node in cluster.ids:
            page = client.audit_entries(0, 500, node=node)
            assert len(page.items) == page.audit_size, "the audit log does not fit on one page"
            logs[node] = [
                (entry.event_type, entry.proposal_id, entry.actor_id, repr(entry.data))
                for entry in page.items
                if entry.event_type != "coordinator"
            ]
    return logs


@pytest.fixture(scope="module")
def channel(manual_cluster: Cluster) -> Iterator[grpc.Channel]:
    pair = manual_cluster.issue(Role.ADMIN, "me")
    digest = key_digest(pair[0])
    pin(manual_cluster.node_dir("node-1"), digest[:8], digest)
    with manual_cluster.channel(pair) as opened:
        yield opened


def refused(
    channel: grpc.Channel, method: str, timeout: float | None = DEADLINE_SECONDS, **fields: Any
) -> tuple[str, str, list[str]]:
    """Make a call that must fail, and return its status, reason and invalid fields. Omitted fields get valid values."""
    definition = next(call for call in CALLS.values() if call.method == method)
    defaults = {
        "request_id": "bad",
        "action": "quarantine",
        "target": "agent-1",
        "proposal_id": "prop-9999",
        "value": "VOTE_VALUE_APPROVE",
        "outcome": "EXECUTION_OUTCOME_SUCCEEDED",
    }
    message = definition.request_message
    given = {name: value for name, value in {**defaults, **fields}.items() if name in message.DESCRIPTOR.fields_by_name}
    call: Any = channel.unary_unary(definition.path, request_serializer=message.SerializeToString)
    with pytest.raises(grpc.RpcError) as failed:
        call(message(**given), timeout=timeout)
    assert failed.value.details(), "the error has no message"
    return error_details(failed.value)


@pytest.mark.usefixtures("unchanged")
def test_invalid_request_returns_status_reason_and_field(channel: grpc.Channel) -> None:
    deep = '{"a":' * 60 + "1" + "}" * 60
    long = json.dumps({"a": "x" * 65_536})
    cases: tuple[tuple[str, dict[str, Any], str, str, list[str]], ...] = (
        ("Propose", {"action": "Terminate"}, "INVALID_ARGUMENT", "INVALID_ARGUMENT", ["action"]),
        ("Propose", {"target": ""}, "INVALID_ARGUMENT", "INVALID_ARGUMENT", ["target"]),
        ("Propose", {"target": "crew-7/*"}, "INVALID_ARGUMENT", "INVALID_ARGUMENT", ["target"]),
        ("Propose", {"evidence_json": "[1]"}, "INVALID_ARGUMENT", "INVALID_EVIDENCE", ["evidence_json"]),
        ("Propose", {"evidence_json": deep}, "INVALID_ARGUMENT", "INVALID_EVIDENCE", ["evidence_json"]),
        ("Propose", {"evidence_json": long}, "INVALID_ARGUMENT", "INVALID_EVIDENCE", ["evidence_json"]),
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


def test_request_that_conflicts_with_proposal_state_returns_failed_precondition(
    manual_cluster: Cluster, client: Client, channel: grpc.Channel
) -> None:
    voted = client.propose("restrict", "agent-1", deny=["shell"], window_ms=0)
    client.vote(voted.id, "approve", node="node-1")
    decided = client.propose("restrict", "agent-2", deny=["shell"], window_ms=0)
    for node in ("node-2", "node-3", "node-4"):
        wait_for_proposal(client, decided, node)
        client.vote(decided.id, "reject", node=node)
    expired = client.propose("restrict", "agent-3", deny=["shell"], window_ms=0, expiry_ms=1, wait_for_decision=True)
    assert expired.status == "expired"
    closed = client.close_proposal(client.propose("restrict", "agent-4", deny=["shell"], window_ms=0).id)
    foreign = client.propose("restrict", "agent-5", deny=["shell"], window_ms=0, node="node-2")
    wait_for_proposal(client, foreign, "node-1")
    for ended in (decided, expired, closed):
        assert client.vote(ended.id, "approve", node="node-1").vote_of("node-1").late
    before = audit_logs(manual_cluster)
    assert len(client.vote(decided.id, "approve", node="node-1").late_votes) == 1
    again = client.vote(voted.id, "approve", node="node-1")
    assert again.votes == client.get_proposal(voted.id).votes, "repeating a vote must change nothing"
    for method, proposal, reason in (
        ("CastVote", voted, "ALREADY_VOTED"),
        ("CastVote", decided, "ALREADY_VOTED"),
        ("CastVote", expired, "ALREADY_VOTED"),
        ("CastVote", closed, "ALREADY_VOTED"),
        ("CloseProposal", decided, "PROPOSAL_NOT_OPEN"),
        ("CloseProposal", foreign, "NOT_PROPOSER"),
        ("RecordExecution", decided, "NOT_APPROVED"),
        ("RecordExecution", expired, "NOT_APPROVED"),
        ("RecordExecution", voted, "NOT_APPROVED"),
        ("GetCertificate", voted, "NOT_DECIDED"),
    ):
        error = refused(channel, method, proposal_id=proposal.id, value="VOTE_VALUE_REJECT")
        assert error == ("FAILED_PRECONDITION", reason, []), method
    run = manual_cluster.acp("vote", voted.id, "reject", "--node", "node-1")
    assert (run.code, run.out, "[ALREADY_VOTED]" in run.err) == (ExitCode.CONFLICT, "", True)
    assert audit_logs(manual_cluster) == before


@pytest.mark.usefixtures("unchanged")
def test_cli_with_invalid_request_prints_reason_and_sets_exit_code(manual_cluster: Cluster) -> None:
    receipt = ("proposal", "receipt", "prop-0001", "--outcome", "succeeded", "--detail", "by hand")
    for arguments, code, reason in (
        (("propose", "Terminate", "x"), ExitCode.USAGE, "USAGE"),
        (("propose", "terminate-", "x"), ExitCode.USAGE, "UNKNOWN_ACTION"),
        (("vote", "prop-9999", "approve", "--node", "node-1"), ExitCode.NOT_FOUND, "UNKNOWN_PROPOSAL"),
        (("proposal", "certificate", "prop-9999"), ExitCode.NOT_FOUND, "UNKNOWN_PROPOSAL"),
        (("audit", "report", "--voter", "nobody"), ExitCode.USAGE, "UNKNOWN_NODE"),
        (("propose", "restrict", "x", "--deny", "shell", "--role", "viewer"), ExitCode.DENIED, "ROLE_NOT_ALLOWED"),
        ((*receipt, "--role", "viewer"), ExitCode.DENIED, "ROLE_NOT_ALLOWED"),
    ):
        run = manual_cluster.acp(*arguments)
        assert (run.code, run.out, f"[{reason}]" in run.err) == (code, "", True), run.err
        assert run.err.startswith("error: ")


@pytest.mark.usefixtures("unchanged")
def test_expired_or_foreign_tls_certificate_is_rejected_by_cli_and_node(
    manual_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CLI checks its TLS certificate before connecting. If a client skips that check, the node rejects it."""
    other = provision_cluster(tmp_path / "other", nodes=1)
    directory = tmp_path / "other" / "clients"
    long_ago = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    # This certificate passes the TLS handshake, but the node rejects its cluster ID.
    other_cluster = manual_cluster.issue(Role.ADMIN, "me", cluster=other.cluster)
    pairs = {
        "CERTIFICATE_EXPIRED": manual_cluster.issue(Role.ADMIN, "me", days=1, not_before=long_ago),
        "CERTIFICATE_FOREIGN": ((directory / "admin.crt").read_bytes(), (directory / "admin.key").read_bytes()),
    }
    mine = shutil.copytree(manual_cluster.directory, tmp_path / "mine", ignore=shutil.ignore_patterns("node-*", "gate"))
    certificate = mine / "clients" / "admin.crt"
    key = mine / "clients" / "admin.key"
    for reason, pair in pairs.items():
        certificate.write_bytes(pair[0])
        key.write_bytes(pair[1])
        run = run_acp("proposal", "list", directory=mine)
        assert (run.code, run.out, f"[{reason}]" in run.err) == (ExitCode.OPERATOR, "", True), run.err
    monkeypatch.setattr(ClientConfig, "check", lambda self, now=None: None)
    for pair, reason in (
        *((pair, "TLS_HANDSHAKE_REFUSED") for pair in pairs.values()),
        (other_cluster, "CERTIFICATE_FOREIGN"),
    ):
        config = replace(
            ClientConfig.from_directory(manual_cluster.directory), certificate=pair[0], private_key=pair[1]
        )
        with Client(config, rounds=1) as client, pytest.raises(RemoteError) as refused:
            client.summary(node="node-1")
        assert refused.value.reason == reason


# --------------------------------------------------------------------------------------------- invalid node directories


def assert_start_fails(node_dir: Path, code: ExitCode, *fragments: str) -> None:
    """Assert that `acp node run` fails with an exit code and message fragments. It may only leave a note of damage."""

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in node_dir.rglob("*") if path.is_file() and path.name != DAMAGE_FILE}

    before = files()
    run = run_acp("node", "run", "--node-dir", str(node_dir))
    assert (run.code, run.out) == (code, "")
    assert [fragment for fragment in (*fragments, "error: ") if fragment not in run.err] == [], run.err
    assert files() == before


def test_node_explains_why_its_directory_is_invalid(tmp_path: Path) -> None:
    """A node says what is wrong, and starts once it is right again."""
    other = tmp_path / "other"
    provision_cluster(other, nodes=1)
    with provisioned_cluster(tmp_path / "cluster", nodes=1) as cluster, cluster.client() as client:
        client.vote(client.propose("restrict", "agent-1", deny=["shell"], window_ms=0).id, "approve")
        node_dir = cluster.node_dir("node-1")
        address = cluster.genesis.epoch.voters[0].address
        until(lambda: "node is ready" in cluster.log("node-1"), "the running node has stopped writing its log")
        assert_start_fails(node_dir, ExitCode.OPERATOR, "[NODE_DIR_IN_USE]", str(cluster.pid("node-1")))
        assert cluster.stop("node-1") == ExitCode.OK
        assert not (node_dir / "node.pid").exists()
        assert "level=error" not in cluster.log("node-1")
        genesis, config, ledger = (node_dir / name for name in ("genesis.json", "config.toml", "data/ledger.db"))
        damaged = ledger.read_bytes().replace(b"agent-1", b"agent-2", 1)
        for file, wrong, code, *words in (
            (genesis, (other / "genesis.json").read_bytes(), ExitCode.OPERATOR, "[NODE_DIR_INVALID]"),
            (genesis, genesis.read_bytes()[:-20], ExitCode.OPERATOR, "[GENESIS_INVALID]", "genesis.json"),
            (
                config,
                config.read_bytes().replace(b"idle_", b"idel_"),
                ExitCode.OPERATOR,
                "[CONFIG_INVALID]",
                "valid keys are",
            ),
            (
                config,
                config.read_bytes().replace(b'"manual"', b'"file"\nfile = "missing.toml"'),
                ExitCode.OPERATOR,
                "[POLICY_INVALID]",
                "missing.toml",
            ),
            (ledger, damaged, ExitCode.CORRUPT, "ledger.db"),
            (ledger, damaged[: len(damaged) // 2], ExitCode.CORRUPT, "ledger.db"),
            (ledger, (other / "node-1/data/ledger.db").read_bytes(), ExitCode.CORRUPT, "ledger.db"),
        ):
            shutil.copy2(file, tmp_path / "original")
            file.write_bytes(wrong)
            assert_start_fails(node_dir, code, *words)
            shutil.copy2(tmp_path / "original", file)
        for key in (node_dir / "keys" / "signing.pem", node_dir / "tls" / "node.key"):
            key.chmod(0o640)
            assert_start_fails(node_dir, ExitCode.OPERATOR, "[KEY_FILE_REFUSED]", key.name, "chmod")
            key.chmod(0o600)
        host, _, port = address.rpartition(":")
        with socket.create_server((host, int(port))):
            assert_start_fails(node_dir, ExitCode.UNAVAILABLE, "[CANNOT_LISTEN]", address)
        cluster.start()
        assert client.get_proposal("prop-0001").approved
