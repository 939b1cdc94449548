"""A node's SQLite database: the record and this voter's promises, written in one transaction for each turn.

* **Record.** One row for each block, with its commit certificate, and one for each audit entry, in canonical JSON: a
  voter can fill a block, and then have single entries of it looked up, so these must cost only their own size. The
  tables of proposals, ballots and epochs are indexes derived from the entries. ``listed`` is the list after the last
  block, whose header has its root. Evidence is kept apart, so that it can be erased (`disclosures`).
* **Promises** are what must be durable before a message leaves (PROTOCOL.md §3): the last signed statements, the bodies
  of prepared blocks, and votes that are not on record yet.
* **Durability.** Write-ahead log with synchronous FULL, in a file created under EXTRA. A write without promises is
  synced with the next that has some. After a failed write the store refuses all use: the state of the disk is unknown.
* **Start-up time does not grow with history.** The state is saved every `CHECKPOINT_BLOCKS` blocks. A start checks that
  checkpoint, the promises, the blocks since, and the last certificate unless its block ended an epoch. `audit` checks
  the rest in the background.
* **A missing file means a lost disk**, never "nothing signed yet": the file is created with the node's node directory. A file
  that was rolled back as a whole cannot be detected here, only with the help of the peers (§9).
"""

from __future__ import annotations

import os
import sqlite3
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, Self, TypeVar, cast

from msgspec import Raw, structs

from replication._util.codec import Form, MalformedError, decode, digest_of, encode, name_of
from replication._util.files import sync_directory
from replication._util.limits import MAX_INTEGER
from replication.consensus.analysis import AgreementCounts
from replication.consensus.approval import GOVERNANCE
from replication.crypto.merkle import Tree, leaf_hash, merkle_root
from replication.errors import InvariantError, OperatorError, StorageError
from replication.ledger.apply import apply_entry, follow
from replication.ledger.execution import Execution
from replication.ledger.state import CLUSTER, Finished, Reported, State
from replication.ordering.messages import check_certificate
from replication.ordering.replica import Committed, Restored
from replication.ordering.safety_rules import SafetyState
from replication.schema.epochs import Epoch
from replication.schema.genesis import Genesis
from replication.schema.records import (
    GENESIS_PARENT,
    Approval,
    Block,
    Commit,
    DeviceSigned,
    Entry,
    Founding,
    Header,
    InclusionProof,
    Proposal,
    QuorumCertificate,
    Receipt,
    Relay,
    SaltedDigest,
    Signed,
    Tally,
    seconds,
)
from replication.schema.status_list import EMPTY, Approver, Hold, Item, Key, StatusList, key_of
from replication.schema.voting_rules import Rules
from replication.storage.evidence import TABLES, Disclosures
from replication.verify import EpochProof

T = TypeVar("T")

CHECKPOINT_BLOCKS: Final = 256
CHECKPOINT_ENTRIES: Final = 16_384
"""A start replays at most so many blocks, and so many entries and those of one more block."""

_APPLICATION_ID: Final = 0x41435034
_RECENT: Final = 65_536
"""Cached look-ups of finished proposals. More than several voters can have waiting, since each waiting item is looked
up whenever it is judged.
"""

_RECENT_BYTES: Final = 4 * 1024 * 1024
"""Size of the cache of the newest entries."""


NEEDS_EVIDENCE: Final = (
    "status = 'open' OR EXISTS (SELECT 1 FROM listed WHERE type = 'due' AND proposal = proposals.number) OR "
    "(action = 'restrict' AND EXISTS (SELECT 1 FROM listed WHERE type = 'hold' AND proposal = proposals.number))"
)
"""Proposals whose evidence is kept at any age (§16): voters judge it, executors act on it, and it says what a
restriction restricts. A proposal that has left this set never returns to it.
"""

_TABLES: Final = """
CREATE TABLE blocks (height INTEGER PRIMARY KEY, first INTEGER NOT NULL, block BLOB NOT NULL,
    certificate BLOB NOT NULL);
CREATE TABLE entries (sequence INTEGER PRIMARY KEY, event_type TEXT NOT NULL, line BLOB NOT NULL);
CREATE INDEX by_type ON entries (event_type);
CREATE INDEX block_of_entry ON blocks (first, height);
CREATE TABLE proposals (number INTEGER PRIMARY KEY, digest TEXT NOT NULL UNIQUE, request_id TEXT NOT NULL,
    action TEXT NOT NULL, target TEXT NOT NULL, entry INTEGER NOT NULL, tally INTEGER, status TEXT NOT NULL,
    decision TEXT NOT NULL, reports TEXT NOT NULL);
CREATE INDEX requests ON proposals (request_id);
CREATE INDEX by_status ON proposals (status, number);
CREATE TABLE listed (name TEXT NOT NULL, type TEXT NOT NULL, slot TEXT NOT NULL, proposal INTEGER NOT NULL,
    item BLOB NOT NULL, restriction TEXT, PRIMARY KEY (type, name, slot)) WITHOUT ROWID;
CREATE INDEX listed_in_order ON listed (type, proposal);
CREATE INDEX restrictions ON listed (restriction) WHERE restriction IS NOT NULL;
CREATE TABLE epochs (epoch INTEGER PRIMARY KEY, link BLOB NOT NULL);
CREATE TABLE ballots (voter TEXT NOT NULL, entry INTEGER NOT NULL, PRIMARY KEY (voter, entry)) WITHOUT ROWID;
CREATE TABLE promises (name TEXT PRIMARY KEY, value BLOB NOT NULL, hash BLOB NOT NULL) WITHOUT ROWID;
"""

