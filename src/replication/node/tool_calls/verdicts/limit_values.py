"""The names behind the totals of limits: a bounded table in the database of the verdict log.

The ledger has only the digest of each value of `per`, such as a customer's name. This table lets a voter that has
restarted still say whose total it is.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable


class LimitValueTable:
    """The masked values of `per` by digest. The newest use comes last."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        connection.execute("CREATE TABLE IF NOT EXISTS limit_values (digest TEXT UNIQUE, value TEXT, ends_ms INTEGER)")

    def add(self, rows: Iterable[tuple[str, str, int]], max_rows: int) -> None:
        """Store values, each after its digest and before its expiry. Only the last `max_rows` uses remain."""
        with self._connection as connection:
            connection.executemany("INSERT OR REPLACE INTO limit_values VALUES (?, ?, ?)", rows)
            last = "SELECT max(rowid) FROM limit_values"
            connection.execute(f"DELETE FROM limit_values WHERE rowid <= ({last}) - ?", (max_rows,))  # noqa: S608

    def expire(self, now_ms: int, retention_ms: int) -> None:
        """Delete the values that have expired, or whose expiry a wrong clock has put beyond the retention."""
        with self._connection as connection:
            connection.execute("DELETE FROM limit_values WHERE ends_ms - ? NOT BETWEEN 1 AND ?", (now_ms, retention_ms))

    def read(self) -> dict[str, str]:
        """Return the stored values by digest."""
        return dict(self._connection.execute("SELECT digest, value FROM limit_values"))
