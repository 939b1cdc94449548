"""Transcripts: the conversation that led to a tool call, as a hash chain.

A transcript is the enforcement point's claim. It protects against a misled model, not against a compromised agent
host. A permit request commits to the transcript's head, and the entries travel beside the request.

The *head* is the digest of the previous head and the last entry, so it identifies the whole conversation. A sender can
therefore name a beginning that the receiver already has, and send only the entries after it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from hashlib import sha256
from itertools import islice
from typing import Final

from msgspec import Struct, json

from agent_consensus.errors import REFUSAL

EMPTY_HEAD: Final = sha256(b"acp/transcript/v1").hexdigest()
"""The head of a transcript without entries."""

MAX_TRANSCRIPT_BYTES: Final = 6 * 2**20
"""The maximum `Transcript.weight`. That is more than a million tokens of text."""

ENTRY_OVERHEAD_BYTES: Final = 512
"""The memory that an entry takes in addition to its text. It limits a transcript to about 12,000 entries."""

MAX_CALL_DISTANCE: Final = 256
"""The number of entries before a result in which `record` looks for the result's call."""

_REFUSAL_SEARCH_CHARACTERS: Final = 1024


class EntryKind(StrEnum):
    """The author and the meaning of a transcript entry."""

    SYSTEM = "system"
    """Instructions that the operator or the developer wrote."""
    USER = "user"
    """A message that the user wrote. Text from a model or a tool never has this kind."""
    DECLARATION = "declaration"
    """A tool's declaration: a JSON object with the optional keys `description`, `parameters` and `annotations`."""
    MCP_DECLARATION = "mcp_declaration"
    """A declaration that an MCP server wrote. It is untrusted text, unless the policy file pins its digest.

    Its keys are sorted. The MCP proxy adds the key `other`, with all remaining fields that the server declared.
    """
    CALL = "call"
    """An earlier tool call, with its arguments as JSON."""
    RESULT = "result"
    """A tool's result, or any other content that neither the user nor the operator wrote.

    An error or a refusal has no tool and no call ID, so that the tool's `trusted` label does not apply to it.
    """
    GAP = "gap"
    """Content that the model saw and the transcript lacks, such as an image. The text describes the content."""


DECLARATION_KINDS: Final = (EntryKind.DECLARATION, EntryKind.MCP_DECLARATION)


class TranscriptEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One event in the conversation that led to a tool call. The agent's own prose is not recorded.

    Attributes:
        kind: One of "system", "user", "declaration", "mcp_declaration", "call", "result" and "gap".
        text: The message, the result, or the JSON of a declaration or of a call's arguments.
        tool: The tool of a declaration, a call or a result, or an empty string if it is unknown.
        call_id: The ID that pairs a result with its call, or an empty string.
    """

    kind: EntryKind
    text: str
    tool: str = ""
    call_id: str = ""


def declaration_digest(entry: TranscriptEntry) -> str:
    """Return the digest by which a policy file pins a tool's declaration. It covers the name and the exact text."""
    return "sha256:" + sha256(json.encode((entry.tool, entry.text))).hexdigest()


class Transcript:
    """An immutable sequence of `TranscriptEntry` values, oldest first.

    A longer transcript shares its beginning with the shorter one, so the cost of `extend` depends only on the new
    entries. Two transcripts are equal if they have the same head.

    Attributes:
        head: The SHA-256 digest, in hex, that commits to all entries and their order.
        size: The total size of the encoded entries, in bytes.
        is_truncated: Whether the model saw content that the transcript lacks.
        parent: The transcript without its last entry, or None if the transcript is empty.
        last: The last entry, or None if the transcript is empty.
    """

    __slots__ = ("__weakref__", "_length", "head", "is_truncated", "last", "parent", "size")

    def __init__(self) -> None:
        """Create an empty transcript."""
        self.head = EMPTY_HEAD
        self.size = 0
        self.is_truncated = False
        self.parent: Transcript | None = None
        self.last: TranscriptEntry | None = None
        self._length = 0

    @property
    def weight(self) -> int:
        """The number of bytes that the transcript counts against limits: its size, and an overhead for each entry."""
        return self.size + self._length * ENTRY_OVERHEAD_BYTES

    def extend(self, entries: Iterable[TranscriptEntry]) -> Transcript:
        """Return this transcript followed by `entries`.

        Raises:
            UnicodeEncodeError: An entry contains an unpaired surrogate.
        """
        transcript = self
        for entry in entries:
            encoded = json.encode(entry)
            longer = Transcript()
            longer.head = sha256(transcript.head.encode() + encoded).hexdigest()
            longer.size = transcript.size + len(encoded)
            longer.is_truncated = transcript.is_truncated or entry.kind == EntryKind.GAP
            longer.parent = transcript
            longer.last = entry
            longer._length = transcript._length + 1
            transcript = longer
        return transcript

    def prefixes(self) -> Iterator[Transcript]:
        """Yield this transcript and each shorter beginning of it, ending with the empty transcript."""
        transcript: Transcript | None = self
        while transcript is not None:
            yield transcript
            transcript = transcript.parent

    def longest_prefix(self, is_known: Callable[[str], bool]) -> Transcript:
        """Return the longest beginning whose head satisfies `is_known`, or else the empty transcript."""
        prefix = self
        while prefix.parent is not None and not is_known(prefix.head):
            prefix = prefix.parent
        return prefix

    def since(self, length: int) -> list[TranscriptEntry]:
        """Return the entries after the first `length`, oldest first."""
        entries = []
        prefix: Transcript | None = self
        while prefix is not None and prefix.last is not None and prefix._length > length:
            entries.append(prefix.last)
            prefix = prefix.parent
        return entries[::-1]

    def __iter__(self) -> Iterator[TranscriptEntry]:
        return iter(self.since(0))

    def __len__(self) -> int:
        return self._length

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Transcript) and other.head == self.head

    def __hash__(self) -> int:
        return hash(self.head)

    def __reduce__(self) -> tuple[Callable[..., Transcript], tuple[list[TranscriptEntry]]]:
        return _from_entries, (self.since(0),)  # By default, `pickle` and `copy` would recurse once per entry.

    def __repr__(self) -> str:
        return f"<Transcript of {self._length} entries, head {self.head[:12]}>"


