"""Passes transcripts from a node to its policy worker, so that each entry crosses the pipe once.

A transcript is the conversation that led to a tool call, and its *head* is the hash of all its entries. An agent's next
call usually extends an earlier transcript, so the node sends only that transcript's head and the new entries.

The worker's copy mirrors the node's memory: when the node releases a transcript, the worker releases it too. The quotas
of the node's cache therefore also bound the worker.

Both classes are hooks for msgspec. Use one pair per worker process, and decode each encoded value once, in order.
"""

from __future__ import annotations

from weakref import KeyedRef

from msgspec import Struct, convert

from agent_consensus.formats.transcripts import EMPTY_HEAD, Transcript, TranscriptEntry


class _Update(Struct, array_like=True):
    """The `entries` to append to the transcript whose head is `base`, and the heads that the worker can forget."""

    base: str
    entries: list[TranscriptEntry]
    released: list[str]


class TranscriptSender:
    """The node's end of the pipe."""

    def __init__(self) -> None:
        self._sent: dict[str, KeyedRef[str, Transcript]] = {}
        """A weak reference to each transcript that the worker has, by head, which reports when the node frees it."""
        self._released: list[str] = []

    def encode(self, transcript: object) -> _Update:
        """Return what the worker lacks of a transcript. This is an `enc_hook`."""
        if not isinstance(transcript, Transcript):
            raise NotImplementedError(f"cannot encode {type(transcript).__name__}")
        released = [self._released.pop() for _ in range(len(self._released))]  # The garbage collector may append.
        for head in released:
            del self._sent[head]
        entries = []
        base = transcript
        while base.head not in self._sent and base.parent is not None and base.last is not None:
            self._sent[base.head] = KeyedRef(base, self._on_release, base.head)
            entries.append(base.last)
            base = base.parent
        return _Update(base.head, entries[::-1], released)

    def _on_release(self, reference: KeyedRef[str, Transcript]) -> None:
        self._released.append(reference.key)


class TranscriptReceiver:
    """The worker's end of the pipe."""

    def __init__(self) -> None:
        self._transcripts = {EMPTY_HEAD: Transcript()}

    def decode(self, _: type, value: object) -> Transcript:
        """Return the transcript that `TranscriptSender.encode` described. This is a `dec_hook`."""
        update = convert(value, _Update)
        for head in update.released:
            del self._transcripts[head]
        transcript = self._transcripts[update.base]
        for entry in update.entries:
            transcript = transcript.extend((entry,))
            self._transcripts[transcript.head] = transcript
        return transcript
