"""The quotas, rate limits and fair queues that keep one caller from exhausting a node.

A caller is an identity, which is a role and a name, regardless of how many connections and TLS certificates it has.
A peer that proves its voter key is a separate caller from all holders of a TLS certificate with that name.
Each caller has a guaranteed minimum, and scarce resources are divided among the callers that need them. Excess requests
wait or are rejected without affecting other callers.

| Resource | Limit | Effect of exceeding the limit |
|---|---|---|
| Connections | Equal shares near the maximum | The oldest are closed (`rpc.eviction`) |
| Buffers of all connections | `MemorySizes.buffer_bytes` | The largest callers are disconnected (`rpc.eviction`) |
| Abandoned calls | `ABANDONED_PER_SECOND` | The caller's connections are closed |
| Concurrent calls | `CALLS` | TOO_MANY_CALLS |
| Concurrent streams | `STREAMS`, `PERMIT_STREAMS` | TOO_MANY_STREAMS |
| Incoming requests | `MAX_CONCURRENT_RECEIVES`, `RECEIVE_SECONDS` | Further requests stay unread |
| Unread responses | `UNREAD_BYTES` | Further reads wait (`ReadScheduler`) |
| Database read time | Fair queuing in slices of `READ_SLICE_NS` | Further reads wait (`ReadScheduler`) |
| Pending writes | `MAX_PENDING_WRITES`, `MAX_CACHED_WRITES` | TOO_MANY_PENDING |
| CPU time of handlers and searches | `CPU_SHARE`, `REQUEST_BYTES` | Further calls wait (`CpuLimiter`) |
| Rejections | `REJECTIONS_PER_SECOND` | Further rejections are delayed |
| Log lines | `LOG_LINES_PER_SECOND` | Further lines are dropped (`counters`) |
| Long computations | One per caller, in rotation | Further computations wait (`CallerUsage`) |
| Policy time | Fair queuing by proposer | Further evaluations wait (`policy_queue`) |
| Time of rules in the node | A share for each proposer | Further proposals go to a worker (`inline_votes`) |

Each request of `ProposeMany` counts as a call. Permit requests have their own quotas: see `permit_quotas`.
Additional limits apply to peers: see `core.inbox`, `rpc.peer_service` and `protocol.ordering.limits`.

Responses have these maximum sizes:

* A page of ListEntries, ListProposals, ListEpochs or GetHistory, and a message of ExportChain: `PAGE_BYTES`, unless a
  single item is larger (at most 256 KiB).
* A page of FetchBlocks: `ordering.limits.FETCH_BYTES`, unless a single block is larger.
* GetProposal and all writes: 64 KiB of evidence, plus 1.5 KiB per vote and receipt.
* ProposeMany: `rpc.shared_calls.MAX_RESPONSES_BYTES`.
* GetCertificate: twice the size of GetProposal, plus a quorum's signatures for each epoch.
* Watch: one audit entry per message.
* All other calls: proportional to the number of voters, 80 KiB for 100 voters.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from time import monotonic, perf_counter_ns, thread_time_ns
from types import coroutine
from typing import Any, Final, TypeVar

from replication._util.limits import MAX_CLIENT_CALLS, MAX_EVIDENCE_BYTES
from replication._util.listener import LOW_WATERMARK, MAX_CONNECTIONS, MAX_FLEET_CONNECTIONS
from replication._util.ratelimit import FairQueue, RateLimiter
from replication.node.core.inbox import BURST_MS, CPU_SHARE, MAX_PAUSE_SECONDS, Inbox
from replication.node.storage.store import Store
from replication.protocol.ordering.limits import MAX_PENDING_BYTES_PER_VOTER
from replication.protocol.schema.epochs import MAX_VOTERS

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ConcurrencyQuota:
    """The limits on concurrent calls or streams.

    Attributes:
        per_client: The limit for one client while all clients together use fewer than `total`.
        guaranteed: The number that every client may use regardless of `total`.
        total: The limit for all clients together.
        per_voter: The limit for one voter. It is separate, so that clients cannot lock voters out.
    """

    per_client: int
    guaranteed: int
    total: int
    per_voter: int


CALLS: Final = ConcurrencyQuota(per_client=MAX_CLIENT_CALLS, guaranteed=16, total=2048, per_voter=64)
"""The limits on concurrent calls.

A call counts until its response is read. The local socket has the quota of one client.
"""

ABANDONED_PER_SECOND: Final = 100
"""The rate at which a caller may abandon calls. Each costs the node up to a millisecond, and the caller almost nothing.
"""
ABANDONED_BURST: Final = 1000
"""The burst size for abandoned calls."""

assert CALLS.per_client < ABANDONED_BURST, "a call counts as abandoned until it completes"

STREAMS: Final = ConcurrencyQuota(per_client=8, guaranteed=2, total=128, per_voter=8)
"""The limits on concurrent response streams, such as watches and exports. Each stream buffers one or two messages."""

PERMIT_STREAMS: Final = ConcurrencyQuota(per_client=128, guaranteed=8, total=MAX_CONNECTIONS, per_voter=0)
"""The limits on permit streams, of which each sidecar keeps one open. They count toward no other limit.

