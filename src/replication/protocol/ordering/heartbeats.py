"""The schedule and the recipients of a replica's heartbeats (PROTOCOL.md §11).

A heartbeat states its sender's view and last block, from which a peer learns that one of them has fallen behind. The
coordinator's heartbeats also show that it is alive, so they go to all peers. The other replicas, its *followers*, send
theirs less often and to a few peers in turn, so that an idle cluster of n nodes does not exchange n² messages.
"""

from __future__ import annotations

from math import ceil
from typing import Final

from replication.protocol.schema.epochs import Epoch

_FOLLOWER_FANOUT: Final = 3
"""The number of peers that get each heartbeat of a follower. A follower's interval is longer by the same factor."""


def rotation_beats(voters: int) -> int:
    """Return the number of heartbeat intervals within which a follower sends a heartbeat to every peer."""
    return _FOLLOWER_FANOUT * max(1, ceil((voters - 1) / _FOLLOWER_FANOUT))


class HeartbeatSchedule:
    """The timer for a replica's heartbeats, and the rotation of the peers that receive them.

    When the time from `due_ms` is reached, the replica calls `take_recipients` and sends a heartbeat to each of them.
    """

    def __init__(self, voter: str, interval_ms: int) -> None:
        self._voter = voter
        self._interval_ms = interval_ms
        self._sent_ms: int | None = None
        """The time of the last heartbeat, or None if the next heartbeat is due immediately."""
        self._rotation = 0
        """The number of heartbeats sent to single peers so far, which selects the next peer."""

    def send_immediately(self) -> None:
        """Make the next heartbeat due now, and address it to all peers."""
        self._sent_ms = None

    def due_ms(self, now_ms: int, *, is_coordinator: bool) -> int:
        """Return the time at which the next heartbeat is due."""
        if self._sent_ms is None:
            return now_ms
        return self._sent_ms + self._interval_ms * (1 if is_coordinator else _FOLLOWER_FANOUT)

    def take_recipients(self, epoch: Epoch, now_ms: int, *, broadcast: bool) -> list[str | None]:
        """Return the peers to send this heartbeat to, and restart the heartbeat timer.

        A recipient of None stands for all peers.

        Unless `broadcast` is set, the recipients are a few peers in rotation, so that the traffic of an idle follower
        does not grow with the cluster.
        """
        is_immediate = self._sent_ms is None
        self._sent_ms = now_ms
        ids = epoch.ids
        if is_immediate or broadcast or len(ids) <= _FOLLOWER_FANOUT + 1:
            return [None]
        recipients: list[str | None] = []
        for _ in range(_FOLLOWER_FANOUT):
            self._rotation += 1
            # Go 1 to n - 1 places past this replica in the list of voters, which reaches each peer but never itself.
            recipients.append(ids[(ids.index(self._voter) + 1 + self._rotation % (len(ids) - 1)) % len(ids)])
        return [*recipients, *(pending.id for pending in epoch.pending_voters)]
