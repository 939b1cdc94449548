"""A sidecar's durable state: the calls that went to approvers, or to the user for confirmation.

A review can outlast both the agent's process and the sidecar's, so these calls are kept in a SQLite file. A repeated
request finds its call by `ToolCall.key`. The table `calls` has the whole `StoredCall` as JSON in its last column, and
copies of the fields that queries need in the others (see `_save`).

The file can be lost or return to a snapshot, so it never proves that an answer is unused (see `redeemer`).

Each call belongs to an *account*, which is one agent with its sub-agents. A *step* identifies the place in an agent's
run that made the call. It lets the store tell a run that is resumed twice from a run that makes the same call again.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import secrets
import sqlite3
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from enum import StrEnum
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, TypeVar

import msgspec
from msgspec import Struct, structs

from agent_consensus.pending import CallStatus
from replication._util.errors import MalformedError
from replication._util.host.descriptors import file_version, lock_within
from replication._util.paths import open_descriptor, require_exclusive
from replication._util.sqlite import CONTENT_ERRORS, advice, connect_existing, connect_private
from replication._util.times import host_time_ms
from replication.errors import StorageError
from replication.protocol.schema.tool_calls.permits import Permit

T = TypeVar("T")

STORE_FILE: Final = "calls.db"

KEEP_FINISHED_MS: Final = 24 * 3600 * 1000
"""How long the store keeps a call after its review has ended.

