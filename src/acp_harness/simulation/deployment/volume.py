"""The disk of a simulated node, which is a real directory that pretends to have a fixed size.

A simulated node keeps real SQLite files, and the module `substitutes` patches it to see this volume's size and free
space. The size is not enforced, so that `NodeHost.check_volume` can report a node that outgrows it. To simulate a disk
that something else has filled, `set_filled` forbids the node's databases to grow, and SQLite then raises its own error
for a full disk.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class DiskUsage(NamedTuple):
    """The result of `shutil.disk_usage`, in bytes."""

    total: int
    used: int
    free: int


class SimulatedVolume:
    """The volume of a node's data directory.

    Attributes:
        is_filled: Whether something other than the node has taken all free space.
    """

    def __init__(self, directory: Path, size_bytes: int) -> None:
        self.directory = directory
        self.size_bytes = size_bytes
        self.is_filled = False
        self._databases: list[sqlite3.Connection] = []

    def node_bytes(self) -> int:
        """Return the size of the node's files, including write-ahead logs."""
        with os.scandir(self.directory) as files:
            return sum(file.stat().st_size for file in files)

    def usage(self) -> DiskUsage:
        used = self.size_bytes if self.is_filled else min(self.size_bytes, self.node_bytes())
        return DiskUsage(self.size_bytes, used, self.size_bytes - used)

    def add(self, database: sqlite3.Connection) -> None:
        self._databases.append(database)
        if self.is_filled:
            self._limit(database)

    def set_filled(self, is_filled: bool) -> None:
        """Take or return the free space. Without space, SQLite itself fails each write that needs a new page."""
        self.is_filled = is_filled
        for database in self._databases:
            self._limit(database)

    def close_databases(self) -> None:
        """Close the node's databases, as the operating system does when a process ends."""
        while self._databases:
            self._databases.pop().close()

    def _limit(self, database: sqlite3.Connection) -> None:
        with suppress(sqlite3.ProgrammingError):  # The database is closed.
            # A limit of 1 page forbids growth, because SQLite rounds a limit up to the database's current size.
            database.execute(f"PRAGMA max_page_count = {1 if self.is_filled else 2**30}").fetchall()
