"""The store, which writes each step of a node to its database in one transaction, and restores the node at startup.

The database has the blocks, a recent snapshot of the state, and the *hard state*, which records what this voter has
signed. Startup verifies the snapshot, the hard state and the blocks after the snapshot. It also verifies the last
commit certificate, unless that block ended an epoch. `scrubber` verifies the rest in the background.

The file is created together with the node directory, so a missing file means that the disk was lost, and not that the
voter is new. A rollback of the whole file can be detected only with the help of other nodes (PROTOCOL.md §9).
"""

from __future__ import annotations

import os
import sqlite3
from collections import Counter
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Final, Self

from replication._util.codec import decode, encode
from replication._util.files import sync_directory
from replication._util.paths import require_exclusive
from replication._util.sqlite import advice, connect_existing
from replication.consensus.analysis import AgreementCounts
from replication.node.errors import StoreDamagedError, StoreError, StoreMissingError
from replication.node.storage.audit_chain import Base, Section, StoredChain, genesis_entry, genesis_header
from replication.node.storage.database import Database
from replication.node.storage.evidence import Disclosures
from replication.node.storage.hard_state import HardState
from replication.node.storage.proposal_index import INSERT_PROPOSAL, ProposalIndex, late_key, open_row
from replication.node.storage.proposal_search import ProposalSearch
from replication.node.storage.snapshots import Counts, Snapshot, snapshot_of
from replication.node.storage.status_table import StatusTable, decode_item
from replication.protocol.ledger.apply import apply_entry, replay_block
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.state import SNAPSHOT_FIELDS, FinishedProposals, State
from replication.protocol.ordering.messages import check_certificate
from replication.protocol.ordering.replica import Committed, Restored
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.audit_chain import CommittedBallot, Entry
from replication.protocol.schema.blocks import Block, Commit, Header
from replication.protocol.schema.evidence import SaltedDigest
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.status_list import EMPTY, StatusList
from replication.protocol.verify.checkpoint import SnapshotPart
from replication.protocol.verify.epochs import EpochProof

SNAPSHOT_BLOCKS: Final = 256
"""The maximum number of blocks between two snapshots, and therefore the maximum that startup replays."""

SNAPSHOT_ENTRIES: Final = 2_048
"""The number of audit entries between two snapshots. Startup replays at most this many entries plus one block."""


@dataclass(slots=True)
class Write:
    """The changes that one step of the node writes in a single transaction."""

    committed: list[Committed[Execution]] = field(default_factory=list)
    hard_state: dict[str, bytes | None] = field(default_factory=dict)
    """The hard state values to store, by name. A value of None deletes the item."""
    disclosed: dict[int, bytes] = field(default_factory=dict)
    """The missing evidence that was fetched from other nodes, by proposal number."""
    erased: list[int] = field(default_factory=list)
    """The numbers of the proposals whose evidence must be erased."""

    def __bool__(self) -> bool:
        return bool(self.committed or self.hard_state or self.disclosed or self.erased)

    @property
    def needs_sync(self) -> bool:
        """Whether the write must be flushed to disk with fsync before the node continues.

        This is the case only if the write stores hard state, because a voter that forgets what it has signed could
        contradict itself (PROTOCOL.md §3).

        A committed block needs no sync of its own. Before it was committed, a quorum of voters synced hard state that
        binds them to this block, so a node that loses it in a power failure gets the same block again. The next write
        of hard state also syncs the block.
        """
        return any(value is not None for value in self.hard_state.values())


