"""A voter's bounded, durable count of the tool calls that it denied or that approvers rejected.

Each call counts for its agent, and for the *root* of that agent: the highest parent whose name the agent cannot leave.

The memory is divided by enforcement point and account. An account that reaches its limit forgets its own oldest calls.
The limit is above every threshold, so a flood cannot take the account below the threshold.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from typing import Final, TypeVar

from msgspec.structs import replace

from agent_consensus.formats.names import covers
from replication._util.codec import CanonicalStruct, decode, encode
from replication._util.ratelimit import fair_shares

STORAGE_PREFIX: Final = "counted "
"""The start of the storage key of each counted call."""

MAX_ACCOUNT_CALLS: Final = 256
"""The maximum number of counted calls of one account."""

DEFAULT_MAX_CALLS: Final = 8192
"""The number of counted calls that fit into memory outside a node, which derives its own from `memory_mib`."""

STORED_BYTES: Final = 5 * 1024
"""The space that a counted call with the longest names takes in the node's database, with its overflow page."""


class Cause(StrEnum):
    """The reason why a tool call counts against its agent."""

    DENIED = "denied"
    """This voter's policy denied the call."""
    REJECTED = "rejected"
    """Approvers rejected the call."""


class CountedCall(CanonicalStruct, frozen=True):
    """A tool call that counts against its agent. The record contains no argument values.

    Attributes:
        key: A digest that is equal for all retries of the call.
        root: The agent or parent to which the call also accrues. It is the call's account.
        checks: The checks of this voter's policy that denied the call.
        proposal_id: The ID of the pending call that approvers rejected.
        audit_size: The number of audit entries before the call was counted, which orders it among the holds.
    """

    key: str
    enforcer: str
    root: str
    agent: str
    tool: str
    cause: Cause
    time_ms: int
    checks: tuple[str, ...] = ()
    proposal_id: str = ""
    audit_size: int = 0


_Name = TypeVar("_Name")

_Calls = dict[str, CountedCall]
"""Counted calls by key, oldest first."""


