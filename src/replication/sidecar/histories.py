"""The conversations that the sidecar follows for its callers, in bounded memory."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Final

from agent_consensus.collection.history import Recent

MAX_ACCOUNT_BYTES: Final = 64 * 2**20
MAX_TOTAL_BYTES: Final = 256 * 2**20

MIN_BYTES: Final = 16 * 2**10
"""The least that a conversation counts against the limits."""


class Histories:
    """The state of each conversation, by account. When memory is full, the largest account loses its oldest state."""

    def __init__(self) -> None:
        self._accounts: dict[str, Recent[Any]] = {}
        self._weight = 0

    def get(self, account: str, key: Hashable) -> Any:
        """Return a state, or None."""
        return self._accounts[account].get(key) if account in self._accounts else None

    def put(self, account: str, key: Hashable, state: object, weight: int) -> None:
        """Store a state that takes `weight` bytes."""
        states = self._accounts.setdefault(account, Recent(MAX_ACCOUNT_BYTES))
        self._weight -= states.weight
        states.put(key, state, max(weight, MIN_BYTES))
        self._weight += states.weight
        while self._weight > MAX_TOTAL_BYTES:
            largest = max(self._accounts, key=lambda name: self._accounts[name].weight)
            self.pop(largest, self._accounts[largest].oldest_key)

    def pop(self, account: str, key: Hashable) -> Any:
        """Remove and return a state, or return None."""
        if (states := self._accounts.get(account)) is None:
            return None
        self._weight -= states.weight
        state = states.pop(key)
        self._weight += states.weight
        if not states.weight:
            del self._accounts[account]
        return state
