"""How long a voter may be silent before it counts as gone (PROTOCOL.md §7).

A slow network delays every heartbeat alike, so the pauses between a voter's messages stay short however long a block
takes. Only lost messages, a stalled process or a congested link make them longer. The deadline for silence therefore
follows those pauses, and not the commit latency. It runs across views, so a voter that has been gone for minutes is not
waited for again when its turn as coordinator comes.
"""

from __future__ import annotations

from typing import Final, NamedTuple

HALF_LIFE_MS: Final = 5_000
"""The time of punctual messages after which a voter's tolerance has halved."""


class _Peer(NamedTuple):
    heard_ms: int
    due_ms: int
    tolerance_ms: float


class Silences:
    """The time at which each peer's next message is due, and its *tolerance*, which is how late that message may be.

    The replica creates one instance, and passes it to the `Pacemaker` of each epoch.
    """

    def __init__(self, least_ms: int, most_ms: int) -> None:
        self._least_ms = least_ms
        self._most_ms = most_ms
        self._peers: dict[str, _Peer] = {}

    def watch(self, voters: tuple[str, ...], now_ms: int, interval_ms: int) -> None:
        """Watch exactly these voters. A voter that has never been heard is silent from now on."""
        unheard = _Peer(now_ms, now_ms + interval_ms, self._least_ms)
        self._peers = {voter: self._peers.get(voter, unheard) for voter in voters}

    def record(self, voter: str, now_ms: int, interval_ms: int, *, may_shrink: bool) -> None:
        """Record a message from a voter that sends its next heartbeat to this replica within `interval_ms`."""
        heard_ms, due_ms, tolerance_ms = self._peers[voter]
        if may_shrink:
            punctual_ms = min(now_ms, due_ms) - heard_ms
            tolerance_ms = max(self._least_ms, tolerance_ms * 0.5 ** (punctual_ms / HALF_LIFE_MS))
        # One pause can only double the tolerance, because a voter that was down for an hour is not slow.
        needed_ms = min(2 * (now_ms - due_ms), 2 * tolerance_ms, self._most_ms)
        self._peers[voter] = _Peer(now_ms, now_ms + interval_ms, max(tolerance_ms, needed_ms))

    def gone_ms(self, voter: str, max_faulty: int, block_ms: int) -> int:
        """Return the time after which a voter counts as gone, if it sends nothing more.

        Every voter gets the tolerance that f + 1 voters have needed, which the faulty ones cannot raise. It also gets
        at least `block_ms`, because a node sends nothing while it writes a block to a slow disk.
        """
        common_ms = sorted([peer.tolerance_ms for peer in self._peers.values()])[-max_faulty - 1]
        peer = self._peers.get(voter, _Peer(0, 0, 0))
        return peer.due_ms + int(max(peer.tolerance_ms, common_ms, block_ms))
