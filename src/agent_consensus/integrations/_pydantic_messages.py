"""Collects the transcript of a Pydantic AI run.

`PermitCapability` reports a run's messages twice for each model request: before history processors have trimmed them,
and as the model receives them. `PydanticCollector` merges both into one `History`, from which each tool call gets its
transcript. Tools can add user prompts and MCP servers can add instructions, so this module also works out which of
those texts the user or the operator really wrote, and records the others as untrusted text.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from pydantic_ai import RunContext

from agent_consensus._locks import ProcessLock
from agent_consensus.collection.content import as_text, call_entry, declaration, demoted, gap, hosted_result, untrusted
from agent_consensus.collection.history import SERVER_STATE, History, Recent
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from agent_consensus.integrations._collector import Collector, change_or_gap

MAX_INSTRUCTION_CHARACTERS: Final = 16 * 2**20


_SILENT_PARTS: Final = frozenset({
    "text", "thinking", "tool-availability-delta", "capability-load-delta", "model-settings-delta",
    "instruction-baseline",
})  # fmt: skip
"""The parts that contain the model's prose, or no content of their own."""

_RESULT_PARTS: Final = frozenset({"tool-return", "retry-prompt", "retry-feedback"})
_MCP_METADATA: Final = frozenset({"meta", "annotations"})
"""The keys that `MCPToolset` puts into the metadata of every tool, whatever the server declares."""
_AUTHORS: Final = {"operator": EntryKind.SYSTEM, "user": EntryKind.USER}
_ANNOTATIONS: Final = {
    "read_only": "readOnlyHint",
    "destructive": "destructiveHint",
    "idempotent": "idempotentHint",
    "open_world": "openWorldHint",
}


class PydanticCollector:
    """The transcripts of one `PermitCapability`, by conversation."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector
        self._toolset_instructions = Recent[bool](MAX_INSTRUCTION_CHARACTERS)
        self._lock = ProcessLock()

    def distrust(self, instructions: Iterable[str]) -> None:
        """Mark the instructions of toolsets. An MCP server writes its own, so they are not the operator's."""
        with self._lock:
            for text in instructions:
                self._toolset_instructions.put(text.strip(), True, len(text) + 256)

    def before_processing(self, ctx: RunContext[Any]) -> None:
        """Record the run's messages. Only the first request of a run can contain a new message from the user."""
        is_first = ctx.run_step <= 1
        self._collector.update(_key(ctx), lambda history: self._observe(history, ctx.messages, ctx, is_first=is_first))

    def before_model(self, ctx: RunContext[Any], request: Any) -> None:
        """Record a request as the model will receive it."""
        parameters = request.model_request_parameters

        def add_instructions_and_tools(history: History) -> History:
            texts = [part.content.strip() for part in parameters.instruction_parts or ()]
            foreign = [text for text in texts if self._toolset_instructions.get(text)]
            history = history.instruct("\n\n".join(text for text in texts if text not in foreign))
            tools = map(_declare, (*parameters.function_tools, *parameters.output_tools))
            return history.include([*tools, *map(untrusted, foreign), *_server_state(request.model_settings)])

        def change(history: History) -> History:
            # On the first model request, the instructions and tools go before the saved messages of earlier runs,
            # because the model had already read an MCP server's text when it made those calls. Later they are appended.
            earlier = self._collector.new_history() if history.instruction_lines is None else history
            history = history.insert(len(earlier.log), add_instructions_and_tools)
            return self._observe(history, request.messages, ctx, source="request")

        self._collector.update(_key(ctx), change)

    def before_tool(self, ctx: RunContext[Any]) -> Transcript | None:
        """Return the transcript for a call of a tool or an output function."""
        if self._collector.find(_key(ctx)) is not None or not self._collector.is_enabled:
            return self._collector.update(_key(ctx), lambda history: self._observe(history, ctx.messages, ctx))

        def resume(history: History) -> History:
            # The saved instructions do not name their authors. The next model request starts the history.
            saved = [text for message in ctx.messages if (text := getattr(message, "instructions", None))]
            declared = [_declare(tool.tool_def) for tool in offered_tools(ctx).values()]
            return self._observe(history.include([*declared, *map(untrusted, saved)]), ctx.messages, ctx)

        return change_or_gap(self._collector.new_history(), resume).transcript

    def _observe(
        self,
        history: History,
        messages: Sequence[Any],
        ctx: RunContext[Any],
        *,
        is_first: bool = False,
        source: str = "",
    ) -> History:
        view = self._collector.view(history, list(_items(messages, ctx)), _entries_of, source)
        return history.observe(view, may_have_prompt=is_first)


