"""Tests that a real node takes instructions to vote only from its local socket and from the keys that it pins."""

from __future__ import annotations

import datetime as dt
import errno
import os
import signal
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, NoReturn

import grpc
import pytest
from tests.e2e.conftest import MakeCluster
from tests.e2e.test_authorization import CALLS, outcome, served_methods
from tests.support.real_cluster import Cluster, provisioned_cluster, run_acp, until, wait_for_proposal

from replication._util.files import write_private
from replication.admin.enrollment import pins
from replication.admin.hosts.health import local_channel
from replication.api.client import Client, ClientConfig
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.main import ExitCode
from replication.errors import InvalidArgumentError, PermissionDeniedError
from replication.node.setup.directory import NodeDirectory, check_access
from replication.protocol.crypto.pki import key_digest
from replication.protocol.crypto.roles import Role

pytestmark = pytest.mark.cluster

TARGETS = (f"agent-{number}" for number in count())
CAST_VOTE = "/replication.v1.VotingService/CastVote"

CONNECT_AS_OTHER_USER = """\
import os, socket, sys
os.setgroups([])
os.setgid(54321)
os.setuid(54321)
print(socket.socket(socket.AF_UNIX).connect_ex(sys.argv[1]))
"""
"""A script that prints the error number of a connection. It starts as root, which can always read the interpreter."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run four manual voters in a directory whose path is too long for a socket address, and is not a valid URI."""
    parent = tmp_path_factory.mktemp("authority") / ("long %41 é?#" * 10)
    parent.mkdir()
    with provisioned_cluster(parent / "cluster") as running:
        yield running


@pytest.fixture
def proposal(cluster: Cluster) -> ProposalInfo:
    """Create a proposal at node-1, and wait until every node has it."""
    with cluster.client() as client:
        created = client.propose("quarantine", next(TARGETS), node="node-1")
        for node in cluster.ids:
            wait_for_proposal(client, created, node)
    return created


def remote(cluster: Cluster, pair: tuple[bytes, bytes]) -> Client:
    """Return a client on another host, which has a TLS certificate and no socket."""
    viewer = ClientConfig.from_directory(cluster.directory, "viewer")
    return Client(replace(viewer, certificate=pair[0], private_key=pair[1]))


@contextmanager
def pinned(cluster: Cluster, name: str, certificate: bytes) -> Iterator[None]:
    pins.pin(cluster.node_dir("node-1"), name, key_digest(certificate))
    try:
        yield
    finally:
        pins.unpin(cluster.node_dir("node-1"), name)


def rejection(call: Callable[[], object]) -> str:
    with pytest.raises(PermissionDeniedError) as error:
        call()
    return error.value.reason


def requester(proposal: ProposalInfo, voter: str) -> str:
    vote = proposal.vote_of(voter)
    assert vote is not None
    return vote.requested_by


def test_vote_with_tls_certificate_alone_is_rejected(cluster: Cluster, proposal: ProposalInfo) -> None:
    admin = ClientConfig.from_directory(cluster.directory)
    files = NodeDirectory(cluster.node_dir("node-1"))
    with pinned(cluster, "alice", cluster.issue(Role.OPERATOR, "alice")[0]):
        for pair, reason in (
            ((admin.certificate, admin.private_key), "VOTE_NOT_ALLOWED"),
            (cluster.issue(Role.OPERATOR, "alice"), "VOTE_NOT_ALLOWED"),
            (cluster.issue(Role.ADMIN, "node-1"), "VOTE_NOT_ALLOWED"),
            ((files.tls_certificate.read_bytes(), files.tls_key.read_bytes()), "ROLE_NOT_ALLOWED"),
        ):
            with remote(cluster, pair) as client:
                assert rejection(lambda: client.vote(proposal.id, "approve", node="node-1")) == reason
                assert rejection(lambda: client.close_proposal(proposal.id)) == reason
                if reason == "ROLE_NOT_ALLOWED":
                    assert rejection(lambda: client.propose("release", "agent", node="node-1")) == reason
                unchanged = client.get_proposal(proposal.id, node="node-1")
                assert (unchanged.votes, unchanged.decided) == ((), False), "a proposal is not its proposer's vote"


