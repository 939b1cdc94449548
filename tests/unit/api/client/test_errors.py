"""The translation of gRPC errors into exceptions: status codes, error details and failed TLS handshakes."""

from __future__ import annotations

import grpc
import pytest
from google.protobuf import any_pb2
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # ships no types
from grpc.aio import AioRpcError, Metadata

from replication import errors
from replication._util.limits import ERROR_DOMAIN
from replication.api.client import errors as client_errors
from replication.api.client.config import Endpoint
from replication.cli.common.main import ExitCode, exit_code
from replication.errors import CallerError, OperatorError, ReplicationError, StorageError
from replication.node.errors import StoreDamagedError, StoreError

TABLE = [
    ("CANCELLED", errors.CallCancelledError, ExitCode.UNAVAILABLE),
    ("UNKNOWN", errors.InternalServerError, ExitCode.INTERNAL),
    ("INVALID_ARGUMENT", errors.InvalidArgumentError, ExitCode.USAGE),
    ("DEADLINE_EXCEEDED", errors.DeadlineExceededError, ExitCode.UNAVAILABLE),
    ("NOT_FOUND", errors.NotFoundError, ExitCode.NOT_FOUND),
    ("ALREADY_EXISTS", errors.ConflictError, ExitCode.CONFLICT),
    ("PERMISSION_DENIED", errors.PermissionDeniedError, ExitCode.DENIED),
    ("RESOURCE_EXHAUSTED", errors.ResourceExhaustedError, ExitCode.UNAVAILABLE),
    ("FAILED_PRECONDITION", errors.ConflictError, ExitCode.CONFLICT),
    ("ABORTED", errors.ConflictError, ExitCode.CONFLICT),
    ("OUT_OF_RANGE", errors.InvalidArgumentError, ExitCode.USAGE),
    ("UNIMPLEMENTED", errors.UnimplementedError, ExitCode.OPERATOR),
    ("INTERNAL", errors.InternalServerError, ExitCode.INTERNAL),
    ("UNAVAILABLE", errors.UnavailableError, ExitCode.UNAVAILABLE),
    ("DATA_LOSS", errors.DataLossError, ExitCode.CORRUPT),
    ("UNAUTHENTICATED", errors.UnauthenticatedError, ExitCode.DENIED),
]


def failure(code: grpc.StatusCode, text: str = "words", *details: object, raw: bytes | None = None) -> AioRpcError:
    """Return a gRPC error whose trailing metadata contains `details`, or the bytes `raw`."""
    packed = []
    for detail in details:
        item = any_pb2.Any()
        item.Pack(detail)  # type: ignore[arg-type]  # The package has no type stubs.
        packed.append(item)
    status = status_pb2.Status(code=code.value[0], message=text, details=packed)
    value = raw if raw is not None else status.SerializeToString()
    trailing = Metadata(("grpc-status-details-bin", value)) if details or raw is not None else Metadata()
    return AioRpcError(code, Metadata(), trailing, text, text)


def translate(error: AioRpcError, was_ready: bool = True) -> errors.RemoteError:
    return client_errors.translate(error, Endpoint("h:1", "n"), was_ready)


def info(reason: str, domain: str = ERROR_DOMAIN) -> object:
    return error_details_pb2.ErrorInfo(reason=reason, domain=domain, metadata={"proposal_id": "prop-0001"})


def test_expected_error_table_covers_every_grpc_status() -> None:
    assert {name for name, _, _ in TABLE} == {code.name for code in grpc.StatusCode} - {"OK"}


@pytest.mark.parametrize(("name", "kind", "code"), TABLE, ids=lambda value: getattr(value, "__name__", value))
def test_each_grpc_status_maps_to_its_exception_class_and_exit_code(
    name: str, kind: type[errors.RemoteError], code: ExitCode
) -> None:
    error = translate(failure(grpc.StatusCode[name], "the words", info("SPECIAL")))
    assert type(error) is kind
    assert isinstance(error, ReplicationError)
    assert (error.reason, str(error)) == ("SPECIAL", "the words")
    assert error.metadata == {"proposal_id": "prop-0001"}
    assert exit_code(error) is code


def test_translating_grpc_error_does_not_mutate_default_error_code() -> None:
    translate(failure(grpc.StatusCode.NOT_FOUND, "x", info("VOTER_UNKNOWN")))
    assert errors.NotFoundError("x").reason == "NOT_FOUND"