One client's limit fits 100 replicas during a rolling update. A node raises the total to its connection limit, so
that it exceeds the sidecars that can connect.
"""

assert 5000 + MAX_VOTERS < LOW_WATERMARK * MAX_FLEET_CONNECTIONS, "eviction must leave room for 5,000 sidecars"

MAX_CONCURRENT_RECEIVES: Final = 4
"""The number of requests that the node reads from one caller at a time. A request can be large and arrive slowly."""

REQUEST_BYTES: Final = 4 * MAX_EVIDENCE_BYTES
"""The maximum size of a request, which fits the largest evidence with escapes and whitespace.

Parsing 4 MiB of JSON, gRPC's own limit, would block the event loop for seconds.
"""

CALL_MS: Final = 0.25
"""The minimum CPU time that gRPC spends on a call outside its handler."""

FREE_WRITE_STEP_MS: Final = 2.0
"""The CPU time per step of a write handler that is not charged to the caller, because writes are a node's main job."""

FREE_SHARED_STEP_MS: Final = 0.5
"""The same for each request of a shared call. It is less, because the steps of all these requests follow each other."""

RECEIVE_SECONDS: Final = 10.0
"""The time limit for receiving one request."""

PAGE_BYTES: Final = 256 * 1024
"""The size limit of a page of results, unless its first item is larger. Several hundred typical audit entries fit."""

UNREAD_BYTES: Final = 4 * 1024 * 1024
"""The size of a caller's unread responses at which its reads are paused. The node holds up to three copies of each."""

READ_SLICE_NS: Final = 5_000_000
"""The time that client reads may use before the event loop runs other work."""

READ_BATCH_SIZE: Final = 32
"""The number of audit entries, proposals or votes per database read, which takes one or two milliseconds."""

MAX_PENDING_WRITES: Final = 1024
"""The maximum number of pending writes per caller and kind. Writes outlive a canceled call, so `CALLS` is no limit."""

MAX_PENDING_WRITE_BYTES: Final = MAX_PENDING_BYTES_PER_VOTER // 4
"""The maximum size of the pending writes per caller and kind.

This is a quarter of a voter's share of the mempool (`protocol.ordering.limits`), so that one operator cannot fill that
share.
"""

MAX_CACHED_WRITES: Final = 512
"""The number of write results that are cached by request ID, per caller and kind. Each takes about 300 bytes."""

REJECTIONS_PER_SECOND: Final = 100
"""The rate at which a caller's requests are rejected without delay.

Further rejections are delayed and keep their call slot, which throttles the caller.
"""
REJECTION_BURST: Final = 500
MAX_REJECTION_DELAY_SECONDS: Final = 5.0

LOG_LINES_PER_SECOND: Final = 5
"""The rate limit for log lines about one caller's calls."""
LOG_LINE_BURST: Final = 50


class CpuLimiter:
    """A rate limiter that restricts each caller to the fraction `CPU_SHARE` of the event loop's CPU time.

    The interceptor creates one limiter for the node. It awaits `throttle` before a handler starts, and runs the handler
    through `charged`. A handler uses `in_thread` for work in another thread. All three methods take the caller from
    `CALLER`.
    """

    def __init__(self) -> None:
        self._limiter = RateLimiter(1000 * CPU_SHARE, BURST_MS, MAX_PAUSE_SECONDS)

    async def throttle(self, cost_ms: float = 0.0) -> None:
        """Add `cost_ms` to the current caller's CPU usage, and wait while the caller is over its limit.

        Do not hold a resource that other callers need while awaiting this method.
        """
        account = CALLER.get()
        async with account.throttle_lock:  # Serialized, so that each call waits for the cost of the previous call.
            if seconds := self._limiter.reserve(account.name, monotonic(), cost_ms):
                await asyncio.sleep(seconds)

    async def in_thread(self, function: Callable[[], T]) -> T:
        """Run a function in a thread, and count its CPU time against the current caller's limit.

        A canceled call still waits for the thread, so that it neither evades the charge nor frees a lock early.
        """
        cost_ns = 0

        def measured() -> T:
            nonlocal cost_ns
            started_ns = thread_time_ns()
            try:
                return function()
            finally:
                cost_ns = thread_time_ns() - started_ns

        running = asyncio.ensure_future(asyncio.to_thread(measured))
        try:
            return await asyncio.shield(running)
        finally:
            await asyncio.wait({running})
            self._limiter.reserve(CALLER.get().name, monotonic(), cost_ns / 1e6)

    @coroutine
    def charged(self, work: Awaitable[T], free_ms: float) -> Generator[Any, None, T]:
        """Await `work`, and count its CPU time against the current caller's limit.

        The first `free_ms` of each step between two suspensions is not counted.
        """
        name = CALLER.get().name
        steps = work.__await__()
        thrown: BaseException | None = None
        while True:
            started_ns = thread_time_ns()
            try:
                awaited = steps.send(None) if thrown is None else steps.throw(thrown)
            except StopIteration as done:
                return done.value  # type: ignore[no-any-return]  # The result of `work`.
            finally:
                thrown = None
                cost_ms = (thread_time_ns() - started_ns) / 1e6 - free_ms
                if cost_ms > 0:
                    self._limiter.reserve(name, monotonic(), cost_ms)
            try:
                yield awaited
            except BaseException as error:  # For example a cancellation, which `work` must handle.
                thrown = error


