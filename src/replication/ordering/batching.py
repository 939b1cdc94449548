"""The rhythm of a round (PROTOCOL.md §8): one batch and one ballot of each voter in a block.

A block costs about as much as twenty of the decisions in it, so it pays to fill it. Four steps collect something, and
all end by one rule: *when what is expected is there, or the grace is over.*

    who           collects     expects                                          then sends
    voter        proposals    as many as it had under way at the last commit   its batch
    coordinator   batches      as many as it had under way at the last commit   the agenda
    voter        votes        its policy's answer to each question             its ballot
    coordinator   ballots      those that settle the agenda, or all             the block

The grace follows from what the last block took, and the coordinator's is twice the voters', so that what they send at
the last moment still comes in time. For proposals and batches it runs from the last commit, and anew while they keep
coming: a single client, or a request to an idle cluster, never waits. None of this matters for safety.

What one voter can withhold alone (its batch, or the ballot that would settle a split vote) the coordinator awaits for
about a block's time: otherwise one proposal a round would slow a quick cluster down to the floor of the grace.
"""

from __future__ import annotations

from typing import Final

MOST_GRACES: Final = 4
"""However things keep coming, a step ends after so many times its grace."""

PROPOSAL_MS: Final = 3
"""How much longer batches are awaited for each proposal under way: its client is answered, and asks again."""


class BatchTimer:
    """A step that begins at `now_ms` and waits for `expected` things. The default waits for nothing."""

    def __init__(self, expected: int = 0, now_ms: int = 0, grace_ms: int = 0) -> None:
        self.until_ms = now_ms + grace_ms
        """When the grace is over."""
        self._expected = expected
        self._grace_ms = grace_ms
        self._latest_ms = now_ms + MOST_GRACES * grace_ms
        self._count = 0

    def extend(self, count: int, now_ms: int) -> None:
        """Restart the grace, if `count` things are more than were there before."""
        if count > self._count:
            self._count, self.until_ms = count, min(now_ms + self._grace_ms, self._latest_ms)

    def end_by(self, time_ms: int) -> None:
        """Cut the grace short."""
        self.until_ms = min(self.until_ms, time_ms)

    def waits(self, count: int, now_ms: int) -> bool:
        """Whether it goes on, with `count` things there."""
        return count < self._expected and now_ms < self.until_ms


def grace_ms(block_ms: int, heartbeat_ms: int) -> int:
    """How long a voter's step may wait, if the last block took `block_ms` from its proposal to its commit.

    Half of that, between an eighth and a half of a heartbeat: the floor leaves a policy and a disk their time, and the
    cap bounds what an absent voter can cost. On slow lines the cap gives way: a block is two round trips and three
    syncs, and the coordinator's grace has to hold one of each.
    """
    return max(heartbeat_ms // 8, min(block_ms, heartbeat_ms) // 2, block_ms // 3)
