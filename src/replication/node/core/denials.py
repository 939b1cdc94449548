"""A voter's bounded memory of the tool calls that its policy denied.

A denied call stays denied for the policy's `deny_cache_seconds`, so that an agent cannot retry until a language model
allows the call. The memory is kept per account within each enforcement point.

A full account does not forget denials, because a flood of requests could then displace an important denial. The node
replaces the denials of the agent that filled the account with one `Suspension` of that agent, which lasts as long as
those denials would have lasted. The agent's parent and siblings keep their permits.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from agent_consensus.formats.names import covers
from replication._util.codec import digest_of
from replication._util.ratelimit import fair_shares
from replication.schema.permits import PermitRequest

DENIAL_WINDOW_MS: Final = 600_000
"""How long a denial counts in `evidence.refusals`."""

MAX_ACCOUNT_DENIALS: Final = 1_000
"""The number of cached denials at which an account is full. It is also the highest value of `evidence.refusals`."""

MAX_SUSPENSIONS: Final = 16
"""The number of suspensions in one account above which they are merged."""

DEFAULT_MAX_DENIALS: Final = 20_000
"""The capacity outside a node, which derives its own from `memory_mib`."""


class Scope(Enum):
    """The agents that a suspension covers, relative to its name."""

    AGENT = auto()
    SUB_AGENTS = auto()
    FAMILY = auto()


class Suspension(NamedTuple):
    """The agents whose tool calls are not evaluated, because too many of their calls were denied."""

    name: str
    scope: Scope

    def covers(self, agent: str) -> bool:
        """Return whether the suspension applies to an agent."""
        if agent == self.name:
            return self.scope is not Scope.SUB_AGENTS
        return self.scope is not Scope.AGENT and agent.startswith(self.name + "/")


class _Denial(NamedTuple):
    agent: str
    until_ms: int
    reason: str


@dataclass(slots=True)
class _Account:
    name: str
    recent_ms: deque[int] = field(default_factory=lambda: deque(maxlen=MAX_ACCOUNT_DENIALS))
    """The times of the account's recent denials, oldest first."""
    cached: dict[str, _Denial] = field(default_factory=dict)
    """The cached denials by `_denial_key`, oldest first."""
    suspensions: dict[Suspension, int] = field(default_factory=dict)
    """The end of each suspension."""

    @property
    def size(self) -> int:
        return max(len(self.recent_ms), len(self.cached)) + len(self.suspensions)

    def expire(self, now_ms: int) -> None:
        while self.recent_ms and self.recent_ms[0] <= now_ms - DENIAL_WINDOW_MS:
            self.recent_ms.popleft()
        self.cached = {key: denial for key, denial in self.cached.items() if denial.until_ms > now_ms}
        self.suspensions = {suspension: end_ms for suspension, end_ms in self.suspensions.items() if end_ms > now_ms}

    def keep_newest(self, count: int) -> None:
        for _ in range(len(self.recent_ms) - count):
            self.recent_ms.popleft()
        self.cached = dict(list(self.cached.items())[-count:])

    def suspend_largest(self) -> None:
        """Replace the cached denials of the agents that have at least a quarter of them with one suspension."""
        suspension = _largest_branch(self.name, [denial.agent for denial in self.cached.values()])
        replaced = [key for key, denial in self.cached.items() if suspension.covers(denial.agent)]
        ends_ms = [self.cached.pop(key).until_ms for key in replaced]
        self.suspensions[suspension] = max(*ends_ms, self.suspensions.get(suspension, 0))
        if len(self.suspensions) > MAX_SUSPENSIONS:
            self._merge_suspensions()

    def _merge_suspensions(self) -> None:
        merged = _largest_branch(self.name, [suspension.name for suspension in self.suspensions])
        parts = [suspension for suspension in self.suspensions if merged.covers(suspension.name)]
        end_ms = max(map(self.suspensions.pop, parts))
        if merged.scope is Scope.AGENT:
            merged = Suspension(merged.name, Scope.FAMILY)
        self.suspensions[merged] = max(end_ms, self.suspensions.get(merged, 0))


def _largest_branch(account: str, agents: list[str]) -> Suspension:
    """Return the narrowest suspension that covers at least a quarter of `agents`, which belong to `account`.

    The search descends to a sub-agent while that sub-agent's family has at least half of the entries.
    """
    name = account
    while True:
        start = len(name) + 1
        children = Counter(agent[start:].partition("/")[0] for agent in agents if agent.startswith(name + "/"))
        child, count = max(children.items(), key=lambda item: item[1], default=("", 0))
        if 2 * count < len(agents):
            return Suspension(name, Scope.AGENT if agents.count(name) >= children.total() else Scope.SUB_AGENTS)
        name = f"{name}/{child}"


