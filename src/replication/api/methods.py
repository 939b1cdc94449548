"""The table of client RPCs, with the request and response types of each and the roles that may call it.

Clients and nodes both look up a request's type in `CALLS`, so they agree on how it is sent and who may send it. Only
the access rules are written out here. The rest follows from the protobuf definitions by name: `ProposeRequest` belongs
to the method `Propose`, and its base class `Request[ProposalInfo]` gives the type of the response.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, get_args

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from msgspec import Struct

from replication.api.messages.agents import GetAgentRequest, ListHeldAgentsRequest, ListHoldsRequest
from replication.api.messages.audit import (
    ExportChainRequest,
    GetHeadRequest,
    GetStatusListFileRequest,
    ListEntriesRequest,
    ListEpochsRequest,
    VerifyChainRequest,
)
from replication.api.messages.cluster import (
    GetStatusRequest,
    ListApproversRequest,
    ListFailedVotesRequest,
    ListVotersRequest,
    ReloadPolicyRequest,
)
from replication.api.messages.common import Request
from replication.api.messages.tool_calls.grants import ListGrantsRequest, ProposeGrantRequest, RevokeGrantRequest
from replication.api.messages.tool_calls.permits import (
    ListLimitsRequest,
    ProbePermitRequest,
    RequestApprovalRequest,
    WithdrawApprovalRequest,
)
from replication.api.messages.tool_calls.verdicts import (
    CountVerdictsRequest,
    FindCallsRequest,
    ListSeenAgentsRequest,
    ListVerdictsRequest,
    ProveVerdictsRequest,
)
from replication.api.messages.voting import (
    CastVoteRequest,
    CloseProposalRequest,
    GetAgreementRequest,
    GetBlocsRequest,
    GetCertificateRequest,
    GetHistoryRequest,
    GetProposalRequest,
    GetSummaryRequest,
    ListProposalsRequest,
    ProposeManyRequest,
    ProposeRequest,
    RecordExecutionRequest,
    ReportExecutionRequest,
    ReportProgressRequest,
    SubmitStatementRequest,
    WatchRequest,
)
from replication.protocol.crypto.roles import Role
from replication.v1 import audit_pb2, cluster_pb2, permit_pb2, voting_pb2


class Rpc(Struct, frozen=True):
    """The description of one RPC: its gRPC path, request and response types, protobuf classes and allowed roles."""

    service: str
    method: str
    path: str
    request: type[Request[Any]]
    response: type[Any]
    request_message: type[Message]
    response_message: type[Message]
    is_stream: bool
    roles: frozenset[Role]
    is_read: bool
    """Whether a client may send the request to several nodes at once. Long polls of the status list are excluded."""
    is_restricted: bool
    """Whether the caller also needs the node's local socket, or a TLS key that is in the node's `pinned_keys`."""
    is_signed: bool
    """Whether a client that has the genesis file accepts the response over TLS only with the voter's signature."""


REQUEST_PERMITS_PATH: Final = "/replication.v1.PermitService/RequestPermits"
"""The gRPC path of the permit stream, which transports signed bytes and is therefore not one of the typed `CALLS`."""

ENFORCERS: Final = frozenset({Role.ENFORCER})
READERS: Final = frozenset(Role) - ENFORCERS  # An agent's host must not read the evidence against the agent.
OPERATORS: Final = frozenset({Role.OPERATOR, Role.ADMIN})

_ROLES: Final[Mapping[type[Any], frozenset[Role]]] = {
    ProposeRequest: OPERATORS,
    ProposeManyRequest: OPERATORS,
    CastVoteRequest: OPERATORS,
    CloseProposalRequest: OPERATORS,
    RecordExecutionRequest: OPERATORS,
    ReportExecutionRequest: frozenset({Role.EXECUTOR, Role.ADMIN}),
    ReportProgressRequest: frozenset({Role.EXECUTOR}),
    SubmitStatementRequest: READERS,  # The device's signature authorizes the statement.
    ProposeGrantRequest: OPERATORS,
    RevokeGrantRequest: OPERATORS,
    ListGrantsRequest: READERS,
    GetProposalRequest: READERS,
    ListProposalsRequest: READERS,
    ListHoldsRequest: READERS,
    ListHeldAgentsRequest: READERS,
    GetAgentRequest: READERS,
    ListSeenAgentsRequest: READERS,
    WatchRequest: READERS,
    GetHistoryRequest: READERS,
    GetAgreementRequest: READERS,
    GetBlocsRequest: READERS,
    GetSummaryRequest: READERS,
    GetCertificateRequest: READERS,
    ListEntriesRequest: READERS,
    GetHeadRequest: READERS,
    ListEpochsRequest: READERS | ENFORCERS,  # The status list contains the same proofs.
    GetStatusListFileRequest: READERS | ENFORCERS,  # Every agent host has a copy of the status list.
    VerifyChainRequest: READERS,
    ExportChainRequest: READERS,
    RequestApprovalRequest: ENFORCERS,
    WithdrawApprovalRequest: ENFORCERS,
    ListVerdictsRequest: READERS,
    FindCallsRequest: READERS,
    CountVerdictsRequest: READERS,
    ListLimitsRequest: READERS,
    ProveVerdictsRequest: READERS,
    ProbePermitRequest: READERS,  # A probe authorizes nothing.
    GetStatusRequest: READERS,
    ListFailedVotesRequest: READERS,
    ListVotersRequest: READERS,
    ListApproversRequest: READERS,
    ReloadPolicyRequest: OPERATORS,
}

_RESTRICTED: Final[frozenset[type[Any]]] = frozenset(
    {CastVoteRequest, CloseProposalRequest, ReloadPolicyRequest, RevokeGrantRequest}
)
"""The requests that control a voter's vote. A TLS certificate from the CA is never enough to send them."""

_UNSIGNED: Final[frozenset[type[Any]]] = frozenset({GetCertificateRequest, ListEpochsRequest, GetStatusRequest})
"""The reads whose responses the voter does not sign.

Certificates and epochs carry their own proofs, and the status must also be readable at a node that is not a voter.
"""


def _describe_rpc(request: type[Any], roles: frozenset[Role]) -> Rpc:
    method = request.__name__.removesuffix("Request")
    modules = (voting_pb2, audit_pb2, permit_pb2, cluster_pb2)
    services = (service for module in modules for service in module.DESCRIPTOR.services_by_name.values())
    service = next(service for service in services if method in service.methods_by_name)
    descriptor = service.methods_by_name[method]
    return Rpc(
        service=service.name,
        method=method,
        path=f"/{service.full_name}/{method}",
        request=request,
        response=get_args(request.__orig_bases__[0])[0],
        request_message=GetMessageClass(descriptor.input_type),
        response_message=GetMessageClass(descriptor.output_type),
        is_stream=descriptor.server_streaming,
        roles=roles,
        is_read=Role.VIEWER in roles and request is not GetStatusListFileRequest,
        is_restricted=request in _RESTRICTED,
        is_signed=request is ReportProgressRequest
        or (roles == READERS and not descriptor.server_streaming and request not in _UNSIGNED),
    )


CALLS: Final = {request: _describe_rpc(request, roles) for request, roles in _ROLES.items()}
"""Every client RPC, by the type of its request."""
