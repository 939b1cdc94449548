"""What one caller may use up of a node, so that all others get theirs. Every such bound stands here.

A caller is an identity (role and name in a certificate), whatever number of connections and certificates it
has. Nobody's bound depends on what others do: what is short is shared between those who want it, and some of
it is sure. What a caller wants beyond its share waits or is refused, and is nobody else's matter.

=================  ==============================================  =========================================
what               share                                           beyond it
=================  ==============================================  =========================================
connections        equal shares, when they get scarce              the oldest are closed (`connections`)
calls given up     `DROPPED_PER_SECOND`                            its connections are closed (`access`)
calls under way    `CALLS`                                         TOO_MANY_CALLS (`access`)
streams            `STREAMS`                                       TOO_MANY_STREAMS (`access`)
requests           `RECEIVED_AT_ONCE`, `RECEIVE_SECONDS`           they wait on the line (`access`)
answers            `UNREAD_BYTES`                                  its next reads wait (`reading`)
time               who has cost least is next, for `READING_NS`    its next reads wait (`reading`)
writes             `WRITES_UNDER_WAY`, `WRITES_REMEMBERED`         TOO_MANY_PENDING (`retries`)
refusals           `REFUSALS_PER_SECOND`                           they come late (`access`)
lines in the log   `LINES_PER_SECOND`                              they are left out (`calls`)
computations       in turn, one of each caller                     they wait (`turns`)
policies           whose proposals have cost least are next        they wait (`policy_queue`)
=================  ==============================================  =========================================

Members have, besides, shares of each other's nodes: `inbox`, `peer_service` and `ordering.limits`.

The largest answers, in bytes: a page of ListEntries, ListProposals, ListEpochs and GetHistory and a message
of ExportChain `PAGE_BYTES`, unless a single item is longer (256 KiB at most); a page of FetchBlocks
`peers.FETCH_BYTES`, unless a single block is longer; GetProposal and all calls that write 64 KiB of evidence
and 1.5 KiB for each vote and receipt; GetCertificate twice that, and the signatures of a quorum for each
epoch; Watch one entry a message. All others are bounded by the number of members: 80 KiB for a hundred.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Coroutine, Hashable, Iterable, Iterator
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from math import inf
from time import perf_counter_ns
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

if TYPE_CHECKING:
    from replication.ledger.store import Store

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Share:
    """How many of something one client may have at once: `sure` whatever the others have, and up to `each` as
    long as all clients together have fewer than `total`. Each member has up to `of_member`: no flood of clients may
    keep members apart.
    """

    each: int
    sure: int
    total: int
    of_member: int


CALLS: Final = Share(each=512, sure=16, total=2048, of_member=64)
"""A call is under way until its answer was read. Each may hold what fits into the window of its stream, 128 KiB,
and a task. A member needs a stream and a page or two; whoever votes on the node's own host comes with its
certificate too.
"""

DROPPED_PER_SECOND: Final = 100
DROPPED_BURST: Final = 1000
"""Calls that are begun, and for whose answer nobody waits. gRPC alone takes a good part of a millisecond of the node's
loop for each, and their caller next to nothing. All that are under way count, so the burst is larger than `CALLS`.
"""

STREAMS: Final = Share(each=8, sure=2, total=128, of_member=8)
"""Answers that are streams (watching, exports). Each holds a message or two, and each watcher is told of every
entry, which a busy node has to send.
"""

RECEIVED_AT_ONCE: Final = 4
"""Requests of one caller that are read at the same time. One may have 4 MiB, and come as slowly as its sender
likes; usual ones have arrived when they are read.
"""

RECEIVE_SECONDS: Final = 10.0
"""How long one request may take to arrive."""

PAGE_BYTES: Final = 256 * 1024
"""What a page holds, unless its first item is longer: some hundreds of usual entries."""

UNREAD_BYTES: Final = 4 * 1024 * 1024
"""Answers that a caller was given and has not read. With more, nothing is read from the record for it. The
node holds each up to three times.
"""

READING_NS: Final = 5_000_000
"""How long the record is read for clients before everything else on the loop has its turn."""

ITEMS_AT_ONCE: Final = 32
"""Entries, proposals or votes that are read in one go: a millisecond or two."""

WRITES_UNDER_WAY: Final = 1024
"""Writes of one kind that wait for their block. They go on when the caller has left, so calls do not bound
them.
"""

WRITE_BYTES_UNDER_WAY: Final = 4 * 1024 * 1024
"""The same in bytes: a quarter of what a member may have waiting (`ordering.limits`), so that no operator
keeps the others of its node from writing.
"""

WRITES_REMEMBERED: Final = 512
"""Results of one kind of write that are known under their request ids; some 300 bytes each."""

REFUSALS_PER_SECOND: Final = 100
REFUSAL_BURST: Final = 500
LONGEST_REFUSAL_SECONDS: Final = 5.0
"""Refused calls that are answered at once. More are answered late, so that who only sends rubbish waits most
of the time; they count as under way meanwhile.
"""

LINES_PER_SECOND: Final = 5
LINE_BURST: Final = 50
"""Lines in the log about calls of one caller."""


@dataclass(slots=True, weakref_slot=True, eq=False)
class Account:
    """What one caller has of this node now, beside calls and connections. `unread_bytes` are those of answers
    on their way.
    """

    name: str
    unread_bytes: int = 0
    receiving: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(RECEIVED_AT_ONCE))
    computing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """What takes a thread for long is computed one at a time, so in turn one of each caller."""

    def was_read(self, size_bytes: int) -> None:
        """An answer has left this node, or nobody wants it any more."""
        self.unread_bytes -= size_bytes


NODE: Final = Account("this node")
CALLER: Final[ContextVar[Account]] = ContextVar("caller", default=NODE)
"""For whom the current task works."""


def for_all(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """A task for several callers together: it waits for the share of none of them."""
    return asyncio.get_running_loop().create_task(work, context=Context())


# ----------------------------------------------------------------------------------------------------------------------
# Pacing: whoever asks too often has to wait, and nobody else.

MAX_REMEMBERED: Final = 4096
"""Names that are kept; those that owe nothing are forgotten first. They come from certificates."""


class Pacer:
    """A rate for each name, after a burst (the generic cell rate algorithm, ITU-T I.371).

    Args:
        per_second: how many a second each name may have in the long run.
        burst: how many at once before it has to wait.
        longest_seconds: the longest wait; who would have to wait longer does not owe more either.
    """

    def __init__(self, per_second: float, burst: int, longest_seconds: float = 0.0) -> None:
        self._interval = 1 / per_second
        self._credit = burst / per_second
        self._longest = longest_seconds
        self._due: dict[str, float] = {}

    def delay(self, name: str, now: float, count: float = 1) -> float:
        """Count some for `name`, at `now` in seconds of any steady clock; the seconds it has to wait."""
        earliest = now - self._credit
        due = min(max(self._due.get(name, earliest), earliest) + count * self._interval, now + self._longest)
        if name not in self._due and len(self._due) >= MAX_REMEMBERED:
            self._forget(now)
        self._due[name] = due
        return max(0.0, due - now)

    def allows(self, name: str, now: float, count: float = 1) -> bool:
        """Whether `name` may have some more without a wait; only then they are counted."""
        if name in self._due and self._due[name] + count * self._interval > now:
            return False
        self.delay(name, now, count)
        return True

    def forgive(self, name: str) -> None:
        """Take one back that was counted for `name`."""
        if name in self._due:
            self._due[name] -= self._interval

    def _forget(self, now: float) -> None:
        for name in [name for name, due in self._due.items() if due <= now]:
            del self._due[name]
        while len(self._due) >= MAX_REMEMBERED:
            del self._due[next(iter(self._due))]


# ----------------------------------------------------------------------------------------------------------------------
# Whose turn it is: next is who has cost least, whoever has brought how much.

Owner = TypeVar("Owner", bound=Hashable)
Item = TypeVar("Item")

_REMEMBERED: Final = 256
"""Owners beyond those that wait, before it is looked whose costs can be forgotten."""


class Turns(Generic[Owner, Item]):
    """For each owner first in, first out. The owner who has cost least is next, and among equals who has waited
    longest: without any costs, each has its turn.

    Costs are told after the work, by `charge`, in any one unit. Who comes back from a rest begins level with whoever
    was served last, so that nobody saves up for a flood. (Start-time fair queueing: Goyal, Vin and Cheng, SIGCOMM
    1996.)
    """

    def __init__(self) -> None:
        self._waiting: OrderedDict[Owner, deque[Item]] = OrderedDict()
        self._cost: dict[Owner, float] = {}
        self._level = 0.0
        """What the owner who was served last had cost."""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def __iter__(self) -> Iterator[Owner]:
        return iter(self._waiting)

    def add(self, owner: Owner, item: Item) -> None:
        """Something more waits."""
        self._queue_of(owner).append(item)

    def put_back(self, taken: Iterable[tuple[Owner, Item]]) -> None:
        """What was taken last waits again, and comes first."""
        for owner, item in reversed(list(taken)):
            self._queue_of(owner).appendleft(item)
            self._waiting.move_to_end(owner, last=False)

    def take(self, may: Callable[[Owner], bool] = lambda _: True) -> tuple[Owner, Item] | None:
        """The next of those whose owner may have a turn; None if there is none."""
        owner = min(filter(may, self._waiting), key=self._cost.__getitem__, default=None)
        if owner is None:
            return None
        self._level = max(self._level, self._cost[owner])
        items = self._waiting[owner]
        item = items.popleft()
        if items:
            self._waiting.move_to_end(owner)
        else:
            del self._waiting[owner]
        return owner, item

    def charge(self, owner: Owner, cost: float) -> None:
        """Something that was done for an owner has cost so much."""
        self._cost[owner] = max(self._cost.get(owner, 0.0), self._level) + cost

    def clear(self) -> list[Item]:
        """Everything that waited; nothing does now."""
        items = [item for waiting in self._waiting.values() for item in waiting]
        self._waiting.clear()
        return items

    def _queue_of(self, owner: Owner) -> deque[Item]:
        if owner not in self._waiting:
            self._waiting[owner] = deque()
            self._cost[owner] = max(self._cost.get(owner, 0.0), self._level)
            if len(self._cost) > len(self._waiting) + _REMEMBERED:
                level, waiting = self._level, self._waiting
                self._cost = {who: cost for who, cost in self._cost.items() if cost > level or who in waiting}
        return self._waiting[owner]


# ----------------------------------------------------------------------------------------------------------------------
# Messages of other nodes that wait for this one, heard by the time that their senders have cost.
#
# Whoever has cost least is next, so what one member sends waits for one message of another at most, whatever is queued.
# What a node does for one member alone has a bound, or a flood would cost all that honest work leaves: who has taken
# more than `SHARE` of the time rests. Messages that were refused count for `WASTED` times as much. Executing a block is
# work for the authors of its commands, and no reason to rest.
#
# No clock: times are given in milliseconds, and the simulator drives the same object by counted work.

MAX_BYTES_PER_PEER: Final = 8 * 1024 * 1024
"""Some messages of the largest size; with a hundred members, under a gigabyte in the worst case. Beyond, the peer's
stream waits.
"""

LEAST_BYTES: Final = 4 * 1024
"""What a message counts for at least, so that there are 2,048 of one peer at most: some blocks' worth of commands."""

