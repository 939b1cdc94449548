"""Timers that decide how long to wait for more proposals and votes before sending them (PROTOCOL.md §8).

The aim is one *batch* of proposals and one *ballot* of votes from each voter in every block. In between, the
coordinator announces the batches as its *agenda*, so that the voters can vote on them in the same block.

A block costs about as much as twenty of the decisions in it, so full blocks are more efficient. A round has four
collection steps. Each step ends when the expected items have arrived or its grace period is over.

    actor         collects    expects                                     then sends
    voter         proposals   as many as were pending at the last commit  its batch
    coordinator   batches     as many as were pending at the last commit  the agenda
    voter         votes       its policy's result for each proposal       its ballot
    coordinator   ballots     enough to settle the agenda, or all         the block

The grace period is derived from the latency of the last block. The coordinator's grace period is twice as long as the
voters', so that a message sent at the last moment still arrives in time. For proposals and batches it starts at the
last commit and restarts while more keep arriving. A single client, or a request to an idle cluster, therefore never
waits. These timers do not affect safety.

The coordinator waits only about one block latency for an item that a single voter can withhold: its batch, or the
ballot that would settle a split vote. Otherwise one proposal per round would slow a fast cluster down to the minimum
grace period.
"""

from __future__ import annotations

from typing import Final

MAX_GRACE_PERIODS: Final = 4
"""The maximum length of a collection step in grace periods, even if items keep arriving."""

PROPOSAL_MS: Final = 3
"""The extra wait for batches per pending proposal: the time for its client to get the result and propose again."""


class BatchTimer:
    """A timer that waits until `expected` items have arrived or a grace period has passed.

    `Core` and `BlockBuilder` create a new timer for each wait, which starts at `now_ms`. They poll `is_waiting`, and
    send what they have collected once it returns False. By default, the timer expects no items.
    """

    def __init__(self, expected: int = 0, now_ms: int = 0, grace_ms: int = 0) -> None:
        self.until_ms = now_ms + grace_ms
        """The time at which the grace period ends."""
        self._expected = expected
        self._grace_ms = grace_ms
        self._latest_ms = now_ms + MAX_GRACE_PERIODS * grace_ms
        self._count = 0

    def extend(self, count: int, now_ms: int) -> None:
        """Restart the grace period if more items have arrived since the last call.

        `count` is the total number of items collected so far.
        """
        if count > self._count:
            self._count = count
            self.until_ms = max(self.until_ms, min(now_ms + self._grace_ms, self._latest_ms))

    def end_by(self, time_ms: int) -> None:
        """End the grace period no later than `time_ms`."""
        self.until_ms = min(self.until_ms, time_ms)

    def is_waiting(self, count: int, now_ms: int) -> bool:
        """Return whether to keep waiting for more items, given that `count` items have arrived."""
        return count < self._expected and now_ms < self.until_ms


def grace_ms(block_ms: int, heartbeat_ms: int) -> int:
    """Return how long a voter waits for more proposals or votes before it sends a batch or ballot.

    This wait is the grace period. `block_ms` is the time that the last block took from proposal to commit.

    The result is half of `block_ms`, limited to between an eighth and a half of the heartbeat interval. The minimum
    leaves time for a policy and a disk write, and the maximum limits the cost of an absent voter. On a slow network the
    maximum is raised: a block takes two round trips and three syncs, and the coordinator's grace period has to cover
    one of each.
    """
    return max(heartbeat_ms // 8, min(block_ms, heartbeat_ms) // 2, block_ms // 3)


def return_ms(answered: int, grace_period_ms: int) -> int:
    """Return the time that `answered` clients get to read their results, before a voter's grace period starts.

    If the voter sent its next batch without some of them, the clients would split into two groups that take turns, and
    every later block would be half empty. The time is at most one grace period.
    """
    return min(PROPOSAL_MS * (answered - 1), grace_period_ms)