During this time, the application can still fetch the decision, and a retry of a rejected call gets the same rejection.
"""

MAX_ABANDONED_CALLS: Final = 1024
"""How many calls that are past their deadline, or that never got a proposal, the store keeps for one account."""

MAX_LISTED_CALLS: Final = 128
"""The maximum number of calls that `CallStore.open_calls` returns."""

MAX_ENDED_STEPS: Final = 16
"""The number of earlier reviews of an identical call whose steps are remembered."""

LEASE_MS: Final = 60_000
"""The time that a worker has to resume a decided call, before another worker receives the call."""

LOCK_SECONDS: Final = 20.0
"""The time to wait for another process that is using the store."""

STORE_CHECK_SECONDS: Final = 1.0
"""The shortest interval between two integrity checks of the store."""

REPAIR_ADVICE: Final = (
    "The file is corrupt, so delete it. Pending calls and unused approvals must then be requested again."
)

SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS calls (key TEXT PRIMARY KEY, keep_until_ms INTEGER, account TEXT, "
    "agent TEXT, conversation TEXT, request TEXT, status TEXT, deadline_ms INTEGER, leased_ms INTEGER, call BLOB)",
    "CREATE INDEX IF NOT EXISTS calls_by_account ON calls (account, conversation) WHERE account NOT NULL",
    "CREATE INDEX IF NOT EXISTS calls_by_age ON calls (keep_until_ms)",
    # One row, with the random ID that tells this sidecar apart from others of the same name (see `replica_id`).
    "CREATE TABLE IF NOT EXISTS replica (id TEXT)",
    # One row, with the secret from which the salts of masks derive (see `mask_key`).
    "CREATE TABLE IF NOT EXISTS masking (id TEXT)",
)


class CallState(StrEnum):
    """How the enforcer treats a repeat of a stored call. The values are part of the store's format.

    Unlike `StoredCall.status`, which only informs the application, the state determines whether an approval can still
    be used.
    """

    PENDING = "pending"
    """The call is undecided, or its decision has not been used yet."""
    REJECTED = "rejected"
    """Approvers rejected the call. A retry gets the same rejection."""
    FINISHED = "finished"
    """The call was redeemed or withdrawn, or it expired. A repeat is a new call."""


class StepEnding(StrEnum):
    """How the review that one step of a run waited for has ended. The values are part of the store's format.

    If the application resumes that step again, the ending selects the error that it receives.
    """

    REDEEMED = "redeemed"
    WITHDRAWN = "withdrawn"
    EXPIRED = "expired"


class Scope(NamedTuple):
    """A selection of pending calls: those of one account that an agent or its sub-agents have made.

    The sidecar builds a scope from the authenticated caller, so that no caller sees another account's calls.
    `conversation` narrows the selection to one conversation, and `request` to the call with that ID.
    """

    account: str
    agent: str
    conversation: str | None = None
    request: str | None = None


class OpenCall(NamedTuple):
    """One row of `CallStore.open_calls`, which is cheap to read because it omits the arguments and the verdicts.

    Pass `key` to `CallStore.find` to read the whole call.
    """

    key: str
    status: CallStatus
    conversation: str
    leased_ms: int


class StoredCall(Struct, frozen=True):
    """The store's record of a call that went to approvers, or to the user for confirmation.

    `PendingCalls.add` creates the record. An instance is a snapshot, because another request or process can end the
    call at any time. The methods of `CallStore` therefore read the record again before they change it.

    Attributes:
        key: The call's `ToolCall.key`.
        request: The digest of the call's permit request.
        permit: The request with its verdicts. It is deleted with the arguments once the call is no longer pending.
        withdrawal_key: The secret that withdraws the call.
        proposal_id: The call's proposal, or an empty string until the voters have confirmed it.
        reasons: The voters' reasons for requesting review, or for rejecting the call.
        step: The `ToolCall.step` of the request that started the review, or else its idempotency key.
        deadline_ms: The time at which the review expires.
        status: The last known result of the review. It only informs the application, and authorizes nothing.
        leased_ms: The time at which a worker last received the decision.
        endings: The steps that have ended this review or an earlier one with the same key, oldest first.
        asks_user: Whether the user decides on the call. The voters then never receive `permit`.
        confirmed_by: The user who has confirmed the call, or an empty string.
        answered_ms: The time at which the user confirmed the call or, if the call is finished, declined it. Else 0.
        account: The account of a finished call that asked the user. No quota of the ledger bounds such calls.
        epoch: The oldest epoch in which a voter gave one of the call's verdicts.
    """

    key: str
    request: str
    permit: Permit | None
    withdrawal_key: str
    keep_until_ms: int
    proposal_id: str = ""
    state: CallState = CallState.PENDING
    reasons: dict[str, str] = {}
    conversation: str = ""
    idempotency_key: str = ""
    step: str = ""
    deadline_ms: int = 0
    status: CallStatus = "pending"
    leased_ms: int = 0
    endings: dict[str, StepEnding] = {}
    asks_user: bool = False
    confirmed_by: str = ""
    answered_ms: int = 0
    account: str | None = None
    epoch: int = 0

    def as_of(self, repaired: int) -> StoredCall:
        """Return the call without its proposal ID if it is older than the epoch `repaired`.

        A restore of the only voter is such a repair. It may have lost the proposal, and given the ID to another one.
        """
        return self if self.epoch >= repaired else structs.replace(self, proposal_id="")

    @property
    def needs_confirmation(self) -> bool:
        """Whether the call is waiting for its user."""
        return self.asks_user and self.status == "pending"


class NoSlotError(Exception):
    """An account already has as many calls waiting for approvers or for its user as it may have."""


class CallStore:
    """The SQLite file in which an enforcement point keeps the calls that went to approvers or to the user.

    `PermitEnforcer` opens and closes the store. All processes with the same cluster directory share the file. The
    methods that read or write the file block, and raise `StorageError` if it cannot be used. On an event loop, call
    them through `run`, as in `await store.run(store.find, key)`. `may_contain` and `check` do not block.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._path_text = os.fspath(path)
        self._keys: set[str] = set()
        self._version: object = ()
        """The version of the file for which `_keys` is complete."""
        # One thread keeps the operations in order, so a withdrawal finds a call whose task was just canceled.
        self._thread = ThreadPoolExecutor(1, "permit-store")
        self._check: asyncio.Future[str] | None = None
        self._next_check = 0.0
        with self._transaction():
            pass

    async def run(self, operation: Callable[..., T], *arguments: object) -> T:
        """Run a method of the store on the store's thread."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, operation, *arguments)

    async def check(self) -> None:
        """Raise `StorageError` if the store is unusable. Callers share one check per `STORE_CHECK_SECONDS`."""
        loop = asyncio.get_running_loop()
        if self._check is None or (self._check.done() and loop.time() >= self._next_check):
            self._check = loop.run_in_executor(self._thread, self._problem)
            self._next_check = loop.time() + STORE_CHECK_SECONDS
        if problem := await asyncio.shield(self._check):
            raise StorageError(problem)

    def close(self) -> None:
        """Let the store's thread end after the operations that are already queued."""
        self._thread.shutdown(wait=False)

    def replica_id(self) -> str:
        """Return the random ID that distinguishes this store from those of other replicas, also after a restart."""
        return self._random_value("replica", 8)

    def mask_key(self) -> str:
        """Return the sidecar's secret for `mask_request`. It must last as long as the calls that it has masked."""
        return self._random_value("masking", 32)

    def _random_value(self, table: str, size: int) -> str:
        with self._transaction() as database:
            query = f"INSERT INTO {table} SELECT ? WHERE NOT EXISTS (SELECT id FROM {table})"  # noqa: S608
            database.execute(query, (secrets.token_hex(size),))
            return str(database.execute(f"SELECT id FROM {table}").fetchone()[0])  # noqa: S608

    def may_contain(self, key: str) -> bool:
        """Return False if the store certainly has no call with this key. This takes one system call."""
        return file_version(self._path_text) != self._version or key in self._keys

    def _problem(self) -> str:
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

    def add(self, call: StoredCall, step: str = "", slots: int = MAX_LISTED_CALLS) -> StoredCall:
        """Store a new pending call.

        Args:
            call: The call.
            step: The requesting step of a run. Nothing is stored if that step has already ended a review of the call.
            slots: The number of calls that the account may have pending.

        Returns:
            The call that is now stored under the key, which is an identical call if that was stored first.

        Raises:
            NoSlotError: The call was not stored.
        """
        with self._transaction() as database:
            account = call.permit.request.account if call.permit else None
            _require_slot(database, call, account, slots)
            if _delete_old(database, account):
                self._keys = _keys(database)
            existing = _find(database, call.key)
            if existing is not None and (existing.state is not CallState.FINISHED or step in existing.endings):
                return existing
            if existing is not None:
                call = structs.replace(call, endings=existing.endings)
            self._keys.add(call.key)
            _save(database, call)
        return call

    def undecided(self) -> list[StoredCall]:
        """Return the tool calls of all accounts that are in review."""
        with self._transaction() as database:
            query = "SELECT call FROM calls WHERE agent NOT NULL AND status = 'pending'"
            return [msgspec.json.decode(raw, type=StoredCall) for (raw,) in database.execute(query)]

    def open_calls(self, scope: Scope) -> list[OpenCall]:
        """Return the first `MAX_LISTED_CALLS` pending calls in a scope: those in review, and then the decided.

        The rows omit `conversation`, which can be long, because each waiting request keeps its rows in memory.
        """
        with self._transaction() as database:
            return [call._replace(conversation="") for call in _open_calls(database, scope, MAX_LISTED_CALLS)]

    def lease(self, scope: Scope, excluded: Collection[str]) -> StoredCall | None:
        """Return a decided call whose key is not `excluded`, and withhold its conversation from other workers.

        The lease ends with the call, or after `LEASE_MS`.
        """
        with self._transaction() as database:
            now = host_time_ms()
            decided = [call for call in _open_calls(database, scope) if call.status != "pending"]
            busy = {call.conversation or call.key for call in decided if 0 <= now - call.leased_ms < LEASE_MS}
            # A call that its application always fails to resume must not keep the others waiting.
            for call in sorted(decided, key=lambda call: call.leased_ms):
                is_free = call.key not in excluded and (call.conversation or call.key) not in busy
                if is_free and (stored := _find(database, call.key)) is not None:
                    _save(database, structs.replace(stored, leased_ms=now))
                    return stored
        return None

    def set_proposal(self, call: StoredCall, proposal_id: str, deadline_ms: int = 0) -> bool:
        """Record the proposal of a call, and its deadline if known. Return False if the call is no longer pending."""
        return self._update(call, proposal_id=proposal_id, deadline_ms=deadline_ms or call.deadline_ms)

    def set_status(self, call: StoredCall, status: CallStatus) -> None:
        """Record the result of a call's review, if the call is still pending."""
        self._update(call, status=status)

    def confirm(self, scope: Scope, by: str) -> tuple[StoredCall | None, bool]:
        """Confirm the call with the ID `scope.request` if it still waits for its user.

        Returns:
            The call or None, and whether this method has confirmed it.
        """
        with self._transaction() as database:
            call = next((_find(database, found.key) for found in _open_calls(database, scope)), None)
            if call is not None and call.needs_confirmation and host_time_ms() < call.deadline_ms:
                call = structs.replace(call, status="approved", confirmed_by=by, answered_ms=host_time_ms())
                _save(database, call)
                return call, True
            return call, False

    def _update(self, call: StoredCall, **changes: object) -> bool:
        with self._transaction() as database:
            current = _pending(database, call)
            if current is not None:
                _save(database, structs.replace(current, **changes))
            return current is not None

    def finish(
        self,
        call: StoredCall,
        rejection: dict[str, str] | None = None,
        *,
        is_use: bool = False,
        step: str = "",
        ending: StepEnding = StepEnding.REDEEMED,
        declined_ms: int = 0,
    ) -> bool:
        """End a pending call. Of all threads and processes that try, exactly one succeeds.

        Args:
            call: The call.
            rejection: The voters' reasons if the call was rejected.
            is_use: Whether the caller is about to run the call.
            step: The step of a run that must not start another review if this method succeeds.
            ending: What later requests of that step are told.
            declined_ms: The time at which the user declined the call, or 0.

        Returns:
            Whether the call was still pending and, with `is_use`, whether `step` has not run it.
        """
        with self._transaction() as database:
            if (current := _pending(database, call)) is None:
                return False
            proposal_id = current.proposal_id or call.proposal_id
            ended = StoredCall(
                key=call.key,
                request=call.request,
                permit=None,
                withdrawal_key="",
                keep_until_ms=host_time_ms() + KEEP_FINISHED_MS,
                proposal_id=proposal_id,
                state=CallState.FINISHED if rejection is None else CallState.REJECTED,
                reasons=rejection or {},
                step=current.step,
                endings=current.endings,
                epoch=current.epoch,
            )
            # A simultaneous resume of the step may have been allowed without review (`use_step`).
            is_unused = not is_use or step not in current.endings
            if current.asks_user and current.permit is not None:
                ended = structs.replace(ended, account=current.permit.request.account, answered_ms=declined_ms)
            if proposal_id or current.endings or current.asks_user:
                _save(database, _with_ending(ended, step, ending) if step and is_unused else ended)
            else:
                # Keep no record of a call that approvers never saw, because an agent could fill the store with them.
                database.execute("DELETE FROM calls WHERE key = ?", (call.key,))
                self._keys.discard(call.key)
            return is_unused

    def use_step(self, key: str, step: str) -> bool:
        """Record that a step of a stored call has received a permit. Return False if the step has already ended."""
        with self._transaction() as database:
            if (call := _find(database, key)) is not None:
                if step in call.endings:
                    return False
                _save(database, _with_ending(call, step, StepEnding.REDEEMED))
            return True

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Lock the store. Unlike SQLite's lock, this one keeps other processes out until `_version` has been read."""
        try:
            with _locked(f"{self._path}.lock"):
                with closing(connect_private(self._path)) as database, database:
                    database.executescript("PRAGMA synchronous = EXTRA; PRAGMA secure_delete = ON; BEGIN IMMEDIATE")
                    if file_version(self._path_text) != self._version:
                        for statement in SCHEMA:
                            database.execute(statement)
                        self._keys = _keys(database)
                    yield database
                self._version = file_version(self._path_text)
        except (sqlite3.Error, OSError, *CONTENT_ERRORS) as error:
            raise StorageError(f"cannot use {self._path}: {error}. {advice(error, REPAIR_ADVICE)}") from error


