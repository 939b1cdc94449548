"""The quotas of permit requests, which have two levels: the enforcement point, and each account within it.

The enforcement point is the name in a TLS certificate, however many streams it opens. An account is the agent name
that the enforcement point fixed (`PermitRequest.account`), together with all of its sub-agents.

| Resource | Enforcement point | Account |
|---|---|---|
| Requests in the policy queue | `MAX_ENFORCER_BYTES`: the largest account gets errors | `MAX_ACCOUNT_BYTES`: errors |
| Unanswered requests | `MAX_UNANSWERED_BYTES`: its streams are not read | |
| The node's CPU time | `ENFORCER_CPU_SHARE`: its streams are paused | `ACCOUNT_CPU_SHARE`: errors |
| Policy time | Fair queuing (`policy_queue`) | Fair queuing |
| The policy's CPU time | `PolicyBudget`: errors | `PolicyBudget`: errors |
| Transcripts | The largest account loses some (`schema.transcript_cache`) | It loses its oldest |
| Remembered denials | The largest accounts forget (`core.denials`) | It forgets some denials |
| Verdict log | The largest loses verdicts (`storage.verdict_log`) | The largest loses verdicts |

The setting `memory_mib` also limits the totals of all enforcement points. The largest one gives way first.

An error is an `error` verdict on one request. Only the limits of a whole enforcement point stop the reading of a
stream, and one account reaches its own limits first.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final, Generic, NamedTuple, TypeVar
from weakref import WeakValueDictionary

from replication._util.ratelimit import RateLimiter
from replication.api.messages import PermitProblem
from replication.policy.settings import PolicyKind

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

ENFORCER_CPU_SHARE: Final = 0.5
"""The fraction of the node's time that one enforcement point's requests may take, from parsing to signing."""

ACCOUNT_CPU_SHARE: Final = 0.2
"""The fraction of the node's time that parsing the arguments of one account may take.

Parsing is a small part of the cost of an ordinary request. Ordinary load therefore meets `ENFORCER_CPU_SHARE` first,
and is slowed down instead of refused.
"""

ACCOUNT_INLINE_SHARE: Final = 0.3
"""The fraction of the node's time that inline evaluations may take for one account. Further requests are queued."""

FREE_POLICY_SECONDS: Final = 0.003
"""The CPU time of each evaluation that is never charged. Fair queuing is enough for such short evaluations."""

FREE_NEIGHBOR_MULTIPLE: Final = 2
"""An evaluation is not charged up to this multiple of the CPU time of the cheapest neighbor's evaluation.

Fair queuing is enough for evaluations of similar cost. `CONTENTION_SECONDS` defines a neighbor.
"""

FREE_POLICY_FRACTION: Final = 0.05
"""The fraction of an evaluation's duration that is never charged, for a policy that mostly waits for a service."""

POLICY_BURST_MS: Final = 500
"""The policy CPU time that an account may use at once."""

POLICY_CPU_PERCENT: Final = 5
"""The default of `permits.policy_cpu_percent`."""

FILE_CPU_PERCENT: Final = 20
"""The default for a policy file, whose checks parse the arguments and index the conversation."""

FILE_BURST_MS: Final = 5000
"""The burst for a policy file, which reads a whole conversation on the first call and after a restart."""

ENFORCER_POLICY_SHARES: Final = 4
"""An enforcement point's budget of policy CPU time, as a multiple of an account's budget."""

CONTENTION_SECONDS: Final = 5
"""How long an account or an enforcement point counts as active after its last evaluation.

The *neighbors* of an account are the other active accounts. The same applies to enforcement points.
"""

RECENT_SECONDS: Final = 300
"""How long `acp doctor` reports a problem after its last occurrence."""


@dataclass(slots=True)
class _Account(Generic[Key]):
    used_bytes: int = ACCOUNT_OVERHEAD_BYTES
    requests: dict[Key, int] = field(default_factory=dict)
    """The size of each queued request, oldest first."""


