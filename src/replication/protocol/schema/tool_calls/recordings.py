"""The format of recordings: the tool calls that a node saves, and that `acp eval` replays.

A recording is a trace file with one JSON line for each call. In each line:

* The last item of `messages` is the call.
* `scored_calls` contains the call's ID, which is the digest of the permit request.
* The other `messages` and the `tools` are the entries of the call's transcript that no earlier line contains.
* `Recorded.continues` refers to the entries in earlier lines, so a file grows linearly with a conversation.

The node masks credentials before it saves a call (see `recorded_credentials`). A replay replaces each mask with a
*stand-in*, an invented secret, so that the checks still detect a token, and still find the origin of a password.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import islice
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct, to_builtins

from agent_consensus.formats.messages import entries_of_message, entries_of_tool, to_messages
from agent_consensus.formats.transcripts import DECLARATION_KINDS, EntryKind, Transcript, TranscriptEntry, record
from replication._util.codec import Name, Number
from replication.protocol.schema.call_masks import keyed_digest, with_stand_ins
from replication.protocol.schema.tool_calls.permits import PermitRequest
from replication.protocol.schema.tool_calls.recorded_credentials import credentials_in, masked_entry, spellings_in

LINE_START: Final = b'{"recording":'
"""The first bytes of every line, by which a reader recognizes a line that is still being written."""

MAX_REMEMBERED: Final = 256
"""The number of a conversation's credentials that are masked in prose too. Those of the latest calls come first."""

MAX_REWRITES: Final = 32
"""How often one conversation is written again for a credential in an earlier line, which keeps a file's size linear."""

ENTRY_BYTES: Final = 200
"""The memory that an encoder takes for each transcript entry."""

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
    """How a transcript was written.

    Attributes:
        call: The call whose line has its last entry.
        conversation: The head of its beginning, up to the first entry that is specific to a conversation.
        known: The credentials that have masks throughout it.
        rewrites: How often entries of it were written again.
    """

    call: str = ""
    conversation: str = ""
    known: tuple[str, ...] = ()
    rewrites: int = 0


def _with_stand_ins(entry: TranscriptEntry) -> TranscriptEntry:
    return TranscriptEntry(entry.kind, *with_stand_ins([entry.text, entry.tool, entry.call_id]))


class RecordingEncoder:
    """The encoder of the lines of one recording. Every line must be written, in order.

    Args:
        salt: The random salt of this recording's masks, which must never be stored.
        id_key: The secret key of the lines' `id`, for a call that brings none. It is the same for the next recording.

    Attributes:
        memory_bytes: An estimate of the memory that the encoder takes.
    """

    def __init__(self, salt: str, id_key: str) -> None:
        self._salt, self._id_key = salt, id_key
        self.memory_bytes = 0
        self._written: dict[str, _Written] = {}
        """Every transcript in the file, and each of its beginnings, by its *head*, the digest of all its entries."""

    def line(self, request: PermitRequest, transcript: Transcript | None) -> bytes:
        """Return the line for a call that has passed `unmask_request`.

        Calls have the same `id` if they have the same agent, and their transcripts are equal up to the first entry that
        is specific to a conversation, which is usually the user's request. That entry can have a password, so the
        digest has a key.
        """
        fields = [TranscriptEntry(EntryKind.CALL, bytes(raw).decode()) for raw in request.restored.values()]
        entries, continues, written = self._increment(request.digest, fields, transcript or Transcript())
        arguments, context, reported = (masked_entry(field, self._salt, written.known).text for field in fields)
        messages, tools = to_messages(masked_entry(entry, self._salt, written.known) for entry in entries)
        function = {"name": request.tool, "arguments": arguments}
        call = {"id": request.digest, "type": "function", "function": function}
        recorded = Recorded(
            request.enforcer,
            request.requested_ms,
            json.loads(context),
            transcript is not None,
            continues,
            tuple(position for position, entry in enumerate(entries) if entry.kind in DECLARATION_KINDS),
            json.loads(reported),
            request.fixed_parts,
        )
        run = f"recording {request.agent} {written.conversation or request.digest}"
        document = {
            "recording": to_builtins(recorded),
            "id": keyed_digest(request.keys.totals or self._id_key, run)[:16],
            "agent": request.agent,
            "tools": tools,
            "messages": [*messages, {"role": "assistant", "content": None, "tool_calls": [call]}],
            "scored_calls": [request.digest],
        }
        text = json.dumps(document, ensure_ascii=False, separators=(",", ":"))
        return text.encode(errors="backslashreplace") + b"\n"  # This is also the JSON escape of a surrogate.

    def _increment(
        self, call: str, fields: Sequence[TranscriptEntry], transcript: Transcript
    ) -> tuple[list[TranscriptEntry], tuple[str, int] | None, _Written]:
        """Mark a transcript as written. Return the entries to write, `Recorded.continues`, and how to write them."""
        kept = transcript.longest_prefix(self._written.__contains__)
        _, _, earlier, rewrites = self._written.get(kept.head, _Written())
        latest = [*fields, *reversed(transcript.since(len(kept)))]
        passed = credentials_in(entry for entry in latest if entry.kind is EntryKind.CALL)
        mentioned = credentials_in(entry for entry in latest if entry.kind is not EntryKind.CALL)
        known = tuple(dict.fromkeys([*passed, *earlier, *mentioned]))[:MAX_REMEMBERED]
        learned = set(known).difference(earlier)

        # An earlier line can state a credential in prose. The entries from there on need its mask too.
        if learned and rewrites < MAX_REWRITES:
            stating = (item for item in kept.prefixes() if item.last and spellings_in(item.last.text, learned))
            if first := min(stating, key=len, default=None):
                kept, rewrites = first.parent or Transcript(), rewrites + 1
        continues = (self._written[kept.head].call, len(kept)) if kept else None
        conversation = self._written.get(kept.head, _Written()).conversation

        entries = transcript.since(len(kept))
        heads = [prefix.head for prefix in islice(transcript.prefixes(), len(entries))]
        for head, entry in zip(reversed(heads), entries, strict=True):
            if not conversation and entry.kind not in _PREAMBLE:
                conversation = head
            self._written[head] = _Written(call, conversation, known, rewrites)
        self.memory_bytes += ENTRY_BYTES * (len(entries) + len(learned)) + 8 * len(known) + sum(map(len, learned))
        return entries, continues, _Written(call, conversation, known, rewrites)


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
