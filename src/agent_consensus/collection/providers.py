"""Reads the `messages` and `tools` that an application passes, in the formats of the model providers.

The formats are OpenAI's Chat Completions and Responses, Anthropic's Messages and Google's Gemini contents. Each item is
recognized by its own keys, so a list can mix formats. An item that is not recognized becomes a *gap*, which is an entry
that tells the voters that the transcript lacks something that the model saw.

Providers also give the role `user` to tool results and their attachments. Text with that role is therefore the user's
only if the model is not waiting for results. Otherwise it is `demoted` to untrusted text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final

from agent_consensus.collection.content import (
    as_text,
    call_entry,
    content_entries,
    demoted,
    gap,
    responses_item,
    untrusted,
)
from agent_consensus.collection.history import SERVER_STATE, UNSEEN_START
from agent_consensus.formats.messages import MessageError, as_list, entries_of_message, entries_of_tool, to_messages
from agent_consensus.formats.transcripts import OVERSIZE, EntryKind, Transcript, TranscriptEntry, record

Messages = Sequence[Any] | Mapping[str, Any]
"""A list of messages, or the arguments of a request to the model, which contain such a list."""

_MAPPINGS: Final = (dict, Mapping)  # The check for the abstract class is slow.
_MESSAGE_KEYS: Final = ("messages", "input", "contents")
_PROMPT_KEYS: Final = ("system", "instructions", "system_instruction", "systemInstruction")
_SERVER_KEYS: Final = (
    "previous_response_id",
    "previous_interaction_id",
    "conversation",
    "prompt",
    "cached_content",
    "cachedContent",
    "mcp_servers",
    "web_search_options",
)
"""The arguments with which a request makes the provider add text that the messages do not show."""

_RELAYED: Final = re.compile(r"^For context:(?:\s\[| below is a transcript)", re.MULTILINE)
"""The words with which Google ADK introduces another agent's output in the role `user`."""

_UNRECOGNIZED: Final = re.compile(
    r"(?:content|an item) of type "
    r"(?!(?:input_)?(?:image|image_url|audio|video|file|document|resource|container_upload)$)"
)
"""The text of a gap for an unknown format. Voters cannot read an attachment in any format, so it needs no report."""


def from_request(messages: object, tools: object = ()) -> Transcript:
    """Return the transcript of a conversation: the tool declarations, followed by the entries of the messages.

    Raises:
        MessageError: An argument has the wrong type. A malformed item in a list is a gap instead.
    """
    items, declarations = unpack(messages, tools)
    transcript = record(Transcript(), chain.from_iterable(read_tools(declarations)))
    for entries in read_messages(items):  # The conversion is lazy, so that it ends at the size limit of a transcript.
        transcript = record(transcript, entries)
        if transcript.last == OVERSIZE:
            break
    return transcript


def unpack(messages: object, tools: object = ()) -> tuple[list[Any], list[Any]]:
    """Return the messages and the tool declarations, with a gap for any history that they show to be missing.

    Raises:
        MessageError: `messages` is neither a list nor a request, or `tools` is not a list.
    """
    request = messages if isinstance(messages, Mapping) else {}
    # The SDKs nest some arguments.
    groups = [group for group in (request, request.get("config"), request.get("extra_body")) if group]
    given = next((request[key] for key in _MESSAGE_KEYS if key in request), messages)
    if request and isinstance(given, str):  # In a list, a bare string could as well be a document.
        given = [{"role": "user", "content": given}]
    items = as_list(given, "messages, or the key messages, input or contents of a request,")
    prompts = [_system_message(text) for group in groups if (text := _field(group, *_PROMPT_KEYS))]
    missing = [SERVER_STATE] if any(_field(group, *_SERVER_KEYS) for group in groups) else []
    # No conversation begins with a tool call or a result, so such an opening means that earlier messages were cut.
    opening = next((entry for group in read_messages(items) for entry in group if entry.kind != EntryKind.SYSTEM), None)
    if opening is not None and opening.call_id:
        missing.append(UNSEEN_START)
    offered = [as_list(_field(group, "tools") or (), "tools") for group in groups]
    return [*to_messages(missing)[0], *prompts, *items], list(chain(as_list(tools, "tools"), *offered))


def read_messages(messages: Sequence[object], start: int = 0) -> Iterator[list[TranscriptEntry]]:
    """Yield the entries of each message from the position `start` on."""
    # Go back to the model's last message up to `start`, because it decides whether results are awaited.
    earlier = reversed(range(min(start + 1, len(messages)))) if start else ()
    last_response = next((index for index in earlier if _is_from_model(messages[index])), 0)
    awaits_results = False
    for position, message in enumerate(messages[last_response:], last_response):
        entries = _or_gap(_message_entries, message)
        if _is_from_model(message):
            awaits_results = bool(entries) and entries[-1].kind == EntryKind.CALL
        elif any(entry.call_id or entry.tool for entry in entries):
            awaits_results = True
        if position >= start:
            yield demoted(entries) if awaits_results else entries


def read_tools(tools: Sequence[object], start: int = 0) -> Iterator[list[TranscriptEntry]]:
    """Yield the entries of each tool declaration from the position `start` on."""
    return (_or_gap(_tool_entries, tool) for tool in tools[start:])


