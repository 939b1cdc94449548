"""Reads the session files of Claude Code, Codex and Gemini CLI. All three append one JSON record per line.

`parse_lines` has no state, so the sidecar can run it in a worker process. A `Session` combines the records of the main
agent's file with those of its sub-agents' files. This module does no I/O.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from agent_consensus.collection.content import (
    as_text,
    call_entry,
    content_entries,
    declaration,
    demoted,
    gap,
    hosted_result,
    is_added_by_client,
    responses_item,
    untrusted,
)
from agent_consensus.collection.history import UNSEEN_START, History
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry

TAIL_BYTES: Final = 64
"""The number of bytes before a file's offset by which a reader notices that the file was rewritten."""

MAX_CHUNK_BYTES: Final = 4 * 2**20
"""The number of bytes that a reader passes to `parse_lines` at once. A longer line becomes a gap."""

MAX_CHUNK_ENTRIES: Final = 1024
"""The number of records and entries after which `parse_lines` stops. A line with more entries becomes a gap."""

MAX_FILES: Final = 1024
MAX_OPEN_CALLS: Final = 256

UNREADABLE: Final = gap("a record of the session file that could not be read")
LAGGING: Final = gap("the latest messages, which the session file does not contain yet")

_Json = Mapping[str, Any]


class Record(NamedTuple):
    """The content of one line.

    Attributes:
        entries: The line's entries.
        is_main: Whether the file belongs to the main agent, if the line states that.
        prompt: A text that is the user's only if the model's response follows it.
        is_response: Whether the line is a response that the model generated, or None if the line is not a message.
        is_repeated: Whether other lines can contain the same calls and results.
        open_calls: The name by which a hook event refers to each call that has no result yet, by call ID.
    """

    entries: Sequence[TranscriptEntry] = ()
    is_main: bool | None = None
    prompt: str = ""
    is_response: bool | None = None
    is_repeated: bool = False
    open_calls: Mapping[str, str] = {}


class Lines(NamedTuple):
    """The records of consecutive lines, the size of those lines, and their last `TAIL_BYTES` bytes."""

    records: list[Record]
    size: int
    tail: bytes


def parse_lines(data: bytes, client: str) -> Lines:
    """Parse the first complete lines in `data`. A malformed line becomes a gap."""
    if len(data) >= MAX_CHUNK_BYTES and b"\n" not in data:
        return Lines([Record([UNREADABLE])], len(data), data[-TAIL_BYTES:])
    records = []
    size = 0
    count = 0
    while count < MAX_CHUNK_ENTRIES and (end := data.find(b"\n", size) + 1):
        record = _parse_line(data[size:end], client)
        records.append(record)
        count += 1 + len(record.entries)
        size = end
    return Lines(records, size, data[max(0, size - TAIL_BYTES) : size])


def _parse_line(line: bytes, client: str) -> Record:
    try:
        record = _PARSERS[client](json.loads(line)) if line.strip() else Record()
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return Record([UNREADABLE])
    texts = [record.prompt, *(text for entry in record.entries for text in (entry.text, entry.tool, entry.call_id))]
    is_valid = len(record.entries) <= MAX_CHUNK_ENTRIES and all(isinstance(text, str) for text in texts)
    return record if is_valid else Record([UNREADABLE])


