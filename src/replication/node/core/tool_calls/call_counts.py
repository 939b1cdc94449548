"""A voter's bounded, durable count of the tool calls that were denied as attacks.

`QuarantinePolicy` adds each such call here, and supports an agent's quarantine once the calls within a time window
reach a threshold. Each call counts for the *root* of its agent: the fixed name, which the agent cannot leave by naming
a sub-agent.

An attacker must not be able to erase a count by causing more denials, so the memory is divided by enforcement point and
account (one root at one enforcement point). An account that reaches its limit forgets its own oldest calls. The limit
is above every threshold, so a flood cannot take the account below the threshold.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from typing import Final, NamedTuple, TypeVar

from msgspec.structs import replace

from agent_consensus.formats.names import covers
from replication._util.codec import CanonicalStruct, decode, encode
from replication._util.grouping import group_by_key
from replication._util.limits import MAX_ACCOUNT_CALLS
from replication._util.ratelimit import fair_shares

STORAGE_PREFIX: Final = "counted "
"""The start of the storage key of each counted call."""

DEFAULT_MAX_CALLS: Final = 8192
"""The default maximum number of counted calls. A running node derives its maximum from `memory_mib` instead."""

STORED_BYTES: Final = 5 * 1024
"""The space that a counted call with the longest names takes in the node's database, with its overflow page."""


class CountReason(StrEnum):
    """The reason why a tool call counts against its agent."""

    DENIED = "denied"
    """This voter's policy denied the call as an attack."""
    MARKED = "marked"
    """An approver denied the call, and marked it as an attack."""


class CountRule(NamedTuple):
    """The number of attacks within a time that leads to a quarantine. With the defaults, no call counts."""

    threshold: int = 0
    window_ms: int = 0


class CountedCall(CanonicalStruct, frozen=True):
    """A tool call that counts against its agent. The record contains no argument values.

    Attributes:
        key: A digest that is equal for all retries of the call.
        root: The fixed name of the agent, for which the call counts.
        checks: The checks of this voter's policy that denied the call.
        proposal_id: The ID of the pending call that an approver marked.
        audit_size: The number of audit entries before the call was counted, which orders it among the holds.
    """

    key: str
    enforcer: str
    root: str
    agent: str
    tool: str
    cause: CountReason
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
        rule_of: The function that returns the current rule for a root.
        stored: The values that earlier runs of the node stored under `STORAGE_PREFIX`.

    Attributes:
        writes: The changes that are not on disk yet. None deletes a key.
        dropped: The number of calls that were forgotten within the window, because a memory quota was full.
    """

    def __init__(self, rule_of: Callable[[str], CountRule], stored: Iterable[bytes] = ()) -> None:
        self.writes: dict[str, bytes | None] = {}
        self.dropped = 0
        self._rule_of = rule_of
        self._calls: _Calls = {}
        self._by_root: dict[str, _Calls] = {}
        self._by_account: dict[tuple[str, str], _Calls] = {}
        for call in sorted((decode(raw, CountedCall) for raw in stored), key=lambda call: call.time_ms):
            self._insert(call)

    def __len__(self) -> int:
        return len(self._calls)

    def __iter__(self) -> Iterator[CountedCall]:
        return iter(self._calls.values())

    def of_root(self, root: str, now_ms: int) -> list[CountedCall]:
        """Return the calls within the window that count for a root, oldest first."""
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

    def clear(self, family: str, audit_size: int) -> None:
        """Forget the calls of the roots in a family that were counted while the audit log had at most this size."""
        self._remove([call for call in self if covers(family, call.root) and call.audit_size <= audit_size])

    def lower_times(self, repair_ms: int) -> None:
        """Lower each call's time to at most `repair_ms`, so that a call dated in the future expires a window later."""
        for call in [replace(call, time_ms=repair_ms) for call in self if call.time_ms > repair_ms]:
            self._insert(call)
            self.writes[STORAGE_PREFIX + call.key] = encode(call)

    def expire(self, now_ms: int) -> None:
        """Forget the calls that no longer count."""
        self._remove([call for call in self if not self._is_recent(call, now_ms)])

    def _is_recent(self, call: CountedCall, now_ms: int) -> bool:
        # A call that was stored under a wrong clock can be dated in the future.
        return abs(now_ms - call.time_ms) < self._rule_of(call.root).window_ms

    def _make_room(self, target: int, now_ms: int) -> None:
        self.expire(now_ms)
        by_enforcer = group_by_key(
            (enforcer, list(calls.values())) for (enforcer, _), calls in self._by_account.items()
        )
        sizes = {enforcer: sum(map(len, accounts)) for enforcer, accounts in by_enforcer.items()}
        for enforcer, share in fair_shares(sizes, target).items():
            self._shrink(by_enforcer[enforcer], sizes[enforcer] - share, now_ms)

    def _shrink(self, accounts: list[list[CountedCall]], count: int, now_ms: int) -> None:
        """Forget `count` calls of one enforcement point's accounts.

        Calls in excess of an account's quarantine threshold are dropped first, because the account still reaches the
        threshold without them. The calls of the least recently active accounts are dropped next.
        """
        accounts.sort(key=lambda calls: calls[-1].time_ms)
        surplus = [call for calls in accounts for call in calls[: -self._rule_of(calls[0].root).threshold]]
        needed = [call for calls in accounts for call in calls[-self._rule_of(calls[0].root).threshold :]]
        self._drop([*surplus, *needed][:count], now_ms)

    def _drop(self, calls: list[CountedCall], now_ms: int) -> None:
        self.dropped += sum(self._is_recent(call, now_ms) for call in calls)
        self._remove(calls)

    def _insert(self, call: CountedCall) -> None:
        self._calls[call.key] = call
        self._by_root.setdefault(call.root, {})[call.key] = call
        self._by_account.setdefault((call.enforcer, call.root), {})[call.key] = call

    def _remove(self, calls: list[CountedCall]) -> None:
        for call in calls:
            del self._calls[call.key]
            _remove_from(self._by_root, call.root, call.key)
            _remove_from(self._by_account, (call.enforcer, call.root), call.key)
            self.writes[STORAGE_PREFIX + call.key] = None


def _remove_from(index: dict[_Name, _Calls], name: _Name, key: str) -> None:
    del index[name][key]
    if not index[name]:
        del index[name]
