"""Errors as clients get them: a gRPC status with `google.rpc` details, made from any exception.

Every status carries an ErrorInfo of the domain ``agent-consensus`` whose reason is stable (UPPER_SNAKE), and
a BadRequest that names the fields at fault where there are any; the text is for approvers. `failure_of` is
total. What it does not know becomes INTERNAL with a number to look for in the node's log, and nothing of the
exception itself: its text could hold anything.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

import grpc
from google.protobuf.any import pack
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # ships no types
from grpc_status import rpc_status  # type: ignore[import-untyped]  # ships no types

from replication._util.limits import ERROR_DOMAIN, shortened
from replication.crypto.roles import CertificateError
from replication.errors import (
    CallerError,
    InvariantError,
    OperatorError,
    PeerError,
    ReplicationError,
    StorageError,
)

MAX_MESSAGE_CHARACTERS: Final = 1_000
"""A status travels in HTTP/2 trailers, twice; peers refuse trailers of more than 8 KiB."""

_REASONS: Final = {
    # The caller is at fault.
    grpc.StatusCode.INVALID_ARGUMENT: "DEADLINE_REQUIRED REASON_REQUIRED REVISION_OUT_OF_ORDER UNKNOWN_ACTION",
    grpc.StatusCode.NOT_FOUND: "UNKNOWN_DEVICE UNKNOWN_FILE UNKNOWN_PROPOSAL UNKNOWN_VOTER",
    grpc.StatusCode.ALREADY_EXISTS: "REQUEST_ID_REUSED",
    grpc.StatusCode.PERMISSION_DENIED: "MAY_NOT_VOTE ROLE_NOT_ALLOWED",
    # The state of the cluster does not allow it.
    grpc.StatusCode.FAILED_PRECONDITION: (
        "ALREADY_EXECUTED ALREADY_VOTED GOVERNANCE_REFUSED NOT_APPROVED NOT_DECIDED NOT_EXECUTOR NOT_PROPOSER "
        "DEVICE_REFUSED SEEN_TOO_HIGH EARLY_VOTE_MISSED "
        "PROPOSAL_EXPIRED PROPOSAL_NOT_OPEN PROPOSAL_TOO_NEW PROPOSAL_TOO_OLD REJOIN_REFUSED TARGET_LOCKED "
        "VERDICTS_OUT_OF_ORDER TOO_MANY_RECEIPTS VIEW_RECORDED WRONG_CLUSTER WRONG_PROTOCOL_VERSION EVIDENCE_MISSING"
    ),
    # Limits.
    grpc.StatusCode.RESOURCE_EXHAUSTED: (
        "RECORD_GROWS_TOO_FAST TOO_MANY_CALLS TOO_MANY_PENDING TOO_MANY_PROPOSALS "
        "TOO_MANY_RESTRICTIONS TOO_MANY_STREAMS"
    ),
    grpc.StatusCode.UNIMPLEMENTED: "UNIMPLEMENTED",
    # A fault of the program, which approvers should hear of.
    grpc.StatusCode.INTERNAL: "UNFORESEEN",
    # A retry, later or at another node, may succeed.
    grpc.StatusCode.UNAVAILABLE: "EPOCH_OVER NOT_SIGNING NO_QUORUM_OF_NODES SHUTTING_DOWN",
}
STATUS_BY_REASON: Final = {reason: code for code, reasons in _REASONS.items() for reason in reasons.split()}
"""The status of each reason that has one of its own; for all others the class of the error decides."""

# The first class that fits counts, so special ones stand before their families.
_STATUS_BY_CLASS: Final[tuple[tuple[type[ReplicationError], grpc.StatusCode], ...]] = (
    (CertificateError, grpc.StatusCode.UNAUTHENTICATED),
    (CallerError, grpc.StatusCode.INVALID_ARGUMENT),
    (PeerError, grpc.StatusCode.INVALID_ARGUMENT),
    (OperatorError, grpc.StatusCode.FAILED_PRECONDITION),
    (StorageError, grpc.StatusCode.DATA_LOSS),
    (InvariantError, grpc.StatusCode.INTERNAL),
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Failure:
    """One failed call: status, stable reason, text, the fields at fault (name, problem), further facts."""

    code: grpc.StatusCode
    reason: str
    message: str
    fields: tuple[tuple[str, str], ...] = ()
    metadata: Mapping[str, str] = field(default_factory=dict)


class RefusedError(CallerError, reason="INVALID_ARGUMENT"):
    """A request that cannot be carried out; the reason decides on the status (`STATUS_BY_REASON`).

    `fields` are the fields at fault with what is wrong with each; `metadata` are further facts as text.
    """

    def __init__(
        self,
        reason: str,
        message: str,
        *,
        fields: tuple[tuple[str, str], ...] = (),
        metadata: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        vars(self)["reason"] = reason  # the class attribute stays the default of the class
        self.fields = fields
        self.metadata = dict(metadata or {})


def bad_field(name: str, problem: str, reason: str = RefusedError.reason) -> RefusedError:
    """The error for one malformed field of a request; `problem` follows the name in a sentence."""
    return RefusedError(reason, f"{name} {problem}", fields=((name, problem),))


def failure_of(error: BaseException) -> Failure:
    """What a client is told about `error`. Never raises; unknown exceptions are logged with a number."""
    if not isinstance(error, ReplicationError):
        return _internal(error)
    code = STATUS_BY_REASON.get(error.reason) or next(
        (code for kind, code in _STATUS_BY_CLASS if isinstance(error, kind)), grpc.StatusCode.INTERNAL
    )
    if code is grpc.StatusCode.INTERNAL:
        return _internal(error)
    return Failure(
        code,
        error.reason,
        shortened(str(error), MAX_MESSAGE_CHARACTERS),
        tuple((name, shortened(problem, 300)) for name, problem in getattr(error, "fields", ())[:8]),
        getattr(error, "metadata", None) or {},
    )


def rich_status(failure: Failure) -> status_pb2.Status:
    """The failure as a `google.rpc.Status`."""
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


async def abort(context: grpc.aio.ServicerContext[Any, Any], failure: Failure) -> NoReturn:
    """End the call with this failure. Always raises `grpc.aio.AbortError`."""
    # Given trailing metadata replaces what was set before, such as the id of the call.
    before = context.trailing_metadata() or ()
    status = rpc_status.to_status(rich_status(failure))
    await context.abort(status.code, status.details, (*before, *status.trailing_metadata))
    raise InvariantError("abort came back")  # for the type checker: it always raises


def _internal(error: BaseException) -> Failure:
    number = secrets.token_hex(4)
    _log.error("internal error %s while answering a call", number, exc_info=error)
    reason = error.reason if isinstance(error, ReplicationError) else "INTERNAL"
    message = f"the node failed inside (error {number}). Look for this number in its log and report it."
    return Failure(grpc.StatusCode.INTERNAL, reason, message)