def test_grpc_error_without_details_still_names_node_and_problem() -> None:
    error = translate(failure(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))
    assert str(error) == "the call timed out (from n at h:1)"
    assert error.reason == "DEADLINE_EXCEEDED"


def test_translated_error_names_grpc_status_when_message_is_empty() -> None:
    assert "NOT_FOUND" in str(translate(failure(grpc.StatusCode.NOT_FOUND, "")))


def test_translating_grpc_error_ignores_error_code_from_another_service() -> None:
    error = translate(failure(grpc.StatusCode.NOT_FOUND, "x", info("SPECIAL", "googleapis.com")))
    assert error.reason == "NOT_FOUND"


def test_translating_grpc_error_keeps_list_of_invalid_fields() -> None:
    violation = error_details_pb2.BadRequest.FieldViolation(field="reason", description="too long")
    bad = error_details_pb2.BadRequest(field_violations=[violation])
    error = translate(failure(grpc.StatusCode.INVALID_ARGUMENT, "x", info("BAD_FIELD"), bad))
    assert error.fields == (("reason", "too long"),)


@pytest.mark.parametrize("raw", [b"\xff\xff\xff", b"\x1a\x05\x0a\x03abc", b""])
def test_translating_grpc_error_ignores_malformed_details(raw: bytes) -> None:
    assert translate(failure(grpc.StatusCode.NOT_FOUND, "x", raw=raw)).reason == "NOT_FOUND"


@pytest.mark.parametrize(
    ("text", "was_ready", "kind"),
    [
        ("Socket closed", False, errors.TlsHandshakeError),
        ("last error: UNKNOWN: ipv4:10.0.0.9:7001: tcp handshaker shutdown", False, errors.UnavailableError),
        ("last error: UNKNOWN: ipv4:10.0.0.9:7001: Handshake timed out", True, errors.UnavailableError),
        ("Socket closed", True, errors.UnavailableError),
        ("last error: UNAVAILABLE: Handshake read failed (Endpoint closing)", False, errors.UnavailableError),
        ("last error: UNKNOWN: ipv4:1.2.3.4:5: Tls handshake failed", False, errors.TlsHandshakeError),
        ("Tls handshake failed: CERTIFICATE_VERIFY_FAILED: OK", True, errors.TlsHandshakeError),
        ("recvmsg:Connection reset by peer", False, errors.TlsHandshakeError),
        ("Failed to connect to remote host: Connection refused", False, errors.UnavailableError),
        ("DNS resolution failed for nowhere:1", False, errors.UnavailableError),
    ],
)
def test_client_distinguishes_tls_handshake_failure_from_unreachable_node(
    text: str, was_ready: bool, kind: type[errors.RemoteError]
) -> None:
    error = translate(failure(grpc.StatusCode.UNAVAILABLE, text), was_ready)
    assert type(error) is kind
    assert "h:1" in str(error)


def test_translating_unavailable_error_keeps_message_and_code_sent_by_node() -> None:
    error = translate(failure(grpc.StatusCode.UNAVAILABLE, "no coordinator", info("NO_COORDINATOR")), False)
    assert (str(error), error.reason) == ("no coordinator", "NO_COORDINATOR")


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.UsageError("x"), ExitCode.USAGE),
        (errors.UnknownNodeError("x"), ExitCode.USAGE),
        (errors.ConnectionSettingsError("x"), ExitCode.OPERATOR),
        (errors.TlsHandshakeError("x"), ExitCode.DENIED),
        (errors.ResponseError("x"), ExitCode.INTERNAL),
        (CallerError("x"), ExitCode.USAGE),
        (OperatorError("x"), ExitCode.OPERATOR),
        (StorageError("x"), ExitCode.DISK),
        (StoreError("x"), ExitCode.DISK),
        (StoreDamagedError("x"), ExitCode.CORRUPT),
        (PermissionError(13, "no"), ExitCode.OPERATOR),
        (ZeroDivisionError(), ExitCode.INTERNAL),
    ],
    ids=lambda value: type(value).__name__,
)
def test_exit_code_of_local_error_depends_on_its_class(error: Exception, code: ExitCode) -> None:
    assert exit_code(error) is code