_READ_ERRORS: Final = (sqlite3.Error, MalformedError, UnicodeDecodeError, ValueError, TypeError, KeyError, IndexError)
_DISK_REFUSES: Final = {sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM,
                        sqlite3.SQLITE_READONLY, sqlite3.SQLITE_BUSY}  # fmt: skip


class StoreError(StorageError, reason="STORE_FAILED"):
    """The disk has failed, or the file system lacks something that durability needs."""


class StoreDamagedError(StorageError, reason="RECORD_DAMAGED"):
    """What is on disk is not what was written."""


class StoreMissingError(OperatorError, reason="RECORD_MISSING"):
    """There is no file: what this voter has signed is not known."""


@dataclass(slots=True)
class Counts:
    """Running totals over the whole record, saved with each checkpoint."""

    decisions: Counter[str] = field(default_factory=Counter)
    """Finished proposals by decision; those that expired under "expired" instead."""
    executed: int = 0
    """Approved proposals that were carried out, changes of the epoch among them."""
    agreement: AgreementCounts = field(default_factory=AgreementCounts)

    def add(self, state: State) -> None:
        """Count the block that has led to this state."""
        self.executed += len(state.effects.executed)
        for tally in state.effects.decided:
            self.decisions["expired" if tally.cause == "expired" else tally.decision] += 1
            votes = sorted(tally.votes.items())
            self.agreement.record({who: vote.value for who, vote in votes if who not in tally.excluded})
        if state.begins_epoch:
            self.agreement.retain(state.epoch.ids)  # so that memory does not grow with former voters


class Checkpoint(Form, frozen=True, tag="checkpoint"):
    """The state and counts at a height. `open` has the sequence numbers of the open proposals and of their votes."""

    height: int
    time_ms: int
    size: int
    head: str
    proposals: int
    epoch: Epoch
    base_height: int
    recorded_view: int
    faulty: dict[str, int]
    incarnations: dict[str, str]
    rejoined_ms: dict[str, int]
    keys_since: dict[str, int]
    quota_used_until_ms: dict[str, int]
    approvers: dict[str, Approver]
    former_rules: tuple[tuple[int, Rules], ...]
    answered: dict[str, tuple[int, int]]
    open: tuple[int, ...]
    decisions: dict[str, int]
    executed: int
    agreement: dict[str, Any]


_FACTS: Final = tuple(name for name in Checkpoint.__struct_fields__ if name in State.__slots__ and name != "open")
"""The fields that are copied unchanged between state and checkpoint."""


@dataclass(frozen=True, slots=True)
class Row:
    """The index row of a proposal. `entry`, `tally` and `reports` (its receipts) are sequence numbers of entries."""

    number: int
    entry: int
    tally: int | None
    status: str
    decision: str
    reports: tuple[int, ...]


@dataclass(slots=True)
class Write:
    """What one turn writes, atomically. `promises` are by name; the value None deletes one."""

    committed: list[Committed[Execution]] = field(default_factory=list)
    promises: dict[str, bytes | None] = field(default_factory=dict)
    disclosed: dict[int, bytes] = field(default_factory=dict)
    """Disclosures that were missing and have been fetched, by proposal number."""
    erased: list[int] = field(default_factory=list)
    """Numbers of the proposals whose evidence is to be erased."""

    def __bool__(self) -> bool:
        return bool(self.committed or self.promises or self.disclosed or self.erased)

    @property
    def must_last(self) -> bool:
        """Whether the turn has to wait for fsync: only if it adds a promise (§3).

        A committed block that is lost with the power is fetched or ordered again, since a quorum is locked on it. The
        next promise syncs it too.
        """
        return any(value is not None for value in self.promises.values())


def founding_entry(genesis: Genesis) -> Entry:
    """Entry 0."""
    return Entry(0, "genesis", "", CLUSTER, Founding(genesis.cluster), seconds(genesis.created_ms), "")


