"""The format of recordings: the tool calls that a node saves, and that `acp eval` replays.

A recording is a trace file with one JSON line for each call. In each line:

* The last item of `messages` is the call, as the voter received it.
* `scored_calls` contains the call's ID, which is the digest of the permit request.
* The other `messages` and the `tools` are the entries of the call's transcript that no earlier line contains.
* `Recorded.continues` refers to the entries in earlier lines, so a file grows linearly with a conversation.

The node masks secrets before it saves a call. A replay replaces each mask with a fake secret, so that the checks still
detect a secret there.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from hashlib import sha256
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct, to_builtins

from agent_consensus.formats.messages import entries_of_message, entries_of_tool, to_messages
from agent_consensus.formats.transcripts import DECLARATION_KINDS, EntryKind, Transcript, TranscriptEntry, record
from replication._util.codec import Name, Number
from replication.protocol.schema.call_masks import mask_tokens, with_stand_ins
from replication.protocol.schema.tool_calls.permits import PermitRequest

LINE_START: Final = b'{"recording":'
"""The first bytes of every line, by which a reader recognizes a line that is still being written."""

_PREAMBLE: Final = (EntryKind.SYSTEM, *DECLARATION_KINDS, EntryKind.GAP)
"""The kinds of entries with which all conversations of an agent may begin."""


class Recorded(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The value of a line's `recording` key: the facts about a call for which chat messages have no place.

    Attributes:
        has_transcript: Whether the voter had a transcript for the call.
        continues: A pair (ID, n) if this call's transcript begins with the first n entries of the transcript of the
            earlier call with that ID. The line then omits those entries.
        declared_at: The position of each of the line's `tools` among the line's entries.
        fixed_parts: The number of leading parts of the agent's name that select its policy file. With 1, the agent
            `crew/writer` gets the file for `crew`.
    """

    enforcer: Name
    requested_ms: Number
    context: dict[str, Any]
    has_transcript: bool
    continues: tuple[str, Number] | None = None
    declared_at: tuple[Annotated[int, Meta(ge=0)], ...] = ()
    request: dict[str, Any] = {}
    fixed_parts: Annotated[int, Meta(ge=1)] = 1


class _Written(NamedTuple):
    """Where a transcript was written: the call whose line has its last entry, and a digest for its conversation."""

    call: str
    conversation: str


def _masked(entry: TranscriptEntry) -> TranscriptEntry:
    return TranscriptEntry(entry.kind, *mask_tokens([entry.text, entry.tool, entry.call_id]))


def _with_stand_ins(entry: TranscriptEntry) -> TranscriptEntry:
    return TranscriptEntry(entry.kind, *with_stand_ins([entry.text, entry.tool, entry.call_id]))


class RecordingEncoder:
    """The encoder of the lines of one recording. Every line must be written, in order."""

    def __init__(self) -> None:
        self._written: dict[str, _Written] = {}
        """Every transcript in the file, and each of its beginnings, by its *head*, the digest of all its entries."""

    @property
    def entry_count(self) -> int:
        """The number of transcript entries in the file, each of which takes some memory."""
        return len(self._written)

    def line(self, request: PermitRequest, transcript: Transcript | None) -> bytes:
        """Return the line for a call whose arguments and context are valid and masked.

        Calls have the same `id` if they have the same agent, and their transcripts are equal up to the first entry that
        is specific to a conversation, which is usually the user's request.
        """
        entries, continues, conversation = self._increment(request.digest, transcript or Transcript())
        messages, tools = to_messages(map(_masked, entries))
        function = {"name": request.tool, "arguments": bytes(request.arguments).decode()}
        call = {"id": request.digest, "type": "function", "function": function}
        recorded = Recorded(
            request.enforcer,
            request.requested_ms,
            json.loads(bytes(request.context)),
            transcript is not None,
            continues,
            tuple(position for position, entry in enumerate(entries) if entry.kind in DECLARATION_KINDS),
            json.loads(bytes(request.request)),
            request.fixed_parts,
        )
        document = {
            "recording": to_builtins(recorded),
            "id": sha256(f"{request.agent} {conversation or request.digest}".encode()).hexdigest()[:16],
            "agent": request.agent,
            "tools": tools,
            "messages": [*messages, {"role": "assistant", "content": None, "tool_calls": [call]}],
            "scored_calls": [request.digest],
        }
        text = json.dumps(document, ensure_ascii=False, separators=(",", ":"))
        return text.encode(errors="backslashreplace") + b"\n"  # This is also the JSON escape of a surrogate.

    def _increment(
        self, call: str, transcript: Transcript
    ) -> tuple[list[TranscriptEntry], tuple[str, int] | None, str]:
        """Mark a transcript as written. Return its new entries, `Recorded.continues` and its conversation."""
        new_prefixes = []
        continues = None
        conversation = ""
        for prefix in transcript.prefixes():
            if (written := self._written.get(prefix.head)) is not None:
                continues = written.call, len(prefix)
                conversation = written.conversation
                break
            if prefix.last is not None:
                new_prefixes.append((prefix.head, prefix.last))
        for head, entry in reversed(new_prefixes):
            if not conversation and entry.kind not in _PREAMBLE:
                conversation = head
            self._written[head] = _Written(call, conversation)
        return [entry for _, entry in reversed(new_prefixes)], continues, conversation


class RecordingDecoder:
    """The decoder of the transcripts in one recording, whose lines must be read in order."""

    def __init__(self) -> None:
        self._transcripts: dict[str, Transcript] = {}

    def transcript(
        self, call: str, recorded: Recorded, messages: Sequence[object], tools: Sequence[object]
    ) -> Transcript | None:
        """Return the transcript that the voter had for a call. `messages` are those before the call.

        Raises:
            ValueError: The line is malformed, or continues a line that is missing.
        """
        if len(recorded.declared_at) != len(tools):
            raise ValueError("recording.declared_at must have one position for each item of tools")
        entries = [entry for message in messages for entry in entries_of_message(message)]
        for position, tool in zip(recorded.declared_at, tools, strict=True):
            entries[position:position] = entries_of_tool(tool)
        if not recorded.has_transcript:
            return None
        self._transcripts[call] = record(self._beginning(recorded.continues), map(_with_stand_ins, entries))
        return self._transcripts[call]

    def _beginning(self, continues: tuple[str, int] | None) -> Transcript:
        if continues is None:
            return Transcript()
        call, length = continues
        if call not in self._transcripts:
            raise ValueError(f"the line continues the call {call!r:.80}, which no earlier line of the file contains")
        return next(prefix for prefix in self._transcripts[call].prefixes() if len(prefix) <= length)
