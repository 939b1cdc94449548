"""Reads proposals that the nodes no longer have from the archives of the audit log.

At each checkpoint, a node moves its older blocks into an archive file. When `acp show prop-0042` asks for a proposal
that has gone that way, the command finds it with `from_archives`. `acp audit stream` catches up on old decisions with
`archived_decisions`.

An archive has one JSON record on each line: a header, the state at the previous checkpoint, and then the blocks. That
state repeats the audit entries of the proposals that were still open, so the archive in which a proposal ends has
everything for its decision certificate.

No file is trusted, because it may come from a faulty voter. An entry is used only with proof that a quorum committed
it. The voters change over time, so the reader also follows the *epochs*, which are the periods between such changes.
"""

from __future__ import annotations

import json
import sqlite3
import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Final

from msgspec import Raw

from replication._util.codec import encode
from replication._util.limits import parse_proposal_id
from replication.api import convert
from replication.api.client import Client
from replication.api.messages.voting import GetProposalRequest, ProposalInfo
from replication.api.methods import CALLS
from replication.cli.audit.archive_files import archives_in, confirm_early_blocks, local_archives, naming, read_lines
from replication.cli.common.options import ConnectionOptions
from replication.cli.common.output import note
from replication.errors import NotFoundError, RemoteError, VerificationError
from replication.node.errors import ArchivedError
from replication.node.rpc.proposal_responses import proposal_info
from replication.node.storage.archives import Archive, archive_name, find_gaps
from replication.node.storage.audit_chain import merkle_path
from replication.node.storage.proofs import certificate_of
from replication.node.storage.proposal_index import ProposalRow, late_key
from replication.node.storage.store import Store
from replication.protocol.ledger.results import Reason
from replication.protocol.ledger.state import FinishedProposal
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.audit_chain import AuditEventType, CommittedBallot, Entry
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.blocks import Block, Header
from replication.protocol.schema.evidence import SaltedDigest
from replication.protocol.schema.genesis import require_protocol
from replication.protocol.schema.tally import Tally
from replication.protocol.verify.checkpoint import ExportedBlock, KeptBlock, SnapshotPart, StateLine
from replication.protocol.verify.epochs import EpochChain, EpochProof
from replication.protocol.verify.errors import read, require
from replication.protocol.verify.export import Export, ExportChain
from replication.ui.activity.decisions import VerifiedDecision

ALL_PROPOSALS: Final = ""
"""Stands in for a proposal ID when `acp audit stream` needs every decision of an archive, and not just one."""


