"""The queue of incoming peer messages, which shares the node's processing time fairly among the senders.

A node processes all messages in one task, so a faulty voter that sent many or expensive messages could keep it from
hearing the others. The driver therefore measures the time that each message takes, and `Inbox` uses those times to
choose the next sender, and to pause a sender that takes too much.
"""

from __future__ import annotations

from collections import defaultdict
from heapq import nlargest
from math import inf
from typing import Final

from replication._util.ratelimit import FairQueue, RateLimiter

MAX_BYTES_PER_PEER: Final = 8 * 1024 * 1024
"""The queue size at which the node stops reading a peer's stream. With 100 voters, the total stays under 1 GB."""

MIN_MESSAGE_BYTES: Final = 4 * 1024
"""The minimum size that is charged for a message, which limits a peer's queue to 2,048 messages."""

CPU_SHARE: Final = 0.25
"""The fraction of this node's time that any f senders other than the coordinator may use together.

Busy honest voters need about a tenth for every f of them, because there are at least 3f senders.
"""

USAGE_HALF_LIFE_MS: Final = 5_000
"""The time after which a message's cost counts half toward its sender's recent usage."""

HEAVY_USAGE_MS: Final = 1_000
"""The recent usage that any f senders may have together before they have to divide `CPU_SHARE`."""

BURST_MS: Final = 250
"""The processing time that a sender may use in a burst before it is paused."""

MAX_PAUSE_SECONDS: Final = 10.0
"""The longest pause for a sender that has exceeded its share of processing time."""

INVALID_COST_FACTOR: Final = 10
"""The cost multiplier for invalid messages, which honest voters almost never send."""

FREE_BATCH_MS: Final = 5.0
"""The processing time per batch of proposals that is charged at the normal rate."""

BATCH_COST_FACTOR: Final = 4
"""The cost multiplier for the time that a batch of proposals takes beyond `FREE_BATCH_MS`.

The coordinator, the followers and their policies read the batch's evidence one after another while the block waits.
"""

_LANES: Final = {
    " batches": b'"type":"signedbatch"},"type":"offer"}',
    " overdue batches": b'"type":"signedbatch"},"overdue":true,"type":"offer"}',
}
"""The lanes for batches of proposals, with the suffix of the canonical JSON that identifies their messages.

An honest voter sends expensive batches for its clients, and forwards those of faulty voters. Separate lanes keep that
cost from pausing the voter's acknowledgements and ballots.
"""


def lane_of(sender: str, raw: bytes) -> str:
    """Return the name of the queue (lane) in which an encoded peer message must wait.

    The message is not parsed.
    """
    return sender + next((name for name, suffix in _LANES.items() if raw.endswith(suffix)), "")


