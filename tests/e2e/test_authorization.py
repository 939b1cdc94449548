"""Every call that a running node serves, by everyone: what the table below does not name fails the test.

The calls are those that the node itself lists (reflection), the table is written by hand: it does not follow
`node.access`, it judges it.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from grpc_health.v1 import health_pb2  # type: ignore[import-untyped]  # noqa: F401  # registers its calls
from grpc_reflection.v1alpha import reflection_pb2  # type: ignore[import-untyped]  # ships no types
from tests.e2e.conftest import MakeCluster
from tests.support.certificates import issue
from tests.support.real_cluster import Cluster, known, refusal, run_acp

from replication.cli.main import ExitCode
from replication.client import Client, ClientConfig, RemoteError, open_directory
from replication.crypto.pki import create_authority
from replication.crypto.roles import Role
from replication.node.config import read_config, write_config
from replication.v1 import api_pb2, peer_pb2  # noqa: F401  # they register their calls

pytestmark = pytest.mark.cluster

EVERYBODY = frozenset({"viewer", "operator", "executor", "admin", "node"})
CALLS = {
    "replication.v1.VotingService/Propose": {"operator", "admin", "node"},  # a node only for itself, see below
    "replication.v1.VotingService/CastVote": {"operator", "admin", "node"},
    "replication.v1.VotingService/CloseProposal": {"operator", "admin", "node"},
    "replication.v1.VotingService/RecordExecution": {"operator", "admin"},
    "replication.v1.VotingService/ReportExecution": {"executor", "admin"},
    "replication.v1.VotingService/SubmitStatement": EVERYBODY,
    "replication.v1.ClusterService/ListApprovers": EVERYBODY,
    "replication.v1.VotingService/GetProposal": EVERYBODY,
    "replication.v1.VotingService/ListProposals": EVERYBODY,
    "replication.v1.VotingService/ListHolds": EVERYBODY,
    "replication.v1.VotingService/Watch": EVERYBODY,
    "replication.v1.VotingService/GetHistory": EVERYBODY,
    "replication.v1.VotingService/GetAgreement": EVERYBODY,
    "replication.v1.VotingService/GetBlocs": EVERYBODY,
    "replication.v1.VotingService/GetSummary": EVERYBODY,
    "replication.v1.VotingService/GetCertificate": EVERYBODY,
    "replication.v1.AuditService/ListEntries": EVERYBODY,
    "replication.v1.AuditService/GetHead": EVERYBODY,
    "replication.v1.AuditService/GetStatusListFile": EVERYBODY,
    "replication.v1.AuditService/ListEpochs": EVERYBODY,
    "replication.v1.AuditService/VerifyChain": EVERYBODY,
    "replication.v1.AuditService/ExportChain": EVERYBODY,
    "replication.v1.ClusterService/GetStatus": EVERYBODY,
    "replication.v1.ClusterService/ListVoters": EVERYBODY,
    "replication.v1.ClusterService/SetLogLevel": {"admin"},
    "replication.v1.PermitService/Ask": {"enforcer"},
    "replication.v1.PermitService/Refer": {"enforcer"},
    "replication.v1.PermitService/ListVerdicts": EVERYBODY,
    "replication.v1.PeerService/Exchange": {"node"},
    "replication.v1.PeerService/FetchBlocks": {"node"},
    "grpc.health.v1.Health/Check": EVERYBODY,
    "grpc.health.v1.Health/Watch": EVERYBODY,
    "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": EVERYBODY,
}
"""Who may make each call. A new call needs a row here, as it does in `node.access`."""


def served(channel: grpc.Channel) -> dict[str, MethodDescriptor]:
    """Every call of every service that the node names, and of reflection itself."""
    ask: Any = channel.stream_stream(
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        reflection_pb2.ServerReflectionRequest.SerializeToString,
        reflection_pb2.ServerReflectionResponse.FromString,
    )
    answer = next(ask(iter([reflection_pb2.ServerReflectionRequest(list_services="")]), timeout=10))
    names = {service.name for service in answer.list_services_response.service}
    return {
        f"{name}/{method.name}": method
        for name in names | {"grpc.reflection.v1alpha.ServerReflection"}
        for method in descriptor_pool.Default().FindServiceByName(name).methods
    }


def outcome(channel: grpc.Channel, path: str, method: MethodDescriptor) -> tuple[str, str]:
    """Status and reason of a call with an empty request. A stream counts with its first answer."""
    sends, gives = ("stream" if many else "unary" for many in (method.client_streaming, method.server_streaming))
    try:
        answer = getattr(channel, f"{sends}_{gives}")(f"/{path}")(iter([b""]) if sends == "stream" else b"", timeout=10)
        if gives == "stream":
            next(answer, None)
            answer.cancel()
    except grpc.RpcError as error:
        return refusal(error)[:2]
    return "OK", ""


def test_every_call_by_every_role(manual_cluster: Cluster) -> None:
    with manual_cluster.channel(manual_cluster.issue(Role.VIEWER, "somebody")) as channel:
        methods = served(channel)
    assert methods.keys() == CALLS.keys()
    for role in Role:
        with manual_cluster.channel(manual_cluster.issue(role, "somebody")) as channel:
            for path, method in methods.items():
                answer = outcome(channel, path, method)
                if role in CALLS[path]:
                    assert answer[0] not in ("PERMISSION_DENIED", "UNAUTHENTICATED", "UNAVAILABLE", "INTERNAL"), path
                else:
                    assert answer == ("PERMISSION_DENIED", "ROLE_NOT_ALLOWED"), path
    for pair in (None, issue(*create_authority("stranger"), manual_cluster.genesis.cluster, Role.ADMIN, "somebody")):
        with manual_cluster.channel(pair) as channel:
            for path, method in methods.items():
                assert outcome(channel, path, method)[0] == "UNAVAILABLE", "TLS itself refuses them"
    manual_cluster.settle()
    with manual_cluster.client() as client:
        for node in manual_cluster.ids:
            found = {entry.event_type for entry in client.audit_entries(0, 500, node=node).items}
            assert found <= {"genesis", "coordinator"}, "nobody asked for what is on record"


def test_who_may_have_a_node_vote(make_cluster: MakeCluster) -> None:
    """A list of names for one node, nobody for another: whoever is on their hosts always may."""
    cluster = make_cluster(start=False)
    for node, names in (("node-1", ("alice",)), ("node-2", ())):
        file = cluster.node_dir(node) / "config.toml"
        write_config(file, replace(read_config(file), may_vote=names))
    cluster.start()
    admin = open_directory(cluster.directory)

    def holding(pair: tuple[bytes, bytes]) -> ClientConfig:
        return replace(admin, certificate=pair[0], private_key=pair[1])

    alice = holding(cluster.issue(Role.OPERATOR, "alice"))
    thief = holding(cluster.issue(Role.NODE, "node-2"))  # not the certificate that the node uses
    with Client(admin) as client:
        proposal = client.propose("quarantine", "agent-7", node="node-3")
        for node in ("node-1", "node-2"):
            known(client, proposal, node)
        with Client(alice) as as_alice, Client(thief) as as_thief:
            for caller, node, reason in (
                (client, "node-1", "MAY_NOT_VOTE"),
                (client, "node-2", "MAY_NOT_VOTE"),
                (as_alice, "node-2", "MAY_NOT_VOTE"),
                (as_thief, "node-2", "ROLE_NOT_ALLOWED"),
            ):
                with pytest.raises(RemoteError) as error:
                    caller.vote(proposal.id, "approve", node=node)
                assert error.value.reason == reason
                assert ("acp vote --node-dir" in str(error.value)) is (reason == "MAY_NOT_VOTE")
            for speak in (
                partial(as_thief.propose, "release", "agent-7", node="node-1"),
                partial(as_thief.close, proposal.id),
            ):
                with pytest.raises(RemoteError) as error:
                    speak()
                assert error.value.reason == "ROLE_NOT_ALLOWED"
            as_alice.vote(proposal.id, "approve", node="node-1")
        client.vote(proposal.id, "approve", node="node-3")  # whose list is everybody
        node_dir = ("--node-dir", str(cluster.node_dir("node-2")))
        answer = run_acp("vote", proposal.id, "approve", *node_dir)
        assert (answer.code, "node-2 voted approve" in answer.err) == (ExitCode.OK, True), answer.err
        assert run_acp("propose", "release", "agent-8", *node_dir, "--json").json["proposer_id"] == "node-2"
        assert client.get_proposal(proposal.id, node="node-2").approved
