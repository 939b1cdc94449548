"""The adapter for the generic guardrail of the LiteLLM proxy.

LiteLLM calls the adapter before it sends a request to the model, and again with the model's response. The first call
checks the gate. The second call also requests a permit for each tool call in the response. The adapter judges what the
model returned and never sees what the agent runs, so it does not guarantee fidelity.

The operator configures the adapter with headers in LiteLLM's configuration, because an agent can override the
guardrail's other parameters in its request.
"""

from __future__ import annotations

import json
from collections import Counter
from contextlib import suppress
from hashlib import sha256
from typing import Final, Literal

from msgspec import Struct, structs

from replication.consensus.model import EVERY_TARGET
from replication.errors import (
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
)
from replication.permits.calls import ToolCall
from replication.permits.values import encode_arguments, parse_json
from replication.sidecar.adapter import Request, Response, Route, describe, json_response, new_key, read_body

WAIT_HEADER: Final = "X-Acp-Wait"
"""The header with the number of seconds for which a response waits for approvers."""

CONVERSATION_HEADER: Final = "X-Acp-Conversation"
"""The header that selects what a conversation is: `session`, which is the default, or `key`."""

SESSION_HEADER: Final = "x-litellm-session-id"
"""The header of the agent's request that names its session."""

MAX_CALLS: Final = 64
MAX_WAIT_SECONDS: Final = 20

_UNREPORTED_TOOL_TYPES: Final = frozenset({"apply_patch", "computer", "computer_use_preview", "custom"})
"""The types of tools that the agent runs, but whose calls LiteLLM does not report with JSON arguments.

The same applies to `shell` and `local_shell`, but LiteLLM does not report the declarations of those tools either.
"""


class _Tool(Struct):
    type: str | None = None


class _Key(Struct):
    user_api_key_hash: str | None = None
    user_api_key_alias: str | None = None
    user_api_key_end_user_id: str | None = None


class _Phase(Struct):
    """The fields that both phases need. In a request, `tool_calls` holds past calls, which are not judged again."""

    input_type: Literal["request", "response"]
    request_data: _Key
    request_headers: dict[str, str] | None = None
    tools: list[_Tool] | None = None
    tool_calls: list[dict[str, object]] | None = None


class _Check(Struct, frozen=True):
    """The parsed body: the agent that the key names, and the tool calls of a response."""

    key_alias: str
    calls: tuple[ToolCall, ...] = ()


def _read_check(body: bytes, is_session_needed: bool) -> _Check:
    document = read_body(body, _Phase)
    key_alias = (document.request_data.user_api_key_alias or "")[:1024]
    if document.input_type == "request":
        if unreported := _UNREPORTED_TOOL_TYPES.intersection(tool.type or "" for tool in document.tools or ()):
            raise InvalidToolCallError(
                f"voters cannot judge calls of tools of the type {min(unreported)}. Declare function tools instead"
            )
        return _Check(key_alias)
    if len(document.tool_calls or ()) > MAX_CALLS:
        raise InvalidToolCallError(f"a response must have at most {MAX_CALLS} tool calls")
    conversation = _conversation(document, is_session_needed)
    repetitions: Counter[tuple[str, bytes]] = Counter()
    calls = []
    for reported in document.tool_calls or ():
        tool, arguments = _read_call(reported)
        repetitions[tool, arguments] += 1  # Two identical calls in one response need two approvals.
        key = str(repetitions[tool, arguments]) if conversation else new_key()
        calls.append(ToolCall(agent="", tool=tool, arguments=arguments, conversation=conversation, idempotency_key=key))
    return _Check(key_alias, tuple(calls))


def _read_call(reported: dict[str, object]) -> tuple[str, bytes]:
    match reported:
        case {"function": {"name": str(name), "arguments": str(text)}} if name:
            arguments = parse_json(text.encode()) if text else {}
        case _:
            raise InvalidToolCallError("a tool call has no function name or no arguments")
    if not isinstance(arguments, dict):
        raise InvalidToolCallError(f"the arguments of {name!r:.80} must be a JSON object")
    return name, encode_arguments(arguments)


