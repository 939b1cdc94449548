"""Schedules the erasure of expired evidence and the fetching of missing evidence (PROTOCOL.md §16).

Evidence can contain personal data, so a node erases it after the retention period. A *pass* scans the old proposals for
such evidence, in short *steps*. A node can also have a block without its evidence, which it then requests from its
peers.

Both activities are local to a node and do not go through consensus. This module is part of the node's deterministic
core: it reads the store and receives the time in milliseconds as an argument.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from replication.node.storage.evidence import Disclosures
from replication.protocol.schema.blocks import Block

STEP_MS: Final = 200
"""The delay between two erasure steps, and between two checks for missing evidence."""

PASS_MS: Final = 600_000
"""The delay between two complete erasure passes."""

FIRST_PASS_MS: Final = 5_000
"""The delay before the first erasure pass, which lets a restarted node receive changes to the voting rules."""

RETRY_PEER_MS: Final = 60_000
"""The delay before requesting evidence again from a peer that lacked it. The peer may have fetched it since."""

REQUEST_TIMEOUT_MS: Final = 1_000
"""The initial timeout for a request to a peer."""
MAX_DOUBLINGS: Final = 4
"""The maximum number of times that the request timeout doubles for an unresponsive peer."""


@dataclass(slots=True)
class _PeerProgress:
    """The progress of fetching missing evidence from one peer.

    Attributes:
        height: The height up to which the peer has returned blocks.
        requested_ms: The time of the last request.
        available_ms: The earliest time for the next request.
        failures: The number of consecutive requests that returned no blocks.
    """

    height: int = 0
    requested_ms: int = 0
    available_ms: int = 0
    failures: int = 0

    @property
    def timeout_ms(self) -> int:
        return REQUEST_TIMEOUT_MS << min(self.failures, MAX_DOUBLINGS)


class Retention:
    """The scheduler for erasing expired evidence and fetching missing evidence.

    `cutoff_at` takes the current time, and returns the start of the retention period. Older evidence is erased unless
    it is still needed.
    """

    def __init__(self, disclosures: Disclosures, cutoff_at: Callable[[int], int]) -> None:
        self._disclosures = disclosures
        self._cutoff_at = cutoff_at
        self._peers: defaultdict[str, _PeerProgress] = defaultdict(_PeerProgress)
        self._first_pass_at_ms: int | None = None
        self._next_erase_at_ms = 0
        self._erased_up_to = 0
        """The number of the last proposal that the current pass has scanned, or 0 between two passes."""
        self._next_request_at_ms = 0

    def take_expired(self, now_ms: int) -> list[int]:
        """Return the numbers of the proposals whose evidence the caller must erase now."""
        if self._first_pass_at_ms is None:
            self._first_pass_at_ms = now_ms + FIRST_PASS_MS
        if now_ms < max(self._first_pass_at_ms, self._next_erase_at_ms):
            return []
        numbers, self._erased_up_to = self._disclosures.expired(self._erased_up_to, self._cutoff_at(now_ms))
        self._next_erase_at_ms = now_ms + (STEP_MS if self._erased_up_to else PASS_MS)
        return numbers

    def take_request(self, peers: Iterable[str], now_ms: int) -> tuple[str, int, int] | None:
        """Return the peer, starting height and timeout of the next request for missing evidence, or None."""
        if now_ms < self._next_request_at_ms:
            return None
        self._next_request_at_ms = now_ms + STEP_MS
        cutoff_ms = self._cutoff_at(now_ms)
        if self._disclosures.first_missing(0, cutoff_ms) is None:
            return None
        # Peers take turns, and each has its own position and its own request in flight. If a peer withholds evidence or
        # does not respond, the next peer gets a request one step later.
        for peer in sorted(peers, key=lambda peer: (self._peers[peer].requested_ms, peer)):
            progress = self._peers[peer]
            if now_ms < progress.available_ms:
                continue
            missing = self._disclosures.first_missing(progress.height, cutoff_ms)
            if missing is None:
                if now_ms >= progress.requested_ms + RETRY_PEER_MS:
                    progress.height = 0
                continue
            height, is_expired = missing
            # The peers have erased this evidence. A new node must not download the whole audit log again from each
            # peer.
            if is_expired:
                self._next_erase_at_ms = now_ms
                return None
            progress.requested_ms = now_ms
            progress.available_ms = now_ms + progress.timeout_ms + REQUEST_TIMEOUT_MS
            return peer, height, progress.timeout_ms
        return None

    def handle_response(
        self, peer: str, height: int, blocks: Sequence[Block], top: int, now_ms: int
    ) -> dict[int, bytes]:
        """Process a peer's response and return the evidence to store, by proposal number.

        Args:
            peer: The ID of the peer.
            height: The first height that was requested.
            blocks: The blocks in the response, or an empty sequence if the request failed.
            top: The height of this node's last block.
            now_ms: The current time.
        """
        progress = self._peers[peer]
        fetched = {number: line for block in blocks for number, line in self._disclosures.missing_in(block).items()}
        progress.failures = 0 if blocks else progress.failures + 1
        progress.available_ms = now_ms if blocks else now_ms + REQUEST_TIMEOUT_MS
        if blocks:
            progress.height = min(height + len(blocks) - 1, top)
        return fetched