@dataclass
class FileState:
    """How far a file has been read."""

    offset: int = 0
    tail: bytes = b""
    is_main: bool | None = None
    prompt: str = ""
    known: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The entries that were read before the file was rewritten."""


class Session:
    """The history of one session. All its agents share the history, so a sub-agent inherits the user's messages.

    Only the first file that states that it belongs to the main agent can contain the user's messages.
    """

    def __init__(self) -> None:
        self.files: dict[str, FileState] = {}
        self._history = History()
        self._main_file: str | None = None
        self._open_calls: dict[str, str] = {}
        self._repeated: set[TranscriptEntry] = set()

    @property
    def weight(self) -> int:
        """An upper estimate of the session's memory, in bytes."""
        files = sum(8192 + len(file.prompt) + 128 * len(file.known) for file in self.files.values())
        return self._history.weight + files

    @property
    def is_full(self) -> bool:
        """Whether the transcript has reached the size limit, so that further lines are ignored."""
        return self._history.is_full

    def file(self, name: str) -> FileState:
        """Return the state of a file."""
        if name not in self.files and len(self.files) >= MAX_FILES:
            del self.files[next(key for key in self.files if key != next(iter(self.files)))]
        return self.files.setdefault(name, FileState())

    def restart(self, name: str) -> None:
        """Read a rewritten file from its beginning. The entries that the rewrite removed stay in the history."""
        self.file(name)
        self.files[name] = FileState(known=Counter((entry.text, entry.call_id) for entry in self._history.log))

    def add(self, name: str, lines: Lines) -> None:
        """Add the lines that follow the offset of a file."""
        file = self.file(name)
        for record in lines.records:
            if file.is_main is None and record.is_main is not None:
                file.is_main = record.is_main and self._main_file in (None, name)
                self._main_file = name if file.is_main else self._main_file
            if not self.is_full:
                self._add_record(file, record)
        file.offset += lines.size
        file.tail = (file.tail + lines.tail)[-TAIL_BYTES:]

    def is_current(self, call: str) -> bool:
        """Return whether reading on is needless. If a call has no result yet, all that led to it has been read."""
        return self.is_full or call in self._open_calls.values()

    def transcript(self, call: str) -> Transcript:
        """Return the transcript for a call, with a gap if the files that were read are incomplete."""
        missing = [] if any(file.is_main for file in self.files.values()) else [UNSEEN_START]
        missing += [] if self.is_current(call) else [LAGGING]
        return self._history.append(missing).transcript

    def _add_record(self, file: FileState, record: Record) -> None:
        entries = list(record.entries)
        if record.is_response is not None:
            if file.prompt:
                kind = EntryKind.USER if record.is_response else EntryKind.RESULT
                self._append(file, [TranscriptEntry(kind, file.prompt)])
            file.prompt = record.prompt
        for entry in entries:
            if entry.kind != EntryKind.CALL:
                self._open_calls.pop(entry.call_id, None)
        self._open_calls.update({key[:256]: name[:256] for key, name in record.open_calls.items()})
        while len(self._open_calls) > MAX_OPEN_CALLS:
            del self._open_calls[next(iter(self._open_calls))]
        if record.is_repeated:
            entries = [entry for entry in dict.fromkeys(entries) if entry not in self._repeated]
            self._repeated.update(entries)
        self._append(file, entries)

    def _append(self, file: FileState, entries: list[TranscriptEntry]) -> None:
        new = []
        for entry in entries if file.is_main else demoted(entries):
            if file.known[entry.text, entry.call_id] > 0:
                file.known[entry.text, entry.call_id] -= 1
            else:
                new.append(entry)
        self._history = self._history.append(new)


def _with_calls(entries: list[TranscriptEntry], is_main: bool | None = None) -> Record:
    """Return the record for a client whose hook events contain the ID of the call."""
    calls = {entry.call_id: entry.call_id for entry in entries if entry.kind == EntryKind.CALL}
    return Record(entries, is_main, open_calls=calls)


# Claude Code

_CLAUDE_NOTICES: Final = frozenset({
    "auto_mode", "command_permissions", "date", "model", "prompt_snapshot", "remote_session_change",
})  # fmt: skip
"""The attachments that contain only the client's own fixed text."""

_CLAUDE_PROSE: Final = frozenset({"text", "thinking", "redacted_thinking"})
_CLAUDE_USER_ORIGINS: Final = frozenset({"human", "sdk"})


def _claude_code(line: _Json) -> Record:
    is_main = line["isSidechain"] is False if "isSidechain" in line else None
    match line.get("type"):
        case "user":
            return Record(_claude_user_message(line), is_main)
        case "assistant":
            blocks = _blocks(line["message"]["content"])
            return _with_calls([entry for block in blocks for entry in _claude_model_block(block)], is_main)
        case "attachment":
            return Record(_claude_attachment(line), is_main)
        case "system" if line.get("subtype") == "local_command":
            return Record([untrusted(line["content"])], is_main)
        case "api-request-shape":
            tools = line["shape"].get("tools") or ()
            declared = [declaration(tool["name"], tool.get("description"), tool.get("input_schema")) for tool in tools]
            return Record(declared, is_repeated=True)
    return Record()