class DenialMemory:
    """The recent denials of one voter, by enforcement point and account.

    At `max_denials`, the largest accounts of the largest enforcement points forget their oldest denials.
    """

    def __init__(self, max_denials: int) -> None:
        self._max_denials = max_denials
        self._accounts: dict[str, dict[str, _Account]] = {}
        """The accounts of each enforcement point, least recently denied first."""
        self._added = 0
        """An upper bound on the number of remembered denials."""

    def count(self, request: PermitRequest, now_ms: int) -> int:
        """Return the number of recent denials of the account to which a request belongs."""
        if (account := self._account_of(request)) is None:
            return 0
        while account.recent_ms and account.recent_ms[0] <= now_ms - DENIAL_WINDOW_MS:
            account.recent_ms.popleft()
        return len(account.recent_ms)

    def is_suspended(self, request: PermitRequest, now_ms: int) -> bool:
        """Return whether the agent of a request has used up its account's memory of denials."""
        account = self._account_of(request)
        return account is not None and any(
            now_ms < end_ms and suspension.covers(request.agent) for suspension, end_ms in account.suspensions.items()
        )

    def cached_reason(self, request: PermitRequest, now_ms: int) -> str:
        """Return the reason for which an identical call was recently denied, or an empty string."""
        account = self._account_of(request)
        denial = account.cached.get(_denial_key(request)) if account is not None and account.cached else None
        return denial.reason if denial is not None and now_ms < denial.until_ms else ""

    def knows(self, request: PermitRequest) -> bool:
        """Return whether anything is remembered about the account to which a request belongs."""
        return request.enforcer in self._accounts and request.account in self._accounts[request.enforcer]

    def add(self, request: PermitRequest, now_ms: int, reason: str = "", cache_ms: int = 0) -> None:
        """Count a denial, and deny identical calls with `reason` for the next `cache_ms` milliseconds."""
        accounts = self._accounts.setdefault(request.enforcer, {})
        account = accounts.pop(request.account, None) or _Account(request.account)
        accounts[account.name] = account
        previous_size = account.size
        account.recent_ms.append(now_ms)
        if cache_ms:
            account.cached[_denial_key(request)] = _Denial(request.agent, now_ms + cache_ms, reason)
        if len(account.cached) >= MAX_ACCOUNT_DENIALS:
            account.expire(now_ms)
            if len(account.cached) >= MAX_ACCOUNT_DENIALS * 9 // 10:  # Otherwise each denial would repeat the scan.
                account.suspend_largest()
        self._added += max(account.size - previous_size, 0)
        if self._added >= self._max_denials:
            self._make_room(now_ms)

    def clear(self, family: str) -> None:
        """Forget the denials of an agent and its sub-agents."""
        for accounts in self._accounts.values():
            for name, account in list(accounts.items()):
                if covers(family, name):
                    del accounts[name]
                elif covers(name, family):
                    account.cached = {
                        key: item for key, item in account.cached.items() if not covers(family, item.agent)
                    }
                    account.suspensions = {
                        item: end_ms for item, end_ms in account.suspensions.items() if not covers(family, item.name)
                    }

    def forget_cached(self) -> None:
        """Forget the cached denials, and the suspensions that replace some of them. The counts stay."""
        for accounts in self._accounts.values():
            for account in accounts.values():
                account.cached.clear()
                account.suspensions.clear()

    def usage(self, now_ms: int) -> Iterator[tuple[str, str, int]]:
        """Yield the enforcement point, the name and the number of cached denials of each account.

        An account with a suspension counts as full.
        """
        for enforcer, accounts in self._accounts.items():
            for name, account in accounts.items():
                is_full = any(now_ms < end_ms for end_ms in account.suspensions.values())
                cached = sum(now_ms < denial.until_ms for denial in account.cached.values())
                yield enforcer, name, MAX_ACCOUNT_DENIALS if is_full else cached

    def _account_of(self, request: PermitRequest) -> _Account | None:
        accounts = self._accounts.get(request.enforcer)
        return accounts.get(request.account) if accounts else None

    def _make_room(self, now_ms: int) -> None:
        """Free at least a quarter of the memory, starting with the largest enforcement points."""
        sizes = {}
        for enforcer, accounts in self._accounts.items():
            for account in accounts.values():
                account.expire(now_ms)
            sizes[enforcer] = sum(account.size for account in accounts.values())
        targets = fair_shares(sizes, self._max_denials * 3 // 4)
        self._added = sum(self._shrink(enforcer, target) for enforcer, target in targets.items())
        self._accounts = {enforcer: accounts for enforcer, accounts in self._accounts.items() if accounts}

    def _shrink(self, enforcer: str, target: int) -> int:
        """Reduce an enforcement point to at most `target` denials, largest accounts first, and return their number.

        Nothing is suspended here, because other accounts may have filled the memory.
        """
        accounts = [account for account in self._accounts[enforcer].values() if account.size]
        total = sum(account.size for account in accounts)
        share = MAX_ACCOUNT_DENIALS
        while total > target and share > 1:
            share //= 2
            for account in accounts:
                if account.size > share:
                    account.keep_newest(share)
            total = sum(account.size for account in accounts)
        remaining = deque(accounts)
        while total > target:
            total -= remaining.popleft().size
        self._accounts[enforcer] = {account.name: account for account in remaining}
        return total


def _denial_key(request: PermitRequest) -> str:
    """Return the key under which the denial of a tool call is cached.

    The key covers the agent, the tool and the arguments. It ignores the call's ID, time, context and transcript,
    which differ between retries.
    """
    return digest_of((request.agent, request.tool, request.arguments))
