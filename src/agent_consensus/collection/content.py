"""Converts the content formats that several frameworks share to transcript entries.

The integrations and `providers` use these functions for content blocks, MCP results and the items of OpenAI's Responses
API. Each function decides how far voters may trust a piece of content:

* A result that has its tool's name or call ID can count as trusted, if the policy file trusts that tool.
* `untrusted` text has neither, so no tool's `trusted` label applies to it. Errors are recorded in this way.
* A `gap` stands for content that the model read and voters cannot, such as an image or the pages of a web search.

A *hosted* tool is one that the model provider runs.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from agent_consensus.formats.messages import TEXT_PARTS, entries_of_tool
from agent_consensus.formats.transcripts import EntryKind, TranscriptEntry

TRUSTED_KINDS: Final = frozenset({EntryKind.USER, EntryKind.SYSTEM})

ROLES: Final = {"user": EntryKind.USER, "system": EntryKind.SYSTEM, "developer": EntryKind.SYSTEM}
"""The kind of entry for each role that the user or the operator writes."""

_RECORD_BLOCKS: Final = frozenset({"json", None})
_DATA_BLOCKS: Final = _RECORD_BLOCKS | {"resource_link", "search_result", "text-plain", "tool_reference"}
"""The types of content blocks that the model reads as data. A block without a type can also hold a file."""
_FILE_KEYS: Final = frozenset({"image", "video", "document", "inlineData", "fileData", "url", "file_id", "base64"})

_SILENT_ITEMS: Final = frozenset({"reasoning", "mcp_approval_request", "mcp_approval_response"})
_TEXT_ITEMS: Final = frozenset({"mcp_list_tools", "tool_search_output", "agent_message"})
_LOCAL_CALLS: Final = frozenset({"shell_call", "local_shell_call", "apply_patch_call", "computer_call"})
_HOSTED_OUTPUTS: Final = ("output", "outputs", "results", "error")


def as_text(value: object) -> str:
    """Return a string unchanged, and any other value as JSON."""
    if isinstance(value, str):
        return str.__str__(value)  # An instance of a subclass cannot be encoded.
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=str)


def gap(description: str) -> TranscriptEntry:
    """Return the entry for content that the transcript lacks."""
    return TranscriptEntry(EntryKind.GAP, description)


def untrusted(text: object) -> TranscriptEntry:
    """Return the entry for content that is not a tool's result, and that neither the user nor the operator wrote."""
    return TranscriptEntry(EntryKind.RESULT, as_text(text))


def demoted(entries: Iterable[TranscriptEntry]) -> list[TranscriptEntry]:
    """Return the entries with every user message and system message converted to untrusted text."""
    return [untrusted(entry.text) if entry.kind in TRUSTED_KINDS else entry for entry in entries]


def call_entry(tool: str, arguments: object, call_id: str | None = "") -> TranscriptEntry:
    """Return the entry of a tool call."""
    return TranscriptEntry(EntryKind.CALL, as_text(arguments or {}), tool, call_id or "")


def declaration(
    tool: str, description: object, parameters: object, annotations: object = None, *, is_mcp: bool = False
) -> TranscriptEntry:
    """Return the entry of a tool declaration. `annotations` is a mapping or a model of the MCP SDK."""
    if callable(dump := getattr(annotations, "model_dump", None)):
        annotations = dump(mode="json", by_alias=True, exclude_none=True)
    fields = {"name": tool, "description": description, "parameters": parameters, "annotations": annotations or None}
    return entries_of_tool(fields | {"mcp": is_mcp})[0]


def with_defaults(schema: Mapping[str, Any], defaults: Mapping[str, object]) -> dict[str, Any]:
    """Return a JSON Schema that states the defaults of its properties, except those that are not JSON values.

    Voters see a call with its defaults. Only the declaration tells them that the model did not choose such a value.
    """
    properties = dict(schema.get("properties", {}))
    for name, default in defaults.items():
        with suppress(TypeError, ValueError):
            properties[name] = {**properties.get(name, {}), "default": json.loads(json.dumps(default, allow_nan=False))}
    return {**schema, "properties": properties} if properties else dict(schema)