def _blocks(content: Any) -> list[Any]:
    return [{"type": "text", "text": content}] if isinstance(content, str) else list(content)


def _claude_user_message(line: _Json) -> list[TranscriptEntry]:
    """Convert a message with the role `user`, which the client also gives to summaries, notifications and results."""
    blocks = _blocks(line["message"]["content"])
    origin = (line.get("origin") or {}).get("kind") or line.get("turnOrigin")
    is_generated = any(map(line.get, ("isMeta", "isCompactSummary", "isSidechain", "scheduledTaskId")))
    has_results = any(block["type"] == "tool_result" for block in blocks)
    return _claude_blocks(blocks, is_prompt=origin in _CLAUDE_USER_ORIGINS and not is_generated and not has_results)


def _claude_blocks(blocks: list[Any], *, is_prompt: bool) -> list[TranscriptEntry]:
    entries = []
    for block in blocks:
        if block["type"] == "tool_result":
            entries += content_entries(EntryKind.RESULT, block.get("content"), "", block["tool_use_id"])
        else:
            is_typed = is_prompt and not is_added_by_client(block.get("text", ""))
            entries += content_entries(EntryKind.USER if is_typed else EntryKind.RESULT, [block])
    return entries


def _claude_model_block(block: _Json) -> list[TranscriptEntry]:
    if block["type"] in _CLAUDE_PROSE:
        return []
    if block["type"].endswith("tool_use"):
        return [call_entry(block["name"], block["input"], block["id"])]
    return hosted_result(block["type"].removesuffix("_tool_result"), block.get("content"), block.get("tool_use_id", ""))


def _claude_attachment(line: _Json) -> list[TranscriptEntry]:
    attachment = line["attachment"]
    if attachment["type"] in _CLAUDE_NOTICES or attachment == {"type": "session_context", "context": {}}:
        return []
    if attachment["type"] == "queued_command" and (attachment.get("origin") or {}).get("kind") == "human":
        return _claude_blocks(_blocks(attachment["prompt"]), is_prompt=not attachment.get("isMeta"))
    if "rendered" not in line:
        return [untrusted(attachment)]
    return [entry for part in line["rendered"] for entry in content_entries(EntryKind.RESULT, part["content"])]


# Codex

_CODEX_NOTICES: Final = frozenset({"permissions.instructions", "environments.environment_context"})


def _codex(line: _Json) -> Record:
    payload = line["payload"]
    match line["type"]:
        case "session_meta":
            is_main = payload.get("thread_source") == "user" and not payload.get("parent_thread_id")
            is_fork = is_main and any(map(payload.get, ("forked_from_id", "history_base")))
            return Record([UNSEEN_START] if is_fork else [], is_main)
        case "compacted":
            return Record([untrusted(payload["message"])] if payload.get("message") else [])
        case "response_item" if payload["type"] == "message":
            return Record([] if payload["role"] == "assistant" else _codex_message(payload))
        case "response_item":
            return _with_calls(_codex_item(payload))
        case kind if kind.startswith("inter_agent"):
            return Record([untrusted(payload)])
    return Record()


def _codex_message(message: _Json) -> list[TranscriptEntry]:
    """Convert a message. Codex labels the source of each part, and an unlabeled part is not the user's."""
    labels = (message.get("internal_chat_message_metadata_passthrough") or {}).get("content_item_kinds") or []
    if len(labels) != len(message["content"]):
        labels = [""] * len(message["content"])
    entries = []
    for part, label in zip(message["content"], labels, strict=True):
        if label not in _CODEX_NOTICES:
            entries += content_entries(EntryKind.USER if label == "user.text" else EntryKind.RESULT, [part])
    return entries


