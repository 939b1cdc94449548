"""Builds verifiable proofs and audit log exports from a node's database.

The proofs are decision certificates, and proofs that the Merkle root of a voter's verdicts is in the audit log.

`replication.verify` describes what each part of a proof establishes.
"""

from __future__ import annotations

from collections.abc import Iterator

from replication._util.codec import decode, encode
from replication.schema.records import (
    CommittedBallot,
    Disclosure,
    Equivocation,
    InclusionProof,
    SignedBallot,
    Tally,
    Vote,
)
from replication.storage.database import Store, merkle_path
from replication.verify.certificate import DecisionCertificate
from replication.verify.epochs import EpochProof
from replication.verify.export import Export, ExportedBlock
from replication.verify.permits import RootProof


def decision_certificate(store: Store, number: int) -> bytes | None:
    """Return a proposal's decision certificate as one line of JSON, or None if the proposal is unknown or open."""
    row = store.row(number)
    if row is None or row.tally is None:
        return None
    tally = store.data(row.tally, Tally)
    height, index = store.locate(row.tally)
    block, commit = store.block(height)
    if commit is None:
        return None
    entries = store.entries_of(height)
    disclosure = store.disclosures.get(number)
    certificate = DecisionCertificate(
        cluster=store.genesis.cluster,
        commit=commit,
        tally=store.entry(row.tally),
        index=index,
        size=len(entries),
        path=merkle_path(entries, index),
        proposal=store.data(row.entry, InclusionProof),
        votes=tuple(
            _vote(store.data(vote.entry, CommittedBallot).ballot, tally.proposal) for vote in tally.votes.values()
        ),
        equivocations=tuple(store.data(sequence, Equivocation) for sequence in tally.excluded.values()),
        epochs=tuple(epoch_proofs(store, block.header.epoch)),
        disclosure=None if disclosure is None else disclosure.without_excerpts(),  # Permits contain the certificate.
        approvals=tuple(store.approval_of(tally.approvals[name].entry) for name in sorted(tally.approvals)),
    )
    return encode(certificate) + b"\n"


def epoch_proofs(store: Store, epoch: int, first: int = 0) -> Iterator[EpochProof]:
    """Return the proofs of all epoch changes from epoch `first` to the start of `epoch`."""
    return (decode(link, EpochProof) for link in store.epoch_proofs(first, epoch))


def root_proof(store: Store, sequence: int) -> RootProof | None:
    """Return the proof that the audit log contains the Merkle root of a group of verdicts.

    `sequence` is the sequence number of the root's audit entry. Return None if this node does not have that entry yet.
    """
    if sequence >= store.state.size:
        return None
    height, index = store.locate(sequence)
    commit = store.block(height)[1]
    entries = store.entries_of(height)
    if commit is None:
        return None
    return RootProof(commit, entries[index], index, len(entries), merkle_path(entries, index))


def export_lines(store: Store, first: int, last: int, end: int) -> Iterator[bytes]:
    """Yield one part of an audit log export as JSON lines.

    The part covers blocks `first` to `last`. The whole export ends at height `end`.

    The header line is included if `first` is 0. This lets a caller export a growing audit log in parts.
    """
    if first == 0:
        last_header = store.block(end)[0].header
        yield encode(Export(last_header.cluster, end, last_header.size, last_header.head)) + b"\n"
    for height in range(first, last + 1):
        block, commit = store.block(height)
        header = block.header if commit is None else None
        disclosures = tuple(decode(bytes(line), Disclosure) for line in store.disclosures.of_block(height))
        yield encode(ExportedBlock(tuple(store.entries_of(height)), commit, header, disclosures)) + b"\n"


def _vote(ballot: SignedBallot, digest: str) -> InclusionProof[Vote]:
    return ballot.inclusion_proof(next(index for index, vote in enumerate(ballot.votes) if vote.proposal == digest))