def test_tcp_caller_that_claims_to_be_local_is_rejected(cluster: Cluster) -> None:
    claims = (("transport_security_type", "local"), ("x-forwarded-for", "unix:"))
    with cluster.channel(cluster.issue(Role.ADMIN, "mallory")) as channel:
        cast_vote: Any = channel.unary_unary(CAST_VOTE)
        with pytest.raises(grpc.RpcError) as error:
            cast_vote(b"", timeout=30, metadata=claims)
    assert error.value.code() is grpc.StatusCode.PERMISSION_DENIED


def test_pin_and_unpin_apply_to_an_open_connection(cluster: Cluster, proposal: ProposalInfo) -> None:
    node_dir = ("--node-dir", str(cluster.node_dir("node-1")))
    with remote(cluster, cluster.issue(Role.OPERATOR, "name-from-ca")) as client:
        with pytest.raises(PermissionDeniedError) as error:
            client.vote(proposal.id, "approve", node="node-1")
        digest = error.value.metadata["key_digest"]
        assert f"acp node pin name-from-ca {digest}" in str(error.value)
        assert run_acp("node", "pin", "alice", digest, *node_dir).code == ExitCode.OK
        assert requester(client.vote(proposal.id, "approve", node="node-1"), "node-1") == "alice"
        assert rejection(lambda: client.vote(proposal.id, "approve", node="node-2")) == "VOTE_NOT_ALLOWED"
        status = client.status(node="node-1")
        assert [pin.name for pin in status.pinned_keys] == ["alice"]
        assert status.policy is not None
        assert (status.policy.restart_keys, status.policy.pending_change) == ((), False)
        assert run_acp("node", "unpin", "alice", *node_dir).code == ExitCode.OK
        assert rejection(lambda: client.close_proposal(proposal.id)) == "VOTE_NOT_ALLOWED"


def test_unreadable_config_pins_no_key_but_keeps_the_socket(cluster: Cluster, proposal: ProposalInfo) -> None:
    pair = cluster.issue(Role.OPERATOR, "alice")
    file = NodeDirectory(cluster.node_dir("node-1")).config
    with pinned(cluster, "alice", pair[0]), remote(cluster, pair) as client, cluster.client() as local:
        assert client.status(node="node-1").pinned_keys
        text = file.read_text()
        try:
            file.write_text(text + "[broken")
            assert rejection(lambda: client.close_proposal(proposal.id)) == "VOTE_NOT_ALLOWED"
            local.vote(proposal.id, "abstain", node="node-1")
        finally:
            file.write_text(text)
        closed = client.close_proposal(proposal.id)
    assert closed.tally is not None
    assert closed.tally.requested_by == "alice"


def test_doctor_reports_key_that_is_pinned_at_two_voters(cluster: Cluster) -> None:
    nodes = [cluster.node_dir(node) for node in ("node-3", "node-4")]
    for node_dir in nodes:
        pins.pin(node_dir, "bob", "b" * 64)
    findings = cluster.acp("doctor", "--json").json
    for node_dir in nodes:
        pins.unpin(node_dir, "bob")
    assert [finding for finding in findings if "more than f votes: node-3, node-4" in finding["message"]]


def test_local_sockets_cast_votes_for_operator_roles_only(cluster: Cluster, proposal: ProposalInfo) -> None:
    for role in ("viewer", "enforcer"):
        assert not ClientConfig.from_directory(cluster.directory, role).sockets
    with cluster.client("operator") as client:
        assert requester(client.vote(proposal.id, "approve", node="node-1"), "node-1") == "local-operator"
    assert cluster.acp("vote", proposal.id, "approve", "--node", "node-2").code == ExitCode.OK
    result = run_acp("vote", proposal.id, "approve", "--node-dir", str(cluster.node_dir("node-3")), "--json")
    assert result.json["proposal"]["decision"] == "approved"


def test_local_socket_serves_administrator_methods_but_no_permits_or_consensus(cluster: Cluster) -> None:
    with local_channel(check_access(cluster.node_dir("node-4"))) as channel:
        for path, method in served_methods(channel).items():
            is_served = "admin" in CALLS[path] or path.endswith("/FetchBlocks")
            assert (outcome(channel, path, method)[1] != "ROLE_NOT_ALLOWED") is is_served, path


