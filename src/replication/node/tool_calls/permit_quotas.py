"""The quotas of permit requests, which have two levels: the enforcement point, and each account within it.

The enforcement point is the name in a TLS certificate, however many streams it opens. An account is the agent name
that the enforcement point fixed (`PermitRequest.account`), together with all of its sub-agents.

The node evaluates an ordinary call *inline*, in its own process, and queues the others for the policy processes. The
table names each limit and what happens when it is reached:

| Resource | Enforcement point | Account |
|---|---|---|
| Requests in the policy queue | `MAX_ENFORCER_BYTES`: the largest account gets errors | `MAX_ACCOUNT_BYTES`: errors |
| Unanswered requests | `MAX_UNANSWERED_BYTES`: its streams are not read | |
| The node's CPU time | `ENFORCER_CPU_SHARE`: its streams are paused | |
| Slow evaluations in the node | `ENFORCER_INLINE_SHARE`: its requests are queued | |
| Policy time | Fair queuing (`policy_queue`) | Fair queuing |
| The policy's CPU time | `policy_budget`: its requests stay queued | |
| Transcripts | The largest account loses some (`protocol.schema.tool_calls.transcript_cache`) | It loses its oldest |
| Remembered denials | The largest accounts forget (`DenialMemory`) | It forgets some denials |
| Verdict log | The largest loses verdicts (`node.tool_calls.verdicts.verdict_log`) | The largest loses verdicts |

The setting `memory_mib` also limits the totals of all enforcement points. The largest one gives way first.

An error is an `error` verdict on one request. Only the limits of a whole enforcement point stop the reading of a
stream. An account has no bound of its own on time, so it can slow the other accounts of its enforcement point.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar
from weakref import WeakValueDictionary

from agent_consensus.formats.tools import MAX_REQUEST_BYTES
from replication._util.limits import MAX_EVALUATING_BYTES, MAX_EVALUATING_CALLS
from replication._util.ratelimit import RateLimiter
from replication.api.messages.tool_calls.permits import PermitProblem
from replication.protocol.schema.tool_calls.permits import MAX_BATCH_BYTES

Key = TypeVar("Key", bound=Hashable)

MAX_ACCOUNT_BYTES: Final = 2 * 2**20
"""The size of one account's requests that may wait for the policy: about 1,500 typical or 32 maximal requests."""

MAX_ENFORCER_BYTES: Final = 8 * 2**20
"""The size of one enforcement point's requests that may wait for the policy."""

MAX_UNANSWERED_BYTES: Final = MAX_ENFORCER_BYTES + 2 * 2**20
"""The size of one enforcement point's unanswered requests above which the node reads none of its streams.

This exceeds `MAX_ENFORCER_BYTES`, so only an enforcement point that does not read its verdicts reaches the limit.
"""

REQUEST_OVERHEAD_BYTES: Final = 1024
"""The memory that a queued request takes in addition to its text."""

ACCOUNT_OVERHEAD_BYTES: Final = 4096
"""The charge for an account with queued requests, which limits the accounts that the scheduler must compare."""

assert MAX_REQUEST_BYTES < MAX_BATCH_BYTES < MAX_ACCOUNT_BYTES < MAX_ENFORCER_BYTES, (
    "a message must fit a request, and an account's queue must fit a message and leave room for other accounts"
)
assert (
    MAX_EVALUATING_BYTES + MAX_EVALUATING_CALLS * REQUEST_OVERHEAD_BYTES + ACCOUNT_OVERHEAD_BYTES < MAX_ACCOUNT_BYTES
), "an account's queue must fit all the calls that its sidecar sends at once"

ENFORCER_CPU_SHARE: Final = 0.5
"""The fraction of the node's time that one enforcement point's requests may take, from parsing to signing."""

ENFORCER_INLINE_SHARE: Final = 0.05
"""The fraction of the node's time that one enforcement point's slow inline evaluations may take.

Beyond that share, its requests go to the policy processes.
"""

INLINE_BURST_MS: Final = 62
"""The elapsed time that one enforcement point's slow inline evaluations may take at once."""

INLINE_MS: Final = 20
"""The elapsed time after which a node interrupts the work on a message, and yields to the event loop.

Once a message has taken this much CPU time, its remaining calls get `REDUCED_STEPS`. The ordinary ones then still run
in the node, and the costly ones, which would delay the other accounts, go to the fair queue of the policy processes.
"""

FREE_INLINE_MS: Final = 5
"""The CPU time above which an inline evaluation counts as slow."""

REDUCED_STEPS: Final = 0.2
"""The fraction of its `InlineBudget` that each call gets while the node's total for slow evaluations is used up.

See also `INLINE_MS`. The budget counts work in *steps*. A call that runs out of steps goes to a policy process.
"""

