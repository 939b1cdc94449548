"""The sidecar's native HTTP API, its health endpoint and its OpenAPI document.

This is the adapter that `PermitClient` and the clients in other languages use. `_OPERATIONS` lists the routes, of which
`/v1/permit` is the main one. Each handler parses a message from `agent_consensus.protocol`, and leaves the work to
`AdapterRequest`. The handlers' docstrings are published as the summaries in the OpenAPI document.
"""

from __future__ import annotations

from functools import cache
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec
from msgspec import Struct, structs

from agent_consensus.calls import ToolCall
from agent_consensus.collection.providers import unrecognized
from agent_consensus.formats.tools import MAX_REQUEST_BYTES
from agent_consensus.formats.transcripts import ENTRY_OVERHEAD_BYTES, MAX_TRANSCRIPT_BYTES
from agent_consensus.protocol import (
    MAX_REPORTED_KINDS,
    REQUEST_SECONDS,
    STATUS_SECONDS,
    Allowed,
    CallBody,
    CallList,
    CallQuery,
    CallReference,
    Confirmation,
    PermitBody,
    Refusal,
    Replaced,
    TranscriptIncrement,
)
from agent_consensus.results import AgentStatus
from agent_consensus.values import encode_arguments
from replication._util.errors import MalformedError
from replication._util.version import VERSION
from replication.enforcer.sidecar.adapter import (
    AdapterRequest,
    AdapterResponse,
    Route,
    error_response,
    json_response,
    read_body,
    transcript_of,
)
from replication.errors import InvalidToolCallError, PermitPendingError, PermitUnavailableError
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.status_list import Hold
from replication.protocol.schema.tool_calls.permits import approved_arguments, read_object


class Status(Struct, frozen=True):
    """The status of an agent. The agent may run only if `allowed` is true, and then within its `restrictions`."""

    agent: str
    allowed: bool
    status: AgentStatus
    reason: str
    holds: tuple[Hold, ...]
    restrictions: tuple[Restriction, ...]


class Done(Struct, frozen=True):
    """The request succeeded."""

    ok: bool


def _call_in(body: CallBody) -> ToolCall:
    if (body.arguments is None) == (body.encoded_arguments is None):
        raise InvalidToolCallError("the request must have arguments. For a tool without arguments, send {}")
    if body.context and body.encoded_context is not None:
        raise InvalidToolCallError("the request must not have both context and encoded_context")
    return ToolCall(
        agent=body.agent,
        tool=body.tool,
        arguments=_encoded(body.arguments or {}, body.encoded_arguments),
        context=_encoded(body.context, body.encoded_context),
        request=encode_arguments(body.request),
        conversation=body.conversation,
        idempotency_key=body.idempotency_key,
        identity=body.identity,
    )


def _encoded(values: dict[str, Any], text: str | None) -> bytes:
    if text is None:
        return encode_arguments(values)
    if len(text) > MAX_REQUEST_BYTES:
        raise InvalidToolCallError(f"encoded values must have at most {MAX_REQUEST_BYTES} bytes, not {len(text)}")
    raw = text.encode()
    try:
        read_object(raw)
    except MalformedError:  # The error's text could quote a value.
        raise InvalidToolCallError("encoded values must be the canonical JSON (RFC 8785) of one object") from None
    return raw


def _read_permit_body(raw: bytes) -> tuple[ToolCall, TranscriptIncrement | None, float]:
    body = read_body(raw, PermitBody)
    if body.transcript is not None and body.messages is not None:
        raise InvalidToolCallError("the request must not have both messages and transcript")
    if body.transcript is not None and len(body.transcript.entries) > MAX_TRANSCRIPT_BYTES // ENTRY_OVERHEAD_BYTES:
        raise InvalidToolCallError(f"the transcript has too many entries: {len(body.transcript.entries)}")
    call = structs.replace(
        _call_in(body),
        step=body.step,
        can_confirm=body.can_confirm,
        transcript=transcript_of(body.messages, body.tools),
    )
    return call, body.transcript, body.wait_seconds


def _read_call_body(raw: bytes) -> ToolCall:
    return _call_in(read_body(raw, CallBody))


async def _permit(request: AdapterRequest) -> AdapterResponse:
    """Request a permit for a tool call."""
    call, increment, wait_seconds = await request.parse(_read_permit_body)
    unknown = unrecognized(call.transcript or ())[:MAX_REPORTED_KINDS]
    if increment is not None:
        call = structs.replace(call, transcript=request.continue_transcript(increment.base, increment.entries))
    del increment  # Short entries take dozens of times the memory of their JSON.
    if call.transcript is not None:
        call = structs.replace(call, transcript=request.keep_transcript(call.transcript))
    try:
        permit = await request.decide(call, wait_seconds)
    except PermitPendingError as error:
        return error_response(error, error.call.idempotency_key, error.call, unknown)
    # A retry can get the permit of an earlier attempt, whose arguments may differ. Comparing the arguments repeats the
    # search for secrets, so ordinary calls skip it.
    may_be_retry = call.identity or permit.certificate
    if may_be_retry and (approved := approved_arguments(permit, call.arguments, request.mask_key)) != call.arguments:
        return json_response(Replaced("replaced", permit.text, approved.decode()), HTTPStatus.UNPROCESSABLE_ENTITY)
    return json_response(Allowed("allowed", permit.text, request.shadow_warning(permit), unknown))


async def _withdraw(request: AdapterRequest) -> AdapterResponse:
    """Withdraw a tool call if it is pending. The request also succeeds if no such call exists."""
    call = await request.parse(_read_call_body)
    if not call.conversation and not call.idempotency_key:
        raise InvalidToolCallError("a withdrawal needs the conversation or the idempotency_key of the pending call")
    await request.withdraw(call)
    return json_response(Done(ok=True))