def test_cluster_config_with_node_dir_reads_from_every_voter_and_writes_locally(cluster: Cluster) -> None:
    config, voter = ConnectionOptions(node_dir=cluster.node_dir("node-2")).cluster_config()
    assert (voter, set(config.sockets)) == ("node-2", {"node-2"})
    with Client(config.starting_at(1)) as client:
        assert [client.status(node=node).node_id for node in cluster.ids] == list(cluster.ids)
        created = client.propose("quarantine", next(TARGETS))
        assert (created.proposer_id, created.requested_by) == ("node-2", "local-operator")
        assert rejection(lambda: client.vote(created.id, "approve", node="node-1")) == "ROLE_NOT_ALLOWED"
    assert ConnectionOptions(directory=cluster.directory).cluster_config()[1] == ""


def test_proposal_with_request_id_of_automatic_proposals_is_rejected(cluster: Cluster) -> None:
    with cluster.client() as client, pytest.raises(InvalidArgumentError):
        client.propose("quarantine", next(TARGETS), request_id="call-count-1")


def test_socket_left_by_killed_node_is_replaced_with_private_one(cluster: Cluster, proposal: ProposalInfo) -> None:
    files = NodeDirectory(cluster.node_dir("node-4"))
    with cluster.client() as client:
        client.vote(proposal.id, "approve", node="node-4")  # Opens the channel that must reconnect.
        cluster.kill("node-4")
        assert files.socket.is_socket()
        files.data.chmod(0o750)
        cluster.start()
        assert [stat.S_IMODE(path.stat().st_mode) for path in (files.data, files.socket)] == [0o700, 0o600]
        created = wait_for_proposal(client, client.propose("quarantine", next(TARGETS)), "node-4")
        assert requester(client.vote(created.id, "approve", node="node-4"), "node-4") == "local-operator"


def test_local_socket_refuses_another_unix_user(cluster: Cluster, not_run: Callable[[str], NoReturn]) -> None:
    if os.geteuid() != 0:
        not_run("only root can switch to a second user")
    files = NodeDirectory(cluster.node_dir("node-1"))

    def connect_with_open(*paths: Path) -> int:
        """Connect while `paths` are open to all users. The relative path bypasses pytest's private directories."""
        with ExitStack() as stack:
            for path in paths:
                stack.callback(path.chmod, stat.S_IMODE(path.stat().st_mode))
                path.chmod(0o777)
            command = [sys.executable, "-c", CONNECT_AS_OTHER_USER, str(files.socket.relative_to(files.path))]
            return int(subprocess.check_output(command, cwd=files.path, timeout=60))

    assert connect_with_open() == errno.EACCES
    assert connect_with_open(files.path, files.data) == errno.EACCES, "the socket's mode suffices"
    assert connect_with_open(files.path, files.socket) == errno.EACCES, "the data directory's mode suffices"
    assert connect_with_open(files.path, files.data, files.socket) == 0, "nothing else refuses the connection"


def test_local_socket_works_after_tls_certificate_expires(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=1)
    files = NodeDirectory(cluster.node_dir("node-1"))
    node_dir = ("--node-dir", str(files.path))
    with Client(ConnectionOptions(node_dir=files.path).client_config()) as client:

        def has_expired() -> bool:
            status = client.status()
            return status.certificate_expires_ms < status.clock_ms

        def install_short_lived_certificate() -> bool:
            now = dt.datetime.now(dt.UTC)
            certificate, key = cluster.issue(Role.NODE, "node-1", days=6 / 86_400, not_before=now)
            files.tls_certificate.write_bytes(certificate)
            write_private(files.tls_key, key)
            cluster.signal("node-1", signal.SIGHUP)
            return "reloaded the TLS certificate" in cluster.log("node-1")

        until(install_short_lived_certificate, "the node loads the certificate")
        until(has_expired, "the certificate has expired")
    assert run_acp("propose", "quarantine", "agent", *node_dir).code == ExitCode.OK
    assert run_acp("vote", "1", "approve", *node_dir, "--json").json["proposal"]["decision"] == "approved"
    assert run_acp("node", "health", *node_dir).code == ExitCode.OK
    until(lambda: run_acp("node", "health", "--service", "ready", *node_dir).code == ExitCode.UNAVAILABLE, "not ready")
    assert cluster.stop("node-1") == 0
    assert not files.socket.exists()