SHARE: Final = 0.25
"""Of this node's time, for all that one member sends. A busy one that serves all clients needs a tenth."""

BURST_MS: Final = 250
"""Time that a member may take at once before it has to rest."""

LONGEST_REST_SECONDS: Final = 10.0

WASTED: Final = 10
"""A member that keeps to the protocol sends hardly anything that is refused."""


@dataclass(slots=True)
class _Sender:
    size_bytes: int = 0
    rests_until_ms: float = 0.0
    shrunk: asyncio.Event = field(default_factory=asyncio.Event)


class Inbox:
    """For each sender first in, first out. `put` waits while the sender's share is full; `take` never waits."""

    def __init__(self) -> None:
        self._waiting: Turns[str, bytes] = Turns()
        self._senders: defaultdict[str, _Sender] = defaultdict(_Sender)
        self._pacer = Pacer(1000 * SHARE, BURST_MS, LONGEST_REST_SECONDS)
        self.length = 0

    async def put(self, sender: str, raw: bytes) -> None:
        """Queue a message when there is room for it."""
        share = self._senders[sender]
        while share.size_bytes >= MAX_BYTES_PER_PEER:
            share.shrunk.clear()
            await share.shrunk.wait()
        self.add(sender, raw)

    def add(self, sender: str, raw: bytes) -> None:
        """Queue a message at once."""
        self._senders[sender].size_bytes += max(len(raw), LEAST_BYTES)
        self.length += 1
        self._waiting.add(sender, raw)

    def take(self, now_ms: float) -> tuple[str, bytes] | None:
        """The sender whose turn it is, and its oldest message; None if there is none, or all rest."""
        found = self._waiting.take(lambda sender: self._senders[sender].rests_until_ms <= now_ms)
        if found is not None:
            self.length -= 1
            share = self._senders[found[0]]
            share.size_bytes -= max(len(found[1]), LEAST_BYTES)
            share.shrunk.set()
        return found

    def charge(self, sender: str, cost_ms: float, now_ms: float, *, is_wasted: bool = False) -> None:
        """What a message has cost, to be told after each."""
        cost_ms *= WASTED if is_wasted else 1
        self._waiting.charge(sender, cost_ms)
        self._senders[sender].rests_until_ms = now_ms + 1000 * self._pacer.delay(sender, now_ms / 1000, cost_ms)

    def charge_authors(self, authors: list[str], cost_ms: float) -> None:
        """What executing a block has cost."""
        for author in authors:
            self._waiting.charge(author, cost_ms / len(authors))

    def due_ms(self, now_ms: float) -> float:
        """When the next message may be taken; infinity if there is none."""
        return min((max(now_ms, self._senders[sender].rests_until_ms) for sender in self._waiting), default=inf)


