"""What this voter has signed, which must be on disk before a message leaves the node (PROTOCOL.md §3).

The *hard state* consists of the last signed statements, the bodies of prepared blocks, and the uncommitted votes. A
voter that forgot them in a crash could sign something contradictory after its restart, as only a faulty voter may.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256

from replication.node.errors import StoreDamagedError
from replication.node.storage.database import Database


class HardState:
    """The `hard_state` table: named values, each with a checksum."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def get(self, name: str) -> bytes:
        """Return a value from the `hard_state` table, which records what this voter has signed.

        Raise `StoreDamagedError` if it is missing.
        """
        rows = self._database.query("SELECT value FROM hard_state WHERE name = ?", name)
        if not rows:
            raise StoreDamagedError(f"the hard state item {name!r} is missing from {self._database.path}")
        value: bytes = rows[0][0]
        return value

    def with_prefix(self, prefix: str) -> dict[str, bytes]:
        """Return the names and values in the `hard_state` table whose names start with `prefix`."""
        return dict(
            self._database.query(
                "SELECT name, value FROM hard_state WHERE name >= ? AND name < ?", prefix, prefix + "\x7f"
            )
        )

    def write(self, values: Mapping[str, bytes | None]) -> None:
        stored = [(name, value, _checksum(name, value)) for name, value in values.items() if value is not None]
        deleted = [(name,) for name, value in values.items() if value is None]
        self._database.execute_each("INSERT OR REPLACE INTO hard_state VALUES (?, ?, ?)", stored)
        self._database.execute_each("DELETE FROM hard_state WHERE name = ?", deleted)

    def verify(self) -> None:
        """Raise `ValueError` unless every value matches its checksum."""
        for name, value, digest in self._database.connection.execute("SELECT name, value, hash FROM hard_state"):
            if _checksum(name, value) != digest:
                raise ValueError(f"the hard state item {name[:80]!r} does not match its checksum")

    def rewrite(self) -> None:
        """Overwrite all pages of the table, so that no copy of erased evidence remains in them."""
        # This table has held block bodies, and B-tree rebalancing may have left fragments of them in its pages (see
        # `evidence`). Emptying the table overwrites all of its pages.
        rows = self._database.query("SELECT name, value, hash FROM hard_state")
        self._database.connection.execute("DELETE FROM hard_state")
        self._database.connection.executemany("INSERT INTO hard_state VALUES (?, ?, ?)", rows)


def _checksum(name: str, value: bytes) -> bytes:
    return sha256(name.encode() + b"\0" + value).digest()
