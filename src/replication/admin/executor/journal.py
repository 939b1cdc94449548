"""The executor's journal: an SQLite database of the attempts to execute each decision.

An executor acts on approved decisions, for example by deleting a pod, and reports each outcome in a signed *receipt*.

Changes reach the disk together at the next `sync`. A crash rolls back at most the changes since then, and any other
damage is reported as an error. A decision's attempts are deleted once it has ended and its receipts are delivered, so
the journal does not grow with history.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from replication._util.files import sync_directory
from replication._util.grouping import group_by_key
from replication._util.paths import claim_directory
from replication._util.sqlite import CONTENT_ERRORS, advice, connect_private, reports_damage, sqlite_code
from replication.admin.errors import JournalError
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import StorageError
from replication.protocol.ledger.validate import MAX_RECEIPTS
from replication.protocol.schema.status_list import ActionTurn

# A rollback journal is used instead of a write-ahead log, because SQLite treats a damaged write-ahead log as a shorter
# one and would silently forget attempts. In exclusive locking mode, the connection keeps its lock until it is closed.
_SETUP: Final = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA synchronous = EXTRA;
PRAGMA auto_vacuum = FULL;
PRAGMA foreign_keys = ON;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS attempts (id INTEGER PRIMARY KEY, digest TEXT NOT NULL, outcome TEXT NOT NULL,
    detail TEXT NOT NULL, ended_ms INTEGER NOT NULL, is_delivered INTEGER NOT NULL);
CREATE INDEX IF NOT EXISTS attempts_by_digest ON attempts (digest);
CREATE TABLE IF NOT EXISTS turns (id INTEGER PRIMARY KEY REFERENCES attempts ON DELETE CASCADE, turn TEXT NOT NULL);
COMMIT;
"""

_SELECT: Final = (
    "SELECT id, digest, outcome, detail, ended_ms, is_delivered, turn FROM attempts LEFT JOIN turns USING (id)"
)
_FINAL: Final = (ExecutionOutcome.SUCCEEDED, ExecutionOutcome.SUPERSEDED)

_ATTEMPTS_WITHOUT_TURNS: Final = 4
"""The number of failures after which release 0.5, whose attempts have no turns, gave an action up."""


class Attempt(Struct, frozen=True):
    """One attempt to execute a decision.

    Attributes:
        id: The position of the attempt in the journal.
        digest: The hex digest of the decision's proposal.
        outcome: The result of the action.
        detail: The output or error message of the action.
        ended_ms: The time at which the action ended, or 0 if it is still running or a crash interrupted it.
        is_delivered: Whether the attempt's receipt was accepted, was permanently rejected, or exceeds the limit.
        turn: The executor's step at the start of the attempt or, if it has ended, at its end, with this host's time.
    """

    id: int
    digest: str
    outcome: ExecutionOutcome
    detail: str
    ended_ms: int
    is_delivered: bool
    turn: ActionTurn | None

    @property
    def is_final(self) -> bool:
        """Whether the action needs no further attempt."""
        return self.outcome in _FINAL


