"""What can go wrong between a client and the cluster, as exceptions a program can tell apart.

A node answers an error with a gRPC status, a text, and a `google.rpc.ErrorInfo` whose reason is stable. `translate`
turns these into one class a status, sorted into the tree of `replication.errors` by who has to act. Each error has

* `reason`: the stable name (UPPER_SNAKE) that the node gave, or else the name of the status;
* `metadata`: further facts from the node, as text;
* `fields`: for a bad request, the fields at fault and what is wrong with each;
* `call_id`: the id of the call, to look for in the logs of nodes; a traceback shows it.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2  # type: ignore[import-untyped]  # ships no types
from grpc_status import rpc_status  # type: ignore[import-untyped]  # ships no types

from replication._util.limits import ERROR_DOMAIN
from replication.errors import CallerError, InvariantError, OperatorError, PeerError, ReplicationError, StorageError

if TYPE_CHECKING:
    from replication.client.config import Endpoint

MAX_TIME_MS: Final = 253_402_300_799_999
"""The end of the year 9999, the latest time that can be formatted."""


_HANDSHAKE: Final = re.compile(
    "socket closed|hostname verification|connection reset|handshake|ssl|broken pipe|connection closed|eof"
)
"""How gRPC words a connection that the other side ended before it was usable, in lower case."""


class RemoteError(ReplicationError):
    """A call to a node failed. Subclasses say how."""

    def __init__(
        self,
        message: str,
        *,
        reason: str = "",
        metadata: Mapping[str, str] | None = None,
        fields: tuple[tuple[str, str], ...] = (),
    ) -> None:
        super().__init__(message)
        if reason:
            vars(self)["reason"] = reason  # the class attribute stays the default of the class
        self.metadata = dict(metadata or {})
        self.fields = fields
        self.call_id = ""


class InvalidArgumentError(RemoteError, CallerError, reason="INVALID_ARGUMENT"):
    """The request is malformed or out of range; sent again unchanged it fails again."""


class NotFoundError(RemoteError, CallerError, reason="NOT_FOUND"):
    """There is no such proposal, voter or entry."""


class ConflictError(RemoteError, CallerError, reason="FAILED_PRECONDITION"):
    """The state of the cluster does not allow it: voted already, decided already, request id used for other content."""


class PermissionDeniedError(RemoteError, OperatorError, reason="PERMISSION_DENIED"):
    """The role in the client certificate does not allow this call."""


class UnauthenticatedError(RemoteError, OperatorError, reason="UNAUTHENTICATED"):
    """The node does not accept the client's certificate as one of its cluster."""


class ConnectionRefusedByNodeError(UnauthenticatedError, reason="TLS_HANDSHAKE_REFUSED"):
    """The connection was closed during the TLS handshake; one of the two sides refuses the other's certificate."""


class UnavailableError(RemoteError, reason="UNAVAILABLE"):
    """No node could be reached, or none could carry out the call now. Trying again later may work."""


class DeadlineExceededError(RemoteError, reason="DEADLINE_EXCEEDED"):
    """The answer did not come in time.

    A write may or may not have been carried out: repeat it with its request id.
    """


class UndecidedError(DeadlineExceededError, reason="UNDECIDED"):
    """The proposal is on record, and no decision came while it was waited for."""

    def __init__(self, proposal_id: str, ends_ms: int) -> None:
        end = time.gmtime(min(ends_ms, MAX_TIME_MS) / 1000)
        super().__init__(
            f"{proposal_id} is not decided yet. Its vote is open until {time.strftime('%Y-%m-%d %H:%M:%S', end)} UTC; "
            f"acp show {proposal_id} says how it stands.",
            metadata={"proposal_id": proposal_id},
        )


class CallCancelledError(RemoteError, reason="CANCELLED"):
    """The call was cancelled, by this process or by a node that is shutting down."""


class ResourceExhaustedError(RemoteError, reason="RESOURCE_EXHAUSTED"):
    """A limit is reached: too much is pending, or a message is too large."""


class UnsupportedCallError(RemoteError, OperatorError, reason="UNIMPLEMENTED"):
    """The node does not know this call: the versions of client and node differ."""