def unrecognized(entries: Iterable[TranscriptEntry]) -> list[str]:
    """Return a description of each kind of item that became a gap because its format is unknown."""
    return sorted({entry.text for entry in entries if entry.kind == EntryKind.GAP and _UNRECOGNIZED.match(entry.text)})


def _or_gap(convert: Callable[[Any], list[TranscriptEntry]], item: object) -> list[TranscriptEntry]:
    try:
        entries = convert(without_models(item))
        if all(isinstance(name, str) for entry in entries for name in (entry.tool, entry.call_id)):
            return entries
        raise MessageError("the name and the ID of a call must be strings")
    except Exception as error:  # Only the text of a `MessageError` is sure to quote no content.
        problem = f" ({error})" if isinstance(error, MessageError) else ""
        return [gap(f"an item of type {type(item).__name__}{problem}")]


def _message_entries(message: dict[str, Any]) -> list[TranscriptEntry]:
    if "role" not in message:
        return responses_item(message)
    if "parts" in message:
        blocks = [block for part in message["parts"] for block in _gemini_blocks(part)]
        message = {"role": message["role"], "content": blocks}
    if message["role"] == "model":
        message = message | {"role": "assistant"}
    blocks = message["content"] if isinstance(message.get("content"), list) else []
    groups = [_anthropic_entries(block) if isinstance(block, dict) else [] for block in blocks]
    rest = [block for block, group in zip(blocks, groups, strict=True) if not group]
    own = entries_of_message(message | {"content": rest} if blocks else message)
    # A message that has only results, or that still waits for them, has no text of its own.
    own = [entry for entry in own if entry.text or entry.call_id or entry.tool or entry.kind == EntryKind.GAP]
    is_result = message.get("tool_call_id") or any(_field(block, "tool_use_id") for block in blocks)
    if (
        is_result
        or unrecognized(own)
        or any(item.kind == EntryKind.USER and _RELAYED.search(item.text) for item in own)
    ):
        own = demoted(own)
    cited = [gap("the output of a hosted tool")] if message.get("annotations") else []
    return [*cited, *own, *chain(*groups)]


def _anthropic_entries(block: dict[str, Any]) -> list[TranscriptEntry]:
    """Return the entries of a call, a result or a document. Any other block has the same form in the chat format."""
    match block:
        case {"type": "tool_use" | "server_tool_use" | "mcp_tool_use"}:
            return [call_entry(block["name"], block.get("input"), block["id"])]
        case {"type": "tool_result"}:
            call_id = "" if block.get("is_error") else block["tool_use_id"]
            return content_entries(EntryKind.RESULT, block.get("content"), "", call_id)
        case {"type": "document", "source": {"type": "text", "data": text}}:
            return [untrusted(text)]
        case {"type": "search_result" | "compaction"} | {"tool_use_id": _}:
            return [untrusted(block)]
    return []


def _gemini_blocks(part: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield a part as Anthropic's blocks. Applications often omit the optional ID of a call, so its name is used."""
    for key, value in part.items():
        match key if value is not None else None:
            case "text":
                yield {"type": "text", "text": value}
            case "function_call" | "functionCall":
                yield {"type": "tool_use", "id": value["name"], "name": value["name"], "input": value.get("args")}
            case "function_response" | "functionResponse":
                content = [as_text(value.get("response")), *({"type": "file"} for _ in value.get("parts") or ())]
                is_error = _field(value.get("response"), "error", "isError")
                yield {"type": "tool_result", "tool_use_id": value["name"], "content": content, "is_error": is_error}
            case "inline_data" | "inlineData" | "file_data" | "fileData":
                yield {"type": "file"}
            case str() if not key.lower().endswith(("thought", "signature", "metadata", "resolution")):
                yield {"type": key}


def _tool_entries(tool: dict[str, Any]) -> list[TranscriptEntry]:
    if "name" in tool or "type" in tool:
        return entries_of_tool(tool)
    entries = []
    for key, value in tool.items():  # A tool of Gemini is a group.
        if key in ("function_declarations", "functionDeclarations"):
            for function in value or ():
                schema = _field(function, "parameters", "parameters_json_schema", "parametersJsonSchema")
                entries += entries_of_tool(function | {"parameters": schema})
        elif value is not None:
            entries.append(gap(f"an item of type {key:.40}"))
    return entries


def _system_message(prompt: object) -> dict[str, Any]:
    parts = _field(prompt, "parts")
    return {"role": "system", "parts": parts} if parts else {"role": "system", "content": prompt}


def _is_from_model(message: object) -> bool:
    return _field(message, "role", "type") in ("assistant", "model", "function_call")


def _field(item: object, *names: str) -> Any:
    """Return the first of the named keys or attributes that has a true value, or None."""
    values = map(item.get, names) if isinstance(item, _MAPPINGS) else (getattr(item, name, None) for name in names)
    return next(filter(None, values), None)


def without_models(value: Any) -> Any:
    """Replace the SDKs' objects, which are Pydantic models, with dictionaries at every depth."""
    if isinstance(value, list | tuple):
        return [without_models(item) for item in value]
    if isinstance(value, _MAPPINGS):
        return {key: item if isinstance(item, str) else without_models(item) for key, item in value.items()}
    return value.model_dump(exclude_none=True) if hasattr(value, "model_dump") else value