def offered_tools(ctx: RunContext[Any]) -> Mapping[str, Any]:
    """Return the tools of this step of the run, by the name that the model sees."""
    return (ctx.tool_manager.tools or {}) if ctx.tool_manager else {}


def _key(ctx: RunContext[Any]) -> object:
    return ctx.conversation_id or ctx.run_id


def _server_state(settings: Mapping[str, Any] | None) -> list[TranscriptEntry]:
    """Return an entry that marks missing content if the request continues a conversation that OpenAI stores.

    With the setting "auto", nothing is missing, because the run has all messages itself.
    """
    names = ("openai_previous_response_id", "openai_conversation_id")
    return [SERVER_STATE] if any((settings or {}).get(name) not in (None, "auto") for name in names) else []


def _declare(tool: Any) -> TranscriptEntry:
    hints = {name: getattr(tool.annotations, attribute, None) for attribute, name in _ANNOTATIONS.items()}
    annotations = {name: value for name, value in hints.items() if value is not None}
    is_mcp = (tool.metadata or {}).keys() >= _MCP_METADATA
    return declaration(tool.name, tool.description, tool.parameters_json_schema, annotations, is_mcp=is_mcp)


def _items(messages: Sequence[Any], ctx: RunContext[Any]) -> Iterator[tuple[Any, bool]]:
    """Yield each part, and whether a tool or a capability may have written the part.

    Tools add user prompts after their results, and to the later requests of their run. The result of an output
    tool ends a run, so the next prompt is the user's.
    """
    outputs = {name for name, tool in offered_tools(ctx).items() if tool.tool_def.kind == "output"}
    runs = set()
    for message in messages:
        is_generated = message.run_id is not None and message.run_id in runs
        runs.add(message.run_id)
        for part in message.parts:
            is_prompt = part.part_kind == "user-prompt" and ctx.prompt is not None and part.content == ctx.prompt
            yield part, is_generated and not is_prompt
            if part.part_kind in _RESULT_PARTS and getattr(part, "tool_name", None) not in outputs:
                is_generated = True


def _entries_of(item: tuple[Any, bool]) -> list[TranscriptEntry]:
    part, is_generated = item
    entries = _entries_of_part(part)
    return demoted(entries) if is_generated else entries


def _entries_of_part(part: Any) -> list[TranscriptEntry]:
    match part.part_kind:
        case kind if kind in _SILENT_PARTS:
            return []
        case "system-prompt":
            return [TranscriptEntry(EntryKind.SYSTEM, as_text(part.content))]
        case "user-prompt":
            return _content(EntryKind.USER, part.content)
        case "tool-call" | "builtin-tool-call":
            return [call_entry(part.tool_name, part.args, part.tool_call_id)]
        case "builtin-tool-return":
            return hosted_result(part.tool_name, part.content and part.model_response_str(), part.tool_call_id)
        case "tool-return":
            result = TranscriptEntry(EntryKind.RESULT, part.model_response_str(), part.tool_name, part.tool_call_id)
            if part.outcome != "success":
                result = untrusted(result.text)
            return [result, *(gap("a file in a tool's result") for _ in part.files)]
        case "retry-prompt" | "retry-feedback":
            return [untrusted(part.model_response())]
        case "capability" if part.rendering.voice == "instruction":
            return _content(_AUTHORS.get(part.source.source_kind, EntryKind.RESULT), part.content)
        case "capability" | "compaction" | "instruction-delta" if part.content is not None:
            return _content(EntryKind.RESULT, part.content)
    return [gap(f"a part of type {part.part_kind:.40}")]


def _content(kind: EntryKind, content: Any) -> list[TranscriptEntry]:
    entries = []
    for item in content if isinstance(content, list | tuple) else [content]:
        item_kind = getattr(item, "kind", None)
        if isinstance(item, str):
            entries.append(TranscriptEntry(kind, as_text(item)))
        elif item_kind in ("text-content", "structured-content"):
            entries.append(TranscriptEntry(kind if item_kind == "text-content" else EntryKind.RESULT, item.content))
        elif item_kind is None:
            entries.append(untrusted(as_text(item)))
        elif item_kind != "cache-point":
            entries.append(gap(f"content of type {item_kind!s:.40}"))
    return entries
