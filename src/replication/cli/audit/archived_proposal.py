"""Reads one proposal, or all decisions, from archives.

An archive starts with the state of a checkpoint, which has the entries of the proposals that were open. The archive
with a proposal's tally therefore has everything for its decision certificate. No file is trusted: each entry that is
used must have a valid commit certificate, in a block that today's faulty voters could not have forged.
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
from replication.protocol.schema.audit_chain import AuditEventType, CommittedBallot
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.blocks import Block
from replication.protocol.schema.evidence import SaltedDigest
from replication.protocol.schema.genesis import require_protocol
from replication.protocol.schema.tally import Tally
from replication.protocol.verify.checkpoint import ExportedBlock, KeptBlock, SnapshotPart, StateLine
from replication.protocol.verify.epochs import EpochChain, EpochProof
from replication.protocol.verify.errors import read, require
from replication.protocol.verify.export import Export, ExportChain
from replication.ui.activity.decisions import VerifiedDecision


class ArchivedProposal:
    """A finished proposal that was read from archives.

    Attributes:
        store: A database in memory that has only the proposal's entries and evidence.
    """

    def __init__(self, proposal_id: str, known: EpochChain, confirm: Callable[[], None] = lambda: None) -> None:
        """Start to read a proposal, or all proposals for the ID "".

        `confirm` confirms the blocks of outgrown epochs in `known`. It is slow, so it is called only if it is needed.
        """
        self._confirm = cache(confirm)
        connection = sqlite3.connect(":memory:", isolation_level=None)
        Store.format(connection, known.genesis, SafetyState())
        self.store = Store.attach(connection, known.genesis)
        self._id = proposal_id
        self._epochs = known.copy()
        self._proofs: dict[str, EpochProof] = {}
        """The proof of the proposal's latest entry of each event type. An expiry counts as a tally."""
        self._receipts = set[int]()
        self._proposed: dict[str, int] = {}
        self._tallies: dict[str, EpochProof] = {}

    def search(self, archives: Sequence[Archive], *, with_receipts: bool) -> bool:
        """Read the archives that have the proposal's entries, and return whether it has ended in them.

        A file that cannot be read causes a warning, and another voter's copy takes its place.
        """
        number = parse_proposal_id(self._id)
        start = archives[max(0, bisect_left(archives, number, key=_proposals_before) - 1)].first if archives else 0
        covered, end = -1, sys.maxsize
        tally = None
        for archive in archives:
            # Until the tally is found, every copy is read, because a forged copy can omit the proposal.
            if archive.last < start or archive.first > end or (tally is not None and archive.last <= covered):
                continue
            try:
                with naming(archive.path):
                    is_mentioned = self._read(archive.path)
                    tally = self._complete_tally()
            except (OSError, VerificationError) as error:
                last_epoch = self._epochs.epochs[sum(header.height < archive.last for header in self._epochs.ends)]
                require_protocol(last_epoch.rules.protocol_version)
                note(f"warning: {error}")
                continue
            covered = archive.last
            end = sys.maxsize if is_mentioned or _proposals_before(archive) < number else archive.last
            if tally is not None and not with_receipts:  # Receipts and late votes can be in a later archive.
                break
        return tally is not None

    def _complete_tally(self) -> Tally | None:
        """Return the tally if it has been read. Raise `VerificationError` if an entry that it counts is missing."""
        if AuditEventType.TALLY not in self._proofs:
            return None
        tally = self.store.chain.data(self._proofs[AuditEventType.TALLY].entry.sequence, Tally)
        counted = {*(vote.entry for vote in tally.votes.values()), *(vote.entry for vote in tally.approvals.values())}
        stored = {sequence for (sequence,) in self.store.database.query("SELECT sequence FROM entries")}
        is_whole = AuditEventType.PROPOSE in self._proofs and stored >= {*counted, *tally.excluded.values()}
        require(is_whole, f"an entry of {self._id} is missing")
        return tally

    def _read(self, path: Path) -> bool:
        """Add the proposal's entries from one archive, and return whether the archive mentions the proposal."""
        is_own = read(next(read_lines(path), b""), Export).cluster == self._epochs.genesis.cluster
        require(is_own, "the archive is from another cluster")
        name = encode(self._id) if self._id else b'"prop-'
        is_mentioned = False
        # Parsing every line would take minutes for a large archive.
        for previous, raw in pairwise(read_lines(path)):
            is_mentioned |= name in raw
            if name in raw or b'"event_type":"governance"' in raw or b'"event_type":"equivocation"' in raw:
                line = _parse(raw)
                if isinstance(line, EpochProof):
                    self._follow(line)
                elif isinstance(line, ExportedBlock):
                    self._add_block(line, _parse(previous))
        return is_mentioned

    def _follow(self, proof: EpochProof) -> None:
        with suppress(VerificationError):  # The entry is a checkpoint or a rejoin, or the chain already has the proof.
            self._epochs.follow((proof,))

    def _add_block(self, block: ExportedBlock, previous: StateLine | Export) -> None:
        for position, entry in enumerate(block.entries):
            is_vote = isinstance(entry.data, CommittedBallot) and self._id in entry.data.proposals
            is_needed = (
                self._id in ("", entry.proposal_id) or is_vote or entry.event_type == AuditEventType.EQUIVOCATION
            )
            if block.commit is None or not (is_needed or entry.event_type == AuditEventType.GOVERNANCE):
                continue
            if isinstance(previous, KeptBlock) and position < len(previous.paths):
                (index, path), size = previous.paths[position], previous.size
            else:
                index, path, size = position, merkle_path(block.entries, position), len(block.entries)
            proof = EpochProof(block.commit, entry, index, size, path)
            if is_needed:
                self._add_entry(proof, block)
            if entry.event_type == AuditEventType.GOVERNANCE:
                self._follow(proof)

    def _add_entry(self, proof: EpochProof, block: ExportedBlock) -> None:
        header = self._epochs.check_proof(proof)
        if not self._epochs.is_proven(header):
            self._confirm()
        self._epochs.require_proven(header)
        entry = proof.entry
        is_new = entry.event_type == AuditEventType.PROPOSE and entry.proposal_id not in self._proposed
        if is_new and isinstance(entry.data, InclusionProof) and isinstance(entry.data.item.evidence, SaltedDigest):
            block.disclosed()
            digests = {parse_proposal_id(entry.proposal_id): entry.data.item.evidence.digest}
            self.store.disclosures.add(Block(header, Raw(b"[]"), block.disclosures), digests)
        self.store.database.query("REPLACE INTO entries VALUES (?, ?, ?)", entry.sequence, entry.event_type, entry.line)
        self._proofs[AuditEventType.TALLY if isinstance(entry.data, Tally) else entry.event_type] = proof
        if is_new:
            self._proposed[entry.proposal_id] = entry.sequence
        if isinstance(entry.data, Tally):
            self._tallies[entry.proposal_id] = proof
        if entry.event_type == AuditEventType.EXECUTE:
            self._receipts.add(entry.sequence)
        if self._id and isinstance(entry.data, CommittedBallot) and entry.data.ballot.is_late:
            self.store.database.query("REPLACE INTO ballots VALUES (?, ?)", late_key(self._id), entry.sequence)

    def decisions(self, path: Path, sequences: range) -> list[VerifiedDecision]:
        """Return the decisions of a verified archive that have the given sequence numbers, in the order of the log."""
        self._read(path)
        names = (
            name
            for name, proof in self._tallies.items()
            if proof.entry.sequence in sequences and proof.entry.event_type == AuditEventType.TALLY
        )
        return [VerifiedDecision.of(self.certificate(name), self._epochs) for name in names]

    def certificate(self, proposal_id: str = "") -> str:
        """Return the decision certificate, which the caller must verify. A reader of all proposals needs the ID."""
        tally = self._tallies[proposal_id or self._id]
        epochs = (proof for proof in self._epochs.proofs if proof.commit.record.epoch < tally.commit.record.epoch)
        return certificate_of(self.store, self._proposed[tally.entry.proposal_id], tally, epochs).decode()

    def info(self) -> ProposalInfo:
        """Return the proposal as a node described it before the archive."""
        proposed, ended = (self._proofs[kind].entry for kind in (AuditEventType.PROPOSE, AuditEventType.TALLY))
        tally = self.store.chain.data(ended.sequence, Tally)
        finished = FinishedProposal.from_tally(self.store.chain.proposal_of(proposed.sequence), "", 0, ended, tally)
        has_succeeded = any(self.store.chain.receipt_of(sequence).outcome == "succeeded" for sequence in self._receipts)
        status = "executed" if has_succeeded or AuditEventType.GOVERNANCE in self._proofs else finished.status
        reports = tuple(sorted(self._receipts))
        row = ProposalRow(finished.number, proposed.sequence, ended.sequence, status, tally.decision, reports)
        # A node's response has unparsed JSON, which only the conversion of a client parses.
        message = convert.to_message(proposal_info(self.store, row), CALLS[GetProposalRequest].response_message)
        return convert.from_message(message, ProposalInfo)


