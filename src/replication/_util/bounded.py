"""Dictionaries that keep only their newest items, so that a long-running process does not grow without bound."""

from __future__ import annotations

from typing import TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")


def remember(table: dict[Key, Value], key: Key, value: Value, max_items: int) -> None:
    """Set an item, and drop the oldest item if the table then has too many. A key that is set again keeps its age."""
    table[key] = value
    if len(table) > max_items:
        del table[next(iter(table))]