RECENT_SECONDS: Final = 300
"""How long `acp doctor` reports a problem after its last occurrence."""


class Stopwatch:
    """Measures the CPU time and the elapsed time of the work that one thread does after creating the stopwatch.

    Create a stopwatch just before the work, and read it without an `await` in between. Otherwise it also measures the
    work of other tasks.
    """

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._cpu_started = time.thread_time()

    def cpu_ms(self) -> float:
        """Return the CPU time of the work."""
        return 1000 * (time.thread_time() - self._cpu_started)

    def delay_ms(self) -> float:
        """Return the elapsed time if the work is slow according to `FREE_INLINE_MS`, and otherwise 0.

        Heartbeats wait for the elapsed time, which on a busy host is many times the CPU time. But only CPU time makes
        work slow, so that an ordinary call does not pay for the preemption of the node.
        """
        elapsed_ms = 1000 * (time.monotonic() - self._started)
        # The CPU time is at most the elapsed time, and reading it is a system call.
        return elapsed_ms if elapsed_ms > FREE_INLINE_MS and self.cpu_ms() > FREE_INLINE_MS else 0.0

    def is_late(self) -> bool:
        """Return whether an evaluation is slow and has lasted twice `INLINE_MS`, so that the node must abandon it."""
        return time.monotonic() - self._started > 2 * INLINE_MS / 1000 and self.cpu_ms() > FREE_INLINE_MS


class InlineQuota:
    """The quota on the time that a node spends on slow evaluations in its own process.

    `PermitPipeline` owns the quota. It calls `fraction_of_steps` before each evaluation, and `charge` afterward. Both
    methods take `now`, a monotonic time in seconds.

    The node has a total, because the shares of many enforcement points would add up and delay its heartbeats. The total
    is two shares. One enforcement point cannot use it up, unless a single evaluation exceeds `INLINE_BURST_MS`.
    """

    def __init__(self) -> None:
        self._enforcers = RateLimiter(1000 * ENFORCER_INLINE_SHARE, INLINE_BURST_MS, max_delay_seconds=5)
        self._total = RateLimiter(2 * 1000 * ENFORCER_INLINE_SHARE, 2 * INLINE_BURST_MS, max_delay_seconds=5)

    def fraction_of_steps(self, enforcer: str, now: float) -> float:
        """Return the part of the step budget that an enforcement point's next call gets. At 0, it needs a worker."""
        if self._enforcers.is_exhausted(enforcer, now):
            return 0.0
        return REDUCED_STEPS if self._total.is_exhausted("", now) else 1.0

    def charge(self, enforcer: str, now: float, delay_ms: float) -> None:
        """Count the `Stopwatch.delay_ms` of an evaluation, whether the node finished or abandoned it."""
        if delay_ms:
            self._enforcers.reserve(enforcer, now, delay_ms)
            self._total.reserve("", now, delay_ms)


@dataclass(slots=True)
class _QueueAccount(Generic[Key]):
    """The queued requests of one account within an `EnforcerQuota`, and the bytes that they take."""

    used_bytes: int = ACCOUNT_OVERHEAD_BYTES
    requests: dict[Key, int] = field(default_factory=dict)
    """The size of each queued request, oldest first."""


