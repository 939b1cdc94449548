"""The lists that a client returns. They say whether they are verified, because an empty list is a claim too."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterable, Iterator
from contextlib import aclosing
from typing import Any, Self, TypeVar

T = TypeVar("T")


class Items(tuple[T, ...]):
    """A tuple of results.

    Attributes:
        verified: Whether f + 1 current voters have confirmed the items, and that there are no others.
    """

    verified = False

    @classmethod
    def of(cls, items: Iterable[T], *, verified: bool) -> Self:
        """Return the items of a response."""
        result = cls(items)
        result.verified = verified
        return result


async def unbatched(batches: AsyncGenerator[Iterable[T], None]) -> AsyncGenerator[T, None]:
    """Yield the items of each batch."""
    async with aclosing(batches):
        async for batch in batches:
            for item in batch:
                yield item


class AsyncListing(AsyncIterator[T]):
    """An asynchronous iterator that fetches a list page by page.

    Attributes:
        verified: Whether f + 1 current voters have confirmed every page so far. It is False before the first page.
    """

    def __init__(self, pages: AsyncGenerator[Any, None]) -> None:
        self.verified = False
        self._batches = self._read(pages)
        self._items = unbatched(self._batches)

    async def _read(self, pages: AsyncGenerator[Any, None]) -> AsyncGenerator[Iterable[T], None]:
        is_verified = True
        async with aclosing(pages):
            async for page in pages:
                self.verified = is_verified = is_verified and page.verified
                yield page.items

    async def __anext__(self) -> T:
        return await anext(self._items)

    async def aclose(self) -> None:
        """Stop reading."""
        await self._items.aclose()


class Listing(Iterator[T]):
    """The blocking form of `AsyncListing`."""

    def __init__(self, listing: AsyncListing[T], items: Generator[T, None, None]) -> None:
        self._listing = listing
        self._items = items

    @property
    def verified(self) -> bool:
        """Whether f + 1 current voters have confirmed every page so far. It is False before the first page."""
        return self._listing.verified

    def __next__(self) -> T:
        return next(self._items)

    def close(self) -> None:
        """Stop reading."""
        self._items.close()
