"""Quotas, rate limits and fair queues that keep one caller from exhausting a node.

A caller is an identity (role and name), however many connections and certificates it has. Each caller has a guaranteed
minimum, and scarce resources are split among those who want them. Excess waits or is refused without affecting others.

=================  ==============================================  =========================================
what               share                                           beyond it
=================  ==============================================  =========================================
connections        equal shares, when they get scarce              the oldest are closed (`connections`)
calls given up     `DROPPED_PER_SECOND`                            its connections are closed (`access`)
calls under way    `CALLS`                                         TOO_MANY_CALLS (`access`)
streams            `STREAMS`                                       TOO_MANY_STREAMS (`access`)
requests           `RECEIVED_AT_ONCE`, `RECEIVE_SECONDS`           they wait on the line (`access`)
answers            `UNREAD_BYTES`                                  its next reads wait (`Readers`)
time               who has cost least is next, for `READING_NS`    its next reads wait (`Readers`)
writes             `WRITES_UNDER_WAY`, `WRITES_REMEMBERED`         TOO_MANY_PENDING (`service.IdempotencyCache`)
time in handlers   `SHARE`, `REQUEST_BYTES`                        its next calls wait (`HandlerTime`)
refusals           `REFUSALS_PER_SECOND`                           they come late (`access`)
lines in the log   `LINES_PER_SECOND`                              they are left out (`counters`)
computations       in turn, one of each caller                     they wait (`Account`)
policies           whose proposals have cost least are next        they wait (`policy_queue`)
=================  ==============================================  =========================================

Voters have, besides, shares of each other's nodes: `Inbox`, `peer_service` and `ordering.limits`.

The largest answers, in bytes: a page of ListEntries, ListProposals, ListEpochs and GetHistory and a message
of ExportChain `PAGE_BYTES`, unless a single item is longer (256 KiB at most); a page of FetchBlocks
`peers.FETCH_BYTES`, unless a single block is longer; GetProposal and all calls that write 64 KiB of evidence
and 1.5 KiB for each vote and receipt; GetCertificate twice that, and the signatures of a quorum for each
epoch; Watch one entry a message. All others are bounded by the number of voters: 80 KiB for a hundred.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from math import inf
from time import monotonic, perf_counter_ns, thread_time_ns
from types import coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from replication.storage.database import Store
from replication._util.ratelimit import FairQueue, RateLimiter

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Share:
    """A concurrency quota. Each client is guaranteed `sure`, and gets up to `each` while all clients together use fewer
    than `total`. Voters have a separate quota, `of_voter`, so that clients cannot cut them off.
    """

    each: int
    sure: int
    total: int
    of_voter: int


CALLS: Final = Share(each=512, sure=16, total=2048, of_voter=64)
"""Concurrent calls. Each holds a task and up to 128 KiB until its response is read. A voter's quota also covers
operators on the node's host, who use its certificate.
"""

DROPPED_PER_SECOND: Final = 100
DROPPED_BURST: Final = 1000
"""Rate of abandoned calls. Each costs the node a good part of a millisecond and the caller almost nothing. Running
calls count until they finish, so the burst must exceed `CALLS.each`.
"""

STREAMS: Final = Share(each=8, sure=2, total=128, of_voter=8)
"""Concurrent response streams (watches, exports). Each buffers a message or two; a watcher is sent every entry."""

RECEIVED_AT_ONCE: Final = 4
"""Requests of one caller that are read concurrently. Each can be large, and arrive as slowly as its sender likes."""

REQUEST_BYTES: Final = 256 * 1024
"""The largest request that is parsed: room for the largest evidence with escapes and white space. Parsing 4 MiB of
JSON would hold the node's loop for seconds.
"""

CALL_MS: Final = 0.25
"""What gRPC spends on a call outside its handler, at least."""

USUAL_STEP_MS: Final = 2.0
"""What a step of a write may take without being charged: ordering for its clients is what a node is there for."""

RECEIVE_SECONDS: Final = 10.0
"""How long one request may take to arrive."""

PAGE_BYTES: Final = 256 * 1024
"""Size limit of a page, unless its first item alone is larger: some hundred typical entries."""

UNREAD_BYTES: Final = 4 * 1024 * 1024
"""Unread response bytes at which a caller's reads are paused. The node holds up to three copies of each."""

READING_NS: Final = 5_000_000
"""Time slice for clients' reads before the event loop runs other work."""

ITEMS_AT_ONCE: Final = 32
"""Entries, proposals or votes that are read in one go: a millisecond or two."""

WRITES_UNDER_WAY: Final = 1024
"""Pending writes per caller and kind. They outlive a cancelled call, so `CALLS` does not bound them."""

