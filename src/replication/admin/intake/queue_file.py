"""The SQLite file that keeps the intake's reports through a crash."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from replication._util.files import require_owned, sync_directory
from replication._util.paths import claim_directory
from replication._util.sqlite import CONTENT_ERRORS, advice, connect_private, sqlite_code
from replication.admin.errors import IntakeQueueError
from replication.admin.intake.backlog import QueuedReport

# With a write-ahead log, a commit takes one sync. The exclusive lock lasts until the connection is closed.
_SETUP: Final = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA auto_vacuum = FULL;
PRAGMA journal_mode = WAL;
PRAGMA journal_size_limit = 0;
PRAGMA secure_delete = ON;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS reports (key TEXT PRIMARY KEY, entry BLOB NOT NULL);
COMMIT;
"""


class QueueFile:
    """The reports in a state directory, which only one process can use at a time. Any thread may call the methods.

    Raises:
        IntakeQueueError: The file is in use or damaged, or the disk fails.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "queue.db"
        self._lock = threading.Lock()
        with self._using():
            claim_directory(directory, 0o700, parents=True)
            self._connection = connect_private(self._path, timeout=0, check_same_thread=False)
            require_owned(self._path)  # A user who can write the file can propose in the intake's name.
            self._connection.executescript(_SETUP)
            sync_directory(directory)
            sync_directory(directory.parent)

    def read(self) -> list[QueuedReport]:
        """Return the stored reports."""
        with self._using():
            rows = self._connection.execute("SELECT entry FROM reports")
            return [msgspec.json.decode(entry, type=QueuedReport) for (entry,) in rows]

    def write(self, changes: Mapping[str, bytes | None], *, syncs: bool) -> None:
        """Store or, for None, delete each entry. Without `syncs`, a power loss can undo the whole change."""
        with self._using(), self._connection:
            self._connection.execute(f"PRAGMA synchronous = {'FULL' if syncs else 'NORMAL'}")
            for key, entry in changes.items():
                if entry is None:
                    self._connection.execute("DELETE FROM reports WHERE key = ?", (key,))
                else:
                    self._connection.execute("REPLACE INTO reports VALUES (?, ?)", (key, entry))

    def close(self) -> None:
        """Release the file."""
        with self._using():
            self._connection.close()

    @contextmanager
    def _using(self) -> Iterator[None]:
        try:
            with self._lock:
                yield
        except (sqlite3.Error, OSError, *CONTENT_ERRORS) as error:
            if sqlite_code(error) == sqlite3.SQLITE_BUSY:
                raise IntakeQueueError(
                    f"{self._path} is in use by another intake. Give each replica its own --state."
                ) from error
            repair = advice(error, "The file is damaged. Move its directory away, which loses the alerts in it.")
            raise IntakeQueueError(f"{self._path} cannot be used: {error!s:.200}. {repair}") from error
