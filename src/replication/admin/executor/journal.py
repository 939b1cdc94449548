"""The executor's journal: an SQLite database of the attempts to execute each decision.

An executor acts on approved decisions, for example by deleting a pod, and reports each outcome in a signed *receipt*.

Every change is synced to disk before the method that makes it returns. A crash rolls back at most the change in
progress, and any other damage is reported as an error. A decision's attempts are deleted as soon as the cluster has
accepted the receipt of its success, so the journal does not grow with history.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, Self

import msgspec
from msgspec import Struct

from replication._util.files import sync_directory
from replication.admin.errors import JournalError
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import StorageError

_FILE_MODE: Final = 0o600

# A rollback journal is used instead of a write-ahead log, because SQLite treats a damaged write-ahead log as a shorter
# one and would silently forget attempts. In exclusive locking mode, the connection keeps its lock until it is closed.
_SETUP: Final = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA synchronous = EXTRA;
PRAGMA auto_vacuum = FULL;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS attempts (id INTEGER PRIMARY KEY, digest TEXT NOT NULL, outcome TEXT NOT NULL,
    detail TEXT NOT NULL, ended_ms INTEGER NOT NULL, is_delivered INTEGER NOT NULL);
CREATE INDEX IF NOT EXISTS attempts_by_digest ON attempts (digest);
COMMIT;
"""

_SELECT: Final = "SELECT digest, outcome, detail, ended_ms, is_delivered FROM attempts"
_IS_LATEST: Final = "id = (SELECT MAX(id) FROM attempts WHERE digest = ?)"

_CORRUPTION_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""The SQLite result codes that indicate a damaged file. A damaged schema causes the generic `SQLITE_ERROR`."""


class Attempt(Struct, frozen=True):
    """One attempt to execute a decision.

    Attributes:
        outcome: The result of the action.
        detail: The output or error message of the action.
        ended_ms: The time at which the action ended, or 0 if it is still running or a crash interrupted it.
        is_delivered: Whether the cluster has accepted or permanently rejected the attempt's receipt.
    """

    outcome: ExecutionOutcome = ExecutionOutcome.FAILED
    detail: str = ""
    ended_ms: int = 0
    is_delivered: bool = False

    @property
    def is_undelivered(self) -> bool:
        """Whether the attempt has ended and its receipt still needs to be delivered to the cluster."""
        return self.ended_ms > 0 and not self.is_delivered


class Journal:
    """A durable record of an executor's attempts to execute decisions.

    Each decision is identified by the hex digest of its proposal.

    Use the journal as a context manager. The file is created if necessary, is readable only by its owner, and stays
    locked until the journal is closed.

    Raises:
        JournalError: The file is damaged, or another executor is using it.
        StorageError: The file cannot be opened, read or written.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        with ExitStack() as cleanup, self._translate_errors("opened"):
            path.parent.mkdir(parents=True, exist_ok=True)
            # Never open an existing file outside SQLite: closing any descriptor releases this process's POSIX locks.
            with suppress(FileExistsError):
                path.touch(_FILE_MODE, exist_ok=False)
            self._connection = sqlite3.connect(path, timeout=0)
            cleanup.callback(self._connection.close)
            self._connection.text_factory = bytes.decode  # Reports invalid UTF-8 as UnicodeDecodeError.
            path.chmod(_FILE_MODE)
            self._connection.executescript(_SETUP)
            sync_directory(path.parent)
            if (report := self._connection.execute("PRAGMA integrity_check(1)").fetchone()[0]) != "ok":
                raise self._damaged(report)
            self._select("TRUE")  # Decode every row now, so that damage is found before any action runs.
            cleanup.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def attempts(self, digest: str) -> tuple[Attempt, ...]:
        """Return the finished attempts for a decision, oldest first. Attempts interrupted by a crash are omitted."""
        return tuple(attempt for _, attempt in self._select("digest = ? AND ended_ms > 0", digest))

    def undelivered(self) -> list[tuple[str, Attempt]]:
        """Return the attempts whose receipts still need to be delivered, each with its proposal's digest.

        Only the latest attempt for each decision is considered.
        """
        return self._select(
            "ended_ms > 0 AND NOT is_delivered AND id IN (SELECT MAX(id) FROM attempts GROUP BY digest)"
        )

    def start_attempt(self, digest: str) -> None:
        """Record that a new attempt to execute a decision is starting."""
        with self._translate_errors("written"), self._connection:
            self._connection.execute(
                "INSERT INTO attempts VALUES (NULL, ?, ?, '', 0, FALSE)", (digest, ExecutionOutcome.FAILED.value)
            )

    def finish_attempt(self, digest: str, outcome: ExecutionOutcome, detail: str, ended_ms: int) -> None:
        """Record the result of the latest attempt to execute a decision."""
        with self._translate_errors("written"), self._connection:
            self._connection.execute(
                f"UPDATE attempts SET outcome = ?, detail = ?, ended_ms = ? WHERE {_IS_LATEST}",  # noqa: S608  # constant
                (outcome.value, detail, ended_ms, digest),
            )

    def mark_delivered(self, digest: str) -> None:
        """Record that the latest attempt's receipt was delivered. If the attempt succeeded, forget the decision."""
        with self._translate_errors("written"), self._connection:
            self._connection.execute(f"UPDATE attempts SET is_delivered = TRUE WHERE {_IS_LATEST}", (digest,))  # noqa: S608  # constant
            self._connection.execute(
                "DELETE FROM attempts WHERE digest IN "
                "(SELECT digest FROM attempts WHERE digest = ? AND outcome = ? AND is_delivered)",
                (digest, ExecutionOutcome.SUCCEEDED.value),
            )

    def reset(self, digest: str) -> None:
        """Delete all attempts for a decision, so that the executor tries the decision again."""
        with self._translate_errors("written"), self._connection:
            self._connection.execute("DELETE FROM attempts WHERE digest = ?", (digest,))

    def _select(self, condition: str, *values: str) -> list[tuple[str, Attempt]]:
        with self._translate_errors("read"):
            rows = self._connection.execute(f"{_SELECT} WHERE {condition} ORDER BY id", values).fetchall()
            decoded = msgspec.convert(rows, list[tuple[str, ExecutionOutcome, str, int, bool]], strict=False)
        return [(row[0], Attempt(*row[1:])) for row in decoded]

    @contextmanager
    def _translate_errors(self, operation: str) -> Iterator[None]:
        """Convert low-level errors to `JournalError` or `StorageError`. `operation` is a past participle."""
        try:
            yield
        except (msgspec.ValidationError, UnicodeDecodeError) as error:
            raise self._damaged(error) from error
        except (sqlite3.Error, OSError) as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            if code == sqlite3.SQLITE_BUSY:
                raise JournalError(
                    f"{self._path} is in use by another executor. Give each executor its own directory."
                ) from error
            if code in _CORRUPTION_CODES:
                raise self._damaged(error) from error
            raise StorageError(
                f"{self._path} cannot be {operation}: {error}. Check the disk, its free space and the directory."
            ) from error

    def _damaged(self, cause: object) -> JournalError:
        return JournalError(
            f"{self._path} is damaged: {cause!s:.200}. Check the disk. If you move the file away, the executor may "
            "repeat actions that it has already executed."
        )
