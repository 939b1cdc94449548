"""Temporary storage on disk, so that a report on a long audit log needs no more memory than one on a short log."""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Generic, TypeVar

import msgspec

from replication._util.sqlite import is_host_error
from replication.errors import OperatorError

K = TypeVar("K", int, str)
V = TypeVar("V")

CACHED_VALUES: Final = 256
"""The number of values that a `DiskMap` keeps in memory after `trim`."""


class ScratchDatabase:
    """A database with one table. SQLite deletes its file's name at once, so even a killed process leaves nothing."""

    def __init__(self, schema: str) -> None:
        self.connection = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self.connection.close)
        self.connection.executescript(schema)


@contextmanager
def needing_space() -> Iterator[None]:
    """Raise `OperatorError` if a `ScratchDatabase` cannot be written."""
    try:
        yield
    except sqlite3.OperationalError as error:
        repair = "Set TMPDIR to a directory with free space." if is_host_error(error) else "Report this as a bug."
        raise OperatorError(f"The report's temporary file could not be written: {error}. {repair}") from error


class DiskMap(ScratchDatabase, Generic[K, V]):
    """A mapping that keeps only its recently used values in memory. A value may be changed in place until `trim`."""

    def __init__(self, kind: type[V]) -> None:
        self._decode = msgspec.json.Decoder(kind).decode
        super().__init__("CREATE TABLE items (key PRIMARY KEY, value BLOB)")
        self._cache: dict[K, V | None] = {}

    def __setitem__(self, key: K, value: V | None) -> None:
        self._cache[key] = value

    def get(self, key: K) -> V | None:
        """Return the value of a key, or None."""
        if key not in self._cache:
            row = self.connection.execute("SELECT value FROM items WHERE key = ?", (key,)).fetchone()
            self._cache[key] = row and self._decode(row[0])
        return self._cache[key]

    def trim(self, limit: int = CACHED_VALUES) -> None:
        """Move the values to the disk if more than `limit` of them are in memory."""
        if len(self._cache) > limit:
            rows = ((key, msgspec.json.encode(value)) for key, value in self._cache.items() if value is not None)
            self.connection.executemany("REPLACE INTO items VALUES (?, ?)", rows)
            self._cache.clear()

    def values(self) -> Iterator[V]:
        """Yield a copy of each value, in the order of the keys."""
        self.trim(0)
        for (value,) in self.connection.execute("SELECT value FROM items ORDER BY key"):
            yield self._decode(value)
