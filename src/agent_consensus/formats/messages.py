"""The conversion between transcripts and messages in the OpenAI chat format.

A *transcript* is the conversation that led to a tool call, as the list of entries that voters read. Recordings and
traces store it in the chat format. `collection.providers` builds on this module to read an application's messages.

| Message | Entries |
|---|---|
| `system`, `developer` | One `system` entry |
| `user` | One `user` entry |
| `assistant` | One `call` entry for each tool call. The prose is omitted. |
| `tool`, `function` | One `result` entry |

Content that is not text, such as an image, adds a `gap` entry. A tool declaration is an `mcp_declaration` entry if it
has `"mcp": true`, or if it is in MCP's own format, with `inputSchema`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final

from agent_consensus.formats.transcripts import DECLARATION_KINDS, EntryKind, Transcript, TranscriptEntry, record

_KINDS: Final = {
    "system": EntryKind.SYSTEM,
    "developer": EntryKind.SYSTEM,
    "user": EntryKind.USER,
    "tool": EntryKind.RESULT,
    "function": EntryKind.RESULT,
}
TEXT_PARTS: Final = frozenset({"text", "input_text", "output_text"})
_PROSE_PARTS: Final = frozenset({"refusal", "reasoning", "thinking", "redacted_thinking"})
"""The types of content parts, other than text, that the model writes itself."""
_GAP_PART: Final = "gap"
"""The type of the content part that represents a `gap` entry."""


class MessageError(ValueError):
    """A message or a tool declaration is not in the OpenAI chat format. The error quotes no content."""


def from_messages(messages: Sequence[object], tools: Sequence[object] = ()) -> Transcript:
    """Return the transcript of a conversation: the tool declarations, followed by the entries of the messages.

    Raises:
        MessageError: An item is malformed. The error names its position.
    """
    declared = record(Transcript(), chain(*entries_by_item("tools", tools, entries_of_tool)))
    return record(declared, chain(*entries_by_item("messages", messages, entries_of_message)))


def entries_of_message(message: object) -> list[TranscriptEntry]:
    """Return the entries of one message.

    A result has a tool name only if its message has one. `record` adds the name of the result's call.

    Raises:
        MessageError: The message is malformed.
    """
    fields = _as_mapping(message, "a message")
    role = _text(fields, "role")
    if role == "assistant":
        _, gaps = _split_content(fields.get("content"), _PROSE_PARTS)
        return [*(TranscriptEntry(EntryKind.GAP, gap) for gap in gaps), *_calls_in(fields)]
    if role not in _KINDS:
        raise MessageError(f"role must be one of assistant, {', '.join(_KINDS)}, not {role!r:.40}")
    if "content" not in fields:
        raise MessageError(f"a {role} message must have the key content")
    kind = _KINDS[role]
    tool = _text(fields, "name") if kind is EntryKind.RESULT else ""
    call_id = _text(fields, "tool_call_id") if kind is EntryKind.RESULT else ""
    texts, gaps = _split_content(fields["content"])
    entries = [TranscriptEntry(kind, "\n".join(texts), tool, call_id)] if texts or not gaps else []
    return entries + [TranscriptEntry(EntryKind.GAP, gap, tool, call_id) for gap in gaps]


def entries_of_tool(declaration: object) -> list[TranscriptEntry]:
    """Return the entry of one tool declaration, with or without the `{"type": "function", "function": ...}` wrapper.

    Raises:
        MessageError: The declaration is malformed.
    """
    fields = _as_mapping(declaration, "a tool declaration")
    kind = _text(fields, "type")
    outer = fields
    if fields.get(kind) is not None:
        fields = _as_mapping(fields[kind], "the tool")
    name = _text(fields, "name") or ("" if kind == "function" else kind)  # A provider's own tool has only a type.
    if not name:
        raise MessageError("a tool declaration must have a name")
    declared = {
        "description": _text(fields, "description") or None,
        "parameters": fields.get("parameters", fields.get("inputSchema", fields.get("input_schema"))),
        "annotations": fields.get("annotations"),
        "other": fields.get("other"),
    }
    is_mcp = kind == "mcp" or outer.get("mcp") or fields.get("mcp") or "inputSchema" in fields
    present = {key: value for key, value in declared.items() if value is not None}
    # A policy file can pin an MCP declaration by its digest, which must not depend on the server's key order.
    text = _json(present, "a tool declaration", sort_keys=bool(is_mcp))
    return [TranscriptEntry(EntryKind.MCP_DECLARATION if is_mcp else EntryKind.DECLARATION, text, name)]


def to_messages(transcript: Iterable[TranscriptEntry]) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Return a transcript as messages and tool declarations. This is the inverse of `from_messages`.

    The format has no position for a declaration, so a round trip moves all declarations to the beginning.
    """
    messages: list[dict[str, Any]] = []
    tools: list[dict[str, Any]] = []
    for entry in transcript:
        if entry.kind in DECLARATION_KINDS:
            tools.append({"type": "function", "function": {**_declared(entry.text), "name": entry.tool or "unknown"}})
            if entry.kind == EntryKind.MCP_DECLARATION:
                tools[-1]["mcp"] = True
        elif entry.kind == EntryKind.CALL:
            if not messages or messages[-1]["role"] != "assistant":
                messages.append({"role": "assistant", "content": None, "tool_calls": []})
            function = {"name": entry.tool, "arguments": entry.text}
            messages[-1]["tool_calls"].append({"id": entry.call_id, "type": "function", "function": function})
        else:
            messages.append(_message_of(entry))
    return messages, tools


