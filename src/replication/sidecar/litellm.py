"""The adapter for the generic guardrail of the LiteLLM proxy.

LiteLLM calls the adapter before it sends a request to the model, and again with the model's response. The first call
checks the gate. The second call also requests a permit for each tool call in the response. The adapter judges what the
model returned and never sees what the agent runs, so it does not guarantee fidelity.

Only the first call contains the messages, so the adapter keeps their transcript until the second call.

The operator configures the adapter with headers in LiteLLM's configuration, because an agent can override the
guardrail's other parameters in its request.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final, Literal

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
from replication.permits.collection.content import (
    TRUSTED_KINDS,
    chat_entries,
    chat_items,
    gap,
    is_added_by_client,
    untrusted,
)
from replication.permits.collection.turns import Turns, call_digest, reply_digest
from replication.permits.values import encode_arguments, parse_json
from replication.schema.messages import MessageError, entries_of_tool
from replication.schema.transcripts import EntryKind, Transcript, TranscriptEntry, record
from replication.sidecar.adapter import Request, Response, Route, describe, json_response, new_key, read_body

WAIT_HEADER: Final = "X-Acp-Wait"
"""The header with the number of seconds for which a response waits for approvers."""

CONVERSATION_HEADER: Final = "X-Acp-Conversation"
"""The header that selects what a conversation is: `session`, which is the default, or `key`."""

TRANSCRIPT_HEADER: Final = "X-Acp-Transcript"
"""The header that selects whether voters receive the request's messages: `on`, which is the default, or `off`."""

SESSION_HEADER: Final = "x-litellm-session-id"
"""The header of the agent's request that names its session."""

MAX_CALLS: Final = 64
MAX_WAIT_SECONDS: Final = 20

_UNREPORTED_TOOL_TYPES: Final = frozenset({"apply_patch", "computer", "computer_use_preview", "custom"})
"""The types of tools that the agent runs, but whose calls LiteLLM does not report with JSON arguments.

The same applies to `shell` and `local_shell`, but LiteLLM does not report the declarations of those tools either.
"""

_DIALOG_ROLES: Final = ("user", "assistant", "tool", "function")

_CLIENT_END_TAG: Final = re.compile(r"</(?!command-)[a-z]++[-_][a-z_-]++>")
"""The end of a client's element, such as `</task-notification>`. Its content can hide the start tag in a reminder."""


class _Key(Struct):
    user_api_key_hash: str | None = None
    user_api_key_alias: str | None = None
    user_api_key_end_user_id: str | None = None


class _Phase(Struct):
    """The fields that both phases need. In a request, `tool_calls` holds past calls, which are not judged again."""

    input_type: Literal["request", "response"]
    request_data: _Key
    request_headers: dict[str, str] | None = None
    litellm_call_id: str | None = None
    structured_messages: list[Any] | None = None
    texts: list[str] | None = None
    tools: list[dict[str, Any]] | None = None
    tool_calls: list[dict[str, object]] | None = None


class _Check(Struct, frozen=True):
    """The parsed body.

    Attributes:
        key_alias: The agent that the key names.
        request_id: The ID that connects a request with its response, or an empty string.
        conversation: The conversation of a request that names its session, or else an empty string.
        calls: The tool calls of a response.
        messages: The entries of a request's messages, or None for a response.
        tools: The entries of a request's tools.
        call_digests: The digests of the calls in a response, or in a request's messages.
        reply: The digest of a response's text, or of the reply that a request's final prompt answers.
    """

    key_alias: str
    request_id: str
    conversation: str
    calls: tuple[ToolCall, ...] = ()
    messages: Transcript | None = None
    tools: Transcript | None = None
    call_digests: frozenset[str] = frozenset()
    reply: str = ""


def _read_check(body: bytes, is_session_needed: bool, wants_transcript: bool) -> _Check:
    document = read_body(body, _Phase)
    key_alias = (document.request_data.user_api_key_alias or "")[:1024]
    names = [key_alias, document.request_data.user_api_key_hash, document.litellm_call_id]
    request_id = sha256(json.dumps(names).encode()).hexdigest() if document.litellm_call_id else ""
    check = _Check(key_alias, request_id, _conversation(document, is_session_needed=True))
    if document.input_type == "request":
        if unreported := _UNREPORTED_TOOL_TYPES.intersection(str(tool.get("type")) for tool in document.tools or ()):
            raise InvalidToolCallError(
                f"voters cannot judge calls of tools of the type {min(unreported)}. Declare function tools instead"
            )
        if not wants_transcript or document.structured_messages is None:
            return check
        messages = _converted(chat_items(document.structured_messages), _entries_of_message)
        tools = _converted(document.tools or (), _entries_of_tool)
        reply = _answered_reply(document.structured_messages)
        digests = frozenset(call_digest(entry.tool, entry.text) for entry in messages if entry.kind == EntryKind.CALL)
        return structs.replace(check, messages=messages, tools=tools, call_digests=digests, reply=reply)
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
    digests = frozenset(call_digest(call.tool, call.arguments.decode()) for call in calls)
    return structs.replace(check, calls=tuple(calls), call_digests=digests, reply=reply_digest(document.texts or ()))


def _converted(items: Iterable[Any], convert: Callable[[Any], list[TranscriptEntry]]) -> Transcript:
    transcript = Transcript()
    for item in items:
        try:
            transcript = record(transcript, convert(item))
        except MessageError:
            transcript = record(transcript, [gap("a message or a tool in an unknown format")])
    return transcript