# ----------------------------------------------------------------------------------------------------------------------
# Reads of the record that wait: next is the caller who has cost least, and ordering never waits for long.
#
# A read runs on the loop, between two writes. One caller can ask for a thousand at once; so they are run for a
# few milliseconds, and then everything else has its turn. Who does not read the answers that it got is given no
# more: what is made for it would stay in memory.


class Readers:
    """`add` is for whoever runs in the context of a call (`shares.CALLER`), `serve` for who knows when."""

    def __init__(self) -> None:
        self._waiting: Turns[Account, tuple[Callable[[Store], Any], asyncio.Future[Any]]] = Turns()

    def add(self, function: Callable[[Store], T]) -> asyncio.Future[T]:
        """The result to come of a read for the current caller."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.add(CALLER.get(), (function, future))
        return future

    def serve(self, store: Store) -> bool:
        """Read for `READING_NS`; whether there may be more to read at once."""
        until_ns = perf_counter_ns() + READING_NS
        while (found := self._waiting.take(_has_room)) is not None:
            function, future = found[1]
            if future.done():  # the caller has left
                continue
            began_ns = perf_counter_ns()
            try:
                future.set_result(function(store))
            except Exception as error:  # the reader's to deal with
                future.set_exception(error)
            self._waiting.charge(found[0], perf_counter_ns() - began_ns)
            if perf_counter_ns() >= until_ns:
                return True
        return False


def _has_room(caller: Account) -> bool:
    return caller.unread_bytes < UNREAD_BYTES