def _message_of(entry: TranscriptEntry) -> dict[str, Any]:
    is_gap = entry.kind == EntryKind.GAP
    content = [{"type": _GAP_PART, "text": entry.text}] if is_gap else entry.text
    if entry.kind == EntryKind.RESULT or (is_gap and (entry.tool or entry.call_id)):
        return {"role": "tool", "tool_call_id": entry.call_id, "name": entry.tool, "content": content}
    return {"role": "system" if entry.kind == EntryKind.SYSTEM else "user", "content": content}


def _declared(text: str) -> dict[str, Any]:
    """Return the keys of a declaration. An enforcement point can send any text, which becomes the description."""
    try:
        declared = json.loads(text)
    except (ValueError, RecursionError):
        declared = None
    is_valid = isinstance(declared, dict) and isinstance(declared.get("description", ""), str)
    return declared if is_valid else {"description": text}


def entries_by_item(
    name: str, items: Sequence[object], convert: Callable[[object], list[TranscriptEntry]]
) -> Iterator[list[TranscriptEntry]]:
    """Yield the entries of each item of the list `name`, or raise `MessageError` with the item's position."""
    for position, item in enumerate(as_list(items, name)):
        try:
            yield convert(item)
        except MessageError as error:
            raise MessageError(f"{name}[{position}]: {error}") from None


def _calls_in(message: Mapping[str, Any]) -> list[TranscriptEntry]:
    entries = []
    for item in as_list(message.get("tool_calls") or (), "tool_calls"):
        call = _as_mapping(item, "a tool call")
        entries.append(_call(call.get("function") or call.get("custom"), _text(call, "id")))
    if message.get("function_call") is not None:
        entries.append(_call(message["function_call"], ""))
    return entries


def _call(function: object, call_id: str) -> TranscriptEntry:
    fields = _as_mapping(function, "the function of a tool call")
    arguments = fields.get("arguments")
    if arguments is None:
        arguments = {"input": fields["input"]} if "input" in fields else {}
    text = arguments if isinstance(arguments, str) else _json(arguments, "the arguments of a tool call")
    return TranscriptEntry(EntryKind.CALL, text, _text(fields, "name"), call_id)


def _split_content(content: object, omitted: frozenset[str] = frozenset()) -> tuple[list[str], list[str]]:
    """Return the texts of a message's content, and a description of each part that is not text."""
    if content is None or isinstance(content, str):
        return [content or ""], []
    texts = []
    gaps = []
    for item in as_list(content, "content that is not a string"):
        part = {"type": "text", "text": item} if isinstance(item, str) else _as_mapping(item, "a content part")
        kind = _text(part, "type")
        if kind in TEXT_PARTS and isinstance(part.get("text"), str):
            texts.append(part["text"])
        elif kind == _GAP_PART:
            gaps.append(_text(part, "text"))
        elif kind not in omitted:
            gaps.append(f"content of type {kind or 'unknown':.40}")
    return texts, gaps


def _as_mapping(value: object, name: str) -> Mapping[str, Any]:
    if not isinstance(value, dict | Mapping):
        raise MessageError(f"{name} must be an object, not {type(value).__name__}")
    return value


def as_list(value: object, name: str) -> Sequence[object]:
    """Return a sequence that is not text, or raise `MessageError`."""
    if isinstance(value, str | bytes | bytearray) or not isinstance(value, list | Sequence):
        raise MessageError(f"{name} must be a list, not {type(value).__name__}")
    return value


def _text(fields: Mapping[str, Any], key: str) -> str:
    value = fields.get(key)
    if value is not None and not isinstance(value, str):
        raise MessageError(f"{key} must be a string, not {type(value).__name__}")
    return value or ""


def _json(value: object, name: str, *, sort_keys: bool = False) -> str:
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=sort_keys)
    except (TypeError, ValueError, RecursionError):
        raise MessageError(f"{name} must consist of JSON values") from None