class ArchivedProposal:
    """Collects the verified audit entries of a finished proposal from archives.

    Call `search`, and then `info` or `certificate`. The entries go into a database like a node's, so that the node's
    own code can describe the proposal and build its certificate.

    Args:
        proposal_id: The proposal to collect, or `ALL_PROPOSALS` for `decisions`.
        known: The epochs that the caller has verified.
        confirm: A slow function that is called at most once, when a block's signatures are not proof enough. If a
            cluster has grown from 4 voters to 10, for example, it tolerates 3 faulty voters, who could forge an early
            block. The function proves such blocks by following the hash chain back from later ones.

    Attributes:
        store: The database, which is in memory. The caller must close it.
    """

    def __init__(self, proposal_id: str, known: EpochChain, confirm: Callable[[], None] = lambda: None) -> None:
        connection = sqlite3.connect(":memory:", isolation_level=None)
        Store.format(connection, known.genesis, SafetyState())
        self.store = Store.attach(connection, known.genesis)
        self._id = proposal_id
        self._epochs = known.copy()
        self._confirm = cache(confirm)
        self._latest: dict[str, EpochProof] = {}
        """The latest entry of each event type, with its proof. An expiry counts as a tally."""
        self._receipts = set[int]()
        """The sequence numbers of the entries in which executors report on the proposal."""
        self._proposed_at: dict[str, int] = {}
        """The sequence number of the entry that opened each proposal, by proposal ID."""
        self._tallies: dict[str, EpochProof] = {}
        """The entry that ended each proposal, with its proof, by proposal ID."""

    def search(self, archives: Sequence[Archive], *, with_receipts: bool) -> bool:
        """Read the archives that have the proposal's entries, and return whether it has ended in them.

        Reading an archive is slow, so the search starts where the proposal was opened, and goes forward only while
        the archives keep mentioning it. Each range of blocks may come in several copies, one from each voter. A further
        copy is read if the previous one is unreadable, or if the tally is still missing, because a faulty voter's copy
        could omit the proposal.

        Args:
            archives: The available archives, oldest first. Several voters may have a copy of the same blocks.
            with_receipts: Whether to read on after the tally, because executors' receipts and late votes can be in a
                later archive.
        """
        number = parse_proposal_id(self._id)
        start_height = _height_to_start_at(archives, number)
        has_tally = False
        read_up_to = -1  # The last block of the archive that was read last.
        is_past_proposal = False  # Whether that archive comes after all entries of the proposal.
        for archive in (archive for archive in archives if archive.last >= start_height):
            is_copy = archive.last <= read_up_to
            is_later = archive.first > read_up_to
            if (is_copy and has_tally) or (is_later and is_past_proposal):
                continue
            try:
                with naming(archive.path):
                    is_mentioned = self._read_archive(archive.path)
                    has_tally = self._has_complete_tally()
            except (OSError, VerificationError) as error:
                self._require_supported_protocol(archive)
                note(f"warning: {error}")
                continue
            if has_tally and not with_receipts:
                break
            read_up_to = archive.last
            is_past_proposal = not is_mentioned and number <= _proposals_before(archive)
        return has_tally

    def info(self) -> ProposalInfo:
        """Return the proposal as a node described it before it was archived."""
        proposed = self._latest[AuditEventType.PROPOSE].entry
        ended = self._latest[AuditEventType.TALLY].entry
        tally = self.store.chain.data(ended.sequence, Tally)
        finished = FinishedProposal.from_tally(self.store.chain.proposal_of(proposed.sequence), "", 0, ended, tally)
        # An executor executes an action and sends a receipt. The cluster applies a governance change itself.
        has_succeeded = any(self.store.chain.receipt_of(sequence).outcome == "succeeded" for sequence in self._receipts)
        status = "executed" if has_succeeded or AuditEventType.GOVERNANCE in self._latest else finished.status
        receipts = tuple(sorted(self._receipts))
        row = ProposalRow(finished.number, proposed.sequence, ended.sequence, status, tally.decision, receipts)
        # A node's response has unparsed JSON. Converting it to a gRPC message and back parses that, as in a client.
        message = convert.to_message(proposal_info(self.store, row), CALLS[GetProposalRequest].response_message)
        return convert.from_message(message, ProposalInfo)

    def certificate(self, proposal_id: str = "") -> str:
        """Return the decision certificate, which the caller must verify. Only `ALL_PROPOSALS` needs `proposal_id`."""
        tally = self._tallies[proposal_id or self._id]
        # A verifier starts from the genesis file, so it needs every change of the voters before the tally.
        changes = (proof for proof in self._epochs.proofs if proof.commit.record.epoch < tally.commit.record.epoch)
        return certificate_of(self.store, self._proposed_at[tally.entry.proposal_id], tally, changes).decode()

    def decisions(self, path: Path, sequences: range) -> list[VerifiedDecision]:
        """Return the decisions of a verified archive that have the given sequence numbers, in the order of the log."""
        self._read_archive(path)
        return [
            VerifiedDecision.of(self.certificate(proposal_id), self._epochs)
            for proposal_id, tally in self._tallies.items()
            if tally.entry.sequence in sequences and tally.entry.event_type == AuditEventType.TALLY  # Not an expiry.
        ]

    def _read_archive(self, path: Path) -> bool:
        """Collect the proposal's entries from one archive, and return whether the archive mentions the proposal."""
        require(_header_of(path).cluster == self._epochs.genesis.cluster, "the archive is from another cluster")
        # Parsing every line would take minutes for a large archive, so a search for bytes selects the lines first.
        # Changes of the voters and proofs of a voter's misbehavior matter even if they do not name the proposal.
        quoted_id = b'"prop-' if self._id == ALL_PROPOSALS else encode(self._id)
        is_mentioned = False
        for previous_line, line in pairwise(read_lines(path)):
            is_mentioned |= quoted_id in line
            if quoted_id in line or b'"event_type":"governance"' in line or b'"event_type":"equivocation"' in line:
                record = _parse(line)
                if isinstance(record, EpochProof):
                    self._follow_epoch(record)
                elif isinstance(record, ExportedBlock):
                    self._read_block(record, _parse(previous_line))
        return is_mentioned

    def _read_block(self, block: ExportedBlock, previous: StateLine | Export) -> None:
        """Collect the entries that the proposal needs from a block. `previous` is the record on the line before it."""
        if block.commit is None:  # Block 0 is not signed, so it proves nothing.
            return
        for position, entry in enumerate(block.entries):
            is_needed = self._needs(entry)
            is_governance = entry.event_type == AuditEventType.GOVERNANCE
            if not is_needed and not is_governance:
                continue
            # A Merkle path proves that the entry is in the block. The state of a checkpoint keeps only some entries
            # of a block, from which no path can be computed, so the line before such a block has their paths.
            if isinstance(previous, KeptBlock) and position < len(previous.paths):
                index, path = previous.paths[position]
                proof = EpochProof(block.commit, entry, index, previous.size, path)
            else:
                path = merkle_path(block.entries, position)
                proof = EpochProof(block.commit, entry, position, len(block.entries), path)
            if is_needed:
                self._add_entry(proof, block)
            if is_governance:
                self._follow_epoch(proof)

    def _needs(self, entry: Entry) -> bool:
        """Return whether an entry is about the proposal, or could be the reason why its tally excludes a voter."""
        if self._id in (ALL_PROPOSALS, entry.proposal_id) or entry.event_type == AuditEventType.EQUIVOCATION:
            return True
        # One ballot can have a voter's votes on several proposals.
        return isinstance(entry.data, CommittedBallot) and self._id in entry.data.proposals

    def _follow_epoch(self, proof: EpochProof) -> None:
        """Learn the next epoch from a governance entry, if the entry begins one."""
        with suppress(VerificationError):  # The entry is a checkpoint or a rejoin, or the chain already has the proof.
            self._epochs.follow((proof,))

    def _add_entry(self, proof: EpochProof, block: ExportedBlock) -> None:
        """Verify that an entry of `block` was committed, and store it."""
        header = self._epochs.check_proof(proof)
        if not self._epochs.is_proven(header):
            self._confirm()
        self._epochs.require_proven(header)

        entry = proof.entry
        opens_proposal = entry.event_type == AuditEventType.PROPOSE and entry.proposal_id not in self._proposed_at
        if opens_proposal:
            self._add_evidence(entry, header, block)
        self.store.database.query("REPLACE INTO entries VALUES (?, ?, ?)", entry.sequence, entry.event_type, entry.line)

        self._latest[AuditEventType.TALLY if isinstance(entry.data, Tally) else entry.event_type] = proof
        if opens_proposal:
            self._proposed_at[entry.proposal_id] = entry.sequence
        if isinstance(entry.data, Tally):
            self._tallies[entry.proposal_id] = proof
        if entry.event_type == AuditEventType.EXECUTE:
            self._receipts.add(entry.sequence)
        # A tally lists the votes that it counts. Later votes can only be found through this table.
        if self._id != ALL_PROPOSALS and isinstance(entry.data, CommittedBallot) and entry.data.ballot.is_late:
            self.store.database.query("REPLACE INTO ballots VALUES (?, ?)", late_key(self._id), entry.sequence)

    def _add_evidence(self, entry: Entry, header: Header, block: ExportedBlock) -> None:
        """Store a proposal's evidence if its entry has only a digest, which is done so that evidence can be erased."""
        if isinstance(entry.data, InclusionProof) and isinstance(entry.data.item.evidence, SaltedDigest):
            block.disclosed()  # This raises an error if the block's evidence does not match the digests.
            digests = {parse_proposal_id(entry.proposal_id): entry.data.item.evidence.digest}
            self.store.disclosures.add(Block(header, Raw(b"[]"), block.disclosures), digests)

    def _has_complete_tally(self) -> bool:
        """Return whether the tally has been read. Raise `VerificationError` if an entry that it cites is missing."""
        if AuditEventType.TALLY not in self._latest:
            return False
        tally = self.store.chain.data(self._latest[AuditEventType.TALLY].entry.sequence, Tally)
        counted = {*(vote.entry for vote in tally.votes.values()), *(vote.entry for vote in tally.approvals.values())}
        stored = {sequence for (sequence,) in self.store.database.query("SELECT sequence FROM entries")}
        is_whole = AuditEventType.PROPOSE in self._latest and stored >= {*counted, *tally.excluded.values()}
        require(is_whole, f"an entry of {self._id} is missing")
        return True

    def _require_supported_protocol(self, archive: Archive) -> None:
        """Raise an error if an archive needs a newer release, because the file would otherwise seem damaged."""
        earlier_epochs = sum(end.height < archive.last for end in self._epochs.ends)
        require_protocol(self._epochs.epochs[earlier_epochs].rules.protocol_version)