def _entries_of_message(item: tuple[Any, bool]) -> list[TranscriptEntry]:
    """Convert a message. Coding agents add files and notifications to the user's message, as parts or between tags."""
    message, follows_result = item
    match message:
        case {"role": "user", "content": [_, *_] as parts} if not follows_result:
            messages = [message | {"content": [part]} for part in parts]
        case _:
            messages = [message]
    entries = [piece for part in messages for entry in chat_entries((part, follows_result)) for piece in _split(entry)]
    typed = [entry.text for entry in entries if entry.kind == EntryKind.USER]
    others = [entry for entry in entries if entry.kind != EntryKind.USER]
    return [*others, TranscriptEntry(EntryKind.USER, "\n".join(typed))] if typed else others


def _split(entry: TranscriptEntry) -> list[TranscriptEntry]:
    """Separate the text that a client has added from the text of the user or the operator."""
    if entry.kind not in TRUSTED_KINDS:
        return [entry]
    typed = entry.text
    added = []
    if (start := typed.find("<system-reminder>")) >= 0:
        inside, end, after = typed[start:].rpartition("</system-reminder>")
        added = [untrusted(inside + end if end else after)]
        typed = (typed[:start] + after if end else typed[:start]).strip()
    if entry.kind == EntryKind.USER and (is_added_by_client(typed) or _CLIENT_END_TAG.search(typed)):
        return [untrusted(entry.text)]
    return [*added, TranscriptEntry(entry.kind, typed)] if typed or not added else added


def _answered_reply(messages: list[Any]) -> str:
    """Return the digest of the model's reply if a request ends with that reply and a prompt, or an empty string."""
    match [message for message in messages if isinstance(message, dict) and message.get("role") in _DIALOG_ROLES]:
        case [*_, {"role": "assistant", "content": content}, {"role": "user"} as prompt]:
            if any(entry.kind == EntryKind.USER for entry in _converted([(prompt, False)], _entries_of_message)):
                parts = content if isinstance(content, list) else [content]
                texts = [part.get("text") if isinstance(part, dict) else part for part in parts]
                return reply_digest(text for text in texts if isinstance(text, str))
    return ""


def _entries_of_tool(tool: dict[str, Any]) -> list[TranscriptEntry]:
    """Convert a declaration. LiteLLM does not report the results of the tools that the provider runs."""
    is_hosted = tool.get("type") not in ("function", "custom") and "input_schema" not in tool
    return [*entries_of_tool(tool), *([gap("the results of a hosted tool")] if is_hosted else [])]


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
    check = await request.parse(_read_check, _is_session_needed(request), _wants_transcript(request))
    is_gateway = request.caller.family == EVERY_TARGET
    if is_gateway and not check.key_alias:
        raise InvalidToolCallError("the LiteLLM key has no alias. With a gateway token, the alias names the agent")
    status = request.check(check.key_alias if is_gateway else "")
    if not status.allowed:
        raise (PermitDeniedError if status.holds else PermitUnavailableError)(
            f"{status.agent} may not run: {status.reason}"
        )
    if check.messages is not None:
        _remember_request(request, check, check.messages)
        return json_response({"action": "NONE"})
    history = request.histories.pop(request.caller.account, check.request_id)
    transcript = history.transcript if history else None
    calls = [structs.replace(call, agent=status.agent, transcript=transcript) for call in check.calls]
    if errors := await _admit_all(request, calls, wait_seconds):
        return _blocked(*errors)
    if (turns := request.histories.get(request.caller.account, check.conversation)) is not None:
        messages = history.view if history else None
        turns = turns.after_calls(check.call_digests, messages) if calls else turns.after_reply(check.reply)
        request.histories.put(request.caller.account, check.conversation, turns, turns.weight)
    return json_response({"action": "NONE"})


def _remember_request(request: Request, check: _Check, messages: Transcript) -> None:
    """Keep a request's transcript for its response. A session also remembers the messages that were trimmed."""
    histories = request.histories
    account = request.caller.account
    turns = histories.get(account, check.conversation) or Turns()
    turns = turns.after_request(check.tools or Transcript(), messages, check.call_digests, check.reply)
    history = turns.history
    if check.conversation:
        histories.put(account, check.conversation, turns, turns.weight)
    if check.request_id:
        # An agent can choose the ID, so a response could otherwise be judged with the messages of another request.
        if (other := histories.get(account, check.request_id)) is not None and other.log != history.log:
            history = history.append([gap("the messages of another request with the same ID")])
        histories.put(account, check.request_id, history, history.weight)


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


def _wants_transcript(request: Request) -> bool:
    setting = request.header(TRANSCRIPT_HEADER) or "on"
    if setting not in ("on", "off"):
        raise InvalidToolCallError(f"{TRANSCRIPT_HEADER} must be on or off, not {setting!r:.80}")
    return setting == "on"


def _blocked(*errors: PermitError) -> Response:
    """Block the response. The status is 200 even for an outage, because LiteLLM can be set to ignore HTTP errors."""
    reasons = [f"{refusal.outcome}: {refusal.message}" for refusal in map(describe, errors)]
    if all(isinstance(error, PermitPendingError) for error in errors):
        reasons.append("Repeat the request after the approval")
    return json_response({"action": "BLOCKED", "blocked_reason": ". ".join(reasons)})


ROUTES: Final = (Route("POST", "/beta/litellm_basic_guardrail_api", _handle, _blocked),)
