"""Error codes, and the conversion of exceptions to gRPC statuses with `google.rpc` details.

Every status has an `ErrorInfo` with the domain `agent-consensus` and a stable error code as its reason. The code is a
member of `RpcReason`, a member of `protocol.ledger.results.Reason`, or the `reason` of an error class. If specific
fields are invalid, a `BadRequest` names them. The message is for humans, and its wording can change.

An unexpected exception becomes INTERNAL, with an ID to look up in the node's log. The client receives nothing from the
exception itself, because its text could contain secrets.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, NoReturn

import grpc
from google.protobuf.any import pack
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # ships no types
from grpc_status import rpc_status  # type: ignore[import-untyped]  # ships no types

from replication._util.limits import ERROR_DOMAIN, truncate_text
from replication.errors import CallerError, InvariantError, OperatorError, PeerError, ReplicationError, StorageError
from replication.node.errors import (
    ArchivedError,
    BehindError,
    NodeStoppingError,
    NoQuorumError,
    NotSigningError,
    RequestRejectedError,
    StoreDamagedError,
)
from replication.protocol.errors import CertificateError
from replication.protocol.ledger.results import Reason
from replication.protocol.schema.masks import mask_text

MAX_MESSAGE_CHARACTERS: Final = 1_000
"""The maximum length of an error message. The message appears twice in the HTTP/2 trailers, which are limited to 8 KiB.
"""


class RpcReason(StrEnum):
    """The error codes with which a node's RPC layer rejects a request before it reaches the ledger."""

    INVALID_ARGUMENT = "INVALID_ARGUMENT"
    """A field of the request has an invalid value.

    Correct the field that the message names.
    """

    INVALID_EVIDENCE = "INVALID_EVIDENCE"
    """The evidence is not a valid JSON object, or exceeds the size limit.

    Remove duplicate keys, non-finite numbers and excessive nesting. Include only the data that the voters need.
    """

    INVALID_STATEMENT = "INVALID_STATEMENT"
    """The statement from an approver's device is malformed, out of date, wrongly signed, or for another cluster.

    Sign the statement again with a device that is enrolled in this cluster.
    """

    PROTOCOL_NOT_ACTIVE = "PROTOCOL_NOT_ACTIVE"
    """The request needs a protocol version that the voters have not activated yet.

    Finish the upgrade. `acp doctor` names the vote that activates the version.
    """

    REQUEST_TOO_LARGE = "REQUEST_TOO_LARGE"
    """The encoded request exceeds the node's size limit.

    Send a smaller request.
    """

    REQUEST_INCOMPLETE = "REQUEST_INCOMPLETE"
    """The request did not arrive in full within the node's receive timeout.

    Check the network connection and retry.
    """

    MALFORMED_MESSAGE = "MALFORMED_MESSAGE"
    """The request is missing or is not the message that the method expects, or a peer sent no valid Hello message.

    Generate the client from the protobuf definitions of the node's release, or check the peer's release.
    """

    DEADLINE_REQUIRED = "DEADLINE_REQUIRED"
    """The gRPC call has no deadline.

    Set a timeout on every call that is not a stream.
    """

    UNIMPLEMENTED = "UNIMPLEMENTED"
    """The node does not implement the gRPC method.

    Check that the client and the node run the same release.
    """

    UNKNOWN_FILE = "UNKNOWN_FILE"
    """The requested file is not part of a recent status list.

    Fetch `head.json` again, and request the files that it lists.
    """

    UNKNOWN_VOTER = "UNKNOWN_VOTER"
    """No voter has the given ID.

    Run `acp admin voters list` to see the voters.
    """

    ROLE_NOT_ALLOWED = "ROLE_NOT_ALLOWED"
    """The role or name in the caller's TLS certificate does not permit the call.

    Use a TLS certificate with the role that the message names. A node's own TLS certificate cannot propose or vote,
    and an enforcement point can request permits only under its own name.
    """

    VOTE_NOT_ALLOWED = "VOTE_NOT_ALLOWED"
    """The call controls the node's vote, and the node has not pinned the caller's key.

    Run the command on the node's host with `--node-dir`, or ask the node's operator to pin the key with
    `acp node pin`. A TLS certificate with a new key needs a new pin.
    """

    EVIDENCE_MISSING = "EVIDENCE_MISSING"
    """The node cannot vote because it has not yet fetched the proposal's evidence from its peers.

    Retry in a few seconds.
    """

    NOT_DECIDED = "NOT_DECIDED"
    """The proposal is still open, so it has no decision certificate.

    Wait for the decision and retry.
    """

    NOT_EXECUTOR = "NOT_EXECUTOR"
    """The cluster has executors, and only an executor can sign a receipt.

    Run `acp proposal receipt` on an executor's host.
    """

    TOO_MANY_CALLS = "TOO_MANY_CALLS"
    """The caller has too many concurrent calls on this node.

    Wait for pending responses, or use another node.
    """

    TOO_MANY_STREAMS = "TOO_MANY_STREAMS"
    """The caller has too many open streams on this node.

    Close unused streams, or use another node.
    """

    TOO_MANY_PENDING = "TOO_MANY_PENDING"
    """The caller has too many writes that are waiting to be committed on this node.

    Wait for pending responses and retry.
    """

    WRONG_CLUSTER = "WRONG_CLUSTER"
    """A peer belongs to a different cluster.

    Install the same genesis file on both nodes.
    """

    WRONG_PROTOCOL_VERSION = "WRONG_PROTOCOL_VERSION"
    """The protocol versions of two nodes differ by more than 1.

    Upgrade all nodes to one release before you upgrade any node to the next.
    """

    WRONG_VOTER = "WRONG_VOTER"
    """A node connected to itself, or a peer's voter ID differs from the name in its TLS certificate.

    Check the voters' addresses, `id` and `[peers]` in config.toml, and the TLS certificate that the peer uses.
    """