class EnforcerQuota(Generic[Key]):
    """The memory that the requests of one enforcement point take, across all of its streams.

    Attributes:
        queued_bytes: The size of the requests that are waiting for the policy or being evaluated.
        unanswered_bytes: The size of all requests that were received and have no verdict yet.
        turn: The lock with which the streams wait, in order, until the enforcement point is within its quotas.
    """

    def __init__(self, pool: RequestPool[Key]) -> None:
        self._pool = pool
        self.queued_bytes = 0
        self.unanswered_bytes = 0
        self._accounts: dict[str, _Account[Key]] = {}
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
            self._accounts[account] = _Account()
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
    """The totals of all `EnforcerQuota` objects of a node. At most `max_bytes` may wait for the policy.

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


class _Use(NamedTuple):
    """The last evaluation of an account or an enforcement point."""

    cpu_seconds: float
    name: str
    finished: float


class _SharedBudget:
    """One level of a `PolicyBudget`: a budget in milliseconds for each name, and the cheapest recent evaluations."""

    def __init__(self, share: float, burst_ms: int, max_charge_seconds: float, workers: int) -> None:
        self.limiter = RateLimiter(1000 * share, burst_ms, max_charge_seconds * workers / share)
        self._max_charge_seconds = max_charge_seconds
        self._cheapest: list[_Use] = []
        """The two cheapest recent uses, cheapest first. Two are kept because a name is not its own neighbor."""

    def charge(self, name: str, cpu_seconds: float, seconds: float, now: float) -> None:
        neighbors = self._neighbors(name, now - seconds)
        self._cheapest = sorted([*self._neighbors(name, now), _Use(cpu_seconds, name, now)])[:2]
        if not neighbors:
            return
        free_seconds = max(FREE_POLICY_SECONDS, FREE_NEIGHBOR_MULTIPLE * neighbors[0].cpu_seconds)
        excess_seconds = cpu_seconds - free_seconds - FREE_POLICY_FRACTION * seconds
        if excess_seconds > 0:
            self.limiter.reserve(name, now, 1000 * min(excess_seconds, self._max_charge_seconds))

    def must_yield(self, name: str, now: float) -> bool:
        return self.limiter.is_exhausted(name, now) and bool(self._neighbors(name, now))

    def _neighbors(self, name: str, since: float) -> list[_Use]:
        return [use for use in self._cheapest if use.name != name and use.finished > since - CONTENTION_SECONDS]


def default_policy_budget(kind: PolicyKind) -> tuple[int, int]:
    """Return an account's default percentage of one core, and its burst in milliseconds."""
    if kind == PolicyKind.FILE:
        return FILE_CPU_PERCENT, FILE_BURST_MS
    return POLICY_CPU_PERCENT, POLICY_BURST_MS


class PolicyBudget:
    """The CPU time that accounts and enforcement points may use in the policy processes.

    A running evaluation cannot be interrupted, so a neighbor with cheap requests gets a prompt verdict only if the
    processes are usually free. An account therefore pays for the CPU time by which its evaluation exceeds a multiple of
    its cheapest neighbor's. The cost is known only afterward: the account goes into debt, and is refused until its
    share has repaid the debt. Without a neighbor, an account pays only for evaluations that kill the process, because
    a neighbor that calls rarely would otherwise wait for a restart on every call.

    Args:
        share: The fraction of one core that an account may use.
        max_charge_seconds: The highest charge for one evaluation.
        workers: The number of evaluations that can run at once.
        burst_ms: The CPU time that an account may use at once.
    """

    def __init__(self, share: float, max_charge_seconds: float, workers: int, burst_ms: int = POLICY_BURST_MS) -> None:
        self._share = share
        self._burst_ms = burst_ms
        self._max_charge_seconds = max_charge_seconds
        self._workers = workers
        self.forgive()

    def forgive(self) -> None:
        """Cancel all debts."""
        share = self._share
        max_charge_seconds = self._max_charge_seconds
        workers = self._workers
        self._accounts = _SharedBudget(share, self._burst_ms, max_charge_seconds, workers)
        self._kills = RateLimiter(1000 * share, POLICY_BURST_MS, math.inf)
        # This exceeds what one account can use at once, so one account cannot put its enforcement point in debt.
        burst_ms = 2 * (self._burst_ms + math.ceil(1000 * max_charge_seconds * workers))
        self._enforcers = _SharedBudget(ENFORCER_POLICY_SHARES * share, burst_ms, max_charge_seconds, workers)

    def charge(self, enforcer: str, account: str, cpu_seconds: float, seconds: float, now: float) -> None:
        """Record an evaluation that occupied a policy process for `seconds`, and charge for its excess CPU time."""
        name = f"{enforcer}/{account}"
        # An account in debt is still served while it has no active neighbor. Do not charge that time to its enforcement
        # point, whose other accounts would then be refused too.
        if not self._accounts.limiter.is_exhausted(name, now):
            self._enforcers.charge(enforcer, cpu_seconds, seconds, now)
        self._accounts.charge(name, cpu_seconds, seconds, now)

    def charge_kill(self, enforcer: str, account: str, cpu_seconds: float, now: float) -> None:
        """Charge for an evaluation that killed a policy process, whether or not the account has a neighbor."""
        self._kills.reserve(f"{enforcer}/{account}", now, 1000 * min(cpu_seconds, self._max_charge_seconds))

    def must_yield(self, enforcer: str, account: str, now: float) -> bool:
        """Return whether an account's requests must be refused because a CPU budget is used up.

        The budget for killed policy processes always applies. The other budgets, of the account and of its enforcement
        point, apply only while a neighbor is active.
        """
        name = f"{enforcer}/{account}"
        is_in_debt = self._kills.is_exhausted(name, now) or self._accounts.must_yield(name, now)
        return is_in_debt or self._enforcers.must_yield(enforcer, now)


class ProblemCounter:
    """Counts the problems of a node's permit service by cause, for the metrics and for `acp doctor`.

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