class RecordDamagedError(RemoteError, StorageError, reason="DATA_LOSS"):
    """The node's record is damaged, or its disk failed."""


class ServerFailureError(RemoteError, InvariantError, reason="INTERNAL"):
    """The node failed inside; its log says more."""


class ResponseError(PeerError, reason="BAD_RESPONSE"):
    """A node's answer is not what the protocol allows: it lies, is damaged, or has another version."""


class UsageError(CallerError, reason="USAGE"):
    """The request was refused locally, before any node was asked."""


class UnknownNodeError(UsageError, reason="UNKNOWN_VOTER"):
    """The named voter is not among those known to this client."""


class ConnectionSettingsError(OperatorError, reason="CONNECTION_SETTINGS"):
    """Certificates, keys or addresses for the connection are missing or do not belong together."""


_KINDS: Final = {kind.reason: kind for kind in RemoteError.__subclasses__()} | {
    "ALREADY_EXISTS": ConflictError,
    "ABORTED": ConflictError,
    "OUT_OF_RANGE": InvalidArgumentError,
}
"""The class for each gRPC status; for all others it is `ServerFailureError`."""

_PLAIN_TEXTS: Final = {
    "DEADLINE_EXCEEDED": "the answer did not come in time",
    "CANCELLED": "the call was cancelled",
    "UNIMPLEMENTED": "the node does not know this call; its version differs from this client's",
}
"""Messages for statuses that gRPC generates itself, in place of its terse ones."""


def translate(error: grpc.aio.AioRpcError, endpoint: Endpoint, was_ready: bool) -> RemoteError:
    """The exception for a failed call to a node. Total: any status and any details give one.

    A refused certificate has no status of its own: the node closes the connection during the handshake, and gRPC says
    UNAVAILABLE, as for a node that is down. `was_ready` is whether this connection was ever up: then it may just have
    been lost, unless gRPC itself speaks of a handshake.
    """
    status = error.code().name
    text = error.details() or ""
    details = _details(error)
    kind = _KINDS.get(status, ServerFailureError)
    if "reason" in details:
        return kind(text, **details)
    if kind is UnavailableError:
        known = f"{text} {error.debug_error_string() or ''}".lower()
        if "endpoint closing" in known:  # gRPC has hung up itself: the time for a handshake was over
            return unreachable(endpoint, "it does not answer")
        is_handshake = "handshake" in known
        if is_handshake or (not was_ready and "connection refused" not in known and _HANDSHAKE.search(known)):
            return ConnectionRefusedByNodeError(
                f"{endpoint.address} is listening, but not as {endpoint.voter_id} to this client: the TLS handshake "
                f"failed ({text or 'no details'}). Either the node does not accept this client's certificate (it "
                "belongs to another cluster, or the node's clock is wrong), or it cannot prove that it is "
                f"{endpoint.voter_id}. Compare --cert, --key and --ca with the files of the cluster, and look in the "
                "node's log."
            )
        # The cause stands at the end of the first line, after the address.
        cause = text.strip().partition("\n")[0].rpartition("last error: ")[2].rpartition(": ")[2]
        return unreachable(endpoint, cause[:200] or "no details")
    text = _PLAIN_TEXTS.get(status) or text or f"the node answered {status} and gave no reason"
    return kind(f"{text} (asked {endpoint})", **details)


def unreachable(endpoint: Endpoint, why: str) -> UnavailableError:
    """The error for a node that cannot be reached at all."""
    return UnavailableError(f"{endpoint} cannot be reached ({why}). Is the node running?")


def _details(error: grpc.aio.AioRpcError) -> dict[str, Any]:
    """What the node attached to an error, as `RemoteError` takes it; nothing if that is not readable."""
    found: dict[str, Any] = {}
    with suppress(DecodeError, ValueError):
        status = rpc_status.from_call(error)
        for detail in () if status is None else status.details:
            info = error_details_pb2.ErrorInfo()
            bad = error_details_pb2.BadRequest()
            if detail.Unpack(info) and info.domain == ERROR_DOMAIN:
                found |= {"reason": info.reason, "metadata": info.metadata}
            elif detail.Unpack(bad):
                found["fields"] = tuple((each.field, each.description) for each in bad.field_violations)
    return found