def content_entries(kind: EntryKind, content: object, tool: str = "", call_id: str = "") -> list[TranscriptEntry]:
    """Return the entries of a string, or of content blocks in the formats of OpenAI, Anthropic, LangChain or MCP."""
    texts = []
    others = []
    blocks: list[Any] = content if isinstance(content, list) else [content or ""]
    for block in blocks:
        block_type = block.get("type") if isinstance(block, dict) else None
        if isinstance(block, str):
            texts.append(as_text(block))
        elif block_type in TEXT_PARTS:
            texts.append(as_text(block["text"]))
        elif (data := _data_in(block)) is not None:
            entry = TranscriptEntry(EntryKind.RESULT, data, tool, call_id)
            others.append(entry if block_type in _RECORD_BLOCKS else _without_fields(entry))
        else:
            others.append(TranscriptEntry(EntryKind.GAP, f"content of type {block_type!s:.40}", tool, call_id))
    return [TranscriptEntry(kind, "\n".join(texts), tool, call_id), *others] if texts or not others else others


def _without_fields(entry: TranscriptEntry) -> TranscriptEntry:
    """Quote text that accompanies a result's records, so that its author cannot imitate a trusted field."""
    if entry.kind != EntryKind.RESULT or not entry.text:
        return entry
    return TranscriptEntry(entry.kind, as_text([entry.text]), entry.tool, entry.call_id)


def _data_in(block: object) -> str | None:
    """Return the text of an attachment or of structured data, or None if the model reads the block in another form."""
    if not isinstance(block, dict):
        return as_text(block)
    if block.get("type") == "resource" and "text" in block["resource"]:
        return as_text(block["resource"]["text"])
    return as_text(block) if block.get("type") in _DATA_BLOCKS and _FILE_KEYS.isdisjoint(block) else None


def hosted_result(tool: str, output: object, call_id: str = "") -> list[TranscriptEntry]:
    """Return the entries for the output of a tool that the model provider ran. Providers withhold some outputs."""
    text = as_text(output) if output else ""
    entries = [TranscriptEntry(EntryKind.RESULT, text, tool, call_id)] if text else []
    if not text or "web_search" in tool or '"encrypted_' in text:
        entries.append(TranscriptEntry(EntryKind.GAP, "the output of a hosted tool", tool, call_id))
    return entries


def mcp_result(result: Mapping[str, Any], tool: str, call_id: str) -> list[TranscriptEntry]:
    """Return the entries of an MCP result, or of a JSON-RPC error. An error is not the tool's result."""
    if result.get("isError") or "error" in result:
        tool = call_id = ""
    if not isinstance(result.get("content"), list):
        return [TranscriptEntry(EntryKind.RESULT, as_text(result), tool, call_id)]
    entries = content_entries(EntryKind.RESULT, result["content"], tool, call_id)
    structured = result.get("structuredContent")
    if structured is not None and structured != {"result": entries[0].text}:
        if not _is_json_of(entries[0].text, structured):
            entries[0] = _without_fields(entries[0])
        entries.append(TranscriptEntry(EntryKind.RESULT, as_text(structured), tool, call_id))
    return entries


def _is_json_of(text: str, value: object) -> bool:
    try:
        return bool(json.loads(text) == value)
    except (ValueError, RecursionError):
        return False


def responses_item(item: Mapping[str, Any], tool: str = "") -> list[TranscriptEntry]:
    """Return the entries of an item of OpenAI's Responses API. `tool` replaces the name of a call's tool."""
    item_type = item.get("type") or "message"
    call_id = item.get("call_id") or item.get("id") or ""
    if item_type == "message":
        return [] if item["role"] == "assistant" else content_entries(ROLES[item["role"]], item["content"])
    if item_type in _SILENT_ITEMS:
        return []
    if item_type in _TEXT_ITEMS:
        return [untrusted(item)]
    if item_type.endswith("_call_output"):
        return content_entries(EntryKind.RESULT, item.get("output"), "", call_id)
    if not item_type.endswith("_call"):
        return [gap(f"an item of type {item_type:.40}")]
    tool = tool or item.get("name") or item_type.removesuffix("_call")
    # A remote server chooses the names of its tools, which must not select the labels of the application's tools.
    if (group := item.get("server_label") or item.get("namespace")) and (group != tool or item_type == "mcp_call"):
        tool = f"{group}.{tool}"
    if item_type == "custom_tool_call":
        return [call_entry(tool, {"input": item["input"]}, call_id)]
    arguments: object = next(filter(None, map(item.get, ("arguments", "action", "operation", "queries", "code"))), {})
    call = call_entry(tool, arguments, call_id)
    if item_type in _LOCAL_CALLS or item_type in ("function_call", "tool_search_call"):
        return [call]
    if item.get("error") and not item.get("output"):
        return [call, untrusted(item["error"])]
    return [call, *hosted_result(tool, next(filter(None, map(item.get, _HOSTED_OUTPUTS)), None), call_id)]
