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
    driver: Driver,
    after: int,
    size: int,
    read: Callable[[Store, int, int], Sequence[tuple[int, T]]],
    is_wanted: Callable[[T], bool] | None = None,
) -> tuple[tuple[T, ...], int]:
    """Read one page of a listing, and return its items and the cursor for the next page.

    The page starts after the cursor `after`, and is limited to `size` items and `PAGE_BYTES`. The returned cursor
    is 0 after the last page.

    `read(store, after, count)` returns pairs of cursor and item. It is called for a few items at a time. With
    `is_wanted`, the page has only some of them, so the listing must be bounded.
    """
    page: list[T] = []
    size = size or DEFAULT_PAGE_SIZE
    total = 0
    while True:
        # An extra item shows whether another page follows.
        count = READ_BATCH_SIZE if is_wanted else min(READ_BATCH_SIZE, size - len(page) + 1)
        items = await driver.read(lambda store, after=after, count=count: read(store, after, count))  # type: ignore[misc]
        for cursor, item in items:
            if is_wanted is None or is_wanted(item):
                total += len(encode(item))
                if len(page) == size or (page and total > PAGE_BYTES):
                    return tuple(page), after
                page.append(item)
            after = cursor
        if len(items) < count:
            return tuple(page), 0
