"""Tests of error codes, and of the conversion of exceptions to gRPC statuses without leaking their text."""

from __future__ import annotations

import ast
import asyncio
import inspect
import logging
import re
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # ships no types
from grpc_status import rpc_status  # type: ignore[import-untyped]  # ships no types

from replication import node
from replication._util.limits import ERROR_DOMAIN
from replication.api.client.config import Endpoint
from replication.api.client.errors import translate
from replication.errors import (
    CallerError,
    InvariantError,
    OperatorError,
    PeerError,
    ReplicationError,
    StorageError,
    UnknownProposalError,
)
from replication.node.errors import (
    NodeStoppingError,
    NoQuorumError,
    NotSigningError,
    RequestRejectedError,
    StoreDamagedError,
)
from replication.node.runtime.status import (
    STATUS_BY_REASON,
    RpcFailure,
    RpcReason,
    failure_of,
    field_error,
    reason_for_field,
    rich_status,
)
from replication.protocol.errors import CertificateExpiredError
from replication.protocol.ledger.results import Reason

Status = grpc.StatusCode


@pytest.mark.parametrize(
    ("error", "code", "reason"),
    [
        (RequestRejectedError("UNKNOWN_PROPOSAL", "no"), Status.NOT_FOUND, "UNKNOWN_PROPOSAL"),
        (RequestRejectedError("REQUEST_ID_REUSED", "no"), Status.ALREADY_EXISTS, "REQUEST_ID_REUSED"),
        (RequestRejectedError("TOO_MANY_PROPOSALS", "no"), Status.RESOURCE_EXHAUSTED, "TOO_MANY_PROPOSALS"),
        (RequestRejectedError("SOMETHING_NEW", "no"), Status.INVALID_ARGUMENT, "SOMETHING_NEW"),
        (UnknownProposalError("prop-1"), Status.NOT_FOUND, "UNKNOWN_PROPOSAL"),
        (CertificateExpiredError("old"), Status.UNAUTHENTICATED, "CERTIFICATE_EXPIRED"),
        (CallerError("no"), Status.INVALID_ARGUMENT, "BAD_REQUEST"),
        (PeerError("no"), Status.INVALID_ARGUMENT, "BAD_PEER_MESSAGE"),
        (OperatorError("no"), Status.FAILED_PRECONDITION, "OPERATOR_ACTION_NEEDED"),
        (StorageError("disk"), Status.UNAVAILABLE, "STORAGE_FAILED"),
        (StoreDamagedError("page"), Status.DATA_LOSS, "DATABASE_CORRUPT"),
        (InvariantError("two blocks"), Status.INTERNAL, "INVARIANT_VIOLATED"),
        (ReplicationError("?"), Status.INTERNAL, "INTERNAL"),
        (ValueError("secret"), Status.INTERNAL, "INTERNAL"),
        (DecodeError("secret"), Status.INTERNAL, "INTERNAL"),
    ],
)
def test_each_node_exception_maps_to_its_grpc_status_and_error_code(
    error: Exception, code: grpc.StatusCode, reason: str
) -> None:
    failure = failure_of(error)
    assert (failure.code, failure.reason) == (code, reason)


def error_class_codes(error_class: type[ReplicationError] = ReplicationError) -> set[str]:
    """Return the error codes of an error class and of all its subclasses."""
    return {error_class.reason}.union(*map(error_class_codes, error_class.__subclasses__()))


def undeclared_codes(source: str) -> list[str]:
    """Return each expression in `source` that supplies an error code without naming a member of a reason enum."""
    declared = {f"{enum.__name__}.{name}" for enum in (RpcReason, Reason) for name in enum.__members__}
    # These expressions forward a value that is already a member of one of the enums.
    declared |= {"outcome.reason", "reason", "self._reason", "reason_for_field(name)"}
    position = {"RequestRejectedError": 0, "field_error": 2, "_Slots": 1}
    codes = []
    for call in ast.walk(ast.parse(source)):
        if isinstance(call, ast.Call) and (index := position.get(ast.unparse(call.func))) is not None:
            codes += call.args[index : index + 1]
            codes += [keyword.value for keyword in call.keywords if keyword.arg == "reason"]
    return [code for code in map(ast.unparse, codes) if code not in declared]


