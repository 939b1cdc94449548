"""A voter's bounded memory of the tool calls that its policy denied.

A denied call stays denied for the policy's `deny_cache_seconds`, so that an agent cannot retry until a language model
allows the call. `PermitEvaluator` also tells the policy how often an agent was denied recently.

The memory is divided by *account*, which is one agent at one enforcement point (a sidecar). An account goes by the part
of the name that the agent cannot choose, so it includes the sub-agents that the agent invents. One agent can serve many
customers, who must not suffer for each other. A denial therefore applies only to its own context and conversation, and
a full account forgets some of its denials instead of refusing further calls.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from agent_consensus.formats.names import covers
from agent_consensus.formats.transcripts import Transcript
from replication._util.codec import digest_of
from replication._util.ratelimit import fair_shares
from replication.protocol.schema.tool_calls.permits import PermitRequest

DENIAL_WINDOW_MS: Final = 600_000
"""How long a denial counts in `evidence.refusals`."""

MAX_ACCOUNT_DENIALS: Final = 1_000
"""The number of cached denials at which an account is full. It is also the highest value of `evidence.refusals`."""

DEFAULT_MAX_DENIALS: Final = 20_000
"""The default maximum number of remembered denials. A running node derives its maximum from `memory_mib` instead."""


class _Denial(NamedTuple):
    """A cached denial. Until `until_ms`, an identical call is denied with the same reason."""

    agent: str
    until_ms: int
    reason: str


@dataclass(slots=True)
class _AccountDenials:
    """What `DenialMemory` remembers of one account: the times of its denials, and its cached denials."""

    name: str
    recent_ms: deque[int] = field(default_factory=lambda: deque(maxlen=MAX_ACCOUNT_DENIALS))
    """The times of the account's recent denials, oldest first."""
    cached: dict[tuple[str, str], _Denial] = field(default_factory=dict)
    """The cached denials by `_call_key` and the digest (*head*) of the call's conversation, oldest first."""

    @property
    def size(self) -> int:
        return max(len(self.recent_ms), len(self.cached))

    def expire(self, now_ms: int) -> None:
        while self.recent_ms and self.recent_ms[0] <= now_ms - DENIAL_WINDOW_MS:
            self.recent_ms.popleft()
        self.cached = {key: denial for key, denial in self.cached.items() if denial.until_ms > now_ms}

    def make_room(self, now_ms: int) -> None:
        """Free a tenth of the cache, at the expense of the agents that have the most denials."""
        self.expire(now_ms)
        counts = Counter(denial.agent for denial in self.cached.values())
        keys = sorted(self.cached, key=lambda key: -counts[self.cached[key].agent])
        for key in keys[: max(len(keys) - MAX_ACCOUNT_DENIALS * 9 // 10, 0)]:
            del self.cached[key]

    def keep_newest(self, count: int) -> None:
        for _ in range(len(self.recent_ms) - count):
            self.recent_ms.popleft()
        self.cached = dict(list(self.cached.items())[-count:])


class DenialMemory:
    """The recent denials of one voter, by enforcement point and account.

    `PermitEvaluator` creates the memory, and calls `add` for each denial. It calls `cached_reason` to recognize a
    retry, and `count` to tell the policy how often the account was denied.

    At `max_denials`, the largest accounts of the largest enforcement points forget their oldest denials.
    """

    def __init__(self, max_denials: int) -> None:
        self._max_denials = max_denials
        self._accounts: dict[str, dict[str, _AccountDenials]] = {}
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

    def cached_reason(self, request: PermitRequest, now_ms: int, transcript: Transcript | None = None) -> str:
        """Return the reason for which an identical call was recently denied, or an empty string.

        The denied call must have had the request's transcript or, if `transcript` is given, a beginning of it.
        """
        account = self._account_of(request)
        if account is None or not account.cached:
            return ""
        call = _call_key(request)
        heads = [request.head]
        if transcript is not None and any(denied == call for denied, _ in account.cached):
            heads += [prefix.head for prefix in transcript.prefixes() if len(prefix)]
        denials = filter(None, (account.cached.get((call, head)) for head in heads))
        return next((denial.reason for denial in denials if now_ms < denial.until_ms), "")

    def add(self, request: PermitRequest, now_ms: int, reason: str = "", cache_ms: int = 0) -> None:
        """Count a denial, and deny identical calls with `reason` for the next `cache_ms` milliseconds."""
        accounts = self._accounts.setdefault(request.enforcer, {})
        account = accounts.pop(request.account, None) or _AccountDenials(request.account)
        accounts[account.name] = account
        previous_size = account.size
        account.recent_ms.append(now_ms)
        if cache_ms:
            key = _call_key(request), request.head
            account.cached.pop(key, None)
            account.cached[key] = _Denial(request.agent, now_ms + cache_ms, reason)
        if len(account.cached) >= MAX_ACCOUNT_DENIALS:
            account.make_room(now_ms)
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

    def forget_cached(self) -> None:
        """Forget the cached denials. The counts stay."""
        for accounts in self._accounts.values():
            for account in accounts.values():
                account.cached.clear()

    def _account_of(self, request: PermitRequest) -> _AccountDenials | None:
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
        """Reduce an enforcement point to at most `target` denials, largest accounts first, and return their number."""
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


def _call_key(request: PermitRequest) -> str:
    """Return a digest of the parts of a tool call that are the same in a retry."""
    return digest_of((request.agent, request.tool, *request.restored.values()))