def _from_entries(entries: list[TranscriptEntry]) -> Transcript:
    return Transcript().extend(entries)


OVERSIZE: Final = TranscriptEntry(EntryKind.GAP, "the rest of the conversation, which exceeds the size limit")
"""The last entry of a transcript that reached `MAX_TRANSCRIPT_BYTES`."""

FORGOTTEN: Final = Transcript().extend([TranscriptEntry(EntryKind.GAP, "the conversation behind an approved call")])
"""What voters get with the use of an approval if the sidecar no longer has the transcript that they first judged."""

_MAX_RECORDED_BYTES: Final = MAX_TRANSCRIPT_BYTES - 256 * 2**10
"""The weight at which a transcript is full. The remaining room is for later declarations and `OVERSIZE`."""


def record(transcript: Transcript, entries: Iterable[TranscriptEntry]) -> Transcript:
    """Return a transcript followed by `entries`, in a form that every voter accepts.

    Unpaired surrogates are replaced, and a result without a tool gets the tool of its call. A refusal can quote an
    attacker's value, so it becomes the result of no tool. A transcript that would exceed
    `MAX_TRANSCRIPT_BYTES` ends with `OVERSIZE`, and then takes only declarations.
    """
    remaining = iter(entries)
    for entry in remaining:
        if transcript.last == OVERSIZE:
            return _with_declarations(transcript, [entry, *remaining])
        tool = entry.tool or _tool_of_call(transcript, entry)
        call_id = entry.call_id
        if entry.kind == EntryKind.RESULT and REFUSAL.search(entry.text, 0, _REFUSAL_SEARCH_CHARACTERS):
            tool = call_id = ""
        try:
            longer = transcript.extend([TranscriptEntry(entry.kind, entry.text, tool, call_id)])
        except UnicodeEncodeError:
            texts = map(without_surrogates, (entry.text, tool, call_id))
            longer = transcript.extend([TranscriptEntry(entry.kind, *texts)])
        if longer.weight > _MAX_RECORDED_BYTES:
            return _with_declarations(transcript.extend([OVERSIZE]), [entry, *remaining])
        transcript = longer
    return transcript


def limited(transcript: Transcript) -> Transcript:
    """Return a transcript unchanged if voters accept its size, or else its beginning followed by `OVERSIZE`."""
    if transcript.weight <= MAX_TRANSCRIPT_BYTES:
        return transcript
    beginning = next(prefix for prefix in transcript.prefixes() if prefix.weight <= _MAX_RECORDED_BYTES)
    return _with_declarations(beginning.extend([OVERSIZE]), transcript.since(len(beginning)))


def _with_declarations(full: Transcript, omitted: list[TranscriptEntry]) -> Transcript:
    """Return a full transcript with the new declarations among the omitted entries before its `OVERSIZE`.

    A server could otherwise fill the transcript, and then redefine a tool unseen. If the declarations do not fit, only
    `OVERSIZE` remains from then on, so that no pin matches.
    """
    declarations = [
        TranscriptEntry(entry.kind, without_surrogates(entry.text), without_surrogates(entry.tool))
        for entry in dict.fromkeys(omitted)
        if entry.kind in DECLARATION_KINDS
    ]
    if not (declarations and full.parent):
        return full
    known = set(full)
    longer = full.parent.extend([*(entry for entry in declarations if entry not in known), OVERSIZE])
    return longer if longer.weight <= MAX_TRANSCRIPT_BYTES else Transcript().extend([OVERSIZE])


def _tool_of_call(transcript: Transcript, entry: TranscriptEntry) -> str:
    if entry.call_id and entry.kind != EntryKind.CALL:
        for prefix in islice(transcript.prefixes(), MAX_CALL_DISTANCE):
            if (earlier := prefix.last) and earlier.call_id == entry.call_id and earlier.kind == EntryKind.CALL:
                return earlier.tool
    return ""


def without_surrogates(text: str) -> str:
    """Return a text with U+FFFD in place of each unpaired surrogate, such as half an emoji."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