class EnforcerQuota(Generic[Key]):
    """The memory that the requests of one enforcement point take, across all of its streams.

    A stream gets its quota from `RequestPool.quota_of`, and awaits `wait_for_room` before it reads a message. Every
    request counts from `received` until `answered`. A request in the backlog also counts from `enqueue` until
    `dequeue`. After `enqueue`, the backlog drops the requests that `excess` returns.

    Attributes:
        queued_bytes: The size of the requests that are waiting for the policy or being evaluated.
        unanswered_bytes: The size of all requests that were received and have no verdict yet.
        turn: The lock with which the streams wait, in order, until the enforcement point is within its quotas.
    """

    def __init__(self, pool: RequestPool[Key]) -> None:
        self._pool = pool
        self.queued_bytes = 0
        self.unanswered_bytes = 0
        self._accounts: dict[str, _QueueAccount[Key]] = {}
        self._has_room = asyncio.Event()
        self.turn = asyncio.Lock()

    async def wait_for_room(self) -> None:
        """Wait until another message may be read."""
        while self.unanswered_bytes > self._pool.unanswered_limit:
            self._has_room.clear()
            await self._has_room.wait()

    def received(self, size: int) -> None:
        """Count requests that have no verdict yet."""
        self.unanswered_bytes += size
        self._pool.unanswered_bytes += size

    def answered(self, size: int) -> None:
        """Stop counting requests that have a verdict or whose stream has ended."""
        self.received(-size)
        self._has_room.set()

    def enqueue(self, account: str, key: Key, size: int) -> bool:
        """Charge an account for a request that waits for the policy. Return False if the account is full."""
        if account not in self._accounts:
            self._accounts[account] = _QueueAccount()
            self._charge(ACCOUNT_OVERHEAD_BYTES)
        usage = self._accounts[account]
        if usage.used_bytes + size > MAX_ACCOUNT_BYTES:
            return False
        usage.requests[key] = size
        usage.used_bytes += size
        self._charge(size)
        return True

    def dequeue(self, account: str, key: Key) -> None:
        """Release the charge for a request that no longer waits for the policy."""
        usage = self._accounts[account]
        size = usage.requests.pop(key)
        usage.used_bytes -= size
        self._charge(-size)
        if not usage.requests:
            del self._accounts[account]
            self._charge(-ACCOUNT_OVERHEAD_BYTES)

    def _charge(self, size: int) -> None:
        self.queued_bytes += size
        self._pool.queued_bytes += size

    def excess(self) -> Key | None:
        """Return the request to drop if this enforcement point or the pool is over its quota, or None.

        This is longest queue drop (Suter and others, 1998), first among enforcement points and then among accounts.
        """
        if self.queued_bytes > MAX_ENFORCER_BYTES:
            return self.newest_of_largest()
        if self._pool.queued_bytes > self._pool.max_bytes:
            return max(self._pool.quotas.values(), key=lambda quota: quota.queued_bytes).newest_of_largest()
        return None

    def newest_of_largest(self) -> Key:
        """Return the newest request of the largest account. Among equal accounts, the newest account is chosen."""
        return next(reversed(max(reversed(self._accounts.values()), key=lambda usage: usage.used_bytes).requests))

    def largest_account(self) -> tuple[str, int]:
        """Return the name and the queued bytes of the largest account, or an empty name and 0."""
        sizes = ((name, usage.used_bytes) for name, usage in self._accounts.items())
        return max(sizes, key=lambda item: item[1], default=("", 0))


class RequestPool(Generic[Key]):
    """The memory that the permit requests of all enforcement points take together.

    `PermitService` creates the pool, and calls `quota_of` for each new stream. The quotas keep the totals up to date.
    Requests of at most `max_bytes` in total may wait for the policy.

    Attributes:
        quotas: The quota of each enforcement point that has a stream or a request.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.queued_bytes = 0
        self.unanswered_bytes = 0
        self.quotas = WeakValueDictionary[str, EnforcerQuota[Key]]()

    def quota_of(self, enforcer: str) -> EnforcerQuota[Key]:
        """Return the quota of an enforcement point."""
        return self.quotas.setdefault(enforcer, EnforcerQuota(self))

    @property
    def unanswered_limit(self) -> int:
        """The limit in bytes on one enforcement point's unanswered requests.

        Above the limit, the node stops reading that enforcement point's streams. While all unanswered requests together
        exceed twice `max_bytes`, the limit is at most an equal share of `max_bytes`.
        """
        is_full = self.unanswered_bytes > 2 * self.max_bytes
        return min(MAX_UNANSWERED_BYTES, self.max_bytes // len(self.quotas)) if is_full else MAX_UNANSWERED_BYTES


class ProblemCounter:
    """Counts the problems of a node's permit service by cause, for the metrics and for `acp doctor`.

    `PermitPipeline` creates the counter, and shares it with the backlog, the verdict log and the recorder, which all
    call `add`. The metrics read `totals`, and `PermitDiagnostics` reads `recent`.

    Attributes:
        totals: The number of occurrences of each cause since the process started.
    """

    def __init__(self) -> None:
        self.totals = Counter[str]()
        self._minutes = deque[tuple[int, Counter[str]]](maxlen=RECENT_SECONDS // 60 + 1)
        self._owners: dict[str, tuple[str, str]] = {}

    def add(self, cause: str, enforcer: str, account: str, count: int = 1) -> None:
        """Count a problem that affected an account."""
        minute = int(time.monotonic() // 60)
        if not self._minutes or self._minutes[-1][0] != minute:
            self._minutes.append((minute, Counter()))
        self._minutes[-1][1][cause] += count
        self.totals[cause] += count
        self._owners[cause] = enforcer, account

    def recent(self) -> tuple[PermitProblem, ...]:
        """Return the problems of about the last `RECENT_SECONDS`, each with the account that it last affected."""
        first_minute = (time.monotonic() - RECENT_SECONDS) // 60
        counts = sum((counts for minute, counts in self._minutes if minute >= first_minute), Counter[str]())
        return tuple(PermitProblem(cause, count, *self._owners[cause]) for cause, count in sorted(counts.items()))