class Store:
    """All that a node keeps in its database. It is not thread-safe.

    Enrollment makes the file with `create`, and the node calls `open` at each start and `close` at the end. The driver
    passes each `Write` from the core to `write`, which can run in a worker thread. Other tasks of the node must
    therefore query the store only inside `Driver.read`, which runs between writes. The exception is
    `ProposalIndex.approved_claim`.

    Reads raise `StoreDamagedError` or `StoreError`, as described in `Database.guarded`.

    Attributes:
        state: The replicated state after the last written block.
        chain: The blocks and the audit entries.
        hard_state: What this voter has signed.
        proposals: The index of the proposals in `chain`.
        search: The search for words in those proposals.
        status_table: The status list after the last written block.
        disclosures: The evidence of proposals.
    """

    def __init__(self, path: Path, genesis: Genesis, connection: sqlite3.Connection) -> None:
        """Wrap a connection without restoring the state. Callers should use `open` or `attach`."""
        self.path = path
        self.genesis = genesis
        self.database = Database(path, connection)
        self.disclosures = Disclosures(self.database, lambda: self.state.grants.by_number)
        self.chain = StoredChain(self.database, self.disclosures, lambda: self.state)
        self.hard_state = HardState(self.database)
        self.proposals = ProposalIndex(self.database, self.chain, lambda: self.state)
        self.search = ProposalSearch(self.database, self.chain, self.proposals, lambda: self.state)
        self.status_table = StatusTable(self.database)
        self.state: State = State.initial(genesis, self.proposals)
        self.counts = Counts()

    # Writing.

    def write(self, write: Write) -> None:
        """Apply a write in one transaction, and sync it to disk if `write.needs_sync` is true.

        After any error, the store rejects all further use.

        Raises:
            StoreError: The disk failed.
            StoreDamagedError: The database is corrupt, or a block exposes its checkpoint as forged.
            InvariantError: A block does not follow the last stored block.
        """
        with self.database.write_lock, self.database.stopping_on_error():
            self.database.begin(syncs=write.needs_sync)
            for committed in write.committed:
                self._append(committed)
            self.hard_state.write(write.hard_state)
            for number, line in write.disclosed.items():
                self.disclosures.fill(number, line)
            if write.erased:
                self.disclosures.erase(write.erased)
                self.hard_state.rewrite()
            self.database.connection.execute("COMMIT")
            # The erased pages remain on disk until a WAL checkpoint. After a crash, `_restore` runs the checkpoint.
            if write.erased:
                self.database.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def import_entry(self, entry: Entry) -> None:
        """Store a verified audit entry without its block, and without applying it. Importing it again does no harm.

        A reader of archives fills an `in_memory` store in this way, and can then describe a finished proposal and build
        its decision certificate as a node does.
        """
        self.database.query("REPLACE INTO entries VALUES (?, ?, ?)", entry.sequence, entry.event_type, entry.line)
        # A tally lists the votes that it counts. Later votes can only be found through the index.
        if isinstance(entry.data, CommittedBallot) and entry.data.ballot.is_late:
            rows = [(late_key(proposal_id), entry.sequence) for proposal_id in entry.data.proposals if proposal_id]
            self.database.execute_each("REPLACE INTO ballots VALUES (?, ?)", rows)

    def _append(self, committed: Committed[Execution]) -> None:
        block = committed.block
        execution = committed.execution
        self._check_claims(block.header)
        self.chain.append(committed)
        self.proposals.add_block(execution.state)
        self.status_table.write(execution.state.status_list, execution.base.status_list)
        opened = {item.number: item.proposal.evidence for item in execution.state.block.effects.opened}
        digests = {number: evidence.digest for number, evidence in opened.items() if isinstance(evidence, SaltedDigest)}
        if digests:
            self.disclosures.add(block, digests)
        if execution.base.awaits_repair:
            self.disclosures.lower_times(block.header.time_ms)
            self.proposals.lower_approval_times(execution.state.repairs[-1:])
        self.counts.add(execution.state)
        self.state = execution.state
        crosses_entry_limit = execution.size // SNAPSHOT_ENTRIES > execution.base.size // SNAPSHOT_ENTRIES
        if crosses_entry_limit or block.height % SNAPSHOT_BLOCKS == 0:
            self.hard_state.write({"snapshot": encode(snapshot_of(self.state, self.counts))})

    def _check_claims(self, header: Header) -> None:
        """Check that a block leads to the blocks with which the checkpoint has proved its approval (PROTOCOL.md §19).

        A node that does not know of the cluster's growth accepts a state that the first voter has approved alone. The
        genuine blocks continue such a state, so only a comparison with the forged approval exposes it. The voters are
        compared too, or else the forger could claim an approval at a height that the log never reaches.
        """
        claimed = next((item for item in self.claimed_blocks if item.height >= header.height), header)
        if claimed.voters != header.voters or (claimed.height == header.height and claimed != header):
            raise StoreDamagedError(
                f"Block {header.height} contradicts the approval of the checkpoint from which {self.path} started, so "
                "retired keys have forged one of them. Restore the node from a backup with the current voters."
            )

    @cached_property
    def claimed_blocks(self) -> list[Header]:
        """The headers of the blocks that the checkpoint's proofs name: the ends of epochs and the approval."""
        proofs = (decode(line, EpochProof) for line in self.chain.state_lines(Section.PROOFS, Section.SNAPSHOT))
        return sorted((proof.commit.record.header for proof in proofs), key=lambda header: header.height)

    # Opening and closing.

    @classmethod
    def create(cls, path: Path, genesis: Genesis, sign_state: SafetyState | None = None) -> None:
        """Durably create the database file with block 0 and the voter's initial safety state.

        Raises:
            StoreError: The file cannot be created or already exists. Replacing an existing file with an empty database
                would let the voter sign conflicting statements.
        """
        if os.path.lexists(path):
            raise StoreError(
                f"{path} already exists and records what this voter has signed. If you move it away, the "
                "voter must rejoin the cluster."
            )
        require_exclusive(path)
        temporary = path.with_name(f".{path.name}.new")
        for leftover in (
            temporary,
            Path(f"{temporary}-wal"),
            Path(f"{temporary}-journal"),
            Path(f"{path}-wal"),
            Path(f"{path}-shm"),
        ):
            leftover.unlink(missing_ok=True)  # A write-ahead log without a database file belongs to a deleted database.
        try:
            connection = sqlite3.connect(temporary, isolation_level=None)
            connection.execute("PRAGMA synchronous = EXTRA")
            cls.format(connection, genesis, sign_state or SafetyState())
            connection.execute("PRAGMA journal_mode = WAL")
            connection.close()
            temporary.chmod(0o600)
            temporary.replace(path)
            sync_directory(path.parent)
        except (OSError, sqlite3.Error) as error:
            raise StoreError(
                f"Cannot create {path}: {error}. Check the directory, its owner and its free space."
            ) from error

    @classmethod
    def format(cls, connection: sqlite3.Connection, genesis: Genesis, sign_state: SafetyState) -> None:
        """Create the tables, block 0 and the initial hard state in an empty database."""
        store = cls(Path(), genesis, connection)
        store.database.create_tables()
        entry = genesis_entry(genesis)
        apply_entry(store.state, entry)
        connection.execute("INSERT INTO blocks VALUES (0, 0, ?, '')", (encode(genesis_header(genesis)),))
        connection.execute("INSERT INTO entries VALUES (0, ?, ?)", (entry.event_type, entry.line))
        store.status_table.write(store.state.status_list, EMPTY)
        store.hard_state.write({"signed": encode(sign_state)})
        store.set_base(Base())
        connection.execute("COMMIT")

    @classmethod
    def open(cls, path: Path, genesis: Genesis) -> Self:
        """Open the database file and restore the node's state.

        The hard state and the newest blocks are verified.

        Raises:
            StoreMissingError: The file does not exist.
            StoreDamagedError: The file is corrupt.
            StoreError: The disk failed.
        """
        if not path.exists():
            raise StoreMissingError(
                f"{path} is missing. Without this database, the voter could equivocate. Restore the database "
                "with `acp node restore`."
            )
        require_exclusive(path)
        try:
            connection = connect_existing(path, isolation_level=None, check_same_thread=False, timeout=1)
        except sqlite3.Error as error:
            raise StoreError(f"{path} cannot be opened: {error}. {advice(error)}") from error
        try:
            return cls.attach(connection, genesis, path)
        except BaseException:
            connection.close()
            raise

    @classmethod
    def attach(cls, connection: sqlite3.Connection, genesis: Genesis, path: Path = Path("the database")) -> Self:
        """Restore a store from an open connection, such as an in-memory database. See `open`."""
        store = cls(path, genesis, connection)
        store.database.guarded(store._restore)
        return store

    @classmethod
    def in_memory(cls, genesis: Genesis) -> Self:
        """Return a store that has only block 0, and no file."""
        connection = sqlite3.connect(":memory:", isolation_level=None)
        cls.format(connection, genesis, SafetyState())
        return cls.attach(connection, genesis)

    def close(self) -> None:
        """Close the database. Any later use raises `StoreError`."""
        self.database.close()

    def restored(self, spare_incarnation: str) -> Restored:
        """Return the durable state from which a replica starts."""
        header, certificate = self.chain.head()
        bodies = tuple(decode(body, Block) for body in self.hard_state.with_prefix("body ").values())
        return Restored(
            header,
            certificate,
            decode(self.hard_state.get("signed"), SafetyState),
            bodies,
            spare_incarnation,
            self.state.base_height,
        )

    def _restore(self) -> None:
        self.database.configure()
        self.hard_state.verify()
        snapshot = decode(self.hard_state.get("snapshot"), Snapshot)
        self.chain.base = decode(self.hard_state.get("base"), Base)
        self.state, self.counts = self._load_snapshot(snapshot, self.proposals)
        for height in range(self.state.height + 1, self.chain.last_height() + 1):
            self._replay(height)
        head, certificate = self.chain.head()
        if head.cluster != self.genesis.cluster or (head.size, head.head) != (self.state.size, self.state.head):
            raise ValueError("the audit log does not match the last block, or belongs to another cluster")
        if certificate is not None and head.epoch == self.state.epoch.number:
            check_certificate(certificate, Commit, self.genesis.cluster, self.state.epoch)
        # The replay covers only the changes since the snapshot, so load the complete status list from its table.
        self.state.status_list = self.status_table.read(head.state)

    def _load_snapshot(self, snapshot: Snapshot, history: FinishedProposals) -> tuple[State, Counts]:
        """Return the state of a snapshot without its status list, and rebuild the open proposals from their entries."""
        saved = {name: getattr(snapshot.state, name) for name in SNAPSHOT_FIELDS}
        # Rebuild on copies of the saved fields. Otherwise, this node alone would charge the authors' quotas twice.
        state = State(self.genesis, history, **{name: copy(value) for name, value in saved.items()})
        for sequence in snapshot.open:
            apply_entry(state, self.chain.entry(sequence))
        counts = Counts(Counter(snapshot.decisions), snapshot.executed, AgreementCounts.of(snapshot.agreement))
        return replace(state, **saved), counts  # Discard the changes that the rebuild made to the saved fields.

    def _replay(self, height: int) -> None:
        """Apply a stored block to the state and verify the hashes of its audit entries."""
        entries = self.chain.entries_of(height)
        self.state = replay_block(self.state, self.chain.block(height)[0].header, entries)
        self.counts.add(self.state)
        # The index is ahead of the replay, so lookups cached during this block are now stale.
        self.proposals.clear_caches()

    # The checkpoint.

    def set_base(self, base: Base) -> None:
        """Make a checkpoint the start of the audit log, so that startup needs no earlier block.

        Call this method inside `maintenance`, after all lines of the checkpoint's state are stored.
        """
        self.chain.base = base
        self.hard_state.write({"base": encode(base), "snapshot": encode(snapshot_of(self.state, self.counts))})

    def start_at(self, base: Base) -> None:
        """Make the stored state of a checkpoint the current state of a new store, during `maintenance`."""
        self.chain.base = base
        self.state, self.counts = self.base_state(self.proposals)
        self.set_base(base)
        query = (
            "UPDATE evidence SET time_ms = MIN(time_ms, ?) WHERE height IN (SELECT height FROM blocks WHERE first < ?)"
        )
        self.database.connection.executemany(query, [(time_ms, sequence) for sequence, time_ms in self.state.repairs])
        self.proposals.lower_approval_times(self.state.repairs)
        self.database.connection.executemany(INSERT_PROPOSAL, map(open_row, self.state.open.values()))
        self.status_table.write(self.state.status_list, self.genesis.document.status_list)

    def base_state(self, history: FinishedProposals) -> tuple[State, Counts]:
        """Return the state and the statistics after the *base*, which is the last checkpoint's block, or block 0."""
        if not self.chain.base.height:
            state = State.initial(self.genesis, history)
            apply_entry(state, genesis_entry(self.genesis))
            return state, Counts()
        text = "".join(
            decode(line, SnapshotPart).text for line in self.chain.state_lines(Section.SNAPSHOT, Section.ITEMS)
        )
        state, counts = self._load_snapshot(decode(text.encode(), Snapshot), history)
        state.status_list = StatusList.of(map(decode_item, self.chain.state_lines(Section.ITEMS, Section.RECORDS)))
        return state, counts
