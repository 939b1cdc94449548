"""This node's replica of the audit hash chain.

Each block has one row with its commit certificate, and each audit entry has one row of canonical JSON. Entries are
stored separately so that reading one entry does not cost a whole block, which a faulty voter could fill.

Old blocks are archived. The `checkpoint` table then has the state that replaces the blocks up to the chain's `base`. Of
those blocks, only the headers and entries that the state lists remain (see `checkpoints`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from hashlib import sha256
from typing import Final, cast

from msgspec import Raw, structs

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.bounded import remember
from replication._util.codec import decode, digest_of, encode, type_tag
from replication.errors import InvariantError
from replication.node.errors import ArchivedError, StoreDamagedError
from replication.node.storage.database import Database, T
from replication.node.storage.evidence import Disclosures
from replication.protocol.crypto.merkle import Tree, leaf_hash, merkle_root
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.state import CLUSTER_ACTOR, RecordedReceipt, State
from replication.protocol.ordering.replica import Committed
from replication.protocol.schema.approvers import Approval, DeviceSigned
from replication.protocol.schema.audit_chain import AuditEventType, ClusterCreated, Entry, seconds
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.blocks import GENESIS_PARENT, Block, Commit, Header
from replication.protocol.schema.commands import Receipt, Relay
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.signatures import QuorumCertificate, Signed
from replication.protocol.schema.tool_calls.commands import ChargedCall
from replication.protocol.verify.checkpoint import KeptBlock, ProposalRecord
from replication.protocol.verify.epochs import EpochProof

_ENTRY_CACHE_BYTES: Final = 4 * 1024 * 1024
"""The capacity in bytes of the cache of recent audit entries."""

_KEPT_TREES: Final = 8


class Section(IntEnum):
    """The position in the `checkpoint` table at which each kind of line starts.

    The sections are far apart, so that a line's position follows from its own number, and the lines sort in the order
    of `protocol.verify.checkpoint`.

    For example, the record of proposal 7 is at `RECORDS + 7`, and what remains of archived block 90 is at
    `BLOCKS + 90`.
    """

    PROOFS = 0
    DECISION = (1 << 50) - 1
    SNAPSHOT = 1 << 50
    ITEMS = 2 << 50
    RECORDS = 3 << 50
    BLOCKS = 4 << 50


@dataclass(frozen=True, slots=True)
class Base:
    """The last archived block, from which a store's audit log continues. All numbers are 0 without a checkpoint."""

    height: int = 0
    size: int = 0
    is_pruned: bool = True
    """Whether the deletion of the archived blocks has finished."""

    @classmethod
    def at(cls, header: Header, *, is_pruned: bool) -> Base:
        """Return the base for a checkpoint at the given block."""
        return cls(header.height, header.size, is_pruned)


