"""The OpenID AuthZEN Authorization API 1.0: evaluation, batch evaluation and discovery.

Each evaluation is one tool call, and a true decision is its permit:

* A subject of type `agent` names the agent. With any other subject, such as the end user, the caller is the agent.
* For a resource of type `tool` or `mcp_tool`, the ID is the tool and `properties.arguments` has the arguments.
* For any other resource, the tool is `TYPE.ACTION`, and the arguments are the subject, the action and the resource.
* `context.messages` and `context.tools` are the conversation in the OpenAI chat format. They become the transcript.

The adapter never waits for approvers, because AuthZEN clients time out within seconds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from enum import StrEnum
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, field, structs

from replication.errors import InvalidToolCallError, PermitError
from replication.permits.calls import ToolCall
from replication.permits.remote import Outcome
from replication.permits.values import encode_arguments
from replication.schema.transcripts import Transcript
from replication.sidecar.adapter import (
    MAX_KEY_LENGTH,
    Request,
    Response,
    Route,
    describe,
    error_response,
    json_response,
    new_key,
    outcome_of,
    read_body,
    transcript_of,
)
from replication.sidecar.callers import NotAuthenticatedError

EVALUATION_PATH: Final = "/access/v1/evaluation"
BATCH_PATH: Final = "/access/v1/evaluations"

MAX_EVALUATIONS: Final = 32
"""The maximum number of evaluations in a batch."""

MAX_INLINE_BATCH_BYTES: Final = 1024
"""The size of the largest batch that is parsed on the event loop. Its defaults are encoded once per evaluation."""

TOOL_TYPES: Final = ("tool", "mcp_tool")

_REDACTED: Final = "***redacted***"
_TRUNCATED: Final = {"_truncated": True}
"""The placeholders that the apparitor client sends instead of the values that the tool will receive."""

_Text = Annotated[str, Meta(min_length=1, max_length=MAX_KEY_LENGTH)]


class _Entity(Struct, frozen=True):
    type: _Text
    id: _Text
    properties: dict[str, Any] = {}


class _Action(Struct, frozen=True):
    name: _Text
    properties: dict[str, Any] = {}


class _Evaluation(Struct, frozen=True):
    """One evaluation, or the defaults of a batch. The standard requires that unknown fields are ignored."""

    subject: _Entity | None = None
    action: _Action | None = None
    resource: _Entity | None = None
    context: dict[str, Any] | None = None


class _Semantic(StrEnum):
    EXECUTE_ALL = "execute_all"
    DENY_ON_FIRST_DENY = "deny_on_first_deny"
    PERMIT_ON_FIRST_PERMIT = "permit_on_first_permit"


class _Options(Struct, frozen=True):
    evaluations_semantic: _Semantic = _Semantic.EXECUTE_ALL


class _Batch(_Evaluation, frozen=True):
    evaluations: Annotated[list[_Evaluation], Meta(max_length=MAX_EVALUATIONS)] = []
    options: _Options = field(default_factory=_Options)


def _read_evaluation(body: bytes) -> ToolCall:
    evaluation = read_body(body, _Evaluation)
    return _question(evaluation, _transcript_in(evaluation))


def _read_batch(body: bytes) -> ToolCall | tuple[list[ToolCall | InvalidToolCallError], _Semantic]:
    batch = read_body(body, _Batch)
    default = _transcript_in(batch)  # Converted once, however many evaluations use it.
    if not batch.evaluations:
        return _question(batch, default)
    questions: list[ToolCall | InvalidToolCallError] = []
    for item in batch.evaluations:
        overrides = {name: value for name, value in structs.asdict(item).items() if value is not None}
        try:
            transcript = default if item.context is None else _transcript_in(item)
            questions.append(_question(structs.replace(batch, **overrides), transcript))
        except InvalidToolCallError as error:
            questions.append(InvalidToolCallError(str(error)))
    return questions, batch.options.evaluations_semantic


def _transcript_in(evaluation: _Evaluation) -> Transcript | None:
    context = evaluation.context or {}
    return transcript_of(context["messages"], context.get("tools")) if "messages" in context else None


def _question(evaluation: _Evaluation, transcript: Transcript | None) -> ToolCall:
    subject = evaluation.subject
    action = evaluation.action
    resource = evaluation.resource
    if subject is None or action is None or resource is None:
        raise InvalidToolCallError("an evaluation must have a subject, an action and a resource")
    request = {
        "subject": structs.asdict(subject),
        "action": structs.asdict(action),
        "resource": structs.asdict(resource),
    }
    if resource.type in TOOL_TYPES:
        tool = resource.id
        arguments = _tool_arguments(resource)
        others = {name: value for name, value in resource.properties.items() if name != "arguments"}
        request["resource"]["properties"] = others
    else:
        tool = f"{resource.type}.{action.name}"
        arguments = request
        request = {}
    context = dict(evaluation.context or {})
    conversation = _text_in(context, "conversation_id")
    key = _text_in(context, "idempotency_key") or ("" if conversation else new_key())
    context.pop("idempotency_key", None)  # A retry adds the key, and must have the context of the first attempt.
    if "messages" in context:  # The context is part of the call's identity, and a retry has more messages.
        del context["messages"]
        context.pop("tools", None)
    return ToolCall(
        agent=subject.id if subject.type == "agent" else "",
        tool=tool,
        arguments=encode_arguments(arguments),
        context=encode_arguments({**context, "authzen": request}),
        conversation=conversation,
        idempotency_key=key,
        transcript=transcript,
    )


def _tool_arguments(resource: _Entity) -> dict[str, Any]:
    arguments = resource.properties.get("arguments")
    if not isinstance(arguments, dict):
        raise InvalidToolCallError("resource.properties.arguments must be an object with all arguments of the call")
    if _REDACTED in arguments.values() or arguments == _TRUNCATED:
        raise InvalidToolCallError(
            "the client redacted or truncated the arguments, so the voters cannot judge the call. In apparitor, set "
            "redact_arguments=False and raise max_argument_bytes"
        )
    return arguments


def _text_in(context: dict[str, Any], name: str) -> str:
    value = context.get(name, "")
    if not isinstance(value, str) or len(value) > MAX_KEY_LENGTH:
        raise InvalidToolCallError(f"context.{name} must be a string of at most {MAX_KEY_LENGTH} characters")
    return value


async def _decision(request: Request, question: ToolCall | InvalidToolCallError) -> dict[str, Any]:
    if isinstance(question, InvalidToolCallError):
        return _negative(question)
    try:
        permit = await request.decide(question)
    except PermitError as error:
        return _negative(error, question.idempotency_key)
    return {"decision": True, "context": {"outcome": "allowed", "permit": permit.text}}


def _negative(error: PermitError, key: str = "") -> dict[str, Any]:
    return {"decision": False, "context": structs.asdict(describe(error, key))}


async def _single(request: Request, question: ToolCall) -> Response:
    decision = await _decision(request, question)
    if decision["context"]["outcome"] is Outcome.INVALID:
        raise InvalidToolCallError(decision["context"]["message"])
    return json_response(decision)


async def _evaluate(request: Request) -> Response:
    request.require_json()
    return await _single(request, await request.parse(_read_evaluation))


async def _evaluate_batch(request: Request) -> Response:
    request.require_json()
    batch = await request.parse(_read_batch, max_inline_bytes=MAX_INLINE_BATCH_BYTES)
    if isinstance(batch, ToolCall):
        return await _single(request, batch)
    questions, semantic = batch
    if semantic is _Semantic.EXECUTE_ALL:
        return json_response({"evaluations": await request.gather(_decision(request, item) for item in questions)})
    decisions = []
    for question in questions:
        decisions.append(await _decision(request, question))
        if decisions[-1]["decision"] == (semantic is _Semantic.PERMIT_ON_FIRST_PERMIT):
            break
    return json_response({"evaluations": decisions})


async def _discover(request: Request) -> Response:
    scheme = "https" if request.header("X-Forwarded-Proto") == "https" else "http"
    base = f"{scheme}://{request.header('Host') or 'localhost'}"
    return json_response(
        {
            "policy_decision_point": base,
            "access_evaluation_endpoint": base + EVALUATION_PATH,
            "access_evaluations_endpoint": base + BATCH_PATH,
        }
    )


def _refuse(error: PermitError) -> Response:
    """Format a failure. An outage is a false decision, because some clients can be set to allow a call after a 5xx."""
    if isinstance(error, NotAuthenticatedError) or outcome_of(error) is Outcome.INVALID:
        return error_response(error)
    return json_response(_negative(error))


def _echoing(handle: Callable[[Request], Awaitable[Response]]) -> Callable[[Request], Awaitable[Response]]:
    """Wrap a handler so that its responses repeat the request's `X-Request-ID`, as the standard requires."""

    async def echo(request: Request) -> Response:
        request_id = request.header("X-Request-ID")
        try:
            response = await handle(request)
        except PermitError as error:
            response = _refuse(error)
        return replace(response, headers={**response.headers, "X-Request-ID": request_id}) if request_id else response

    return echo


ROUTES: Final = (
    Route("POST", EVALUATION_PATH, _echoing(_evaluate), _refuse),
    Route("POST", BATCH_PATH, _echoing(_evaluate_batch), _refuse),
    Route("GET", "/.well-known/authzen-configuration", _echoing(_discover), is_public=True),
)