def _codex_item(item: _Json) -> list[TranscriptEntry]:
    """Convert an item, with the tool names and arguments that Codex reports to hooks."""
    name = item.get("name")
    namespace = item.get("namespace") or ""
    if namespace.startswith("mcp__"):
        return responses_item(item, f"{namespace.removesuffix('__')}__{name}")
    if name == "apply_patch" and "input" in item:
        return [call_entry(name, {"command": item["input"]}, item["call_id"])]
    if name == "exec_command":
        try:
            arguments = {"command": json.loads(item["arguments"])["cmd"]}
        except (ValueError, LookupError, TypeError):
            arguments = item["arguments"]
        return [call_entry("Bash", arguments, item["call_id"])]
    return responses_item(item)


# Gemini CLI

_GEMINI_MCP_TOOL: Final = re.compile(r"(\S+) \((.+) MCP Server\)")
_GEMINI_GENERATED: Final = ("<", "System:")
"""The beginnings of the messages that the client sends in the user's role, such as its warning about a loop."""


def _gemini_cli(line: _Json) -> Record:
    if "sessionId" in line:
        return Record(is_main=line.get("kind") == "main")
    if "$set" in line or "$patch" in line:  # The client has rewritten earlier messages.
        rewritten = line.get("$set", {}).get("messages") or ()
        texts = [part for message in rewritten if message["type"] == "user" for part in _parts(message["content"])]
        updates = line.get("$patch", {}).get("updates") or ()
        results = [part for update in updates for part in _parts(update.get("content")) if "functionResponse" in part]
        return Record(_gemini_parts([*texts, *results]), is_repeated=True)
    if line.get("type") == "user":
        return _gemini_user_message(line)
    if line.get("type") == "gemini":
        return _gemini_model_message(line)
    return Record(_gemini_parts(part for part in _parts(line.get("content")) if "text" not in part), is_repeated=True)


def _parts(content: Any) -> list[Any]:
    parts = content if isinstance(content, list) else [content] if content else []
    return [{"text": part} if isinstance(part, str) else part for part in parts]


def _gemini_user_message(line: _Json) -> Record:
    """Convert a message. `displayContent` is what the user typed, if the client added files or expanded a command."""
    parts = _parts(line["content"])
    typed = (_parts(line.get("displayContent")) or parts or [{}])[0]
    prompt = typed.get("text", "")
    if prompt.lstrip().startswith(_GEMINI_GENERATED) or any("functionResponse" in part for part in parts):
        prompt = ""
    others = [part for part in parts if not prompt or part != typed]
    return Record(_gemini_parts(others), prompt=prompt, is_response=False, is_repeated=True)


def _gemini_model_message(line: _Json) -> Record:
    """Convert a message. A summary is followed by a reply that the client wrote, whose content is a list of parts."""
    entries = []
    open_calls = {}
    for call in line.get("toolCalls") or ():
        mcp = _GEMINI_MCP_TOOL.fullmatch(call.get("displayName", "")[:1024])
        tool = f"mcp__{mcp[2]}__{mcp[1]}" if mcp and call["name"].startswith("mcp_") else call["name"]
        entries += [call_entry(tool, call.get("args"), call["id"]), *_gemini_parts(_parts(call.get("result")))]
        if not call.get("result"):
            open_calls[call["id"]] = as_text(call["name"])
    return Record(entries, is_response=isinstance(line["content"], str), is_repeated=True, open_calls=open_calls)


def _gemini_parts(parts: Iterable[_Json]) -> list[TranscriptEntry]:
    entries = []
    for part in parts:
        if (result := part.get("functionResponse")) is not None:
            response = result.get("response") or {}
            output = response["output"] if response.keys() == {"output"} else response
            entries.append(TranscriptEntry(EntryKind.RESULT, as_text(output), "", result.get("id", "")))
            entries += _gemini_parts(result.get("parts") or ())
        else:
            entries.append(untrusted(part["text"]) if "text" in part else gap("content that is not text"))
    return entries


_PARSERS: Final[dict[str, Callable[[_Json], Record]]] = {
    "claude-code": _claude_code,
    "codex": _codex,
    "gemini-cli": _gemini_cli,
}