_REASONS: Final[Mapping[grpc.StatusCode, tuple[str, ...]]] = {
    grpc.StatusCode.INVALID_ARGUMENT: (
        Reason.REASON_REQUIRED,
        Reason.REVISION_OUT_OF_ORDER,
        Reason.UNKNOWN_ACTION,
        RpcReason.DEADLINE_REQUIRED,
    ),
    grpc.StatusCode.NOT_FOUND: (
        ArchivedError.reason,
        Reason.UNKNOWN_DEVICE,
        Reason.UNKNOWN_PROPOSAL,
        RpcReason.UNKNOWN_FILE,
        RpcReason.UNKNOWN_VOTER,
    ),
    grpc.StatusCode.ALREADY_EXISTS: (Reason.REQUEST_ID_REUSED,),
    grpc.StatusCode.PERMISSION_DENIED: (RpcReason.ROLE_NOT_ALLOWED, RpcReason.VOTE_NOT_ALLOWED),
    grpc.StatusCode.FAILED_PRECONDITION: (
        Reason.AGENT_BLOCKED,
        Reason.ALREADY_EXECUTED,
        Reason.ALREADY_VOTED,
        Reason.APPROVERS_REQUIRED,
        Reason.NOT_WITHIN_LIMIT,
        Reason.CALL_TOO_OLD,
        Reason.DEVICE_REFUSED,
        Reason.EARLY_VOTE_MISSED,
        Reason.GOVERNANCE_REFUSED,
        Reason.GRANT_REFUSED,
        Reason.NOT_APPROVED,
        Reason.NOT_PROPOSER,
        Reason.NOT_SUPERSEDABLE,
        Reason.PROPOSAL_EXPIRED,
        Reason.PROPOSAL_NOT_OPEN,
        Reason.PROPOSAL_TOO_NEW,
        Reason.PROPOSAL_TOO_OLD,
        Reason.REJOIN_REFUSED,
        Reason.SEEN_TOO_HIGH,
        Reason.TARGET_LOCKED,
        Reason.TOO_MANY_RECEIPTS,
        Reason.TURN_TAKEN,
        Reason.VERDICTS_OUT_OF_ORDER,
        Reason.VIEW_ALREADY_RECORDED,
        Reason.WITHDRAWAL_REFUSED,
        RpcReason.EVIDENCE_MISSING,
        RpcReason.NOT_DECIDED,
        RpcReason.NOT_EXECUTOR,
        RpcReason.PROTOCOL_NOT_ACTIVE,
        RpcReason.WRONG_CLUSTER,
        RpcReason.WRONG_PROTOCOL_VERSION,
    ),
    grpc.StatusCode.RESOURCE_EXHAUSTED: (
        Reason.AUDIT_LOG_QUOTA_EXCEEDED,
        Reason.TOO_MANY_PROPOSALS,
        Reason.TOO_MANY_RESTRICTIONS,
        RpcReason.TOO_MANY_CALLS,
        RpcReason.TOO_MANY_PENDING,
        RpcReason.TOO_MANY_STREAMS,
    ),
    grpc.StatusCode.UNIMPLEMENTED: (RpcReason.UNIMPLEMENTED,),
    # A bug, which must be logged for the operator.
    grpc.StatusCode.INTERNAL: (Reason.INTERNAL_RULE_ERROR,),
    # A retry, later or on another node, can succeed.
    grpc.StatusCode.UNAVAILABLE: (
        BehindError.reason,
        NoQuorumError.reason,
        NodeStoppingError.reason,
        NotSigningError.reason,
        Reason.EPOCH_ENDED,
    ),
}
STATUS_BY_REASON: Final = {reason: code for code, reasons in _REASONS.items() for reason in reasons}
"""The gRPC status for each error code. The status for a code that is not listed depends on the error's class."""