class Journal(AbstractContextManager["Journal"]):
    """A durable record of an executor's attempts to execute decisions.

    Use the journal as a context manager. The file is created if necessary, is readable only by its owner, and stays
    locked until the journal is closed.

    Raises:
        JournalError: The file is damaged, or another executor is using it.
        StorageError: The file cannot be opened, read or written.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        with ExitStack() as cleanup, self._translate_errors("opened"):
            claim_directory(path.parent, parents=True)
            self._connection = connect_private(path, timeout=0)
            cleanup.callback(self._connection.close)
            self._connection.text_factory = bytes.decode  # Reports invalid UTF-8 as UnicodeDecodeError.
            path.chmod(0o600)
            self._connection.executescript(_SETUP)
            sync_directory(path.parent)
            if (report := self._connection.execute("PRAGMA integrity_check(1)").fetchone()[0]) != "ok":
                raise self._damaged(report)
            self.attempts()  # Decode every row now, so that damage is found before any action runs.
            cleanup.pop_all()

    def __exit__(self, *_: object) -> None:
        with closing(self._connection):
            self.sync()

    def attempts(self) -> list[Attempt]:
        """Return all attempts, oldest first."""
        return self._select("TRUE")

    def abandoned(self) -> set[str]:
        """Return the decisions that release 0.5 gave up. Later actions may have run since, so they must not resume."""
        attempts = group_by_key((attempt.digest, attempt) for attempt in self._select("ended_ms > 0"))
        return {
            digest
            for digest, ended in attempts.items()
            if len(ended) >= _ATTEMPTS_WITHOUT_TURNS and ended[-1].turn is None and not ended[-1].is_final
        }

    def unreported(self) -> list[Attempt]:
        """Return for each decision the oldest attempt whose receipt is not delivered, or else its final attempt."""
        return self._select(
            "id IN (SELECT MIN(id) FROM attempts WHERE (ended_ms > 0 AND NOT is_delivered) OR outcome IN (?, ?) "
            "GROUP BY digest)",
            *_FINAL,
        )

    def start_attempt(self, turn: ActionTurn) -> None:
        """Record that a new attempt is starting. It replaces the attempts that exceed the limit on receipts."""
        self._write(
            "DELETE FROM attempts WHERE (is_delivered OR ended_ms = 0) AND id IN "
            "(SELECT id FROM attempts WHERE digest = ? ORDER BY id LIMIT -1 OFFSET ?)",
            turn.proposal,
            MAX_RECEIPTS,
        )
        self._write("INSERT INTO attempts VALUES (NULL, ?, ?, '', 0, FALSE)", turn.proposal, ExecutionOutcome.FAILED)
        self._write("REPLACE INTO turns VALUES (last_insert_rowid(), ?)", msgspec.json.encode(turn).decode())

    def finish_attempt(self, turn: ActionTurn, outcome: ExecutionOutcome, detail: str, ended_ms: int) -> None:
        """Record the result of the latest attempt to execute a decision."""
        *earlier, attempt = self._select("digest = ?", turn.proposal)
        has_no_receipt = outcome not in _FINAL and sum(each.ended_ms > 0 for each in earlier) >= MAX_RECEIPTS
        self._write(
            "UPDATE attempts SET outcome = ?, detail = ?, ended_ms = ?, is_delivered = ? WHERE id = ?",
            *(outcome, detail, ended_ms, has_no_receipt, attempt.id),
        )
        self._write("REPLACE INTO turns VALUES (?, ?)", attempt.id, msgspec.json.encode(turn).decode())

    def mark_delivered(self, attempt: Attempt) -> None:
        """Record that an attempt's receipt was delivered."""
        self._write("UPDATE attempts SET is_delivered = TRUE WHERE id = ?", attempt.id)

    def keep_only(self, digests: Collection[str]) -> None:
        """Forget all other decisions, except those with a receipt to deliver."""
        with self._translate_errors("read"):
            query = "SELECT digest FROM attempts GROUP BY digest HAVING MIN(is_delivered OR ended_ms = 0)"
            delivered = self._connection.execute(query).fetchall()
        for (digest,) in delivered:
            if digest not in digests:
                self._write("DELETE FROM attempts WHERE digest = ?", digest)

    def sync(self) -> None:
        """Write all changes to the disk."""
        with self._translate_errors("written"):
            self._connection.commit()

    def _write(self, statement: str, *values: str | int) -> None:
        with self._translate_errors("written"):
            self._connection.execute(statement, values)

    def _select(self, condition: str, *values: str) -> list[Attempt]:
        with self._translate_errors("read"):
            rows = self._connection.execute(f"{_SELECT} WHERE {condition} ORDER BY id", values).fetchall()
            decoded = msgspec.convert(
                rows, list[tuple[int, str, ExecutionOutcome, str, int, bool, str | None]], strict=False
            )
            return [
                Attempt(*row[:-1], None if row[-1] is None else msgspec.json.decode(row[-1], type=ActionTurn))
                for row in decoded
            ]

    @contextmanager
    def _translate_errors(self, operation: str) -> Iterator[None]:
        """Convert low-level errors to `JournalError` or `StorageError`. `operation` is a past participle."""
        try:
            yield
        except (sqlite3.Error, OSError, *CONTENT_ERRORS) as error:
            if sqlite_code(error) == sqlite3.SQLITE_BUSY:
                raise JournalError(
                    f"{self._path} is in use by another executor. Give each executor its own directory."
                ) from error
            if reports_damage(error):
                raise self._damaged(error) from error
            raise StorageError(f"{self._path} cannot be {operation}: {error}. {advice(error)}") from error

    def _damaged(self, cause: object) -> JournalError:
        return JournalError(
            f"{self._path} is damaged: {cause!s:.200}. Check the disk. If you move the file away, the executor may "
            "repeat actions that it has already executed."
        )
