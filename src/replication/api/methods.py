"""TODO: describe this module (split from api.py)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, get_args

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from msgspec import Struct

from replication.api.messages import (
    CastVoteRequest,
    CloseProposalRequest,
    ExportChainRequest,
    GetAgreementRequest,
    GetBlocsRequest,
    GetCertificateRequest,
    GetHeadRequest,
    GetHistoryRequest,
    GetProposalRequest,
    GetStatusListFileRequest,
    GetStatusRequest,
    GetSummaryRequest,
    ListApproversRequest,
    ListEntriesRequest,
    ListEpochsRequest,
    ListHoldsRequest,
    ListProposalsRequest,
    ListVerdictsRequest,
    ListVotersRequest,
    ProposeRequest,
    RecordExecutionRequest,
    ReferRequest,
    ReportExecutionRequest,
    Request,
    SetLogLevelRequest,
    SubmitStatementRequest,
    VerifyChainRequest,
    WatchRequest,
)
from replication.consensus.model import Decision as Decision
from replication.consensus.model import ProposalStatus as ProposalStatus
from replication.consensus.model import VoteValue as VoteValue
from replication.crypto.roles import Role
from replication.v1 import api_pb2

# ---------------------------------------------------------------------------------------------------------------- calls


class Call(Struct, frozen=True):
    """One RPC: its gRPC `path`, its typed request and response, their protobuf classes, and the permitted roles."""

    service: str
    method: str
    path: str
    request: type[Request[Any]]
    answer: type[Any]
    request_message: type[Message]
    answer_message: type[Message]
    is_stream: bool
    roles: frozenset[Role]


ASK_PATH: Final = "/replication.v1.PermitService/Ask"
"""The stream of an enforcer. It carries signed bytes in both directions, and so is not among the typed `CALLS`."""

ENFORCERS: Final = frozenset({Role.ENFORCER})
READERS: Final = frozenset(Role) - ENFORCERS  # the hosts of suspects do not read the evidence against them
OPERATORS: Final = frozenset({Role.OPERATOR, Role.ADMIN})
SPEAKERS: Final = OPERATORS | {Role.NODE}
"""Roles that may propose, vote and close. A node's certificate works at that node only (`node.access.MayVote`)."""

_ROLES: Final[Mapping[type[Any], frozenset[Role]]] = {
    ProposeRequest: SPEAKERS,
    CastVoteRequest: SPEAKERS,
    CloseProposalRequest: SPEAKERS,
    RecordExecutionRequest: OPERATORS,
    ReportExecutionRequest: frozenset({Role.EXECUTOR, Role.ADMIN}),
    SubmitStatementRequest: READERS,  # the device's signature is the authority, not the certificate
    GetProposalRequest: READERS,
    ListProposalsRequest: READERS,
    ListHoldsRequest: READERS,
    WatchRequest: READERS,
    GetHistoryRequest: READERS,
    GetAgreementRequest: READERS,
    GetBlocsRequest: READERS,
    GetSummaryRequest: READERS,
    GetCertificateRequest: READERS,
    ListEntriesRequest: READERS,
    GetHeadRequest: READERS,
    ListEpochsRequest: READERS,
    GetStatusListFileRequest: READERS,
    VerifyChainRequest: READERS,
    ExportChainRequest: READERS,
    ReferRequest: ENFORCERS,
    ListVerdictsRequest: READERS,
    GetStatusRequest: READERS,
    ListVotersRequest: READERS,
    ListApproversRequest: READERS,
    SetLogLevelRequest: frozenset({Role.ADMIN}),
}


def _call(request: type[Any], roles: frozenset[Role]) -> Call:
    method = request.__name__.removesuffix("Request")
    services = api_pb2.DESCRIPTOR.services_by_name.values()
    service = next(service for service in services if method in service.methods_by_name)
    described = service.methods_by_name[method]
    return Call(
        service=service.name,
        method=method,
        path=f"/{service.full_name}/{method}",
        request=request,
        answer=get_args(request.__orig_bases__[0])[0],
        request_message=GetMessageClass(described.input_type),
        answer_message=GetMessageClass(described.output_type),
        is_stream=described.server_streaming,
        roles=roles,
    )


CALLS: Final = {request: _call(request, roles) for request, roles in _ROLES.items()}
"""Every client RPC, by the type of its request."""