# The first match wins, so subclasses come before their base classes.
_STATUS_BY_CLASS: Final[tuple[tuple[type[ReplicationError], grpc.StatusCode], ...]] = (
    (CertificateError, grpc.StatusCode.UNAUTHENTICATED),
    (CallerError, grpc.StatusCode.INVALID_ARGUMENT),
    (PeerError, grpc.StatusCode.INVALID_ARGUMENT),
    (OperatorError, grpc.StatusCode.FAILED_PRECONDITION),
    (StoreDamagedError, grpc.StatusCode.DATA_LOSS),
    (StorageError, grpc.StatusCode.UNAVAILABLE),
    (InvariantError, grpc.StatusCode.INTERNAL),
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RpcFailure:
    """The error response to one gRPC call.

    Attributes:
        code: The gRPC status code.
        reason: The stable error code.
        message: The human-readable message.
        fields: The name and the problem of each invalid request field.
        metadata: Additional machine-readable details.
    """

    code: grpc.StatusCode
    reason: str
    message: str
    fields: tuple[tuple[str, str], ...] = ()
    metadata: Mapping[str, str] = field(default_factory=dict)


def field_error(name: str, problem: str, reason: RpcReason = RpcReason.INVALID_ARGUMENT) -> RequestRejectedError:
    """Return the error for one invalid request field. The message is the field's name followed by `problem`."""
    return RequestRejectedError(reason, f"{name} {problem}", fields=((name, problem),))


def reason_for_field(name: str) -> RpcReason:
    """Return the error code for an invalid value in the request field `name`.

    The code is INVALID_ARGUMENT unless the field has its own code.
    """
    return RpcReason.__members__.get(f"INVALID_{name.removesuffix('_json').upper()}", RpcReason.INVALID_ARGUMENT)


def failure_of(error: BaseException) -> RpcFailure:
    """Convert any exception to the error response for the client. An unexpected exception is logged with an ID."""
    if not isinstance(error, ReplicationError):
        return _internal(error)
    code = STATUS_BY_REASON.get(error.reason) or next(
        (code for kind, code in _STATUS_BY_CLASS if isinstance(error, kind)), grpc.StatusCode.INTERNAL
    )
    if code is grpc.StatusCode.INTERNAL:
        return _internal(error)
    return RpcFailure(
        code,
        error.reason,
        truncate_text(mask_text(str(error)), MAX_MESSAGE_CHARACTERS),
        tuple((name, truncate_text(mask_text(problem), 300)) for name, problem in getattr(error, "fields", ())[:8]),
        getattr(error, "metadata", None) or {},
    )


def rich_status(failure: RpcFailure) -> status_pb2.Status:
    """Convert an error response to a `google.rpc.Status` message."""
    info = error_details_pb2.ErrorInfo(reason=failure.reason, domain=ERROR_DOMAIN, metadata=dict(failure.metadata))
    details = [pack(info)]
    if failure.fields:
        violations = [
            error_details_pb2.BadRequest.FieldViolation(field=name, description=problem)
            for name, problem in failure.fields
        ]
        details.append(pack(error_details_pb2.BadRequest(field_violations=violations)))
    number: int = failure.code.value[0]
    return status_pb2.Status(code=number, message=failure.message, details=details)


async def abort(context: grpc.aio.ServicerContext[Any, Any], failure: RpcFailure) -> NoReturn:
    """End a gRPC call with an error response. This always raises `grpc.aio.AbortError`."""
    # `abort` replaces the trailing metadata, so keep the existing entries, such as the call ID.
    before = context.trailing_metadata() or ()
    status = rpc_status.to_status(rich_status(failure))
    await context.abort(status.code, status.details, (*before, *status.trailing_metadata))
    raise InvariantError("gRPC returned from abort() without raising")  # Unreachable; satisfies the type checker.


def _internal(error: BaseException) -> RpcFailure:
    error_id = secrets.token_hex(4)
    _log.error("internal error %s while handling a call", error_id, exc_info=error)
    reason = error.reason if isinstance(error, ReplicationError) else "INTERNAL"
    message = (
        f"Internal error in the node (error {error_id}). Search the node's log for this ID, and report the error "
        "as a bug."
    )
    return RpcFailure(grpc.StatusCode.INTERNAL, reason, message)
