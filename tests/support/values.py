"""Helpers that traverse a JSON document and modify one value at a time."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

Path = tuple[Any, ...]


def leaves(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the path and value of every item in a document, including lists and objects."""
    yield path, value
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield from leaves(value[key], (*path, key))


def other_values(value: Any, seen: set[Any]) -> list[Any]:
    """Return forged replacements for a value. Strings come from `seen`, and None means that the value is deleted."""
    if isinstance(value, bool):
        return [not value]
    if isinstance(value, int | float):
        return [value + 1, 0 if value else 2]
    if isinstance(value, str):
        return [*sorted(other for other in seen if isinstance(other, str) and other != value)[:2], value[:-1]]
    return [None]


def changed_at(document: Any, path: Path, new: Any) -> Any:
    """Return a copy of a document with the value at `path` replaced, or deleted if `new` is None."""
    document = deepcopy(document)
    inner = document
    for key in path[:-1]:
        inner = inner[key]
    if new is None:
        del inner[path[-1]]
    else:
        inner[path[-1]] = new
    return document
