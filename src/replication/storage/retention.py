"""When a node erases evidence, and whom it asks for evidence that it lacks (PROTOCOL.md §16).

Neither is ordered: what a node holds beside the record concerns only that node. This is a part of the node's core: it
reads the store, and is told the time in milliseconds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from replication.schema.records import Block
from replication.storage.evidence import Disclosures

STEP_MS: Final = 200
"""Pause between two steps of erasing, and between two looks for missing disclosures."""

PASS_MS: Final = 600_000
"""Pause between two passes of erasing."""

FIRST_PASS_MS: Final = 5_000
"""Delay after a start, in which a node that was away learns whether the rules have changed."""

ASK_AGAIN_MS: Final = 60_000
"""After this time a peer is asked again for what it did not have: it may have fetched it since."""

PATIENCE_MS: Final = 1_000
MAX_DOUBLINGS: Final = 4
"""Time for a peer's answer, and how often that doubles while none comes."""


@dataclass(slots=True)
class _Holder:
    """A peer as a source of disclosures. It has answered for all blocks up to `height`, and may be asked again at
    `free_ms`. `failures` counts the requests in a row that brought no blocks.
    """

    height: int = 0
    requested_ms: int = 0
    free_ms: int = 0
    failures: int = 0

    @property
    def patience_ms(self) -> int:
        return PATIENCE_MS << min(self.failures, MAX_DOUBLINGS)


class Retention:
    """Schedules both. `cutoff_ms` is the block time before which evidence is kept only while it is needed."""

    def __init__(self, disclosures: Disclosures) -> None:
        self._disclosures = disclosures
        self._holders: defaultdict[str, _Holder] = defaultdict(_Holder)
        self._first_ms: int | None = None
        self._erase_ms = 0
        self._erased_up_to = 0
        self._ask_ms = 0

    def take_expired(self, now_ms: int, cutoff_ms: int) -> list[int]:
        """Numbers of the proposals whose evidence the caller has to erase now."""
        if self._first_ms is None:
            self._first_ms = now_ms + FIRST_PASS_MS
        if now_ms < max(self._first_ms, self._erase_ms):
            return []
        numbers, self._erased_up_to = self._disclosures.expired(self._erased_up_to, cutoff_ms)
        self._erase_ms = now_ms + (STEP_MS if self._erased_up_to else PASS_MS)
        return numbers

    def take_request(self, peers: Iterable[str], now_ms: int, cutoff_ms: int) -> tuple[str, int, int] | None:
        """Whom to ask for blocks again, from which height, and with how much patience; None for nobody."""
        if now_ms < self._ask_ms:
            return None
        self._ask_ms = now_ms + STEP_MS
        if self._disclosures.first_missing(0, cutoff_ms) is None:
            return None
        # Peers take turns, and each has its own position and its own request in flight. If one peer withholds evidence
        # or does not answer, the next peer is asked a step later.
        for peer in sorted(peers, key=lambda peer: (self._holders[peer].requested_ms, peer)):
            holder = self._holders[peer]
            if now_ms < holder.free_ms:
                continue
            missing = self._disclosures.first_missing(holder.height, cutoff_ms)
            if missing is None:
                if now_ms >= holder.requested_ms + ASK_AGAIN_MS:
                    holder.height = 0
                continue
            height, is_expired = missing
            if is_expired:  # the peers have erased it: a new node must not fetch the whole record again from each
                self._erase_ms = now_ms
                return None
            holder.requested_ms, holder.free_ms = now_ms, now_ms + holder.patience_ms + PATIENCE_MS
            return peer, height, holder.patience_ms
        return None

    def answered(self, peer: str, height: int, blocks: Sequence[Block], top: int, now_ms: int) -> dict[int, bytes]:
        """Take in the answer to a request from `height` on (no blocks, if none came), where the record ends at `top`.
        Returns the disclosures to be stored, by proposal number.
        """
        holder = self._holders[peer]
        found = {number: line for block in blocks for number, line in self._disclosures.found_in(block).items()}
        holder.failures = 0 if blocks else holder.failures + 1
        holder.free_ms = now_ms if blocks else now_ms + PATIENCE_MS
        if blocks:
            holder.height = min(height + len(blocks) - 1, top)
        return found
