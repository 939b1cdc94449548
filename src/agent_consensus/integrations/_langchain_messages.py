"""Collects the transcript of a LangChain agent from its state and its model requests.

`PermitMiddleware` reports each model request and each tool call to `LangChainCollector`, which keeps a `History` of
what the model has read. The transcript that voters get from it has the system prompt, the tool declarations, the user's
messages, the model's earlier tool calls and their results, but not the model's own prose or reasoning. Where content
is missing, it has a *gap*, an entry that says so. `change_or_gap` and `convert_or_gap` record a gap if reading a
message or a tool raises an exception, so that the agent keeps running.

Most of this module decides who wrote a message, because its class does not prove that: a `HumanMessage` can also be a
summary, another agent's reply or a document that middleware has added. Such a message is recorded as untrusted text,
since voters would otherwise take an instruction in it for the user's wish.
"""

from __future__ import annotations

import secrets
from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from langchain_core.messages import AIMessage, BaseMessage, convert_to_messages
from langchain_core.tools import BaseTool
from langchain_core.utils.function_calling import convert_to_openai_tool

from agent_consensus._locks import ProcessLock
from agent_consensus.collection.content import (
    ROLES,
    as_text,
    call_entry,
    content_entries,
    declaration,
    demoted,
    gap,
    hosted_result,
    untrusted,
)
from agent_consensus.collection.history import UNSEEN_REQUEST, History, Recent
from agent_consensus.formats.messages import entries_of_tool
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from agent_consensus.integrations._collector import Collector, change_or_gap, convert_or_gap
from agent_consensus.integrations._common import running_tool
from agent_consensus.values import encode_arguments

MAX_DECLARATIONS: Final = 4096

_DIRECT_CALLS: Final = "direct calls"
"""The key of the history of the tools that a running tool calls from its own code."""

_KINDS: Final = {"human": EntryKind.USER, "system": EntryKind.SYSTEM}
_MODEL_BLOCKS: Final = frozenset({"text", "reasoning", "tool_call", "tool_call_chunk", "invalid_tool_call"})
_STRUCTURED_OUTPUT: Final = "Returning structured response:"
_MCP_ADAPTERS: Final = ("langchain.mcp.", "langchain_mcp_adapters.")
_MCP_ANNOTATIONS: Final = ("readOnlyHint", "destructiveHint", "idempotentHint", "openWorldHint")


class _Anchor:
    """The key under which a run's history is stored if the run has no thread ID.

    LangGraph gives such a run no ID at all, so we recognize the run by a message of the model that its state contains.
    The key compares that message by identity, because two runs can have equal messages.
    """

    def __init__(self, message: AIMessage) -> None:
        self._message = message

    def __hash__(self) -> int:
        return id(self._message)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Anchor) and other._message is self._message


class Observation(NamedTuple):
    """The history of a run, and the key under which its previous version is stored, or None for an unknown run."""

    key: Hashable
    history: History