def _parse(line: bytes) -> StateLine | Export:
    return read(line, StateLine | Export)  # type: ignore[arg-type,no-any-return]  # A union is no type.


def _header_of(path: Path) -> Export:
    return read(next(read_lines(path), b""), Export)


def _height_to_start_at(archives: Sequence[Archive], number: int) -> int:
    """Return the height of the first block of the archive in which the proposal with this number was made."""
    if not archives:
        return 0
    first_later = bisect_left(archives, number, key=_proposals_before)
    return archives[max(0, first_later - 1)].first


def _proposals_before(archive: Archive) -> int:
    """Return the number of proposals before an archive. For a damaged file, the result makes a search start earlier."""
    if archive.first == 0:
        return 0
    try:
        # The number is in the checkpoint's snapshot, a JSON text that is split over lines near the start of the file.
        records = map(_parse, read_lines(archive.path))
        beginning = takewhile(lambda record: isinstance(record, Export | EpochProof | SnapshotPart), records)
        snapshot = "".join(record.text for record in beginning if isinstance(record, SnapshotPart))
        return int(json.loads(snapshot)["state"]["proposals"])
    except (OSError, VerificationError, ValueError, LookupError, TypeError):
        return sys.maxsize


def archived_decisions(
    archives: Sequence[Archive], known: EpochChain, confirm: Callable[[], None], missing: range
) -> tuple[range, list[VerifiedDecision]]:
    """Read the decisions of the oldest valid archive that has some of the missing audit entries.

    Args:
        archives: The available archives, oldest first.
        known: The epochs that the caller has verified.
        confirm: See `ArchivedProposal`.
        missing: The sequence numbers of the audit entries that the nodes no longer have.

    Returns:
        The part of `missing` that the archive has, and the decisions in that part. If no archive has any of it, the
        part is the empty range at the end of `missing`.
    """
    for archive in archives:
        try:
            with naming(archive.path):
                if _header_of(archive.path).size <= missing.start:
                    continue
                available = _verify_archive(archive, known, confirm)
                found = range(max(available.start, missing.start), min(available.stop, missing.stop))
                if found:
                    reader = ArchivedProposal(ALL_PROPOSALS, known, confirm)
                    with closing(reader.store):
                        return found, reader.decisions(archive.path, found)
        except (OSError, VerificationError) as error:
            note(f"warning: {error}")
    return range(missing.stop, missing.stop), []


