"""Round-robin ordering, which keeps one party's many items from displacing those of another party."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import count
from typing import TypeVar

_Item = TypeVar("_Item")


def in_turns(items: Iterable[_Item], party_of: Callable[[_Item], Hashable]) -> list[_Item]:
    """Return the first item of every party, then the second items, and so on. Each turn keeps the given order."""
    turns = defaultdict[Hashable, Iterator[int]](count)

    def next_turn(item: _Item) -> int:
        return next(turns[party_of(item)])

    return sorted(items, key=next_turn)