class CallCounts:
    """The calls that count against agents within a time window.

    Args:
        window_ms: How long a call counts.
        threshold: The number of calls that each account keeps first when the memory is full.
        stored: The values that earlier runs of the node stored under `STORAGE_PREFIX`.

    Attributes:
        writes: The changes that are not on disk yet. None deletes a key.
        dropped: The number of calls that were forgotten within the window, because a memory quota was full.
    """

    def __init__(self, window_ms: int, threshold: int, stored: Iterable[bytes] = ()) -> None:
        self.writes: dict[str, bytes | None] = {}
        self.dropped = 0
        self._window_ms = window_ms
        self._threshold = threshold
        self._calls: _Calls = {}
        self._by_agent: dict[str, _Calls] = {}
        self._by_root: dict[str, _Calls] = {}
        self._by_account: dict[tuple[str, str], _Calls] = {}
        for call in sorted((decode(raw, CountedCall) for raw in stored), key=lambda call: call.time_ms):
            self._insert(call)

    def __len__(self) -> int:
        return len(self._calls)

    def __iter__(self) -> Iterator[CountedCall]:
        return iter(self._calls.values())

    def configure(self, window_ms: int, threshold: int) -> None:
        """Change the window and the threshold, and keep the calls."""
        self._window_ms = window_ms
        self._threshold = threshold

    def of_agent(self, agent: str, now_ms: int) -> list[CountedCall]:
        """Return the calls that exactly this agent made within the window, oldest first."""
        return [call for call in self._by_agent.get(agent, {}).values() if self._is_recent(call, now_ms)]

    def of_root(self, root: str, now_ms: int) -> list[CountedCall]:
        """Return the calls within the window that accrue to a root, including its own calls, oldest first."""
        return [call for call in self._by_root.get(root, {}).values() if self._is_recent(call, now_ms)]

    def add(self, call: CountedCall, max_calls: int = DEFAULT_MAX_CALLS) -> bool:
        """Count a call, and return True unless it is a retry of a call that still counts.

        Above `max_calls`, the largest enforcement points lose calls.
        """
        if (earlier := self._calls.get(call.key)) is not None:
            if self._is_recent(earlier, call.time_ms):
                return False
            self._remove([earlier])
        self._insert(call)
        self.writes[STORAGE_PREFIX + call.key] = encode(call)
        account = self._by_account[call.enforcer, call.root]
        if len(account) > MAX_ACCOUNT_CALLS:
            self._drop([next(iter(account.values()))], call.time_ms)
        if len(self) > max_calls:
            self._make_room(max_calls * 3 // 4, call.time_ms)
        return True

    def clear(self, family: str, where: Callable[[CountedCall], bool] = lambda _: True) -> None:
        """Forget the calls of an agent and its sub-agents that meet a condition."""
        agents = [agent for agent in self._by_agent if covers(family, agent)]
        self._remove([call for agent in agents for call in self._by_agent[agent].values() if where(call)])

    def lower_times(self, repair_ms: int) -> None:
        """Date every later call at the time of a clock repair, so that it counts for one more window."""
        for call in [replace(call, time_ms=repair_ms) for call in self if call.time_ms > repair_ms]:
            self._insert(call)
            self.writes[STORAGE_PREFIX + call.key] = encode(call)

    def expire(self, now_ms: int) -> None:
        """Forget the calls that no longer count."""
        self._remove([call for call in self if not self._is_recent(call, now_ms)])

    def _is_recent(self, call: CountedCall, now_ms: int) -> bool:
        # A call that was stored under a wrong clock can be dated in the future.
        return abs(now_ms - call.time_ms) < self._window_ms

    def _make_room(self, target: int, now_ms: int) -> None:
        self.expire(now_ms)
        by_enforcer = defaultdict[str, list[list[CountedCall]]](list)
        for (enforcer, _), calls in self._by_account.items():
            by_enforcer[enforcer].append(list(calls.values()))
        sizes = {enforcer: sum(map(len, accounts)) for enforcer, accounts in by_enforcer.items()}
        for enforcer, share in fair_shares(sizes, target).items():
            self._shrink(by_enforcer[enforcer], sizes[enforcer] - share, now_ms)

    def _shrink(self, accounts: list[list[CountedCall]], count: int, now_ms: int) -> None:
        """Forget `count` calls of one enforcement point's accounts.

        The calls beyond the threshold go first, because they decide nothing. The least recently active accounts follow.
        """
        accounts.sort(key=lambda calls: calls[-1].time_ms)
        surplus = [call for calls in accounts for call in calls[: -self._threshold]]
        needed = [call for calls in accounts for call in calls[-self._threshold :]]
        self._drop([*surplus, *needed][:count], now_ms)

    def _drop(self, calls: list[CountedCall], now_ms: int) -> None:
        self.dropped += sum(self._is_recent(call, now_ms) for call in calls)
        self._remove(calls)

    def _insert(self, call: CountedCall) -> None:
        self._calls[call.key] = call
        self._by_agent.setdefault(call.agent, {})[call.key] = call
        self._by_root.setdefault(call.root, {})[call.key] = call
        self._by_account.setdefault((call.enforcer, call.root), {})[call.key] = call

    def _remove(self, calls: list[CountedCall]) -> None:
        for call in calls:
            del self._calls[call.key]
            _remove_from(self._by_agent, call.agent, call.key)
            _remove_from(self._by_root, call.root, call.key)
            _remove_from(self._by_account, (call.enforcer, call.root), call.key)
            self.writes[STORAGE_PREFIX + call.key] = None


def _remove_from(index: dict[_Name, _Calls], name: _Name, key: str) -> None:
    del index[name][key]
    if not index[name]:
        del index[name]