def _verify_archive(archive: Archive, known: EpochChain, confirm: Callable[[], None]) -> range:
    """Verify a whole archive, and return the sequence numbers of its audit entries.

    The proofs of single entries would not be enough, because they cannot show that no decision was left out.
    """
    log_sizes: list[int] = []  # The length of the audit log after each block.
    chain = ExportChain(known.copy(), lambda header, _: log_sizes.append(header.size))
    chain.add(read_lines(archive.path))
    if chain.last is not None and not known.is_proven(chain.last):
        confirm()
    end = chain.finish().size
    # Every archive but the first starts with the last block of the archive before it, whose entries belong there.
    return range(log_sizes[0] if archive.first else 0, end)


@contextmanager
def from_archives(
    error: RemoteError,
    proposal_id: str,
    client: Client,
    options: ConnectionOptions,
    directories: Sequence[Path] | None,
    *,
    with_receipts: bool = False,
) -> Iterator[ArchivedProposal]:
    """Provide a proposal from the archives, after the cluster has failed to return it.

    Args:
        error: The cluster's answer.
        proposal_id: The ID of the proposal.
        client: The client that asked. It supplies the verified epochs.
        options: The command's options, which locate the nodes on this host.
        directories: The values of --archives. Without any, the archives of the nodes on this host are read.
        with_receipts: See `ArchivedProposal.search`.

    Raises:
        RemoteError: The archives do not have the proposal either.
    """
    if error.reason == Reason.UNKNOWN_PROPOSAL:  # The proposal never existed, so no archive has it.
        raise error
    genesis = client.epoch_chain().genesis
    archives = (
        archives_in(directories, genesis)
        if directories
        else local_archives(genesis, options.directory, options.node_dir)
    )
    known = client.epoch_chain()
    archived = ArchivedProposal(
        proposal_id, known, lambda: confirm_early_blocks(known, archives, client.export_chain())
    )
    with closing(archived.store):
        if archived.search(archives, with_receipts=with_receipts):
            note(f"Read {proposal_id} from the archives.")
            yield archived
        elif archives and error.reason == ArchivedError.reason:
            gaps = find_gaps(archives, max(archive.last for archive in archives))
            missing = ", ".join([*(archive_name("*", *gap) for gap in gaps), "any later archives"])
            raise NotFoundError(
                f"{proposal_id} is archived, but is in none of the {len(archives)} archives that were found. They lack "
                f"{missing}. Copy the archives of another voter, and specify them with --archives DIR.",
                reason=error.reason,
            ) from error
        else:
            raise error
