"""The mapping from gRPC errors to the exceptions in `replication.errors`.

A node reports an error as a gRPC status code, a message, and a `google.rpc.ErrorInfo` with a stable error code.
`translate` selects the exception class by the status code.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2  # type: ignore[import-untyped]  # ships no types
from grpc_status import rpc_status  # type: ignore[import-untyped]  # ships no types

from replication._util.limits import ERROR_DOMAIN
from replication.errors import (
    CallCancelledError,
    ConflictError,
    InternalServerError,
    InvalidArgumentError,
    RemoteError,
    TlsHandshakeError,
    UnavailableError,
)

if TYPE_CHECKING:
    from replication.api.client.config import Endpoint


_HANDSHAKE: Final = re.compile(
    "socket closed|hostname verification|connection reset|handshake|ssl|broken pipe|connection closed|eof"
)
"""The lowercase phrases with which gRPC reports a connection that the peer closed before it was usable."""

_TIMEOUT: Final = re.compile("endpoint closing|handshaker shutdown|handshake timed out")
"""The lowercase phrases with which gRPC reports that it gave up on a TCP connection or on a TLS handshake."""

_CLASS_BY_STATUS: Final = {subclass.reason: subclass for subclass in RemoteError.__subclasses__()} | {
    "ALREADY_EXISTS": ConflictError,
    "ABORTED": ConflictError,
    "CANCELLED": CallCancelledError,
    "OUT_OF_RANGE": InvalidArgumentError,
}
"""The exception class for each gRPC status code. Any other code maps to `InternalServerError`."""

_MESSAGE_BY_STATUS: Final = {
    "DEADLINE_EXCEEDED": "the call timed out",
    "CANCELLED": "the call was canceled",
    "UNIMPLEMENTED": "the node does not implement this call, because it runs a different version than this client",
}
"""The messages that replace gRPC's own terse messages for the status codes that gRPC generates itself."""


def translate(error: grpc.aio.AioRpcError, endpoint: Endpoint, was_ready: bool) -> RemoteError:
    """Convert any gRPC error to the matching `RemoteError`.

    A rejected TLS certificate has no status code of its own. The node closes the connection during the handshake, and
    gRPC reports UNAVAILABLE, as it does for a node that is down.

    Args:
        error: The gRPC error.
        endpoint: The node that was called.
        was_ready: Whether the connection was ever established. If so, a closed connection counts as a handshake failure
            only if gRPC mentions the handshake.
    """
    status = error.code().name
    text = error.details() or ""
    details = _details(error)
    error_class = _CLASS_BY_STATUS.get(status, InternalServerError)
    if "reason" in details:
        return error_class(text, **details)
    if error_class is UnavailableError:
        diagnostics = f"{text} {error.debug_error_string() or ''}".lower()
        if _TIMEOUT.search(diagnostics):
            return unreachable(endpoint, "the connection timed out")
        is_handshake = "handshake" in diagnostics
        if is_handshake or (
            not was_ready and "connection refused" not in diagnostics and _HANDSHAKE.search(diagnostics)
        ):
            return TlsHandshakeError(
                f"the TLS handshake with {endpoint} failed ({text or 'no details'}). Either the node rejected "
                "this client's TLS certificate (it belongs to another cluster, or the node's clock is "
                f"wrong), or the node cannot prove that it is {endpoint.voter_id}. Check that the client's files "
                "belong to this cluster, and read the node's log. A node at its connection limit also ends handshakes."
            )
        # The cause is at the end of the first line, after the address.
        cause = text.strip().partition("\n")[0].rpartition("last error: ")[2].rpartition(": ")[2]
        return unreachable(endpoint, cause[:200] or "no details")
    text = _MESSAGE_BY_STATUS.get(status) or text or f"the node returned {status} without a message"
    return error_class(f"{text} (from {endpoint})", **details)


def unreachable(endpoint: Endpoint, cause: str) -> UnavailableError:
    """Return the error for a node to which no connection can be established."""
    return UnavailableError(f"{endpoint} cannot be reached ({cause}). Check that the node is running.")


def unproven(endpoint: Endpoint) -> UnavailableError:
    """Return the error for a node whose response lacks the signature of its voter."""
    return UnavailableError(
        f"{endpoint} did not prove the voter key of {endpoint.voter_id}. If the voters have not yet approved that "
        "node's key, or have removed it, use another node. Otherwise the node is an impostor: check the address and "
        "the issuer."
    )


def _details(error: grpc.aio.AioRpcError) -> dict[str, Any]:
    """Return a gRPC error's details as keyword arguments for `RemoteError`, ignoring details that are malformed."""
    arguments: dict[str, Any] = {}
    with suppress(DecodeError, ValueError):
        status = rpc_status.from_call(error)
        for detail in () if status is None else status.details:
            info = error_details_pb2.ErrorInfo()
            bad_request = error_details_pb2.BadRequest()
            if detail.Unpack(info) and info.domain == ERROR_DOMAIN:
                arguments |= {"reason": info.reason, "metadata": info.metadata}
            elif detail.Unpack(bad_request):
                arguments["fields"] = tuple(
                    (violation.field, violation.description) for violation in bad_request.field_violations
                )
    return arguments