class LangChainCollector:
    """The transcripts of one middleware. `thread` identifies a run that has a checkpointer, and is otherwise None."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector
        self._declarations = Recent[tuple[BaseTool, list[TranscriptEntry]]](MAX_DECLARATIONS)
        self._lock = ProcessLock()

    def before_model(self, request: Any, thread: Hashable, name: str | None) -> Observation | None:
        """Return the history that includes a model request of the agent `name`, for `after_model`."""
        if not self._collector.is_enabled:
            return None
        messages = _messages_in(request.state) or []

        def change(history: History) -> History:
            # Each request repeats most of the previous one, so each step adds only what is new: `instruct` for the
            # system prompt, `_observe` for the tools and the state's messages, and `include` for any other content.
            history = history.instruct(as_text(request.system_message.text) if request.system_message else "")
            history = self._observe(history, messages, request.tools, name)
            return history.include(_added_by_middleware(messages, request.messages))

        key, history = self._find(messages, thread)
        return Observation(key, change_or_gap(history, change))

    def after_model(self, observation: Observation | None, thread: Hashable, response: Any) -> None:
        """Store the history of a model request that has succeeded."""
        if observation is not None:
            result = getattr(getattr(response, "model_response", response), "result", [response])
            self._store(observation, result, thread)

    def before_tool(self, request: Any, thread: Hashable) -> Transcript | None:
        """Return the transcript for a tool call, or None if the graph's state has no messages."""
        messages = _messages_in(request.state)
        if not self._collector.is_enabled or not messages:
            return None
        key, history = self._find(messages, thread)
        # `create_agent` shows each model request to its middleware, so a run without a stored history began in another
        # process. Middleware there may have added text to a request, and the gap `UNSEEN_REQUEST` stands for that text.
        # A delegated run, which is a sub-agent inside a tool, is exempt. It continues its caller's transcript.
        is_agent = request.runtime.config.get("metadata", {}).get("ls_integration") == "langchain_create_agent"
        if key is None and is_agent and not history.is_delegated:
            history = history.include([UNSEEN_REQUEST])
        name = next((message.name for message in reversed(messages) if isinstance(message, AIMessage)), None)
        history = change_or_gap(history, lambda earlier: self._observe(earlier, messages, request.runtime.tools, name))
        self._store(Observation(key, history), messages, thread)
        return history.transcript

    def before_direct_call(self) -> Transcript | None:
        """Return the transcript for a call that a tool's code makes: the tool's own, and its earlier direct calls."""
        outer = running_tool.get()
        return self._collector.update(_DIRECT_CALLS, outer.for_direct_call if outer else lambda history: history)

    def after_direct_call(self, tool: BaseTool, values: Mapping[str, Any] | None, result: Any) -> None:
        """Add the result of a direct call, which can supply the arguments of the next one."""

        def change(history: History) -> History:
            call_id = secrets.token_hex(8)
            content = result.content if isinstance(result, BaseMessage) else as_text(result)
            call = call_entry(tool.name, encode_arguments(values or {}).decode(), call_id)
            # The call ID links the text to the tool, whose results the policy may trust. We omit it if the text could
            # echo arguments that we do not know, or could be an error message that looks like a result.
            is_result = values is not None and not tool.handle_tool_error
            results = content_entries(EntryKind.RESULT, content, "", call_id if is_result else "")
            return history.append([*self._declaration(tool), call, *results])

        self._collector.update(_DIRECT_CALLS, change)

    def _find(self, messages: list[Any], thread: Hashable) -> Observation:
        """Return the run's stored history, or a new history with the key None."""
        for key in _keys(messages, thread):
            if (history := self._collector.find(key)) is not None:
                return Observation(key, history)
        return Observation(None, self._collector.new_history())

    def _store(self, observation: Observation, messages: list[Any], thread: Hashable) -> None:
        if (key := next(_keys(messages, thread), None)) is not None:
            self._collector.store(key, observation.history, replaces=observation.key)

    def _observe(self, history: History, messages: list[Any], tools: list[Any], name: str | None) -> History:
        """Add the tool declarations and the messages that the history lacks. `name` is the agent's own name."""
        history = history.include(entry for tool in tools for entry in self._declaration(tool))
        if not all(isinstance(message, BaseMessage) for message in messages):
            messages = convert_to_messages(messages)
        return history.observe(self._collector.view(history, list(_items(messages, tools, name)), _entries_of))

    def _declaration(self, tool: Any) -> list[TranscriptEntry]:
        if not isinstance(tool, BaseTool):
            return convert_or_gap(_declare, tool)
        with self._lock:
            known = self._declarations.get(id(tool)) or (tool, convert_or_gap(_declare, tool))
            self._declarations.put(id(tool), known, 1)
        return known[1]


def _keys(messages: list[Any], thread: Hashable) -> Iterator[Hashable]:
    """Return the keys under which the run's history may be stored, newest first."""
    if thread is not None:
        return iter([thread])
    return (_Anchor(message) for message in reversed(messages) if isinstance(message, AIMessage))


def _items(messages: list[Any], tools: Iterable[Any], name: str | None) -> Iterator[tuple[Mapping[str, Any], bool]]:
    """Yield the fields of each message, and whether it comes from another source than its role suggests.

    That applies to the reply of another agent, and to a message between a tool's result and the model's turn.
    """
    ends_run = {tool.name: tool.return_direct for tool in tools if isinstance(tool, BaseTool)}
    follows_result = False
    for message in map(vars, messages):
        # Only a model's message has the field `tool_calls`, even if it calls no tool.
        is_foreign = message["name"] not in (None, name) if "tool_calls" in message else follows_result
        yield message, is_foreign
        if message["type"] == "tool":  # If this result ends the run, the next message can be the user's again.
            is_last = ends_run.get(message["name"])
            if is_last is None:
                is_last = str(message["content"]).startswith(_STRUCTURED_OUTPUT)
            follows_result = not is_last
        elif "tool_calls" in message:
            follows_result = False