@dataclass(slots=True, weakref_slot=True, eq=False)
class CallerUsage:
    """One caller's current resource usage on this node.

    The interceptor gives all concurrent calls of one caller the same account. A handler finds it in `CALLER`.
    """

    name: str
    unread_bytes: int = 0
    """The size of the responses that the caller has not read yet."""
    receiving: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENT_RECEIVES))
    throttle_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    computing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """The lock that a call holds while it waits for or runs a long computation, so that callers alternate."""
    cpu: CpuLimiter = field(default_factory=CpuLimiter)
    """The limiter that is charged for the caller's CPU time."""
    is_voter: bool = False
    """Whether the caller is a peer that has proved its voter key."""

    def release_bytes(self, size_bytes: int) -> None:
        """Stop counting a response against the caller's memory quota, once it is sent or canceled."""
        self.unread_bytes -= size_bytes


NODE: Final = CallerUsage("this node")
CALLER: Final[ContextVar[CallerUsage]] = ContextVar("caller", default=NODE)
"""The account that the current task is charged to."""


def create_node_task(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that does not count against any caller's quota.

    The task is charged to the node instead, so that no single caller can stall it.
    """
    return asyncio.get_running_loop().create_task(work, context=Context())


# ---------------------------------------------------------------------------------------------------- messages of peers


class AsyncInbox(Inbox):
    """An `Inbox` that makes a sender wait while its queue is full."""

    def __init__(self) -> None:
        super().__init__()
        self._shrunk: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)

    async def put(self, sender: str, raw: bytes) -> None:
        """Wait until the sender's queue has room, then queue a message."""
        while self.is_full(sender):
            self._shrunk[sender].clear()
            await self._shrunk[sender].wait()
        self.add(sender, raw)

    def take(self, now_ms: float) -> tuple[str, bytes] | None:
        """Remove and return the next sender and message, and wake that sender if it is waiting for room."""
        item = super().take(now_ms)
        if item is not None:
            self._shrunk[item[0]].set()
        return item


# ----------------------------------------------------------------------------------------------------- reads of clients


class ReadScheduler:
    """A fair queue for the database reads of clients.

    `Driver.read` queues each read with `add`. The driver calls `serve` on the event loop while no write is in progress,
    and must call it again if it returns True.

    Reads run in short time slices so that they do not delay the ordering protocol.

    A caller with `UNREAD_BYTES` of unread responses is skipped, because further responses would accumulate in memory.
    The block requests of voters come first, because an attacker with many names could dilute an equal share.
    """

    def __init__(self) -> None:
        self._waiting: FairQueue[CallerUsage, tuple[Callable[[Store], Any], asyncio.Future[Any]]] = FairQueue()

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, function: Callable[[Store], T]) -> asyncio.Future[T]:
        """Queue a read on behalf of the current caller, and return a future for its result."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.add(CALLER.get(), (function, future))
        return future

    def serve(self, store: Store) -> bool:
        """Run queued reads for up to `READ_SLICE_NS`, and return whether the time ran out."""
        until_ns = perf_counter_ns() + READ_SLICE_NS
        while (item := self._waiting.take(_is_voter_with_room) or self._waiting.take(_has_room)) is not None:
            function, future = item[1]
            if future.done():  # The caller canceled the read.
                continue
            started_ns = perf_counter_ns()
            try:
                future.set_result(function(store))
            except Exception as error:  # Raised in the caller's task instead.
                future.set_exception(error)
            self._waiting.charge(item[0], perf_counter_ns() - started_ns)
            if perf_counter_ns() >= until_ns:
                return True
        return False


def _has_room(caller: CallerUsage) -> bool:
    return caller.unread_bytes < UNREAD_BYTES


def _is_voter_with_room(caller: CallerUsage) -> bool:
    return caller.is_voter and _has_room(caller)
