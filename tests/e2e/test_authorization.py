"""Authorization of every RPC for every role on a running node.

The RPCs come from the node's reflection service, and an RPC that is missing from `CALLS` fails the test. `CALLS` is
written by hand so that it checks `node.rpc.interceptor` independently.
"""

from __future__ import annotations

from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from grpc_health.v1 import health_pb2  # type: ignore[import-untyped]  # noqa: F401  # registers its calls
from grpc_reflection.v1alpha import reflection_pb2  # type: ignore[import-untyped]  # ships no types
from tests.support.protocol.certificates import issue
from tests.support.real_cluster import Cluster, error_details

from replication.admin.enrollment.pins import pin
from replication.protocol.crypto.pki import create_ca, key_digest
from replication.protocol.crypto.roles import Role
from replication.v1 import audit_pb2, cluster_pb2, peer_pb2, permit_pb2, voting_pb2  # noqa: F401  # they register their calls

pytestmark = pytest.mark.cluster

READ_ROLES = frozenset({"viewer", "operator", "executor", "admin", "node"})
CALLS = {
    "replication.v1.VotingService/Propose": {"operator", "admin"},
    "replication.v1.VotingService/ProposeMany": {"operator", "admin"},
    "replication.v1.VotingService/CastVote": {"operator", "admin"},
    "replication.v1.VotingService/CloseProposal": {"operator", "admin"},
    "replication.v1.VotingService/RecordExecution": {"operator", "admin"},
    "replication.v1.VotingService/ReportExecution": {"executor", "admin"},
    "replication.v1.VotingService/ReportProgress": {"executor"},
    "replication.v1.VotingService/SubmitStatement": READ_ROLES,
    "replication.v1.VotingService/ProposeGrant": {"operator", "admin"},
    "replication.v1.VotingService/RevokeGrant": {"operator", "admin"},
    "replication.v1.VotingService/ListGrants": READ_ROLES,
    "replication.v1.ClusterService/ListApprovers": READ_ROLES,
    "replication.v1.VotingService/GetProposal": READ_ROLES,
    "replication.v1.VotingService/ListProposals": READ_ROLES,
    "replication.v1.VotingService/ListHolds": READ_ROLES,
    "replication.v1.VotingService/ListHeldAgents": READ_ROLES,
    "replication.v1.VotingService/GetAgent": READ_ROLES,
    "replication.v1.PermitService/ListSeenAgents": READ_ROLES,
    "replication.v1.VotingService/Watch": READ_ROLES,
    "replication.v1.VotingService/GetHistory": READ_ROLES,
    "replication.v1.VotingService/GetAgreement": READ_ROLES,
    "replication.v1.VotingService/GetBlocs": READ_ROLES,
    "replication.v1.VotingService/GetSummary": READ_ROLES,
    "replication.v1.VotingService/GetCertificate": READ_ROLES,
    "replication.v1.AuditService/ListEntries": READ_ROLES,
    "replication.v1.AuditService/GetHead": READ_ROLES,
    "replication.v1.AuditService/GetStatusListFile": {*READ_ROLES, "enforcer"},
    "replication.v1.AuditService/ListEpochs": {*READ_ROLES, "enforcer"},
    "replication.v1.AuditService/VerifyChain": READ_ROLES,
    "replication.v1.AuditService/ExportChain": READ_ROLES,
    "replication.v1.ClusterService/GetStatus": READ_ROLES,
    "replication.v1.ClusterService/ListFailedVotes": READ_ROLES,
    "replication.v1.ClusterService/ListVoters": READ_ROLES,
    "replication.v1.ClusterService/ReloadPolicy": {"operator", "admin"},
    "replication.v1.PermitService/RequestPermits": {"enforcer"},
    "replication.v1.PermitService/RequestApproval": {"enforcer"},
    "replication.v1.PermitService/WithdrawApproval": {"enforcer"},
    "replication.v1.PermitService/ListVerdicts": READ_ROLES,
    "replication.v1.PermitService/FindCalls": READ_ROLES,
    "replication.v1.PermitService/CountVerdicts": READ_ROLES,
    "replication.v1.PermitService/ListLimits": READ_ROLES,
    "replication.v1.PermitService/ProveVerdicts": READ_ROLES,
    "replication.v1.PermitService/ProbePermit": READ_ROLES,
    "replication.v1.PeerService/Exchange": {"node"},
    "replication.v1.PeerService/FetchBlocks": {"node"},
    "grpc.health.v1.Health/Check": READ_ROLES,
    "grpc.health.v1.Health/Watch": READ_ROLES,
    "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": READ_ROLES,
}
"""The roles that may make each RPC. A new RPC needs an entry both here and in `node.rpc.interceptor`."""


def served_methods(channel: grpc.Channel) -> dict[str, MethodDescriptor]:
    """Return every method of the services that the node lists, including the reflection service."""
    reflect: Any = channel.stream_stream(
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        reflection_pb2.ServerReflectionRequest.SerializeToString,
        reflection_pb2.ServerReflectionResponse.FromString,
    )
    response = next(reflect(iter([reflection_pb2.ServerReflectionRequest(list_services="")]), timeout=10))
    names = {service.name for service in response.list_services_response.service}
    return {
        f"{name}/{method.name}": method
        for name in names | {"grpc.reflection.v1alpha.ServerReflection"}
        for method in descriptor_pool.Default().FindServiceByName(name).methods
    }


def outcome(channel: grpc.Channel, path: str, method: MethodDescriptor) -> tuple[str, str]:
    """Call a method with an empty request, and return the status code and error reason of the first response."""
    request_kind, response_kind = (
        "stream" if is_stream else "unary" for is_stream in (method.client_streaming, method.server_streaming)
    )
    try:
        response = getattr(channel, f"{request_kind}_{response_kind}")(f"/{path}")(
            iter([b""]) if request_kind == "stream" else b"", timeout=10
        )
        if response_kind == "stream":
            next(response, None)
            response.cancel()
    except grpc.RpcError as error:
        return error_details(error)[:2]
    return "OK", ""


def test_every_rpc_allows_only_the_listed_roles(manual_cluster: Cluster) -> None:
    with manual_cluster.channel(manual_cluster.issue(Role.VIEWER, "tester")) as channel:
        methods = served_methods(channel)
    assert methods.keys() == CALLS.keys()
    for role in Role:
        pair = manual_cluster.issue(role, "tester")
        pin(manual_cluster.node_dir("node-1"), role.value, key_digest(pair[0]))  # A pin adds nothing to a role.
        with manual_cluster.channel(pair) as channel:
            for path, method in methods.items():
                result = outcome(channel, path, method)
                if role in CALLS[path]:
                    assert result[0] not in ("PERMISSION_DENIED", "UNAUTHENTICATED", "UNAVAILABLE", "INTERNAL"), path
                else:
                    assert result == ("PERMISSION_DENIED", "ROLE_NOT_ALLOWED"), path
    for stranger in (None, issue(*create_ca("stranger"), manual_cluster.genesis.cluster, Role.ADMIN, "tester")):
        with manual_cluster.channel(stranger) as channel:
            for path, method in methods.items():
                assert outcome(channel, path, method)[0] == "UNAVAILABLE", "the TLS handshake must fail"
    manual_cluster.settle()
    with manual_cluster.client() as client:
        for node in manual_cluster.ids:
            event_types = {entry.event_type for entry in client.audit_entries(0, 500, node=node).items}
            assert event_types <= {"genesis", "coordinator"}, "an empty request changed the audit log"