WRITE_BYTES_UNDER_WAY: Final = 4 * 1024 * 1024
"""The same in bytes: a quarter of a voter's pool (`ordering.limits`), so that one operator cannot fill it."""

WRITES_REMEMBERED: Final = 512
"""Results cached by request id, per caller and kind; about 300 bytes each."""

REFUSALS_PER_SECOND: Final = 100
REFUSAL_BURST: Final = 500
LONGEST_REFUSAL_SECONDS: Final = 5.0
"""Rate of immediate refusals. Further ones are delayed and keep their slot, which throttles the caller."""

LINES_PER_SECOND: Final = 5
LINE_BURST: Final = 50
"""Lines in the log about calls of one caller."""


@dataclass(slots=True, weakref_slot=True, eq=False)
class Account:
    """One caller's current use of this node. `unread_bytes` counts responses that it has not read yet."""

    name: str
    unread_bytes: int = 0
    receiving: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(RECEIVED_AT_ONCE))
    resting: asyncio.Lock = field(default_factory=asyncio.Lock)
    computing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while waiting for or running a long computation, so that callers alternate."""

    def was_read(self, size_bytes: int) -> None:
        """Release the bytes of a response that was sent or cancelled."""
        self.unread_bytes -= size_bytes


NODE: Final = Account("this node")
CALLER: Final[ContextVar[Account]] = ContextVar("caller", default=NODE)
"""The account that the current task is charged to."""


def for_all(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that is charged to the node, so that no single caller's quota can stall it."""
    return asyncio.get_running_loop().create_task(work, context=Context())


# ---------------------------------------------------------------------------------------------------- messages of peers

MAX_BYTES_PER_PEER: Final = 8 * 1024 * 1024
"""Queue limit per peer, beyond which its stream waits. Under a gigabyte in all with a hundred voters."""

LEAST_BYTES: Final = 4 * 1024
"""Minimum size charged for a message, which limits a peer's queue to 2,048 messages."""

SHARE: Final = 0.25
"""Fraction of this node's time that one voter's messages may take. A busy honest voter needs a tenth."""

BURST_MS: Final = 250
"""Processing time that a voter may use at once before it is paused."""

LONGEST_REST_SECONDS: Final = 10.0

WASTED: Final = 10
"""Cost multiplier for invalid messages, which correct voters hardly ever send."""


USUAL_BATCH_MS: Final = 5.0
DEAR_BATCH: Final = 4
"""Cost multiplier for the time that a batch takes beyond the usual: the coordinator, the followers and their policies
read its evidence one after the other, while the block waits.
"""

_LANES: Final = {
    " batches": b'"type":"signedbatch"},"type":"offer"}',
    " overdue batches": b'"type":"signedbatch"},"overdue":true,"type":"offer"}',
}
"""Messages that wait apart from their sender's others, by how their canonical JSON ends. A correct voter sends dear
batches for its clients, and passes on those of a faulty one: its acknowledgements and ballots must not pause for that.
"""


def _lane(sender: str, raw: bytes) -> str:
    return sender + next((name for name, end in _LANES.items() if raw.endswith(end)), "")


@dataclass(slots=True)
class _Sender:
    size_bytes: int = 0
    shrunk: asyncio.Event = field(default_factory=asyncio.Event)