def _parse(line: bytes) -> StateLine | Export:
    return read(line, StateLine | Export)  # type: ignore[arg-type,no-any-return]  # A union is no type.


def _proposals_before(archive: Archive) -> int:
    """Return the number of proposals before an archive. For a damaged file, the result makes a search start earlier."""
    if not archive.first:
        return 0
    try:
        lines = takewhile(
            lambda line: isinstance(line, Export | EpochProof | SnapshotPart), map(_parse, read_lines(archive.path))
        )
        return int(
            json.loads("".join(line.text for line in lines if isinstance(line, SnapshotPart)))["state"]["proposals"]
        )
    except (OSError, VerificationError, ValueError, LookupError, TypeError):
        return sys.maxsize


def archived_decisions(
    archives: Sequence[Archive], known: EpochChain, confirm: Callable[[], None], missing: range
) -> tuple[range, list[VerifiedDecision]]:
    """Read the decisions of the oldest valid archive that has some of the `missing` sequence numbers.

    The whole archive is verified, because the proofs of single entries cannot show that no decision was left out.

    Returns:
        The part of `missing` that the archive has, and its decisions. Without an archive, the part is empty and last.
    """
    for archive in archives:
        sizes: list[int] = []
        try:
            with naming(archive.path):
                if read(next(read_lines(archive.path), b""), Export).size <= missing.start:
                    continue
                exports = ExportChain(known.copy(), lambda header, _: sizes.append(header.size))  # noqa: B023
                exports.add(read_lines(archive.path))
                if exports.last is not None and not known.is_proven(exports.last):
                    confirm()
                end = min(exports.finish().size, missing.stop)
                # The entries before an archive's first block are in the previous archive.
                if found := range(max(sizes[0] if archive.first else 0, missing.start), end):
                    reader = ArchivedProposal("", known, confirm)
                    with closing(reader.store):
                        return found, reader.decisions(archive.path, found)
        except (OSError, VerificationError) as error:
            note(f"warning: {error}")
    return range(missing.stop, missing.stop), []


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
    """Provide a proposal from the archives, after the cluster has answered with `error`.

    Raises:
        RemoteError: The archives do not have the proposal either.
    """
    if error.reason == Reason.UNKNOWN_PROPOSAL:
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
