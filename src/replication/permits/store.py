"""An enforcement point's durable state: the calls that went to approvers.

The store ensures that an approval is used at most once, so a store that has lost data must not be trusted for older
approvals. It therefore keeps the time `replaced_ms`. An approval from before that time may have been redeemed in a file
that was since deleted or overwritten with a backup.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import StrEnum
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from msgspec import Struct, structs

from replication._util.times import host_time_ns
from replication.errors import StorageError
from replication.gate.cache import file_version
from replication.schema.permits import Permit

STORE_FILE: Final = "calls.db"

KEEP_FINISHED_MS: Final = 24 * 3600 * 1000
"""How long a rejected call stays rejected, and how long a repeated call refers to the earlier one."""

MAX_QUEUED_CALLS: Final = 256
"""The maximum number of one account's calls that wait for a slot in the approvers' queue."""

LOCK_SECONDS: Final = 20.0
"""The time to wait for another process that is using the store."""

REPAIR_ADVICE: Final = (
    "Check the directory's permissions and the disk. If the file is corrupt or has a wrong date, delete it. Pending "
    "calls and unused approvals must then be requested again."
)

_SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS calls (key TEXT PRIMARY KEY, queue TEXT, keep_until_ms INTEGER, call BLOB)",
    "CREATE INDEX IF NOT EXISTS calls_by_queue ON calls (queue) WHERE queue NOT NULL",
    "CREATE INDEX IF NOT EXISTS calls_by_age ON calls (keep_until_ms)",
    "CREATE TABLE IF NOT EXISTS horizon AS SELECT 0 AS replaced_ms, 0 AS repaired",
)


class CallState(StrEnum):
    """The state of a call that went to approvers."""

    PENDING = "pending"
    """The call is undecided, or its decision has not been used yet."""
    REJECTED = "rejected"
    """Approvers rejected the call. A retry gets the same rejection."""
    FINISHED = "finished"
    """The call was redeemed or withdrawn, or it expired. A repeat is a new call."""


class StoredCall(Struct, frozen=True):
    """A call that went to approvers.

    Attributes:
        key: The call's `ToolCall.key`.
        request: The digest of the call's permit request.
        permit: The request with its verdicts. It is deleted with the arguments once the call is no longer pending.
        withdrawal_key: The secret that withdraws the call.
        proposal_id: The call's proposal, or an empty string while the call is queued.
        reasons: The voters' reasons for requesting review, or for rejecting the call.
    """

    key: str
    request: str
    permit: Permit | None
    withdrawal_key: str
    keep_until_ms: int
    proposal_id: str = ""
    state: CallState = CallState.PENDING
    reasons: dict[str, str] = {}


class CallStore:
    """The SQLite file in which an enforcement point keeps the calls that went to approvers.

    All processes with the same TLS certificate must share the file. Every method except `may_contain` blocks, and
    raises `StorageError` if the file cannot be used.

    Record the use of an approval only after its time has passed on this host. Otherwise a later replacement of the file
    could be dated before the approval.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._path_text = os.fspath(path)
        self._keys: set[str] = set()
        self._version: object = ()
        """The version of the file for which `_keys` is complete."""
        with self._transaction():
            pass

    def may_contain(self, key: str) -> bool:
        """Return False if the store certainly has no call with this key. This takes one system call."""
        return file_version(self._path_text) != self._version or key in self._keys

    def problem(self) -> str:
        """Return why the store cannot be used, or an empty string. This reads the whole file, and raises nothing."""
        try:
            with self._transaction() as database:
                _check_integrity(database)
        except StorageError as error:
            return str(error)
        return ""

    def find(self, key: str) -> StoredCall | None:
        """Return the most recent call with this key, or None."""
        with self._transaction() as database:
            if (call := _find(database, key)) is None:
                self._keys.discard(key)
            return call

    def add(self, call: StoredCall, repaired: int = 0) -> StoredCall | None:
        """Store a new pending call. `repaired` is the `Epoch.repaired` under which the call got its verdicts.

        Returns:
            The call that is now stored under the key, which is an identical call if that was stored first. None if the
            account has too many queued calls.
        """
        with self._transaction() as database:
            _lower_times(database, repaired)
            if database.execute("DELETE FROM calls WHERE keep_until_ms < ?", (now_ms(),)).rowcount:
                self._keys = _keys(database)
            existing = _find(database, call.key)
            if existing is not None and existing.state is not CallState.FINISHED:
                return existing
            (queued,) = database.execute("SELECT count(*) FROM calls WHERE queue = ?", (_queue_of(call),)).fetchone()
            if queued >= MAX_QUEUED_CALLS:
                return None
            self._keys.add(call.key)
            _save(database, call)
        return call

    def queued(self, account: str) -> list[StoredCall]:
        """Return an account's calls that have no proposal yet, oldest first."""
        with self._transaction() as database:
            rows = database.execute("SELECT call FROM calls WHERE queue = ? ORDER BY keep_until_ms", (account,))
            return [msgspec.json.decode(raw, type=StoredCall) for (raw,) in rows]

    def set_proposal(self, call: StoredCall, proposal_id: str) -> bool:
        """Record the proposal of a call. Return False instead if the call is no longer pending."""
        with self._transaction() as database:
            if is_pending := _pending(database, call) is not None:
                _save(database, structs.replace(call, proposal_id=proposal_id))
            return is_pending

    def finish(self, call: StoredCall, rejection: dict[str, str] | None = None, *, approved_ms: int = 0) -> bool:
        """End a pending call. Of all threads and processes that try, exactly one succeeds.

        Args:
            call: The call.
            rejection: The voters' reasons if the call was rejected.
            approved_ms: The time of the call's approval, if the caller is about to use that approval.

        Returns:
            Whether the call was still pending and its approval, if any, is certainly unused.
        """
        state = CallState.FINISHED if rejection is None else CallState.REJECTED
        with self._transaction() as database:
            if (current := _pending(database, call)) is None:
                return False
            proposal_id = current.proposal_id or call.proposal_id
            keep_until_ms = now_ms() + KEEP_FINISHED_MS
            ended = StoredCall(call.key, call.request, None, "", keep_until_ms, proposal_id, state, rejection or {})
            if proposal_id:
                _save(database, ended)
            else:  # Approvers never saw the call, and an agent could create any number of such calls.
                database.execute("DELETE FROM calls WHERE key = ?", (call.key,))
                self._keys.discard(call.key)
            (replaced_ms,) = database.execute("SELECT replaced_ms FROM horizon").fetchone()
            return not approved_ms or approved_ms > replaced_ms

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Lock the store, and check that only this class has changed the file.

        A second file has the store's inode and change time as of the last transaction. A program that restores a backup
        cannot set either, even if it restores both files.
        """
        try:
            with _locked(f"{self._path}.stamp") as stamp:
                if not self._path.exists():
                    self._path.touch(0o600)
                version = file_version(self._path_text)
                is_intact = stamp.read() == _stamp_of(version)
                with closing(sqlite3.connect(self._path)) as database, database:
                    database.executescript("PRAGMA synchronous = EXTRA; PRAGMA secure_delete = ON; BEGIN IMMEDIATE")
                    if not is_intact:
                        _begin_again(database)
                        self._write_stamp(stamp.fileno())
                    if version != self._version:
                        self._keys = _keys(database)
                    yield database
                self._version = file_version(self._path_text)
                if self._version != version:
                    self._write_stamp(stamp.fileno())
        except (sqlite3.Error, OSError, msgspec.DecodeError) as error:
            raise StorageError(f"cannot use {self._path}: {error}. {REPAIR_ADVICE}") from error

    def _write_stamp(self, descriptor: int) -> None:
        os.pwrite(descriptor, _stamp_of(file_version(self._path_text)), 0)


@contextmanager
def _locked(path: str) -> Iterator[BinaryIO]:
    """Open a file and hold its exclusive lock, or raise `OSError`."""
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b", 0) as file:
        deadline = time.monotonic() + LOCK_SECONDS
        while not _try_lock(file):
            if time.monotonic() > deadline:
                raise TimeoutError(f"another process has held its lock for {LOCK_SECONDS:g} s")
            time.sleep(0.002)
        try:
            yield file
        finally:
            # Closing the file would not release the lock if this process has forked in the meantime.
            fcntl.flock(file, fcntl.LOCK_UN)


def _try_lock(file: BinaryIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def inspect_store(path: Path, repaired: int = 0) -> str:
    """Return why an existing store cannot be used, or an empty string. Unlike `CallStore`, this writes nothing.

    `repaired` is the current `Epoch.repaired`. The next pending call applies a new clock repair to the store.
    """
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as database:
            _check_integrity(database)
            replaced_ms, applied = database.execute("SELECT replaced_ms, repaired FROM horizon").fetchone()
    except sqlite3.Error as error:
        return str(error)
    if repaired <= applied and (ahead_seconds := (replaced_ms - now_ms()) // 1000) > 0:
        return f"the file is dated {ahead_seconds} s in the future, and refuses all approvals until then"
    return ""


def _check_integrity(database: sqlite3.Connection) -> None:
    if database.execute("PRAGMA quick_check(1)").fetchone() != ("ok",):
        raise sqlite3.DatabaseError("the file is corrupt")


def _stamp_of(version: object) -> bytes:
    return repr(version).ljust(80).encode()


def _begin_again(database: sqlite3.Connection) -> None:
    """Create the tables if necessary, and stop trusting the store's record of earlier approvals."""
    for statement in _SCHEMA:
        database.execute(statement)
    database.execute("UPDATE horizon SET replaced_ms = max(replaced_ms, ?)", (now_ms(),))
    database.commit()  # This change must last even if the caller's transaction is rolled back.
    database.execute("BEGIN IMMEDIATE")


