"""Transcripts: the conversation that led to a tool call, as a hash chain.

A transcript is the enforcement point's claim. It protects against a misled model, not against a compromised agent
host. A permit request commits to the transcript's head, and the entries travel beside the request.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import StrEnum
from hashlib import sha256
from typing import Final

from msgspec import Struct, json

EMPTY_HEAD: Final = sha256(b"acp/transcript/v1").hexdigest()
"""The head of a transcript without entries."""


class EntryKind(StrEnum):
    """The author and the meaning of a transcript entry."""

    SYSTEM = "system"
    """Instructions that the operator or the developer wrote."""
    USER = "user"
    """A message that the user wrote. Text from a model or a tool never has this kind."""
    DECLARATION = "declaration"
    """A tool's declaration: a JSON object with the optional keys `description`, `parameters` and `annotations`."""
    CALL = "call"
    """An earlier tool call, with its arguments as JSON."""
    RESULT = "result"
    """A tool's result, or any other content that neither the user nor the operator wrote. It is untrusted."""
    GAP = "gap"
    """Content that the model saw and the transcript lacks, such as an image. The text describes the content."""


class TranscriptEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One event in the conversation that led to a tool call. The agent's own prose is not recorded.

    Attributes:
        kind: One of "system", "user", "declaration", "call", "result" and "gap".
        text: The message, the result, or the JSON of a declaration or of a call's arguments.
        tool: The tool of a declaration, a call or a result, or an empty string if it is unknown.
        call_id: The ID that pairs a result with its call, or an empty string.
    """

    kind: EntryKind
    text: str
    tool: str = ""
    call_id: str = ""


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

    def since(self, length: int) -> list[TranscriptEntry]:
        """Return the entries after the first `length`, oldest first."""
        entries = []
        for prefix in self.prefixes():
            if prefix.last is None or len(prefix) <= length:
                break
            entries.append(prefix.last)
        return entries[::-1]

    def __iter__(self) -> Iterator[TranscriptEntry]:
        return iter(self.since(0))

    def __len__(self) -> int:
        return self._length

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Transcript) and other.head == self.head

    def __hash__(self) -> int:
        return hash(self.head)

    def __repr__(self) -> str:
        return f"<Transcript of {self._length} entries, head {self.head[:12]}>"