class Inbox:
    """Incoming peer messages, fair-queued by the processing time that each sender has cost.

    A sender that takes more than `SHARE` of the time is paused; otherwise a flood would consume all idle capacity. The
    caller passes all times in, so that the simulator can drive the same object.
    """

    def __init__(self) -> None:
        self._waiting: FairQueue[str, tuple[str, bytes]] = FairQueue()
        self._senders: defaultdict[str, _Sender] = defaultdict(_Sender)
        self._rests_until_ms: defaultdict[str, float] = defaultdict(float)
        self._pacer = RateLimiter(1000 * SHARE, BURST_MS, LONGEST_REST_SECONDS)
        self.length = 0

    async def put(self, sender: str, raw: bytes) -> None:
        """Queue a message when there is room for it."""
        share = self._senders[sender]
        while share.size_bytes >= MAX_BYTES_PER_PEER:
            share.shrunk.clear()
            await share.shrunk.wait()
        self.add(sender, raw)

    def add(self, sender: str, raw: bytes) -> None:
        """Queue a message regardless of the limit."""
        self._senders[sender].size_bytes += max(len(raw), LEAST_BYTES)
        self.length += 1
        self._waiting.add(_lane(sender, raw), (sender, raw))

    def take(self, now_ms: float) -> tuple[str, bytes] | None:
        """Remove and return the next sender and message; None if the inbox is empty or all senders are paused."""
        found = self._waiting.take(lambda lane: self._free_ms(lane) <= now_ms)
        if found is None:
            return None
        sender, raw = found[1]
        self.length -= 1
        share = self._senders[sender]
        share.size_bytes -= max(len(raw), LEAST_BYTES)
        share.shrunk.set()
        return sender, raw

    def charge(self, sender: str, raw: bytes, cost_ms: float, now_ms: float, *, is_wasted: bool = False) -> None:
        """Charge a message's processing time to its sender. `is_wasted` marks an invalid message."""
        cost_ms *= WASTED if is_wasted else 1
        lane = _lane(sender, raw)
        self._waiting.charge(lane, cost_ms)
        beyond_ms = 0 if lane == sender else max(0, cost_ms - USUAL_BATCH_MS)
        for name, paid_ms in {lane: DEAR_BATCH * beyond_ms, sender: cost_ms - beyond_ms}.items():
            self._rests_until_ms[name] = now_ms + 1000 * self._pacer.reserve(name, now_ms / 1000, paid_ms)

    def charge_authors(self, authors: list[str], cost_ms: float) -> None:
        """Split a block's execution time among the authors of its commands. This lowers priority but never pauses."""
        for author in authors:
            self._waiting.charge(author, cost_ms / len(authors))

    def due_ms(self, now_ms: float) -> float:
        """When the next message may be taken; infinity if there is none."""
        return min((max(now_ms, self._free_ms(lane)) for lane in self._waiting), default=inf)

    def _free_ms(self, lane: str) -> float:
        """When neither a lane nor its sender is paused any more."""
        return max(self._rests_until_ms[lane], self._rests_until_ms[lane.partition(" ")[0]])


# ----------------------------------------------------------------------------------------------------- reads of clients


class Readers:
    """Clients' reads of the store, fair-queued by time and run in short slices so that ordering is not delayed.

    A caller with `UNREAD_BYTES` of unread responses is skipped, since further ones would pile up in memory.
    """

    def __init__(self) -> None:
        self._waiting: FairQueue[Account, tuple[Callable[[Store], Any], asyncio.Future[Any]]] = FairQueue()

    def add(self, function: Callable[[Store], T]) -> asyncio.Future[T]:
        """Queue a read on the account of `CALLER`; return the future of its result."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.add(CALLER.get(), (function, future))
        return future

    def serve(self, store: Store) -> bool:
        """Run queued reads for up to `READING_NS`; return whether the time ran out."""
        until_ns = perf_counter_ns() + READING_NS
        while (found := self._waiting.take(_has_room)) is not None:
            function, future = found[1]
            if future.done():  # the caller has left
                continue
            began_ns = perf_counter_ns()
            try:
                future.set_result(function(store))
            except Exception as error:  # passed on to the caller
                future.set_exception(error)
            self._waiting.charge(found[0], perf_counter_ns() - began_ns)
            if perf_counter_ns() >= until_ns:
                return True
        return False


def _has_room(caller: Account) -> bool:
    return caller.unread_bytes < UNREAD_BYTES


class HandlerTime:
    """Holds each caller to `SHARE` of the event loop's CPU time, as `Inbox` holds voters."""

    def __init__(self) -> None:
        self._pacer = RateLimiter(1000 * SHARE, BURST_MS, LONGEST_REST_SECONDS)

    async def rest(self, cost_ms: float = 0.0) -> None:
        """Charge the current caller, and wait until it is within its share. Hold nothing that others need meanwhile."""
        account = CALLER.get()
        async with account.resting:  # one call after the other, so that each waits for what the last has cost
            if seconds := self._pacer.reserve(account.name, monotonic(), cost_ms):
                await asyncio.sleep(seconds)

    @coroutine
    def charged(self, work: Awaitable[T], free_ms: float) -> Generator[Any, None, T]:
        """Await `work`, and charge the current caller what each of its steps takes beyond `free_ms`."""
        name = CALLER.get().name
        steps = work.__await__()
        thrown: BaseException | None = None
        while True:
            began_ns = thread_time_ns()
            try:
                awaited = steps.send(None) if thrown is None else steps.throw(thrown)
            except StopIteration as done:
                return done.value  # type: ignore[no-any-return]  # what `work` returns
            finally:
                thrown, cost_ms = None, (thread_time_ns() - began_ns) / 1e6 - free_ms
                if cost_ms > 0:
                    self._pacer.reserve(name, monotonic(), cost_ms)
            try:
                yield awaited
            except BaseException as error:  # such as a cancellation: it is for `work` to handle
                thrown = error