@pytest.mark.slow
def test_every_error_code_that_a_node_returns_is_declared() -> None:
    """The error reference is generated from the error classes and the two enums, so no other code may exist."""
    assert STATUS_BY_REASON.keys() <= {*RpcReason, *Reason, *error_class_codes()}
    for path in Path(node.__file__).parent.rglob("*.py"):
        assert undeclared_codes(path.read_text(encoding="utf-8")) == [], path
    assert undeclared_codes("RequestRejectedError('NEW', ''); field_error('a', '', reason=b)") == ["'NEW'", "b"]


def test_every_rpc_error_code_documents_its_cause_and_fix() -> None:
    source = inspect.getsource(RpcReason)
    for reason in RpcReason:
        assert re.search(rf'    {reason.name} = "{reason.name}"\n    """[^"]+\n\n[^"]+"""', source), reason


@pytest.mark.parametrize(
    ("field", "code"),
    [("statement", "INVALID_STATEMENT"), ("evidence_json", "INVALID_EVIDENCE"), ("page_size", "INVALID_ARGUMENT")],
)
def test_invalid_request_field_maps_to_a_declared_error_code(field: str, code: str) -> None:
    assert reason_for_field(field) is RpcReason(code)


def test_every_ledger_error_code_has_an_explicit_grpc_status() -> None:
    """A ledger rejection must not fall back to INVALID_ARGUMENT by accident."""
    assert {reason.value for reason in Reason if reason is not Reason.DUPLICATE} <= STATUS_BY_REASON.keys()


@pytest.mark.parametrize("kind", [NoQuorumError, NodeStoppingError, NotSigningError])
def test_transient_error_maps_to_unavailable(kind: type[ReplicationError]) -> None:
    assert failure_of(kind("later")).code is Status.UNAVAILABLE


def test_unexpected_exception_is_logged_but_hidden_from_the_client(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.ERROR):
        failure = failure_of(KeyError("/home/me/keys/signing.pem"))
    assert "signing.pem" not in failure.message
    number = failure.message.partition("(error ")[2].partition(")")[0]
    assert len(number) == 8
    assert number in caplog.text
    assert "signing.pem" in caplog.text


def test_error_details_survive_the_round_trip_to_the_client() -> None:
    error = RequestRejectedError(
        "TOO_LARGE", "evidence is too large", fields=(("evidence_json", "has 9 bytes"),), metadata={"k": "v"}
    )
    failure = failure_of(error)
    [(key, raw)] = rpc_status.to_status(rich_status(failure)).trailing_metadata
    status = status_pb2.Status.FromString(raw)
    info = error_details_pb2.ErrorInfo()
    bad = error_details_pb2.BadRequest()
    assert status.details[0].Unpack(info)
    assert status.details[1].Unpack(bad)
    assert (info.domain, info.reason, dict(info.metadata)) == (ERROR_DOMAIN, "TOO_LARGE", {"k": "v"})
    assert [(item.field, item.description) for item in bad.field_violations] == [("evidence_json", "has 9 bytes")]
    answer = grpc.aio.AioRpcError(failure.code, grpc.aio.Metadata(), grpc.aio.Metadata((key, raw)), failure.message)
    remote = translate(answer, Endpoint("h:1", "node-1"), was_ready=True)
    assert (remote.reason, remote.metadata, remote.fields) == ("TOO_LARGE", {"k": "v"}, error.fields)


def test_field_error_names_the_field_in_message_and_details() -> None:
    failure = failure_of(field_error("voter_id", "must not be empty"))
    assert failure.message == "voter_id must not be empty"
    assert failure.fields == (("voter_id", "must not be empty"),)
    assert failure.reason == "INVALID_ARGUMENT"


def test_grpc_status_for_huge_error_fits_into_http2_trailers() -> None:
    huge = RequestRejectedError("X", "ä" * 100_000, fields=tuple((f"f{n}", "p" * 9_999) for n in range(99)))
    assert len(rich_status(failure_of(huge)).SerializeToString()) < 6_000


def test_status_with_lone_surrogate_in_message_is_still_encoded() -> None:
    failure = failure_of(RequestRejectedError("X", "half a pair: \ud800"))
    assert rich_status(failure).message == "half a pair: ?"


def test_asyncio_cancelled_error_is_not_a_subclass_of_exception() -> None:
    """A canceled handler must end as canceled, although the interceptor catches `Exception`."""
    assert not issubclass(asyncio.CancelledError, Exception)


def test_grpc_status_omits_empty_bad_request_details() -> None:
    assert rich_status(RpcFailure(Status.NOT_FOUND, "R", "m")).details[0].type_url.endswith("google.rpc.ErrorInfo")
    assert len(rich_status(RpcFailure(Status.NOT_FOUND, "R", "m")).details) == 1