@contextmanager
def _locked(path: str) -> Iterator[BinaryIO]:
    """Open a file and hold its exclusive lock, or raise `OSError`."""
    with os.fdopen(open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b", 0) as file:
        if not lock_within(file, LOCK_SECONDS, retry_seconds=0.002):
            raise TimeoutError(f"another process has held its lock for {LOCK_SECONDS:g} s")
        try:
            yield file
        finally:
            # Closing the file would not release the lock if this process has forked in the meantime.
            fcntl.flock(file, fcntl.LOCK_UN)


def inspect_store(path: Path) -> Exception | None:
    """Return why an existing store cannot be used, or None. Unlike `CallStore`, this writes nothing."""
    try:
        require_exclusive(path)
        with closing(connect_existing(path, "ro")) as database:
            _check_integrity(database)
    except (OSError, sqlite3.Error, MalformedError) as error:
        return error
    return None


def _check_integrity(database: sqlite3.Connection) -> None:
    if database.execute("PRAGMA quick_check(1)").fetchone() != ("ok",):
        raise MalformedError("the file is corrupt")


def _keys(database: sqlite3.Connection) -> set[str]:
    return {key for (key,) in database.execute("SELECT key FROM calls")}


def _find(database: sqlite3.Connection, key: str) -> StoredCall | None:
    # Delete an expired call instead of filtering it out. If the clock is ahead, a withdrawal would not find the
    # filtered call, and the call would reappear once the clock is corrected.
    database.execute("DELETE FROM calls WHERE key = ? AND keep_until_ms < ?", (key, host_time_ms()))
    row = database.execute("SELECT call FROM calls WHERE key = ?", (key,)).fetchone()
    return None if row is None else msgspec.json.decode(row[0], type=StoredCall)


def _pending(database: sqlite3.Connection, call: StoredCall) -> StoredCall | None:
    """Return the stored version of a call if the call is still pending."""
    current = _find(database, call.key)
    return current if current and (current.request, current.state) == (call.request, CallState.PENDING) else None


def _with_ending(call: StoredCall, step: str, ending: StepEnding) -> StoredCall:
    return structs.replace(call, endings=dict([*call.endings.items(), (step, ending)][-MAX_ENDED_STEPS:]))


def _open_calls(database: sqlite3.Connection, scope: Scope, limit: int = -1) -> list[OpenCall]:
    query = """
        SELECT key, replace(status, ' by user', '') AS shown, conversation, leased_ms FROM calls
        WHERE account = :account AND instr(agent || '/', :agent || '/') = 1 AND keep_until_ms >= :now
            AND conversation = coalesce(:conversation, conversation) AND request = coalesce(:request, request)
        ORDER BY shown <> 'pending', keep_until_ms LIMIT :limit
    """
    return [
        OpenCall(*row) for row in database.execute(query, scope._asdict() | {"now": host_time_ms(), "limit": limit})
    ]


def _require_slot(database: sqlite3.Connection, call: StoredCall, account: str | None, slots: int) -> None:
    """Raise `NoSlotError` if the account has too many pending calls, including those that ask the user.

    The ledger never sees a call that asks the user, so the store must count. Without such calls, the ledger decides.
    """
    query = """
        SELECT count(*), total(status <> 'pending') FROM calls
        WHERE account = ? AND key <> ? AND deadline_ms > ?
            AND status IN ('pending', 'pending by user', 'approved by user')
    """
    used, confirmations = database.execute(query, (account, call.key, host_time_ms())).fetchone()
    if used >= slots and (confirmations or call.asks_user):
        raise NoSlotError


def _delete_old(database: sqlite3.Connection, account: str | None) -> int:
    """Delete all calls that are too old, and the surplus of one account's abandoned calls. Return their number.

    Calls without an agent count separately, so that finished confirmations displace no decision that awaits a resume.
    """
    query = """
        DELETE FROM calls WHERE keep_until_ms < :now OR key IN (
            SELECT key FROM (
                SELECT key, row_number() OVER (PARTITION BY agent IS NULL ORDER BY keep_until_ms DESC) AS place
                FROM calls WHERE account = :account AND (deadline_ms < :now OR status = 'expired')
            ) WHERE place > :kept
        )
    """
    return database.execute(query, {"now": host_time_ms(), "account": account, "kept": MAX_ABANDONED_CALLS}).rowcount


def _save(database: sqlite3.Connection, call: StoredCall) -> None:
    owner = (call.account, None) if call.permit is None else (call.permit.request.account, call.permit.request.agent)
    # An outage can leave a call without a proposal. It holds no slot, so `MAX_ABANDONED_CALLS` bounds such calls.
    deadline_ms = call.deadline_ms if call.proposal_id or call.asks_user else 0
    status = f"{call.status} by user" if call.asks_user else call.status  # For `_require_slot`.
    review = call.conversation, call.request, status, deadline_ms, call.leased_ms
    row = call.key, call.keep_until_ms, *owner, *review, msgspec.json.encode(call)
    database.execute("INSERT OR REPLACE INTO calls VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", row)
