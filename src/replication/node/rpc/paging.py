"""Reads a long listing one page at a time, in batches that are short enough not to delay the node's other work."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from replication._util.codec import encode
from replication._util.limits import DEFAULT_PAGE_SIZE
from replication.node.runtime.driver import Driver
from replication.node.runtime.quotas import PAGE_BYTES, READ_BATCH_SIZE
from replication.node.storage.store import Store

T = TypeVar("T")


async def read_page(
    driver: Driver, after: int, size: int, read: Callable[[Store, int, int], Sequence[tuple[int, T]]]
) -> tuple[tuple[T, ...], int]:
    """Read one page of a listing, and return its items and the cursor for the next page.

    The page starts after the cursor `after`, and is limited to `size` items and `PAGE_BYTES`. The returned cursor
    is 0 after the last page.

    `read(store, after, count)` returns pairs of cursor and item. It is called for a few items at a time.
    """
    page: list[T] = []
    size = size or DEFAULT_PAGE_SIZE
    total = 0
    while True:
        count = min(READ_BATCH_SIZE, size - len(page) + 1)  # An extra item shows whether another page follows.
        items = await driver.read(lambda store, after=after, count=count: read(store, after, count))  # type: ignore[misc]
        for cursor, item in items:
            total += len(encode(item))
            if len(page) == size or (page and total > PAGE_BYTES):
                return tuple(page), after
            page.append(item)
            after = cursor
        if len(items) < count:
            return tuple(page), 0