def _conversation(document: _Phase, is_session_needed: bool) -> str:
    """Return the conversation, which includes the key so that a session ID alone gives no access to an approval."""
    headers = {name.lower(): value for name, value in (document.request_headers or {}).items()}
    session = headers.get(SESSION_HEADER, "")
    key = document.request_data
    if not key.user_api_key_hash or (is_session_needed and not session):
        return ""
    names = ["litellm", key.user_api_key_hash, key.user_api_key_end_user_id, session]
    return sha256(json.dumps(names).encode()).hexdigest()


async def _handle(request: Request) -> Response:
    request.require_json()
    wait_seconds = _wait_seconds(request)
    check = await request.parse(_read_check, _is_session_needed(request))
    is_gateway = request.caller.family == EVERY_TARGET
    if is_gateway and not check.key_alias:
        raise InvalidToolCallError("the LiteLLM key has no alias. With a gateway token, the alias names the agent")
    status = request.check(check.key_alias if is_gateway else "")
    if not status.allowed:
        raise (PermitDeniedError if status.holds else PermitUnavailableError)(
            f"{status.agent} may not run: {status.reason}"
        )
    calls = [structs.replace(call, agent=status.agent) for call in check.calls]
    errors = await _admit_all(request, calls, wait_seconds)
    return _blocked(*errors) if errors else json_response({"action": "NONE"})


async def _admit_all(request: Request, calls: list[ToolCall], wait_seconds: int) -> list[PermitError]:
    """Return the errors of the calls that must not run.

    LiteLLM delivers all calls of a response or none. Approvals are therefore redeemed last, and only if every other
    call is allowed. Otherwise a blocked response would use up an approval, and the retry would need a new one.
    """
    is_resumable_group = len(calls) > 1 and bool(calls[0].conversation)
    approved = [call for call in calls if is_resumable_group and await request.is_approved(call)]
    for group in ([call for call in calls if call not in approved], approved):
        steps = (_admit(request, call, 0 if is_resumable_group else wait_seconds) for call in group)
        if errors := [error for error in await request.gather(steps) if error is not None]:
            return errors
    return []


async def _admit(request: Request, call: ToolCall, wait_seconds: int) -> PermitError | None:
    try:
        await request.decide(call, wait_seconds)
    except PermitPendingError as pending:
        if call.conversation:
            return pending
        with suppress(PermitError):
            await request.withdraw(call)
        return PermitUnavailableError(
            f"the call of {call.tool:.256} needs human approval, and was withdrawn because a retry could not be "
            "recognized. "
            f"Send the header {SESSION_HEADER} with each request"
        )
    except PermitError as error:
        return error
    return None


def _wait_seconds(request: Request) -> int:
    text = request.header(WAIT_HEADER) or "0"
    if text not in map(str, range(MAX_WAIT_SECONDS + 1)):
        raise InvalidToolCallError(
            f"{WAIT_HEADER} must be a whole number from 0 to {MAX_WAIT_SECONDS}, not {text!r:.80}"
        )
    return int(text)


def _is_session_needed(request: Request) -> bool:
    scope = request.header(CONVERSATION_HEADER) or "session"
    if scope not in ("session", "key"):
        raise InvalidToolCallError(f"{CONVERSATION_HEADER} must be session or key, not {scope!r:.80}")
    return scope == "session"


def _blocked(*errors: PermitError) -> Response:
    """Block the response. The status is 200 even for an outage, because LiteLLM can be set to ignore HTTP errors."""
    reasons = [f"{refusal.outcome}: {refusal.message}" for refusal in map(describe, errors)]
    if all(isinstance(error, PermitPendingError) for error in errors):
        reasons.append("Repeat the request after the approval")
    return json_response({"action": "BLOCKED", "blocked_reason": ". ".join(reasons)})


ROUTES: Final = (Route("POST", "/beta/litellm_basic_guardrail_api", _handle, _blocked),)
