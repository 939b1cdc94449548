"""Proofs, made when somebody asks for them: the certificate of a decision, and the export of the whole record.

What each part proves is described where it is checked: `replication.verify`.
"""

from __future__ import annotations

from collections.abc import Iterator

from replication._util.codec import decode, encode
from replication.schema.records import Cast, Disclosure, Equivocation, InclusionProof, SignedBallot, Tally, Vote
from replication.storage.database import Store, path_of
from replication.verify import DecisionCertificate, EpochProof
from replication.verify.export import Export, ExportedBlock
from replication.verify.permits import RootProof


def decision_certificate(store: Store, number: int) -> bytes | None:
    """The certificate of a proposal's decision as one line, with its newline; None for an unknown or open one."""
    row = store.row(number)
    if row is None or row.tally is None:
        return None
    tally = store.data(row.tally, Tally)
    height, place = store.locate(row.tally)
    block, commit = store.block(height)
    if commit is None:
        return None
    entries = store.entries_of(height)
    certificate = DecisionCertificate(
        cluster=store.genesis.cluster,
        commit=commit,
        tally=store.entry(row.tally),
        index=place,
        size=len(entries),
        path=path_of(entries, place),
        proposal=store.data(row.entry, InclusionProof),
        votes=tuple(_vote(store.data(vote.entry, Cast).ballot, tally.proposal) for vote in tally.votes.values()),
        evidence=tuple(store.data(sequence, Equivocation) for sequence in tally.excluded.values()),
        epochs=tuple(links(store, block.header.epoch)),
        disclosure=store.disclosures.get(number),
        approvals=tuple(store.approval_of(tally.approvals[name].entry) for name in sorted(tally.approvals)),
    )
    return encode(certificate) + b"\n"


def links(store: Store, epoch: int, first: int = 0) -> Iterator[EpochProof]:
    """The proofs of all changes of voters or rules, from epoch `first` up to the beginning of `epoch`."""
    return (decode(link, EpochProof) for link in store.links(first, epoch))


def root_proof(store: Store, sequence: int) -> RootProof | None:
    """The proof that the entry with a root of answers is on record; None while this node lacks its block."""
    if sequence >= store.state.size:
        return None
    height, place = store.locate(sequence)
    commit = store.block(height)[1]
    entries = store.entries_of(height)
    if commit is None:
        return None
    return RootProof(commit, entries[place], place, len(entries), path_of(entries, place))


def export_lines(store: Store, first: int, last: int, end: int) -> Iterator[bytes]:
    """The lines for blocks `first` to `last` of an export that ends at height `end`, with its opening line if `first`
    is 0. A growing record can so be exported in parts.
    """
    if first == 0:
        top = store.block(end)[0].header
        yield encode(Export(top.cluster, end, top.size, top.head)) + b"\n"
    for height in range(first, last + 1):
        block, commit = store.block(height)
        header = block.header if commit is None else None
        disclosures = tuple(decode(bytes(line), Disclosure) for line in store.disclosures.of_block(height))
        yield encode(ExportedBlock(tuple(store.entries_of(height)), commit, header, disclosures)) + b"\n"


def _vote(ballot: SignedBallot, digest: str) -> InclusionProof[Vote]:
    return ballot.excerpt(next(place for place, vote in enumerate(ballot.votes) if vote.proposal == digest))