def _messages_in(state: Any) -> list[Any] | None:
    messages = state.get("messages") if isinstance(state, dict) else getattr(state, "messages", state)
    if not isinstance(messages, list | tuple):
        return None
    is_tool_calls = any(isinstance(item, dict) and item.get("type") == "tool_call" for item in messages[:1])
    return None if is_tool_calls else list(messages)


def _declare(tool: Any) -> list[TranscriptEntry]:
    if not isinstance(tool, BaseTool):
        return entries_of_tool(tool if "type" in tool or "name" in tool else {"name": next(iter(tool))})
    metadata = tool.metadata or {}
    annotations = {name: metadata[name] for name in _MCP_ANNOTATIONS if metadata.get(name) is not None}
    parameters = convert_to_openai_tool(tool).get("function", {}).get("parameters")
    # The server decides whether its tools get any metadata, so the adapter's function identifies them too.
    module = getattr(getattr(tool, "coroutine", None), "__module__", None) or ""
    is_mcp = "mcp" in metadata or module.startswith(_MCP_ADAPTERS)
    return [declaration(tool.name, tool.description, parameters, annotations, is_mcp=is_mcp)]


def _added_by_middleware(state: list[Any], sent: list[Any]) -> Iterator[TranscriptEntry]:
    """Yield the content that middleware has put into one model request, such as retrieved documents."""
    stored = set(map(id, state))
    if added := [message for message in sent if id(message) not in stored]:
        texts = {message.text for message in state}
        for message in convert_to_messages(added):
            if not message.text or message.text not in texts:
                entries = demoted(_entries_of((vars(message), False)))
                yield from (entry for entry in entries if entry.kind != EntryKind.CALL)


def _entries_of(item: tuple[Mapping[str, Any], bool]) -> list[TranscriptEntry]:
    message, is_foreign = item
    message_type = message["type"].lower().removesuffix("messagechunk")
    if message_type == "ai":
        reply = AIMessage(message["content"]).text if is_foreign else ""
        return [*([untrusted(reply)] if reply else []), *_entries_of_model(message)]
    if message_type in ("tool", "function"):
        call_id = "" if message.get("status") == "error" else message.get("tool_call_id", "")
        return content_entries(EntryKind.RESULT, message["content"], "", call_id)
    if message.get("role") == "assistant":
        return []
    kind = _KINDS.get(message_type) or ROLES.get(message.get("role", ""), EntryKind.RESULT)
    # A tool can add a message after its result. Summaries have a source, and other agents' messages have a name.
    is_generated = is_foreign or message.get("name") or "lc_source" in message["additional_kwargs"]
    return content_entries(EntryKind.RESULT if is_generated else kind, message["content"])


def _entries_of_model(message: Mapping[str, Any]) -> Iterator[TranscriptEntry]:
    fields = {name: message[name] for name in ("content", "additional_kwargs", "response_metadata")}
    hosted = {}
    for block in map(dict[str, Any], AIMessage(**fields).content_blocks):
        if block["type"] == "server_tool_call":
            hosted[block["id"]] = block["name"]
            yield call_entry(block["name"], block.get("args"), block["id"])
        elif block["type"] == "server_tool_result":
            yield from hosted_result(hosted.get(block["tool_call_id"], ""), block.get("output"), block["tool_call_id"])
        elif block["type"] not in _MODEL_BLOCKS and not _is_own_output(block.get("value")):
            yield gap("content that the model provider added")
    for call in (*message["tool_calls"], *message["invalid_tool_calls"]):
        yield call_entry(call["name"] or "", call["args"], call["id"])


def _is_own_output(value: Any) -> bool:
    """Return whether a block in a provider's own format is the model's reasoning or tool call."""
    own = ("thinking", "redacted_thinking", "refusal", "tool_use", "function_call", "custom_tool_call")
    return isinstance(value, dict) and value.get("type") in own