def _lower_times(database: sqlite3.Connection, repaired: int) -> None:
    """Lower the times that a wrong clock left, once per clock repair. The repair has voided all earlier approvals."""
    query = "UPDATE horizon SET replaced_ms = min(replaced_ms, ?1), repaired = ?2 WHERE repaired <> ?2"
    if database.execute(query, (now_ms(), repaired)).rowcount:
        database.execute("UPDATE calls SET keep_until_ms = min(keep_until_ms, ?)", (now_ms() + KEEP_FINISHED_MS,))


def _keys(database: sqlite3.Connection) -> set[str]:
    return {key for (key,) in database.execute("SELECT key FROM calls")}


def _find(database: sqlite3.Connection, key: str) -> StoredCall | None:
    # A call that was only hidden would miss its withdrawal, and return when a wrong clock is corrected.
    database.execute("DELETE FROM calls WHERE key = ? AND keep_until_ms < ?", (key, now_ms()))
    row = database.execute("SELECT call FROM calls WHERE key = ?", (key,)).fetchone()
    return None if row is None else msgspec.json.decode(row[0], type=StoredCall)


def _pending(database: sqlite3.Connection, call: StoredCall) -> StoredCall | None:
    """Return the stored version of a call if the call is still pending."""
    current = _find(database, call.key)
    return current if current and (current.request, current.state) == (call.request, CallState.PENDING) else None


def _queue_of(call: StoredCall) -> str | None:
    return None if call.permit is None or call.proposal_id else call.permit.request.account


def _save(database: sqlite3.Connection, call: StoredCall) -> None:
    row = call.key, _queue_of(call), call.keep_until_ms, msgspec.json.encode(call)
    database.execute("INSERT OR REPLACE INTO calls VALUES (?, ?, ?, ?)", row)


def now_ms() -> int:
    """Return the host's time in milliseconds since the Unix epoch."""
    return host_time_ns() // 1_000_000
