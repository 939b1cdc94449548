"""Receives the transcripts that travel beside the permit requests of one stream.

A transcript is the conversation that led to a tool call. A request contains only the transcript's *head*, which is the
digest of all its entries, and the entries follow in an *upload*. The node usually has the earlier entries from the
previous call, so an upload names the head of those, its *base*, and carries only the new ones. The node computes each
head itself, so a request cannot end up with a different transcript than the one that it names.

Each *account*, which is an agent together with its sub-agents, can have one unfinished upload on a stream. If the node
lacks the base, it asks once for another upload. A request whose transcript is not complete by its deadline is evaluated
without one. `enforcer.permits.uploads` is the other side.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, Generic, TypeVar

from msgspec import MsgspecError, json

from agent_consensus.formats.transcripts import MAX_TRANSCRIPT_BYTES, Transcript, TranscriptEntry
from replication.protocol.schema.tool_calls.permits import PermitRequest
from replication.protocol.schema.tool_calls.transcript_cache import TranscriptCache, TranscriptQuotaError
from replication.v1.permit_pb2 import TranscriptPart

Key = TypeVar("Key")

_UPLOAD_OVERHEAD_BYTES: Final = 1024

_decode_entries: Final = json.Decoder(TranscriptEntry).decode_lines


class UploadEnding(Enum):
    """The way in which an upload ended. `TranscriptIntake.receive` returns it, and `settle` acts on it."""

    FINISHED = auto()
    """The upload is complete, invalid or over a quota. Another upload would not help."""
    LACKS_BASE = auto()
    """The upload continues a transcript that the node does not have."""


@dataclass(slots=True)
class _PartialTranscript:
    """What an unfinished upload has delivered so far: its complete entries, and the beginning of the next entry."""

    request: str
    transcript: Transcript
    pending: bytearray = field(default_factory=bytearray)
    reserved_bytes: int = 0


@dataclass(slots=True)
class _TranscriptWait(Generic[Key]):
    """A request's wait for its transcript. `has_asked` is set once the node has asked for a second upload."""

    key: Key
    request: PermitRequest
    deadline: asyncio.TimerHandle
    has_asked: bool = False


class TranscriptIntake(Generic[Key]):
    """The unfinished uploads of one stream, and the requests that wait for them.

    `PermitService` creates one intake for each stream, and closes it with the stream. For each message on the stream,
    the node takes these steps:

    1. It passes each uploaded part to `receive`.
    2. It looks up each request's transcript with `find`. If that is missing, it calls `wait` with a key of its choice.
    3. It calls `settle` for each upload that has ended, which resumes the waiting request or asks for another upload.

    Args:
        cache: The transcripts of the stream's enforcement point.
        on_ready: A function that receives the key of a waiting request, and its transcript or None.

    Attributes:
        missing: The digests of the requests whose transcripts the next response must ask for.
    """

    def __init__(self, cache: TranscriptCache, on_ready: Callable[[Key, Transcript | None], None]) -> None:
        self.missing: list[str] = []
        self._cache = cache
        self._on_ready = on_ready
        self._uploads: dict[str, _PartialTranscript] = {}
        """The unfinished upload of each account."""
        self._waits: dict[str, _TranscriptWait[Key]] = {}
        cache.upload_cancelers[self] = self._cancel_uploads

    def find(self, request: PermitRequest) -> Transcript | None:
        """Return the transcript of a request, or None if the request has none or the node lacks it."""
        return self._cache.get(request.account, request.head, time.monotonic()) if request.transcript else None

    def wait(self, key: Key, request: PermitRequest, seconds: float) -> None:
        """Call `on_ready` when the request's upload has ended, or after `seconds`."""
        if request.digest in self._waits:  # A repeated request has no upload of its own.
            self._on_ready(key, None)
        else:
            deadline = asyncio.get_running_loop().call_later(seconds, self._finish, request.digest)
            self._waits[request.digest] = _TranscriptWait(key, request, deadline)

    def cancel(self, key: Key, request: PermitRequest) -> bool:
        """Stop a wait without calling `on_ready`, and return whether the request was waiting."""
        if request.digest not in self._waits or self._waits[request.digest].key is not key:
            return False
        self._waits.pop(request.digest).deadline.cancel()
        return True

    def receive(self, part: TranscriptPart) -> UploadEnding | None:
        """Add a part to its upload. If that ends the upload, return the value to pass to `settle`."""
        now = time.monotonic()
        if part.base:
            self.abandon(part.account)
            if (base := self._cache.get(part.account, part.base, now)) is None:
                return UploadEnding.LACKS_BASE
            self._uploads[part.account] = _PartialTranscript(part.request, base)
        upload = self._uploads.get(part.account)
        if upload is None or upload.request != part.request:
            return None  # An earlier part ended the upload.
        try:
            self._append(upload, part, now)
        except (TranscriptQuotaError, MsgspecError, UnicodeError):
            return self.abandon(part.account)
        return self.abandon(part.account) if part.is_last else None

    def abandon(self, account: str) -> UploadEnding:
        """End an account's upload. Its complete entries stay in the cache."""
        upload = self._uploads.pop(account, None)
        if upload is not None and upload.reserved_bytes:
            self._cache.release(account, upload.reserved_bytes)
        return UploadEnding.FINISHED

    def settle(self, digest: str, ending: UploadEnding) -> None:
        """Continue the request whose upload has ended, if that request is waiting."""
        if (wait := self._waits.get(digest)) is None:
            return
        if ending is UploadEnding.LACKS_BASE and not wait.has_asked:
            wait.has_asked = True
            self.missing.append(digest)
        else:
            self._finish(digest)

    def close(self) -> None:
        """Free the unfinished uploads. The caller must cancel the waits."""
        self._cache.upload_cancelers.pop(self, None)
        for account in list(self._uploads):
            self.abandon(account)

    def _cancel_uploads(self) -> None:
        for account, upload in list(self._uploads.items()):
            # Defer `settle`, because the cache calls this method while it adds another enforcement point's upload.
            asyncio.get_running_loop().call_soon(self.settle, upload.request, self.abandon(account))

    def _append(self, upload: _PartialTranscript, part: TranscriptPart, now: float) -> None:
        """Cache the entries that a part completes, and charge the account for what must wait for the next part."""
        account, data = part.account, part.entries
        if upload.transcript.weight + len(upload.pending) + len(data) > MAX_TRANSCRIPT_BYTES:
            raise TranscriptQuotaError(f"a transcript must have at most {MAX_TRANSCRIPT_BYTES} bytes")
        lines, newline, rest = data.rpartition(b"\n")
        if newline:
            upload.pending += lines
            longer = upload.transcript.extend(_decode_entries(upload.pending))
            upload.transcript = self._cache.keep(account, longer, now)
            upload.pending = bytearray()
        upload.pending += rest
        growth = 0 if part.is_last else _UPLOAD_OVERHEAD_BYTES + len(upload.pending) - upload.reserved_bytes
        if growth > 0:
            self._cache.reserve(account, growth, now)
        elif growth < 0:
            self._cache.release(account, -growth)
        upload.reserved_bytes += growth

    def _finish(self, digest: str) -> None:
        wait = self._waits.pop(digest)
        wait.deadline.cancel()
        self._on_ready(wait.key, self.find(wait.request))
