"""Round-robin ordering, which keeps one party's many items from displacing those of another party."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from typing import TypeVar

_Item = TypeVar("_Item")


def in_turns(items: Iterable[_Item], party_of: Callable[[_Item], Hashable]) -> list[_Item]:
    """Return the first item of every party, then the second items, and so on. Each turn keeps the given order."""
    turns: Counter[Hashable] = Counter()

    def next_turn(item: _Item) -> int:
        party = party_of(item)
        turns[party] += 1
        return turns[party]

    return sorted(items, key=next_turn)
