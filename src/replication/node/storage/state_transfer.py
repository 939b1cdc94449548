"""Reads the state of a checkpoint from one database, and installs it in another (PROTOCOL.md §19).

A node that is new or far behind cannot fetch blocks that its peers have archived, so it needs the checkpoint that has
replaced them:

1. A peer serves the checkpoint's state in pages, with `state_page`.
2. An `Installer` verifies each line, because the peer may be faulty, and writes it to a new database.
3. The node restarts, and `adopt_fetched` puts the new database in place of the old one.

The restore of a backup uses the same `Installer`.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from msgspec import Raw

from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication._util.files import sync_directory
from replication._util.limits import parse_proposal_id
from replication.errors import VerificationError
from replication.node.errors import StoreDamagedError
from replication.node.storage.audit_chain import Base, Section
from replication.node.storage.proposal_index import INSERT_PROPOSAL, finished_row
from replication.node.storage.store import Store, Write
from replication.node.storage.volume import delete_database
from replication.protocol.ledger.state import FinishedProposal
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.blocks import Block, Header
from replication.protocol.schema.evidence import SaltedDigest
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.checkpoint import (
    ExportedBlock,
    KeptBlock,
    ProposalRecord,
    SnapshotPart,
    StateLine,
    StateVerifier,
)
from replication.protocol.verify.epochs import EpochChain, EpochProof
from replication.protocol.verify.errors import require

PAGE_BYTES: Final = 256 * 1024
"""The size at which a page of a state ends. Only the last page is smaller."""

_log = logging.getLogger(__name__)


def state_page(store: Store, height: int, position: int) -> tuple[list[bytes], int]:
    """Return the lines of the state at `height` from a position on, and the position of the next page.

    The first position is 0. There are no lines after the last page, or if the store has no checkpoint.

    Raises:
        ArchivedError: A newer checkpoint has replaced the state.
    """
    store.chain.require_block(height + 1)
    query = "SELECT position, line FROM checkpoint WHERE height = ? AND position >= ? ORDER BY position LIMIT 1"
    lines: list[bytes] = []
    size = 0
    while (
        size < PAGE_BYTES
        and height == store.chain.base.height
        and (rows := store.database.query(query, height, position))
    ):
        [(position, line)] = rows
        is_block = position >= Section.BLOCKS
        added = [line, _kept_block(store, position - Section.BLOCKS, decode(line, KeptBlock))] if is_block else [line]
        lines += added
        size += sum(map(len, added))
        position += 1
    return lines, position


def state_lines(store: Store, height: int) -> Iterator[bytes]:
    """Yield all lines of the state at `height`, as `state_page` does."""
    lines, position = state_page(store, height, 0)
    while lines:
        yield from lines
        lines, position = state_page(store, height, position)


def _kept_block(store: Store, height: int, kept: KeptBlock) -> bytes:
    """Return the line with what remains of an archived block: its certificate, some entries and their evidence."""
    block, commit = store.chain.block(height)
    entries = tuple(store.chain.entry(block.header.size - kept.size + index) for index, _ in kept.paths)
    numbers = (parse_proposal_id(entry.proposal_id) for entry in entries if isinstance(entry.data, InclusionProof))
    return encode(ExportedBlock(entries, commit, disclosures=tuple(filter(None, map(store.disclosures.get, numbers)))))


class Installer:
    """Verifies the lines of a state from an untrusted source, and writes them to a new store.

    Discard the store unless `is_complete` becomes true.

    Args:
        store: A store that has only block 0.
        known: The epochs that were verified earlier. They expose a checkpoint that retired keys have signed.
        after: The last block that the node already has, which the checkpoint must follow.
        source: The voter that serves the state. The checkpoint may be from an *outgrown* epoch, whose quorum was so
            small that today's faulty voters could have signed alone. The state is then refused until f + 1 voters have
            served the same approval to installers with the same `known`.
    """

    def __init__(self, store: Store, known: EpochChain, after: Header, source: str = "") -> None:
        self._source = source
        self._after = after
        self._store = store
        self._known = known
        self._verifier = StateVerifier(store.genesis)
        self._count = 0
        self._kept: KeptBlock

    @property
    def is_complete(self) -> bool:
        """Whether the store now starts at the verified checkpoint."""
        return self._verifier.is_complete

    def add(self, lines: Iterable[bytes]) -> None:
        """Install the next lines.

        Raises:
            VerificationError: A line is missing, malformed or forged.
            UpgradeNeededError: The state is from a protocol version that this release does not support.
            StorageError: The database cannot be written.
        """
        with self._store.database.maintenance() as connection:
            for raw in lines:
                require(not self.is_complete, "further lines follow the state of the checkpoint")
                self._verifier.epoch_chain.require_supported(self._known)
                try:
                    self._insert(connection, self._verifier.read(raw))
                except (sqlite3.IntegrityError, MalformedError, ValueError, OverflowError) as error:
                    raise VerificationError(f"the state of the checkpoint is invalid: {error}") from error
            if self.is_complete:
                self._finish(connection)

    def _insert(self, connection: sqlite3.Connection, line: StateLine) -> None:
        if isinstance(line, EpochProof):
            return  # The proofs come before the height is known.
        if not self._count:
            self._check_decision()
        self._count += 1
        match line:
            case KeptBlock():
                self._kept = line
            case ExportedBlock():
                self._add_line(Section.BLOCKS + self._verifier.header.height, self._kept)
                self._insert_block(connection, line)
            case ProposalRecord():
                finished = decode(bytes(line.summary), FinishedProposal)
                self._add_line(Section.RECORDS + finished.number, line)
                connection.execute(INSERT_PROPOSAL, finished_row(finished, is_archived=not line.is_kept))
            case _:
                self._add_line(
                    (Section.SNAPSHOT if isinstance(line, SnapshotPart) else Section.ITEMS) + self._count, line
                )

    def _check_decision(self) -> None:
        self._known.copy().learn(self._verifier.epoch_chain)
        self._known.check_block(self._verifier.decision.commit.record.header)
        self._known.report(self._source, [self._verifier.decision.commit.record.header])
        is_proven = self._known.is_proven(self._verifier.decision.commit.record.header)
        require(is_proven, "few voters approved the checkpoint, so further voters must offer the same one")
        self._verifier.epoch_chain.check_block(self._after)
        # Otherwise a faulty peer could restart a node again and again with a genuine, old checkpoint.
        require(self._verifier.checkpoint.height > self._after.height, "the checkpoint is not ahead of this node")

    def _add_line(self, position: int, line: StateLine) -> None:
        self._store.chain.add_state_line(self._verifier.checkpoint.height, position, encode(line))

    def _insert_block(self, connection: sqlite3.Connection, exported: ExportedBlock) -> None:
        header = self._verifier.header
        row = header.height, header.size - self._kept.size, encode(Block(header, Raw(b"[]"))), encode(exported.commit)
        connection.execute("INSERT INTO blocks VALUES (?, ?, ?, ?)", row)
        digests = {}
        for entry in exported.entries:
            connection.execute("INSERT INTO entries VALUES (?, ?, ?)", (entry.sequence, entry.event_type, entry.line))
            if isinstance(entry.data, InclusionProof) and isinstance(entry.data.item.evidence, SaltedDigest):
                digests[parse_proposal_id(entry.proposal_id)] = entry.data.item.evidence.digest
        self._store.disclosures.add(Block(header, Raw(b"[]"), exported.disclosures), digests)

    def _finish(self, connection: sqlite3.Connection) -> None:
        header = self._verifier.header
        for index, proof in enumerate(self._verifier.epoch_chain.proofs):
            self._add_line(Section.PROOFS + index, proof)
            if proof.commit.record.height <= header.height:
                connection.execute("INSERT INTO epochs VALUES (?, ?)", (proof.commit.record.epoch, encode(proof)))
        self._add_line(Section.DECISION, self._verifier.decision)
        self._store.start_at(Base.at(header, is_pruned=True))
        # A state that named later voters could let this node sign before any block has exposed a forged approval.
        epoch = self._verifier.epoch_chain.at(header.epoch + (header in self._verifier.epoch_chain.ends))
        require(
            (self._store.state.height, self._store.state.epoch.digest) == (header.height, epoch.digest),
            "the state has another height or other voters than its checkpoint",
        )


def fetched_path(path: Path) -> Path:
    """Return the file in which a complete, fetched state waits to replace the database at `path`."""
    return path.with_name(f"{path.name}.fetched")


def adopt_fetched(path: Path, genesis: Genesis) -> None:
    """Replace a closed database with the fetched state, if one is waiting and is ahead of the database.

    The voter's signed statements and votes move to the new database, so the voter needs no rejoin. Its counts of
    denied calls do not, because the skipped blocks may have released the agents.
    """
    fetched = fetched_path(path)
    if not fetched.exists():
        return
    try:
        Store.open(fetched, genesis).close()
    except StoreDamagedError as error:
        _log.warning("discarding the damaged %s, which the node will fetch again: %s", fetched, error.__cause__)
        delete_database(fetched)
        return
    with closing(Store.open(path, genesis)) as old, closing(Store.open(fetched, genesis)) as new:
        is_ahead = new.state.height > old.state.height
        signed = decode(old.hard_state.get("signed"), SafetyState)
        if signed.epoch < new.state.epoch.number:
            signed = SafetyState(new.state.epoch.number, signed.incarnation)
        promises = old.hard_state.with_prefix("vote ") | old.hard_state.with_prefix("body ")
        new.write(Write(hard_state={**promises, **old.hard_state.with_prefix("failure "), "signed": encode(signed)}))
        new.database.empty_write_ahead_log()
    if is_ahead:
        fetched.replace(path)
    else:
        fetched.unlink()
    sync_directory(path.parent)