def founding_header(genesis: Genesis) -> Header:
    """The header of block 0, which holds entry 0 and nothing else."""
    entry = founding_entry(genesis)
    return Header(
        cluster=genesis.cluster,
        epoch=0,
        voters=genesis.epoch.digest,
        height=0,
        parent=GENESIS_PARENT,
        time_ms=genesis.created_ms,
        commands=sha256(b"[]").hexdigest(),
        entries=merkle_root([bytes.fromhex(entry.hash)]).hex(),
        size=1,
        head=entry.hash,
        state=EMPTY.root,
    )


def path_of(entries: Sequence[Entry], place: int) -> tuple[str, ...]:
    """The Merkle path of one of a block's entries."""
    return tuple(node.hex() for node in Tree([leaf_hash(bytes.fromhex(one.hash)) for one in entries]).path(place))


def link_of(commit: QuorumCertificate[Commit], entries: Sequence[Entry]) -> EpochProof:
    """The proof of the change with which a block ends."""
    return EpochProof(commit, entries[-1], len(entries) - 1, len(entries), path_of(entries, len(entries) - 1))


class Store:
    """The database of one node, for one thread at a time. Implements `rulebook.History`.

    `state` is the state after the last block written. Reads raise StoreDamagedError or StoreError (see `guarded`).
    """

    def __init__(self, path: Path, genesis: Genesis, connection: sqlite3.Connection) -> None:
        """Use `open` or `attach`, which also restore the state."""
        self.path = path
        self.genesis = genesis
        self.counts = Counts()
        self.commits = 0
        """Transactions since the file was opened."""
        self.state = State(genesis, self, genesis.epoch)
        self.disclosures = Disclosures(connection, self.guarded, NEEDS_EVIDENCE)
        self._connection = connection
        self._failed = ""
        self._recent: OrderedDict[str, Finished] = OrderedDict()
        """What was asked for lately, or has just been finished."""
        self._unfinished: OrderedDict[str, None] = OrderedDict()
        """Digests that were asked for in vain. Apart, since anybody can make up enough to displace all others."""
        self._requests: OrderedDict[str, list[str]] = OrderedDict()
        self._newest: OrderedDict[int, Entry] = OrderedDict()
        self._newest_bytes = 0

    # ------------------------------------------------------------------------------------------------ open and close

    @classmethod
    def create(cls, path: Path, genesis: Genesis, sign_state: SafetyState | None = None) -> None:
        """Make the file, durable on return, with block 0 and a voter's first promises (by default: none).

        Raises StoreError if it is there already, since an empty one in its place would let the voter sign again.
        """
        if os.path.lexists(path):
            raise StoreError(f"{path} exists. It says what this voter has signed; move it away only to let it rejoin.")
        draft = path.with_name(f".{path.name}.new")
        for old in (draft, Path(f"{draft}-wal"), Path(f"{draft}-journal"), Path(f"{path}-wal"), Path(f"{path}-shm")):
            old.unlink(missing_ok=True)  # a log without its file belongs to one that is gone
        try:
            connection = sqlite3.connect(draft, isolation_level=None)
            connection.execute("PRAGMA synchronous = EXTRA")
            cls.format(connection, genesis, sign_state or SafetyState())
            connection.execute("PRAGMA journal_mode = WAL")
            connection.close()
            draft.chmod(0o600)
            draft.replace(path)
            sync_directory(path.parent)
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"{path} cannot be made: {error}. Check the directory, its owner and space.") from error

    @classmethod
    def format(cls, connection: sqlite3.Connection, genesis: Genesis, sign_state: SafetyState) -> None:
        """Make the tables in an empty database, with block 0 and the first promises."""
        connection.execute(f"PRAGMA application_id = {_APPLICATION_ID}")
        connection.executescript(f"BEGIN; {_TABLES} {TABLES}")
        store = cls(Path(), genesis, connection)
        entry = founding_entry(genesis)
        apply_entry(store.state, entry)
        connection.execute("INSERT INTO blocks VALUES (0, 0, ?, '')", (encode(founding_header(genesis)),))
        connection.execute("INSERT INTO entries VALUES (0, ?, ?)", (entry.event_type, entry.line))
        store._promise({"signed": encode(sign_state), "checkpoint": encode(store._checkpoint())})
        connection.execute("COMMIT")

    @classmethod
    def attach(cls, connection: sqlite3.Connection, genesis: Genesis, path: Path = Path("the database")) -> Self:
        """As `open`, for a database that is open already, such as one in memory."""
        store = cls(path, genesis, connection)
        store.guarded(store._restore)
        return store

    @classmethod
    def open(cls, path: Path, genesis: Genesis) -> Self:
        """Open the file, restore the state, and check the promises and the newest blocks.

        Raises StoreMissingError, StoreDamagedError, or StoreError if the disk fails.
        """
        if not path.exists():
            raise StoreMissingError(f"{path} is missing: what this voter has signed is not known, so it must not sign.")
        try:
            connection = sqlite3.connect(
                f"{path.absolute().as_uri()}?mode=rw",
                uri=True,
                isolation_level=None,
                check_same_thread=False,
                timeout=1,
            )
        except sqlite3.Error as error:
            raise StoreError(f"{path} cannot be opened: {error}. Check the directory and its owner.") from error
        try:
            return cls.attach(connection, genesis, path)
        except BaseException:
            connection.close()
            raise

    def close(self) -> None:
        """Close the file. Any later use raises StoreError."""
        self._failed = self._failed or "it is closed"
        self._connection.close()

    def _restore(self) -> None:
        ask = self._connection.execute
        ask("PRAGMA locking_mode = EXCLUSIVE")
        (application,) = ask("PRAGMA application_id").fetchone()
        (mode,) = ask("PRAGMA journal_mode = WAL").fetchone()
        ask("PRAGMA synchronous = FULL")
        ask("PRAGMA cell_size_check = ON")
        ask("PRAGMA secure_delete = ON")  # always, since the bodies of prepared blocks hold evidence too
        if application != _APPLICATION_ID:
            raise ValueError("it is no record of this version")
        if mode not in ("wal", "memory"):
            raise StoreError(f"{self.path}: the file system cannot hold a write-ahead log. Use a local disk.")
        ask("PRAGMA wal_checkpoint(TRUNCATE)")  # what a killed process left in the system's cache is made durable first
        for name, value, digest in ask("SELECT name, value, hash FROM promises"):
            if _seal(name, value) != digest:
                raise ValueError(f"the promise {name[:80]} is not what was written")
        checkpoint = decode(self.promise("checkpoint"), Checkpoint)
        self._take_up(checkpoint)
        for height in range(checkpoint.height + 1, self.last_height() + 1):
            self._replay(height)
        head, certificate = self.head()
        if head.cluster != self.genesis.cluster or (head.size, head.head) != (self.state.size, self.state.head):
            raise ValueError("it does not end as its last block says, or is the record of another cluster")
        if certificate is not None and head.epoch == self.state.epoch.number:
            check_certificate(certificate, Commit, self.genesis.cluster, self.state.epoch)
        self.state.listing = self._read_listing(head.state)  # the replay has only seen what came since the checkpoint

    def _read_listing(self, root: str) -> StatusList:
        """The list as its table has it. Raises ValueError unless it has this root."""
        rows = self.ask("SELECT name, type, slot, proposal, item, restriction FROM listed")
        items = [_item(line) for *_, line, _ in rows]
        listing = StatusList.of(items)
        if listing.root != root or rows != [_listed_row(item) for item in items]:
            raise ValueError("its list is not the one that its last block names")
        return listing

    def _take_up(self, checkpoint: Checkpoint) -> None:
        """Restore the state of a checkpoint. Open proposals are rebuilt from their entries."""
        facts = {name: getattr(checkpoint, name) for name in _FACTS}
        # On copies: applying these entries again would charge their authors twice, on this node alone.
        self.state = replace(self.state, **{name: copy(value) for name, value in facts.items()})
        for entry in [self.entry(sequence) for sequence in checkpoint.open]:
            apply_entry(self.state, entry)
        self.state = replace(self.state, **facts)  # the last of these entries is not the end of the record
        self.counts = Counts(
            Counter(checkpoint.decisions), checkpoint.executed, AgreementCounts.of(checkpoint.agreement)
        )

    def _replay(self, height: int) -> None:
        """Apply a stored block to the state, checking the hashes of its entries."""
        entries = self.entries_of(height)
        self.state = follow(self.state, self.block(height)[0].header, entries)
        self.counts.add(self.state)
        self._recent.clear()  # the index knows more than has been replayed, and these less
        self._unfinished.clear()
        self._requests.clear()

    # ------------------------------------------------------------------------------------------------------- writing

    def write(self, write: Write) -> None:
        """Write a turn in one transaction, and sync it if it `must_last`.

        Raises StoreError if the disk fails, InvariantError for a block that does not follow the last. After either the
        store refuses all use.
        """
        self._require_usable()
        try:
            self._connection.execute(f"PRAGMA synchronous = {'FULL' if write.must_last else 'NORMAL'}")
            self._connection.execute("BEGIN IMMEDIATE")
            for committed in write.committed:
                self._append(committed)
            self._promise(write.promises)
            for number, line in write.disclosed.items():
                self.disclosures.fill(number, line)
            if write.erased:
                self._erase(write.erased)
            self._connection.execute("COMMIT")
            if write.erased:  # the file and its log hold the old pages until then; after a crash, `_restore` does it
                self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        except sqlite3.Error as error:
            self._failed = str(error)
            raise StoreError(
                f"{self.path} could not be written: {error}. The node stops; check the disk and its space, "
                "then start it again."
            ) from error
        except BaseException as error:
            self._failed = f"a write broke off: {error!s:.200}"
            raise
        self.commits += 1

    def _erase(self, numbers: Sequence[int]) -> None:
        self.disclosures.erase(numbers)
        # Block bodies have passed through this table, and rebalancing may have left parts of them in its pages (see
        # `disclosures`). Emptying it overwrites all of its pages.
        promises = self.ask("SELECT name, value, hash FROM promises")
        self._connection.execute("DELETE FROM promises")
        self._connection.executemany("INSERT INTO promises VALUES (?, ?, ?)", promises)

    def _append(self, committed: Committed[Execution]) -> None:
        block = committed.block
        execution = committed.execution
        height = block.height
        entries = execution.entries
        if height != self.last_height() + 1:
            raise InvariantError(f"block {height} does not follow block {self.last_height()} of {self.path}")
        self._connection.execute(
            "INSERT INTO blocks VALUES (?, ?, ?, ?)",
            (
                height,
                execution.base.size,
                encode(Block(block.header, block.text)),  # without attachments: this row stays for ever
                encode(committed.certificate),
            ),
        )
        rows = [(entry.sequence, entry.event_type, entry.line) for entry in entries]
        self._connection.executemany("INSERT INTO entries VALUES (?, ?, ?)", rows)
        self._index(execution.state)
        for key, line in execution.state.listing.changes_since(execution.base.listing):
            if line is None:
                self._connection.execute("DELETE FROM listed WHERE name = ? AND type = ? AND slot = ?", key)
            else:
                self._connection.execute("REPLACE INTO listed VALUES (?, ?, ?, ?, ?, ?)", _listed_row(_item(line)))
        opened = {item.number: item.proposal.evidence for item in execution.state.effects.opened}
        digests = {number: one.digest for number, one in opened.items() if isinstance(one, SaltedDigest)}
        self.disclosures.add(block, digests)
        for entry in entries:
            self._newest[entry.sequence] = entry
            self._newest_bytes += len(entry.line)
        while self._newest_bytes > _RECENT_BYTES:
            self._newest_bytes -= len(self._newest.popitem(last=False)[1].line)
        if execution.state.epoch.digest != execution.base.epoch.digest:
            link = encode(link_of(committed.certificate, entries))
            self._connection.execute("INSERT INTO epochs VALUES (?, ?)", (execution.base.epoch.number, link))
        self.counts.add(execution.state)
        self.state = execution.state
        is_much = execution.size // CHECKPOINT_ENTRIES > execution.base.size // CHECKPOINT_ENTRIES
        if is_much or height % CHECKPOINT_BLOCKS == 0:
            self._promise({"checkpoint": encode(self._checkpoint())})

    def _index(self, state: State) -> None:
        """Update the indexes for the block that has led to this state."""
        new = []
        changed = {}
        for digest, finished in state.results.items():
            reports = " ".join(str(receipt.entry) for receipt in finished.receipts)
            changed[digest] = (finished.tally, finished.status, finished.decision.value, reports)
            _remember(self._recent, digest, finished)
            self._unfinished.pop(digest, None)
            self._requests.pop(finished.request_id, None)
        for item in state.effects.opened:  # most are decided in the same block, and written only once
            said = item.proposal
            outcome = changed.pop(said.digest, (None, "open", "pending", ""))
            new.append((item.number, said.digest, said.request_id, said.action, said.target, item.entry, *outcome))
        ballots = [(cast.ballot.signer, sequence) for sequence, cast in state.effects.ballots.items()]
        ask = self._connection
        ask.executemany("INSERT INTO proposals VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", new)
        ask.executemany(
            "UPDATE proposals SET tally = ?, status = ?, decision = ?, reports = ? WHERE digest = ?",
            [(*outcome, digest) for digest, outcome in changed.items()],
        )
        ask.executemany("INSERT INTO ballots VALUES (?, ?)", ballots)

    def _promise(self, promises: Mapping[str, bytes | None]) -> None:
        kept = [(name, value, _seal(name, value)) for name, value in promises.items() if value is not None]
        gone = [(name,) for name, value in promises.items() if value is None]
        self._connection.executemany("INSERT OR REPLACE INTO promises VALUES (?, ?, ?)", kept)
        if gone:
            self._connection.executemany("DELETE FROM promises WHERE name = ?", gone)

    def _checkpoint(self) -> Checkpoint:
        state = self.state
        counts = self.counts
        sequences = {item.entry for item in state.open.values()}
        sequences.update(vote.entry for item in state.open.values() for vote in item.votes.values())
        sequences.update(word.entry for item in state.open.values() for word in item.approvals.values())
        return Checkpoint(
            **{name: getattr(state, name) for name in _FACTS},
            open=tuple(sorted(sequences)),
            decisions=dict(counts.decisions),
            executed=counts.executed,
            agreement=counts.agreement.facts(),
        )

    # ---------------------------------------------------------------------------------------- what the rules ask for

    def finished(self, digest: str) -> Finished | None:
        """See `rulebook.History`."""
        if digest in self._recent or digest in self._unfinished:
            return self._recent.get(digest)
        rows = self.ask(f"SELECT {_ROW} FROM proposals WHERE digest = ?", digest)  # noqa: S608  # constants
        row = _row(rows[0]) if rows else None
        if row is None or row.tally is None or row.tally >= self.state.size:
            _remember(self._unfinished, digest, None)
            return None
        return _remember(self._recent, digest, self._finished(row, row.tally))

    def requested(self, request_id: str) -> list[str]:
        """See `rulebook.History`."""
        if request_id in self._requests:
            return self._requests[request_id]
        rows = self.ask("SELECT digest FROM proposals WHERE request_id = ? AND tally IS NOT NULL", request_id)
        return _remember(self._requests, request_id, [digest for (digest,) in rows])

    def _finished(self, row: Row, tally_sequence: int) -> Finished:
        entry = self.entry(tally_sequence)
        proof = self.data(row.entry, InclusionProof)
        if not isinstance(tally := entry.data, Tally):
            raise StoreDamagedError(f"entry {tally_sequence} of {self.path} is no tally")
        proposal = cast("Proposal", proof.item)
        finished = Finished.by(proposal, proof.signed.record.root, row.entry, entry, tally)
        receipts = tuple(self.receipt_of(sequence) for sequence in row.reports if sequence < self.state.size)
        # During the replay at a start the index is ahead of the state: receipts beyond the state do not count yet.
        is_done = proposal.action == GOVERNANCE or any(receipt.outcome == "succeeded" for receipt in receipts)
        status = "executed" if row.status == "executed" and is_done else finished.status
        return structs.replace(finished, status=status, receipts=receipts)

    # ---------------------------------------------------------------------------------------------- blocks and entries

    def promise(self, name: str) -> bytes:
        """The promise with this name. Raises StoreDamagedError if there is none."""
        rows = self.ask("SELECT value FROM promises WHERE name = ?", name)
        if not rows:
            raise StoreDamagedError(f"{self.path} has lost the promise {name}")
        value: bytes = rows[0][0]
        return value

    def promises(self, prefix: str) -> dict[str, bytes]:
        """The promises whose names begin with `prefix`, by name."""
        return dict(self.ask("SELECT name, value FROM promises WHERE name >= ? AND name < ?", prefix, prefix + "\x7f"))

    def restored(self, spare_incarnation: str) -> Restored:
        """The durable state from which a replica starts."""
        header, certificate = self.head()
        bodies = tuple(decode(body, Block) for body in self.promises("body ").values())
        return Restored(
            header,
            certificate,
            decode(self.promise("signed"), SafetyState),
            bodies,
            spare_incarnation,
            self.state.base_height,
        )

    def head(self) -> tuple[Header, QuorumCertificate[Commit] | None]:
        """The last block's header and certificate; None for genesis."""
        block, certificate = self.block(self.last_height())
        return block.header, certificate

    def block(self, height: int) -> tuple[Block, QuorumCertificate[Commit] | None]:
        """A block, without attachments, and its certificate (None for block 0)."""
        raw, certificate = self._raw_block(height)
        if height == 0:
            return Block(decode(raw, Header), Raw(b"[]")), None
        return decode(raw, Block), decode(certificate, QuorumCertificate[Commit])

    def _raw_block(self, height: int) -> tuple[bytes, bytes]:
        rows = self.ask("SELECT block, certificate FROM blocks WHERE height = ?", height)
        if not rows:
            raise StoreDamagedError(f"block {height} is missing in {self.path}")
        raw, certificate = rows[0]
        return raw, certificate

    def blocks(self, from_height: int, max_bytes: int) -> list[tuple[bytes, bytes]]:
        """Committed blocks and their certificates as canonical JSON, with the attachments that are held. From
        `from_height` on, as many as fit into `max_bytes`, but at least one if there is one.
        """
        page: list[tuple[bytes, bytes]] = []
        size = 0
        for height in range(max(from_height, 1), self.last_height() + 1):
            block, certificate = self._raw_block(height)
            if attachments := self.disclosures.of_block(height):
                block = b'{"attachments":%b,%b' % (encode(attachments), block[1:])  # the first key in canonical order
            size += len(block) + len(certificate)
            if page and size > max_bytes:
                break
            page.append((block, certificate))
        return page

    def entries_of(self, height: int) -> list[Entry]:
        """The entries of a block."""
        query = "SELECT first FROM blocks WHERE height IN (?, ?) ORDER BY height"
        firsts = [first for (first,) in self.ask(query, height, height + 1)]
        first, end = (*firsts, MAX_INTEGER, MAX_INTEGER)[:2]  # the last block has all the rest
        return self._read_entries("sequence >= ? AND sequence < ?", first, end)

    def _read_entries(self, condition: str, *values: object, limit: int = -1) -> list[Entry]:
        query = f"SELECT sequence, event_type, line FROM entries WHERE {condition} ORDER BY sequence LIMIT ?"  # noqa: S608  # constants
        found = []
        for sequence, event_type, line in self.ask(query, *values, limit):
            found.append(entry := decode(line, Entry))
            if (entry.sequence, entry.event_type) != (sequence, event_type):
                raise StoreDamagedError(f"entry {entry.sequence} stands where {sequence} should be in {self.path}")
        return found

    def links(self, first: int, until: int) -> list[bytes]:
        """The `EpochProof` of each change of voters or rules, in the epochs from `first` to `until` - 1. They are kept
        ready: every certificate has them all, and a coordinator can fill the blocks from which they are made.
        """
        query = "SELECT link FROM epochs WHERE epoch >= ? AND epoch < ? ORDER BY epoch"
        return [link for (link,) in self.ask(query, first, until)]

    def locate(self, sequence: int) -> tuple[int, int]:
        """Height of the block that holds an entry, and the entry's place in it."""
        query = "SELECT height, first FROM blocks WHERE first <= ? ORDER BY first DESC, height DESC LIMIT 1"
        rows = self.ask(query, sequence)
        if not rows or not 0 <= sequence < self.state.size:
            raise StoreDamagedError(f"entry {sequence} is missing in {self.path}")
        return rows[0][0], sequence - rows[0][1]

    def entry(self, sequence: int) -> Entry:
        """The entry with this sequence number. Raises StoreDamagedError if there is none."""
        if sequence in self._newest:
            return self._newest[sequence]
        for entry in self._read_entries("sequence = ?", sequence):
            return entry
        raise StoreDamagedError(f"entry {sequence} is missing in {self.path}")

    def entries(self, start: int, limit: int, event_type: str = "") -> list[tuple[int, Entry]]:
        """Entries in order from a sequence number on, each with the height of its block; of one type, if given."""
        condition = "event_type = ? AND " * bool(event_type) + "sequence >= ?"
        found = self._read_entries(condition, *[event_type] * bool(event_type), start, limit=limit)
        return [(self.locate(entry.sequence)[0], entry) for entry in found]

    def data(self, sequence: int, kind: type[T]) -> T:
        """The data of an entry. Raises StoreDamagedError unless it is of this kind."""
        data = self.entry(sequence).data
        if not isinstance(data, kind):
            raise StoreDamagedError(f"entry {sequence} of {self.path} is no {name_of(kind)}")
        return data

    def proposal_of(self, sequence: int) -> Proposal:
        """The proposal that an entry put on record."""
        excerpt: InclusionProof[Proposal] = self.data(sequence, InclusionProof)
        return excerpt.item

    def approval_of(self, sequence: int) -> DeviceSigned[Approval]:
        """The approver's word in an entry."""
        relay = self.data(sequence, Signed).record
        if not isinstance(relay, Relay) or not isinstance(relay.statement.record, Approval):
            raise StoreDamagedError(f"entry {sequence} of {self.path} is no approval")
        return cast("DeviceSigned[Approval]", relay.statement)

    def receipt_of(self, sequence: int) -> Reported:
        """The receipt in an entry."""
        signed = self.data(sequence, Signed)
        if not isinstance(signed.record, Receipt):
            raise StoreDamagedError(f"entry {sequence} of {self.path} is no receipt")
        return Reported(signed.signer, signed.record.outcome, digest_of(signed.record), sequence)

    # --------------------------------------------------------------------------------------------------------- pages

    def row(self, number: int) -> Row | None:
        """The index row of a proposal."""
        return next(iter(self.rows(number - 1, 1)), None) if 0 < number <= self.state.proposals else None

    def rows(self, after: int, limit: int, *, status: str = "", due: bool = False) -> list[Row]:
        """Proposals by number, above `after`: all, those of one status, or those that are still to be carried out."""
        tables, order = ("listed JOIN proposals ON number = proposal", "proposal") if due else ("proposals", "number")
        conditions = ["status = ?"] * bool(status) + ["type = 'due'"] * due + [f"{order} > ?"]
        query = f"SELECT {_ROW} FROM {tables} WHERE {' AND '.join(conditions)} ORDER BY {order} LIMIT ?"  # noqa: S608
        return [_row(found) for found in self.ask(query, *([status] * bool(status)), after, limit)]

    def check_listed(self, key: Key) -> None:
        """Raise ValueError unless the row of an item, or its absence, agrees with the list in memory."""
        line = self.state.listing.line(key)
        rows = self.ask("SELECT * FROM listed WHERE name = ? AND type = ? AND slot = ?", *key)
        if rows != ([] if line is None else [_listed_row(_item(line))]):
            raise ValueError(f"its list does not have the {key[1]} {key[0]} as the record does")

    def search(self, text: str, numbers: range, limit: int) -> list[Row]:
        """Decided proposals among `numbers`, newest first, whose " ACTION TARGET DECISION " contains `text`."""
        query = (
            f"SELECT {_ROW} FROM proposals WHERE number >= ? AND number < ? AND status != 'open' "  # noqa: S608
            "AND instr(lower(printf(' %s %s %s ', action, target, decision)), lower(?)) ORDER BY number DESC LIMIT ?"
        )
        return [_row(found) for found in self.ask(query, numbers.start, numbers.stop, text, limit)]

    def restriction(self, digest: str) -> bytes | None:
        """The disclosure with this digest, only if it is that of a restrict that holds: anybody may ask for it."""
        rows = self.ask("SELECT proposal FROM listed WHERE restriction = ? LIMIT 1", digest)
        disclosure = self.disclosures.get(rows[0][0]) if rows else None
        return None if disclosure is None else disclosure.line

    def ballots_of(self, voter: str, after: int, limit: int) -> list[Entry]:
        """Entries with ballots of a voter, in order, above a sequence number."""
        query = "SELECT entry FROM ballots WHERE voter = ? AND entry > ? ORDER BY entry LIMIT ?"
        return [self.entry(sequence) for (sequence,) in self.ask(query, voter, after, limit)]

    @property
    def unconfirmed(self) -> int:
        """How many decisions are to be carried out now."""
        count: int = self.ask("SELECT COUNT(*) FROM listed WHERE type = 'due'")[0][0]
        return count

    # ----------------------------------------------------------------------------------------------------------- means

    def ask(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        """Rows of a query."""
        return self.guarded(lambda: self._connection.execute(query, values).fetchall())

    def last_height(self) -> int:
        """Height of the last block in the file."""
        height: int = self._connection.execute("SELECT MAX(height) FROM blocks").fetchone()[0]
        return height

    def _require_usable(self) -> None:
        if self._failed:
            raise StoreError(f"{self.path} is not usable any more: {self._failed}. Restart the node.")

    def guarded(self, work: Callable[[], T]) -> T:
        """Run a read. If it fails, raise StoreError for a fault of the disk and StoreDamagedError for anything else,
        and refuse all further use.
        """
        self._require_usable()
        try:
            return work()
        except _READ_ERRORS as error:
            self._failed = str(error)
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in _DISK_REFUSES:
                raise StoreError(
                    f"{self.path} cannot be used: {error}. Check the disk: its space, owner and file locks."
                ) from error
            raise StoreDamagedError(
                f"{self.path} is damaged: {error!s:.300}. Move it away, with what begins with its name, and "
                "start the node again: it fetches the record from the others, and asks to be let back in. Look for "
                "what is wrong with the disk."
            ) from error


def _item(line: bytes) -> Item:
    return decode(line, Item)  # type: ignore[arg-type]  # a union is no type


def _listed_row(item: Item) -> tuple[str, str, str, int, bytes, str | None]:
    number = 0 if isinstance(item, Approver) else item.number
    evidence = item.restriction if isinstance(item, Hold) else None
    return *key_of(item), number, encode(item), evidence.digest if isinstance(evidence, SaltedDigest) else None


def _remember(known: OrderedDict[str, T], key: str, value: T) -> T:
    """Put a value into a cache of `_RECENT` items, and return it."""
    known[key] = value
    known.move_to_end(key)
    if len(known) > _RECENT:
        known.popitem(last=False)
    return value


def _seal(name: str, value: bytes) -> bytes:
    return sha256(name.encode() + b"\0" + value).digest()


_ROW: Final = "number, entry, tally, status, decision, reports"


def _row(found: tuple[Any, ...]) -> Row:
    number, entry, tally, status, decision, reports = found
    return Row(number, entry, tally, status, decision, tuple(int(report) for report in reports.split()))
