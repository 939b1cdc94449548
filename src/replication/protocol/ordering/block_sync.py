"""The choice of a peer to fetch committed blocks from, and the timeout for each request (PROTOCOL.md §11).

A node that was down or has missed messages catches up by fetching pages of blocks from one peer at a time. A faulty
peer could stall it by answering slowly, so the node does not stay with one peer.

Fetched blocks come with commit certificates, so the choice of peer affects only speed. A peer's claims affect only that
peer: claiming a greater height makes it a candidate, and failing to deliver puts it into backoff. The claims therefore
need no proof.

Candidates take turns by the time spent on them, not by the number of pages (start-time fair queueing: Goyal, Vin and
Cheng, SIGCOMM 1996). A fast peer serves many pages while a slow peer serves one. A faulty peer cannot cost more time
than was spent on any other peer that always had more blocks, plus one timeout. The timeout is one second, or twice the
time of a page from the other peers. With one faulty peer and two up-to-date peers, catching up therefore takes at most
1.5 times as long, plus one timeout.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

UNVERIFIED: Final = " (unverified)"
"""The suffix for the name of a peer whose connection is not authenticated by voter keys, as during a key change.

Such a peer can still serve blocks. No voter ID contains a space, so an impostor cannot put the real voter into backoff.
"""

MIN_TIMEOUT_MS: Final = 1_000
"""The initial timeout for a page of blocks. It doubles whenever it expires, because the network may be slow."""
MAX_TIMEOUT_MS: Final = 20_000
"""The maximum timeout for a page of blocks."""

ONLY_SOURCE_TIMEOUT_MS: Final = 5_000
"""The minimum timeout for a page of blocks while no other peer claims to have the blocks."""

MIN_BACKOFF_MS: Final = 250
"""The initial time for which a peer that delivered no blocks is skipped. It doubles with each further failure."""
MAX_BACKOFF_MS: Final = 30_000
"""The maximum time for which a peer is skipped. A successful request resets the backoff."""


@dataclass(slots=True)
class _SyncPeer:
    """The sync state of one peer."""

    height: int = 0
    """The height up to which the peer claims to have blocks."""
    spent_ms: int = 0
    """The peer's virtual time in the fair queue. The peer with the lowest value is next."""
    backoff_ms: int = 0
    backoff_until_ms: int = 0


class BlockSync:
    """A scheduler for block requests. The caller sends one request at a time and reports its result.

    `Core` reports the heights that peers claim with `record_height`. For each request, it calls `choose` and
    `timeout_ms`, and afterward `record_response`, even if the request has failed.

    In all methods, `now_ms` comes from any monotonic clock, `peers` are the peers that are currently reachable, and
    `height` is the height of the last local block.
    """

    def __init__(self) -> None:
        self._timeout_ms = MIN_TIMEOUT_MS
        self._sources = defaultdict[str, _SyncPeer](_SyncPeer)
        self._virtual_time_ms = 0

    def record_height(self, peer: str, height: int) -> None:
        """Record that `peer` claims to have blocks up to `height`."""
        self._sources[peer].height = max(self._sources[peer].height, height)

    def choose(self, height: int, peers: Iterable[str], now_ms: int, *, probe: bool = False) -> str | None:
        """Return the peer to request the next blocks from, or None if there is no candidate.

        With `probe`, peers that do not claim a greater height are candidates too.
        """
        candidates = []
        for peer in peers:
            source = self._sources[peer]
            if source.backoff_until_ms <= now_ms and (probe or source.height > height):
                candidates.append((source.spent_ms, peer))
        return min(candidates)[1] if candidates else None

    def timeout_ms(self, current_peer: str, height: int, peers: Iterable[str]) -> int:
        """Return the timeout for a block request to `current_peer`.

        The timeout is shorter if another peer also claims to have the blocks.
        """
        others = [self._sources[peer] for peer in peers if peer != current_peer]
        has_alternative = any(source.height > height for source in others)
        return self._timeout_ms if has_alternative else max(self._timeout_ms, ONLY_SOURCE_TIMEOUT_MS)

    def record_response(self, peer: str, height: int, took_ms: int, now_ms: int, *, helped: bool) -> int:
        """Record the result and duration of a request, and return the peer's backoff in milliseconds.

        The backoff is 0 if the peer delivered blocks (`helped`), or had not claimed a greater height.
        """
        source = self._sources[peer]
        # A peer that is new or was in backoff starts at the current virtual time, so it cannot save up turns.
        self._virtual_time_ms = max(self._virtual_time_ms, source.spent_ms)
        source.spent_ms = self._virtual_time_ms + max(1, took_ms)
        if helped:
            source.backoff_ms = 0
            self._timeout_ms = max(MIN_TIMEOUT_MS, min(self._timeout_ms, 2 * took_ms))
            return 0
        was_only_source = took_ms >= ONLY_SOURCE_TIMEOUT_MS > self._timeout_ms
        if took_ms >= self._timeout_ms and not was_only_source:  # The next peer may be just as slow.
            self._timeout_ms = min(2 * self._timeout_ms, MAX_TIMEOUT_MS)
        if source.height <= height:
            return 0
        source.height = 0  # The peer has to repeat its claim.
        source.backoff_ms = min(max(MIN_BACKOFF_MS, 2 * source.backoff_ms), MAX_BACKOFF_MS)
        source.backoff_until_ms = now_ms + source.backoff_ms
        return source.backoff_ms
