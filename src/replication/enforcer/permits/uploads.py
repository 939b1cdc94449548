"""Decides which transcript entries an enforcer sends to one voter, and in which order. This module does no I/O.

Voters judge a call by its transcript, the conversation that led to it, which can have megabytes. A permit request has
only the transcript's *head*, a digest of all its entries, and voters cache the entries themselves.

Each permit request is followed by an upload of the entries that the voter has not been sent yet, so the usual call
needs no extra round trip. Uploads start only after the voter has declared that it reads transcripts. A voter that has
lost a transcript can ask for it again, once per request and within a rate limit. Nothing else that a voter does, such
as closing the stream, causes an entry to be sent twice. `node.tool_calls.transcript_intake` is the other side.

An upload is split into *parts* that fit into a message. Each *account*, which is an agent together with the sub-agents
that it names, has its own queue of uploads, and the queues take turns.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from msgspec import json

from agent_consensus.formats.transcripts import Transcript
from replication._util.bounded import remember
from replication._util.ratelimit import RateLimiter
from replication.protocol.schema.fields import MAX_ITEMS
from replication.protocol.schema.tool_calls.permits import PermitRequest
from replication.v1.permit_pb2 import TranscriptPart

MAX_PARTS_BYTES: Final = 64 * 1024
"""The size of the parts in one message. Other agents' requests travel between such messages."""

PART_OVERHEAD_BYTES: Final = 512
"""An upper bound on the size of a part without its entries, apart from the name of its account."""

OFFER_SECONDS: Final = 10.0
"""The time after a request within which its upload can start."""

UPLOAD_SECONDS: Final = 60.0
"""The time after which an account's uploads are given up if the voter has read none of their parts."""

MAX_SENT_HEADS: Final = 16_384
"""The number of heads that are remembered as sent."""

ACCOUNT_RESEND_BYTES: Final = 2 * 2**20
"""The rate limit, in bytes per second, for resending one account's transcripts to a voter."""

VOTER_RESEND_BYTES: Final = 8 * 2**20
"""The rate limit, in bytes per second, for resending the transcripts of all accounts to a voter."""

RESEND_BURST_SECONDS: Final = 32
"""The burst size of both rate limits, in seconds at the full rate. It lets a restarted voter refill its cache."""

_encode: Final = json.Encoder().encode


@dataclass(slots=True)
class _Offer:
    """The transcript of a recent request. The reference is weak, so a stalled voter keeps no transcript in memory.

    Attributes:
        resends_before: The value of `Uploads._resends` when the first upload for this request started, or None until
            then. If that upload fails, only what was resent later is known to be in the voter's cache.
        is_asked: Whether the voter has asked for a second upload.
    """

    request: str
    account: str
    transcript: weakref.ref[Transcript]
    expires: float
    is_queued: bool = False
    resends_before: int | None = None
    is_asked: bool = False


@dataclass(slots=True)
class _Upload:
    """An upload in progress.

    `base` is the head of the entries that the voter already has, which the upload continues. Only the first part
    carries it, so it is empty afterward. `line` is the unsent rest of the current entry, and `lines` has the others.
    """

    request: str
    base: str
    lines: Iterator[bytes]
    line: memoryview


@dataclass(slots=True)
class _Queue:
    """The uploads of one account. They are sent in order, because one can continue another."""

    served_at: float
    offers: deque[_Offer] = field(default_factory=deque)
    current: _Upload | None = None