async def _pending(request: AdapterRequest) -> AdapterResponse:
    """List up to 128 pending calls. `wait_seconds` ends when one of them is decided or none is left."""
    return json_response(CallList(await request.pending_calls(await request.parse(read_body, CallQuery))))


async def _next_decision(request: AdapterRequest) -> AdapterResponse:
    """Return at most one decided call. Unless it is resumed or withdrawn, it is returned again after 60 seconds."""
    call = await request.next_decision(await request.parse(read_body, CallQuery))
    return json_response(CallList([] if call is None else [call]))


async def _withdraw_pending(request: AdapterRequest) -> AdapterResponse:
    """Withdraw a pending call by its ID. The request also succeeds if the caller has no such call."""
    await request.withdraw_pending(await request.parse(read_body, CallReference))
    return json_response(Done(ok=True))


async def _confirm(request: AdapterRequest) -> AdapterResponse:
    """Record the user's confirmation of a pending call. The tool may run only after a repeated request for a permit."""
    await request.confirm(await request.parse(read_body, Confirmation))
    return json_response(Done(ok=True))


async def _status(request: AdapterRequest) -> AdapterResponse:
    """Return the status of the caller or of one of its sub-agents."""
    parameters = parse_qsl(request.query[:1024], keep_blank_values=True)
    if len(parameters) > 1 or any(key != "agent" or not value for key, value in parameters):
        raise InvalidToolCallError("the only query parameter is agent=NAME")
    result = request.check(dict(parameters).get("agent", ""))
    return json_response(
        Status(result.agent, result.allowed, result.status, result.reason, result.holds, result.restrictions)
    )


async def _health(request: AdapterRequest) -> AdapterResponse:
    """Report whether the status list is fresh and the store of calls is usable. Holds do not affect the result."""
    result = request.check_all()
    if result.status is AgentStatus.UNVERIFIABLE:
        raise PermitUnavailableError(result.reason)
    await request.check_store()
    return json_response(Done(ok=True))


async def _openapi(_request: AdapterRequest) -> AdapterResponse:
    return AdapterResponse(HTTPStatus.OK, openapi_document())


_OPERATIONS: Final[dict[Route, tuple[str, type | None, type]]] = {
    Route("POST", "/v1/permit", _permit, timeout_seconds=REQUEST_SECONDS): ("permit", PermitBody, Allowed),
    Route("POST", "/v1/withdraw", _withdraw, timeout_seconds=REQUEST_SECONDS): ("withdraw", CallBody, Done),
    Route("POST", "/v1/pending", _pending, timeout_seconds=REQUEST_SECONDS): ("pending", CallQuery, CallList),
    Route("POST", "/v1/pending/next", _next_decision, timeout_seconds=REQUEST_SECONDS): ("next", CallQuery, CallList),
    Route("POST", "/v1/pending/withdraw", _withdraw_pending): ("withdrawPending", CallReference, Done),
    Route("POST", "/v1/pending/confirm", _confirm): ("confirm", Confirmation, Done),
    Route("GET", "/v1/status", _status, timeout_seconds=STATUS_SECONDS): ("status", None, Status),
    Route("GET", "/healthz", _health, timeout_seconds=STATUS_SECONDS, is_public=True): ("health", None, Done),
}
"""The documented routes, each with its operation ID, its request type and its response type."""

ROUTES: Final = (*_OPERATIONS, Route("GET", "/openapi.json", _openapi, is_public=True))

_REFUSALS: Final = {
    "400": "The request is malformed or ambiguous, continues an unknown transcript, or names another caller's agent.",
    "401": "The token is missing, unknown or revoked.",
    "403": "The call is denied, its review has expired, or another request has already resumed it.",
    "409": "The call is waiting for a human. Repeat the request with the `idempotency_key` of the response.",
    "503": "The call was neither allowed nor denied, because of an outage or a quota.",
}


@cache
def openapi_document() -> bytes:
    """Return the OpenAPI document. Its schemas are generated from the types that the handlers use."""
    kinds = (
        PermitBody,
        CallBody,
        CallQuery,
        CallReference,
        Confirmation,
        CallList,
        Allowed,
        Replaced,
        Refusal,
        Status,
        Done,
    )
    _, schemas = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    paths = {route.path: {route.method.lower(): _operation(route, *details)} for route, details in _OPERATIONS.items()}
    paths["/v1/status"]["get"]["parameters"] = [
        {"name": "agent", "in": "query", "description": "Default: the caller.", "schema": {"type": "string"}}
    ]
    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {"title": "Agent Consensus sidecar", "version": VERSION},
            "security": [{"token": []}, {}],  # A listener with --agent needs no token.
            "paths": paths,
            "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        }
    )


def _operation(route: Route, name: str, request_type: type | None, response_type: type) -> dict[str, Any]:
    def content(kind: type) -> dict[str, Any]:
        return {"content": {"application/json": {"schema": {"$ref": f"#/components/schemas/{kind.__name__}"}}}}

    statuses = ["400", "503"] if route.is_public else [code for code in _REFUSALS if code != "409" or name == "permit"]
    responses = {"200": {"description": response_type.__doc__, **content(response_type)}}
    responses |= {status: {"description": _REFUSALS[status], **content(Refusal)} for status in statuses}
    if name == "permit":
        responses["422"] = {"description": Replaced.__doc__, **content(Replaced)}
    operation: dict[str, Any] = {"operationId": name, "summary": route.handle.__doc__, "responses": responses}
    if request_type is not None:
        operation["requestBody"] = {"required": True, **content(request_type)}
    if route.is_public:
        operation["security"] = []
    return operation