class StoredChain:
    """The blocks and audit entries that a node has, and the checkpoint that replaces the earlier ones.

    Args:
        database: The node's database.
        disclosures: The evidence that travels with a block when a peer fetches it.
        state: A function that returns the state after the last block that the store has applied.
    """

    def __init__(self, database: Database, disclosures: Disclosures, state: Callable[[], State]) -> None:
        self.base = Base()
        self._database = database
        self._disclosures = disclosures
        self._state = state
        self._newest: OrderedDict[int, Entry] = OrderedDict()
        self._newest_bytes = 0
        self._trees: dict[int, tuple[QuorumCertificate[Commit], list[tuple[str, ...]]]] = {}
        """The commit certificates and the Merkle paths of the blocks that `proof_of` has read last, by height."""

    def append(self, committed: Committed[Execution]) -> None:
        """Add a committed block and its audit entries, inside the store's transaction."""
        block = committed.block
        execution = committed.execution
        height = block.height
        entries = execution.entries
        # A gap or a repeated block would break the hash chain, and this node would then serve a log that fails checks.
        if height != self._state().height + 1:
            raise InvariantError(
                f"block {height} does not follow block {self._state().height} of {self._database.path}"
            )
        # The commit certificate is stored with the block, so a reader of this replica need not trust this node.
        self._database.connection.execute(
            "INSERT INTO blocks VALUES (?, ?, ?, ?)",
            (
                height,
                execution.base.size,
                encode(Block(block.header, block.text)),  # Omit the attachments, because this row is never erased.
                encode(committed.certificate),
            ),
        )
        rows = [(entry.sequence, entry.event_type, entry.line) for entry in entries]
        self._database.connection.executemany("INSERT INTO entries VALUES (?, ?, ?)", rows)
        for entry in entries:
            self._newest[entry.sequence] = entry
            self._newest_bytes += len(entry.line)
        while self._newest_bytes > _ENTRY_CACHE_BYTES:
            self._newest_bytes -= len(self._newest.popitem(last=False)[1].line)
        # §10: a client that has only the genesis file follows these proofs to learn today's voters.
        if execution.state.epoch.digest != execution.base.epoch.digest:
            proof = encode(epoch_proof(committed.certificate, entries))
            self._database.connection.execute("INSERT INTO epochs VALUES (?, ?)", (execution.base.epoch.number, proof))

    # Blocks.

    def head(self) -> tuple[Header, QuorumCertificate[Commit] | None]:
        """Return the header and the commit certificate of the last block. Block 0 has no certificate."""
        block, certificate = self.block(self.last_height())
        return block.header, certificate

    def block(self, height: int) -> tuple[Block, QuorumCertificate[Commit] | None]:
        """Return the block at the given height and its commit certificate.

        The block does not include its attached evidence.

        Block 0 has no certificate.
        """
        raw, certificate = self._raw_block(height)
        if height == 0:
            return Block(decode(raw, Header), Raw(b"[]")), None
        return decode(raw, Block), decode(certificate, QuorumCertificate[Commit])

    def _raw_block(self, height: int) -> tuple[bytes, bytes]:
        rows = self._database.query("SELECT block, certificate FROM blocks WHERE height = ?", height)
        if not rows:
            self.require_block(height)
            raise StoreDamagedError(f"block {height} is missing from {self._database.path}")
        return rows[0]

    def blocks(self, from_height: int, max_bytes: int) -> list[tuple[bytes, bytes]]:
        """Return consecutive committed blocks and their commit certificates as canonical JSON.

        The blocks start at `from_height` and include the attachments that this node still has. The result fits into
        `max_bytes`, except that it always includes the first block if that block exists.

        Of an archived block, the result has at most the header and the evidence that is still needed.
        """
        first = max(from_height, 1)
        last = self.last_height()
        if first <= self.base.height:
            last = first if self.state_line(Section.BLOCKS + first) else 0
        page: list[tuple[bytes, bytes]] = []
        size = 0
        for height in range(first, last + 1):
            block, certificate = self._raw_block(height)
            if attachments := self._disclosures.of_block(height):
                # "attachments" is the first key in canonical order.
                block = b'{"attachments":%b,%b' % (encode(attachments), block[1:])
            size += len(block) + len(certificate)
            if page and size > max_bytes:
                break
            page.append((block, certificate))
        return page

    def last_height(self) -> int:
        """Return the height of the last block in the database."""
        height: int = self._database.connection.execute("SELECT MAX(height) FROM blocks").fetchone()[0]
        return height

    # Audit entries.

    def entries_of(self, height: int) -> list[Entry]:
        """Return the audit entries of the block at the given height."""
        self.require_block(height)
        query = "SELECT first FROM blocks WHERE height IN (?, ?) ORDER BY height"
        firsts = [first for (first,) in self._database.query(query, height, height + 1)]
        first, end = (*firsts, MAX_INTEGER, MAX_INTEGER)[:2]  # The last block owns all remaining entries.
        return self._read_entries("sequence >= ? AND sequence < ?", first, end)

    def _read_entries(self, condition: str, *values: object, limit: int = -1) -> list[Entry]:
        query = f"SELECT sequence, event_type, line FROM entries WHERE {condition} ORDER BY sequence LIMIT ?"  # noqa: S608  # constants
        entries = []
        for sequence, event_type, line in self._database.query(query, *values, limit):
            entries.append(entry := decode(line, Entry))
            # A damaged index can return a valid entry from the wrong place, which decoding alone would not notice.
            if (entry.sequence, entry.event_type) != (sequence, event_type):
                raise StoreDamagedError(
                    f"{self._database.path} contains audit entry {entry.sequence} in place of entry {sequence}"
                )
        return entries

    def entry(self, sequence: int) -> Entry:
        """Return the audit entry with the given sequence number. Raise `StoreDamagedError` if it is missing."""
        if sequence in self._newest:
            return self._newest[sequence]
        for entry in self._read_entries("sequence = ?", sequence):
            return entry
        raise StoreDamagedError(f"audit entry {sequence} is missing from {self._database.path}")

    def entries(self, start: int, limit: int, event_type: str = "") -> list[tuple[int, Entry]]:
        """Return up to `limit` audit entries from sequence number `start`, each with the height of its block.

        If `event_type` is given, only entries of that type are returned. Archived entries are skipped, except for the
        changes of epoch and the equivocation proofs that the checkpoint keeps.
        """
        if event_type not in (AuditEventType.GOVERNANCE, AuditEventType.EQUIVOCATION):
            start = max(start, self.base.size)
        of_type, values = ("event_type = ? AND ", [event_type]) if event_type else ("", [])
        entries = self._read_entries(f"{of_type}sequence >= ?", *values, start, limit=limit)
        return [(self.locate(entry.sequence)[0], entry) for entry in entries]

    def entries_before(self, end: int, limit: int, event_type: str = "") -> list[tuple[int, Entry]]:
        """Return up to `limit` audit entries below sequence number `end`, newest first, as `entries` does."""
        of_type, values = ("event_type = ? AND ", [event_type]) if event_type else ("", [])
        condition = f"{of_type}sequence >= ? AND sequence < ?"
        query = f"SELECT sequence FROM entries WHERE {condition} ORDER BY sequence DESC LIMIT ?"  # noqa: S608  # constants
        rows = self._database.query(query, *values, self.base.size, end, limit)
        return [(self.locate(sequence)[0], self.entry(sequence)) for (sequence,) in rows]

    def locate(self, sequence: int) -> tuple[int, int]:
        """Return the height of the block that contains an audit entry, and the entry's index in that block."""
        query = "SELECT height, first FROM blocks WHERE first <= ? ORDER BY first DESC, height DESC LIMIT 1"
        rows = self._database.query(query, sequence)
        if not rows or not 0 <= sequence < self._state().size:
            raise StoreDamagedError(f"audit entry {sequence} is missing from {self._database.path}")
        return rows[0][0], sequence - rows[0][1]

    def data(self, sequence: int, kind: type[T]) -> T:
        """Return the data of an audit entry. Raise `StoreDamagedError` unless the data has the type `kind`."""
        data = self.entry(sequence).data
        if not isinstance(data, kind):
            raise StoreDamagedError(f"audit entry {sequence} in {self._database.path} is not of type {type_tag(kind)}")
        return data

    def proposal_of(self, sequence: int) -> Proposal:
        """Return the proposal in the audit entry with the given sequence number."""
        proof: InclusionProof[Proposal] = self.data(sequence, InclusionProof)
        return proof.item

    def approval_of(self, sequence: int) -> DeviceSigned[Approval]:
        """Return the approver's signed vote in the audit entry with the given sequence number."""
        relay = self.data(sequence, Signed).record
        if not isinstance(relay, Relay) or not isinstance(relay.statement.record, Approval):
            raise StoreDamagedError(f"audit entry {sequence} in {self._database.path} is not an approval")
        return cast("DeviceSigned[Approval]", relay.statement)

    def receipt_of(self, sequence: int) -> RecordedReceipt:
        """Return a summary of the receipt, or of the use of an approval, in the audit entry with a sequence number."""
        if isinstance(call := self.entry(sequence).data, ChargedCall):
            return RecordedReceipt.of_use(call, sequence)
        signed = self.data(sequence, Signed)
        if not isinstance(signed.record, Receipt):
            raise StoreDamagedError(f"audit entry {sequence} in {self._database.path} is not a receipt")
        return RecordedReceipt(signed.signer, signed.record.outcome, digest_of(signed.record), sequence)

    def epoch_proofs(self, first: int, until: int) -> list[bytes]:
        """Return the encoded proofs of the changes that ended epochs `first` to `until - 1`.

        Each proof is an `EpochProof`.

        The proofs are precomputed because every decision certificate includes all of them, and a faulty coordinator can
        make their blocks very large.
        """
        query = "SELECT link FROM epochs WHERE epoch >= ? AND epoch < ? ORDER BY epoch"
        return [link for (link,) in self._database.query(query, first, until)]

    def proof_of(self, sequence: int) -> EpochProof:
        """Return the proof that an audit entry after block 0 was committed.

        The tree of a block is kept for the next call, because a block can decide hundreds of proposals.
        """
        entry = self.entry(sequence)
        for height, (commit, paths) in reversed(self._trees.items()):
            index = sequence - (commit.record.header.size - len(paths))
            if 0 <= index < len(paths) and height > self.base.height:
                return EpochProof(commit, entry, index, len(paths), paths[index])
        height, index = self.locate(sequence)
        if height <= self.base.height:
            kept = self.merkle_paths(height, [entry])
            return EpochProof(self._commit(height), entry, index, kept.size, kept.paths[0][1])
        commit = self._commit(height)
        entries = map(self.entry, range(sequence - index, commit.record.header.size))
        paths = Tree([leaf_hash(bytes.fromhex(entry.hash)) for entry in entries]).hex_paths()
        remember(self._trees, height, (commit, paths), _KEPT_TREES)
        return EpochProof(commit, entry, index, len(paths), paths[index])

    def _commit(self, height: int) -> QuorumCertificate[Commit]:
        return decode(self._raw_block(height)[1], QuorumCertificate[Commit])

    def merkle_paths(self, height: int, entries: Sequence[Entry]) -> KeptBlock:
        """Return the Merkle paths of some audit entries of a block.

        If the block is archived, the entries must be among those that the checkpoint has kept.
        """
        header = self.block(height)[0].header
        indexes = [self.locate(entry.sequence)[1] for entry in entries]
        if (line := self.state_line(Section.BLOCKS + height)) is not None:
            kept = decode(line, KeptBlock)
            paths = dict(kept.paths)
            return structs.replace(kept, paths=tuple((index, paths[index]) for index in indexes))
        hashes = [leaf_hash(bytes.fromhex(entry.hash)) for entry in self.entries_of(height)]
        tree = Tree(hashes)
        return KeptBlock(
            header.hash, len(hashes), tuple((index, tuple(map(bytes.hex, tree.path(index)))) for index in indexes)
        )

    # The checkpoint.

    def require_block(self, height: int) -> None:
        """Raise `ArchivedError` if the store no longer has the whole block at a height above 0."""
        if 0 < height <= self.base.height:
            raise ArchivedError(
                f"Block {height} is archived. The node has the blocks after {self.base.height}. If a new checkpoint "
                "interrupted the command, run it again."
            )

    def state_line(self, position: int) -> bytes | None:
        """Return one line of the state at the base, or None."""
        return next(iter(self.state_lines(position, position + 1)), None)

    def record(self, number: int) -> ProposalRecord | None:
        """Return the short record of a proposal that ended before the base, or None."""
        line = self.state_line(Section.RECORDS + number)
        return None if line is None else decode(line, ProposalRecord)

    def add_state_line(self, height: int, position: int, line: bytes) -> None:
        """Store a line of the state of the checkpoint at `height`, during `maintenance`."""
        self._database.connection.execute("REPLACE INTO checkpoint VALUES (?, ?, ?)", (height, position, line))

    def state_lines(self, start: int, end: int) -> list[bytes]:
        query = "SELECT line FROM checkpoint WHERE height = ? AND position >= ? AND position < ? ORDER BY position"
        return [line for (line,) in self._database.query(query, self.base.height, start, end)]


def genesis_entry(genesis: Genesis) -> Entry:
    """Return the first audit entry, which records the creation of the cluster."""
    return Entry(
        0, AuditEventType.GENESIS, "", CLUSTER_ACTOR, ClusterCreated(genesis.cluster), seconds(genesis.created_ms), ""
    )


def genesis_header(genesis: Genesis) -> Header:
    """Return the header of block 0, which contains only the genesis entry."""
    entry = genesis_entry(genesis)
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
        state=genesis.document.status_list.root,
    )


def merkle_path(entries: Sequence[Entry], index: int) -> tuple[str, ...]:
    """Return the Merkle path of the audit entry at `index` among the entries of a block."""
    return tuple(node.hex() for node in Tree([leaf_hash(bytes.fromhex(entry.hash)) for entry in entries]).path(index))


def epoch_proof(commit: QuorumCertificate[Commit], entries: Sequence[Entry], index: int = -1) -> EpochProof:
    """Build the proof of a block's entry at `index`. An epoch change is always the last entry."""
    index %= len(entries)
    return EpochProof(commit, entries[index], index, len(entries), merkle_path(entries, index))