class Uploads:
    """The transcripts that an enforcer has sent, and has yet to send, to one voter.

    Each voter's stream has one. The stream calls `offer` for each request with a transcript, and fills its messages
    from `take` while `has_parts` is true. It passes on the voter's notices with `set_wanted` and `resend`.

    The caller supplies `now`, a monotonic time in seconds.
    """

    def __init__(self) -> None:
        self._is_wanted = False
        self._offers = OrderedDict[str, _Offer]()
        self._queues = OrderedDict[str, _Queue]()
        self._sent = OrderedDict[tuple[str, str], int]()
        """For each (account, head) that was sent, the value of `_resends` at its latest resend, or 0 without one."""
        self._resends = 0
        """The number of resends so far, which serves as a clock that orders them."""
        self._account_bytes = RateLimiter(ACCOUNT_RESEND_BYTES, ACCOUNT_RESEND_BYTES * RESEND_BURST_SECONDS, 1)
        self._voter_bytes = RateLimiter(VOTER_RESEND_BYTES, VOTER_RESEND_BYTES * RESEND_BURST_SECONDS, 1)

    @property
    def has_parts(self) -> bool:
        """Whether `take` may have something to send."""
        return bool(self._queues)

    def is_due(self, digest: str) -> bool:
        """Return whether the upload for a request is queued, and has not started."""
        offer = self._offers.get(digest)
        return offer is not None and offer.is_queued and offer.account in self._queues

    def offer(self, request: PermitRequest, transcript: Transcript, now: float) -> None:
        """Make a request's transcript available to the voter, for as long as the caller keeps it in memory."""
        self._expire(now)
        offer = _Offer(request.digest, request.account, weakref.ref(transcript), now + OFFER_SECONDS)
        self._offers[offer.request] = offer
        if self._is_wanted:
            self._enqueue(offer, now)

    def set_wanted(self, is_wanted: bool, now: float) -> None:
        """Record whether the voter reads transcripts."""
        if is_wanted and not self._is_wanted:
            for offer in self._offers.values():
                if offer.resends_before is None:
                    self._enqueue(offer, now)
        self._is_wanted = is_wanted

    def resend(self, digest: str, now: float) -> None:
        """Queue a second upload for a request, unless the request is unknown or the voter has asked before."""
        offer = self._offers.get(digest)
        if offer is not None and offer.resends_before is not None and not offer.is_asked:
            offer.is_asked = True
            self._enqueue(offer, now)

    def successor(self) -> Uploads:
        """Return the uploads of a second stream to the same voter, which does not send the same entries again."""
        uploads = Uploads()
        uploads._is_wanted = self._is_wanted
        uploads._sent = self._sent.copy()
        uploads._resends = self._resends
        uploads._account_bytes = self._account_bytes
        uploads._voter_bytes = self._voter_bytes
        return uploads

    def reset(self) -> None:
        """Forget the requests of a stream that has ended. The voter keeps its cache, unless it has restarted."""
        self._is_wanted = False
        self._offers.clear()
        self._queues.clear()

    def take(self, room: int, now: float) -> list[TranscriptPart]:
        """Return the parts for the next message, with at most `room` bytes. Accounts take turns."""
        room = min(room, MAX_PARTS_BYTES)
        parts: list[TranscriptPart] = []
        while self._queues and len(parts) < MAX_ITEMS:
            account, queue = next(iter(self._queues.items()))
            if (room := room - PART_OVERHEAD_BYTES - 4 * len(account)) <= 0:
                break
            while queue.current is None and queue.offers:
                queue.current = self._start(queue.offers.popleft(), now)
            if queue.current is not None:
                parts.append(_next_part(queue.current, account, room))
                room -= len(parts[-1].entries)
                queue.current = None if parts[-1].is_last else queue.current
            queue.served_at = now
            self._queues.move_to_end(account)
            if queue.current is None and not queue.offers:
                del self._queues[account]
        return parts

    def _enqueue(self, offer: _Offer, now: float) -> None:
        if not offer.is_queued:
            offer.is_queued = True
            if offer.account not in self._queues:
                self._queues[offer.account] = _Queue(now)
            offers = self._queues[offer.account].offers
            while offers and offers[0].expires < now:
                offers.popleft()
            offers.append(offer)

    def _expire(self, now: float) -> None:
        while self._offers and next(iter(self._offers.values())).expires < now:
            self._offers.popitem(last=False)
        while self._queues and next(iter(self._queues.values())).served_at < now - UPLOAD_SECONDS:
            self._queues.popitem(last=False)

    def _start(self, offer: _Offer, now: float) -> _Upload | None:
        """Start to upload the transcript entries that the voter lacks, or return None if the offer has lapsed."""
        offer.is_queued = False
        transcript = offer.transcript()
        if transcript is None or offer.expires < now:
            return None
        # After a failed upload, only the heads that were resent since then are known to be there.
        oldest = 0 if offer.resends_before is None else offer.resends_before + 1
        base = transcript.longest_prefix(lambda head: self._sent.get((offer.account, head), -1) >= oldest)
        key = offer.account, transcript.head
        if offer.resends_before is None:
            offer.resends_before = self._resends
            self._sent.setdefault(key, 0)
        elif self._may_resend(offer.account, transcript.weight - base.weight, now):
            self._resends += 1
            self._sent[key] = self._resends
        else:  # An empty upload ends the voter's wait.
            return _Upload(offer.request, transcript.head, iter(()), memoryview(b""))
        remember(self._sent, key, self._sent.pop(key), MAX_SENT_HEADS)  # The head becomes the newest.
        lines = (_encode(entry) + b"\n" for entry in transcript.since(len(base)))
        return _Upload(offer.request, base.head, lines, memoryview(next(lines, b"")))

    def _may_resend(self, account: str, size: int, now: float) -> bool:
        return self._account_bytes.try_acquire(account, now, size) and self._voter_bytes.try_acquire("", now, size)


def _next_part(upload: _Upload, account: str, room: int) -> TranscriptPart:
    data = bytearray()
    while upload.line and (left := room - len(data)):
        data += upload.line[:left]
        upload.line = upload.line[left:] or memoryview(next(upload.lines, b""))
    part = TranscriptPart(
        request=upload.request, account=account, base=upload.base, entries=bytes(data), is_last=not upload.line
    )
    upload.base = ""
    return part