class Inbox:
    """A queue of incoming peer messages that gives each sender a fair amount of processing time.

    The driver queues each message with `add`, unless `is_full` says that the sender must wait. It gets the next message
    from `take`, passes the message to the core, and reports the time spent with `charge` or `charge_authors`. If `take`
    returns None, `due_ms` says when to try again.

    A sender that uses more than `CPU_SHARE` of the time is paused, because a flood would otherwise consume all idle
    capacity. Heavy senders divide that share, so f flooding voters cost no more than one does. No sender gets less than
    one f-th of the share, and the coordinator always gets all of it.
    """

    def __init__(self) -> None:
        self._waiting: FairQueue[str, tuple[str, bytes]] = FairQueue()
        self._queued_bytes: defaultdict[str, int] = defaultdict(int)
        self._paused_until_ms: defaultdict[str, float] = defaultdict(float)
        self._limiter = RateLimiter(1000 * CPU_SHARE, BURST_MS, MAX_PAUSE_SECONDS)
        self._usage_ms: dict[str, float] = {}
        self._decayed_ms = 0.0

    def is_full(self, sender: str) -> bool:
        """Return whether a sender's queued messages have reached `MAX_BYTES_PER_PEER`."""
        return self._queued_bytes[sender] >= MAX_BYTES_PER_PEER

    def add(self, sender: str, raw: bytes) -> None:
        """Queue a message, even if the sender's queue is full."""
        self._queued_bytes[sender] += max(len(raw), MIN_MESSAGE_BYTES)
        self._waiting.add(lane_of(sender, raw), (sender, raw))

    def take(self, now_ms: float) -> tuple[str, bytes] | None:
        """Remove the next message from the inbox, and return it with its sender.

        Return None if the inbox is empty or all senders are paused.
        """
        item = self._waiting.take(lambda lane: self._resumes_ms(lane) <= now_ms)
        if item is None:
            return None
        sender, raw = item[1]
        self._queued_bytes[sender] -= max(len(raw), MIN_MESSAGE_BYTES)
        return sender, raw

    def forget(self, sender: str) -> None:
        """Drop a sender's queued messages and reset its rate limit, so that neither carries over to its next key."""
        for lane in (sender, *(sender + name for name in _LANES)):
            self._waiting.discard(lane)
            self._paused_until_ms.pop(lane, None)
            self._limiter.reset(lane)
        self._queued_bytes.pop(sender, None)
        self._usage_ms.pop(sender, None)

    def charge(
        self,
        sender: str,
        raw: bytes,
        cost_ms: float,
        now_ms: float,
        *,
        is_invalid: bool = False,
        max_faulty: int = 1,
        coordinator: str = "",
        forwarders: int = 1,
    ) -> None:
        """Count the time spent on a message against its sender's processing time limit.

        Args:
            sender: The peer that sent the message.
            raw: The encoded message.
            cost_ms: The time that the message took.
            now_ms: The current time.
            is_invalid: Whether the message was rejected.
            max_faulty: The number of voters that may be flooding, f.
            coordinator: The coordinator of the current view.
            forwarders: The number of followers, if this node is one. Each of them forwards an overdue batch, so its
                sender pays that many times for the work that it causes at the coordinator.
        """
        cost_ms *= INVALID_COST_FACTOR if is_invalid else 1
        lane = lane_of(sender, raw)
        self._waiting.charge(lane, cost_ms)
        cost_ms *= forwarders if lane.endswith(" overdue batches") else 1
        sharers = 1 if sender == coordinator else self._sharers(sender, max_faulty)
        # The time by which a batch is too expensive pauses only its lane, so the sender's other messages get through.
        excess_ms = 0 if lane == sender else max(0, cost_ms - FREE_BATCH_MS)
        for name, charged_ms in {lane: BATCH_COST_FACTOR * excess_ms, sender: cost_ms - excess_ms}.items():
            self._add_usage(sender, charged_ms, now_ms)
            pause_seconds = self._limiter.reserve(name, now_ms / 1000, sharers * charged_ms)
            self._paused_until_ms[name] = now_ms + 1000 * pause_seconds

    def charge_authors(self, authors: list[str], cost_ms: float) -> None:
        """Lower the queue priority of the voters whose commands were executed in a block.

        The block's execution time is split among these authors. An author is never paused for that time.
        """
        for author in authors:
            self._waiting.charge(author, cost_ms / len(authors))

    def due_ms(self, now_ms: float) -> float:
        """Return the time at which the next message can be taken, or infinity if the inbox is empty."""
        return max(now_ms, min(map(self._resumes_ms, self._waiting))) if self._waiting else inf

    def _sharers(self, sender: str, max_faulty: int) -> float:
        """Return the number of senders, from 1 to f, among which `sender` has to divide `CPU_SHARE`.

        Each of the f heaviest senders counts in proportion to its recent usage, but at most as one (max-min fairness).
        A voter that serves all clients therefore keeps most of the share while the others need little.
        """
        own_ms = self._usage_ms.get(sender, 0.0)
        if own_ms * max_faulty <= HEAVY_USAGE_MS:
            return 1
        return sum(min(usage_ms / own_ms, 1) for usage_ms in nlargest(max_faulty, self._usage_ms.values()))

    def _add_usage(self, sender: str, cost_ms: float, now_ms: float) -> None:
        """Add to a sender's recent usage, and let the usage of all senders decay about once a second."""
        if now_ms - self._decayed_ms >= 1_000:
            factor = 0.5 ** ((now_ms - self._decayed_ms) / USAGE_HALF_LIFE_MS)
            self._usage_ms = {name: factor * usage_ms for name, usage_ms in self._usage_ms.items()}
            self._decayed_ms = now_ms
        self._usage_ms[sender] = self._usage_ms.get(sender, 0.0) + cost_ms

    def _resumes_ms(self, lane: str) -> float:
        """Return the time at which the node may resume processing messages from the queue `lane`.

        Both the queue and its sender can be paused, and both pauses must have ended.
        """
        return max(self._paused_until_ms[lane], self._paused_until_ms[lane.partition(" ")[0]])
