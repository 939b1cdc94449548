"""Builds verifiable proofs and audit log exports from a node's database.

The proofs are decision certificates, and proofs that the Merkle root of a voter's verdicts is in the audit log.

`replication.verify` describes what each part of a proof establishes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from replication._util.codec import decode, encode
from replication._util.limits import parse_proposal_id
from replication.errors import VerificationError
from replication.node.errors import StoreDamagedError
from replication.node.storage.state_transfer import state_lines
from replication.node.storage.store import Store
from replication.protocol.schema.audit_chain import CommittedBallot, Equivocation
from replication.protocol.schema.ballots import InclusionProof, SignedBallot
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.proposals import Vote
from replication.protocol.schema.tally import Tally
from replication.protocol.verify.certificate import DecisionCertificate
from replication.protocol.verify.checkpoint import ExportedBlock, ExportEnd
from replication.protocol.verify.epochs import EpochChain, EpochProof
from replication.protocol.verify.export import ATTESTED_END_VERSION, Export, with_end


def decision_certificate(store: Store, number: int) -> bytes | None:
    """Return a proposal's decision certificate as a line of JSON, or None if it is unknown, open or archived."""
    row = store.proposals.row(number)
    if row is None or row.tally is None:
        return None
    proof = store.chain.proof_of(row.tally)
    return encode(certificate_of(store, row.entry, proof, epoch_proofs(store, proof.commit.record.epoch))) + b"\n"


def certificate_of(store: Store, proposed: int, proof: EpochProof, epochs: Iterable[EpochProof]) -> DecisionCertificate:
    """Return a decision certificate. `proposed` numbers the proposal's audit entry, and `proof` proves its tally."""
    tally = store.chain.data(proof.entry.sequence, Tally)
    disclosure = store.disclosures.get(parse_proposal_id(proof.entry.proposal_id))
    return DecisionCertificate(
        cluster=store.genesis.cluster,
        commit=proof.commit,
        tally=proof.entry,
        index=proof.index,
        size=proof.size,
        path=proof.path,
        proposal=store.chain.data(proposed, InclusionProof),
        votes=tuple(
            _vote(store.chain.data(vote.entry, CommittedBallot).ballot, tally.proposal) for vote in tally.votes.values()
        ),
        equivocations=tuple(store.chain.data(sequence, Equivocation) for sequence in tally.excluded.values()),
        epochs=tuple(epochs),
        disclosure=None if disclosure is None else disclosure.without_excerpts(),  # Permits contain the certificate.
        approvals=tuple(store.chain.approval_of(tally.approvals[name].entry) for name in sorted(tally.approvals)),
    )


def epoch_proofs(store: Store, epoch: int, first: int = 0) -> Iterator[EpochProof]:
    """Return the proofs of all epoch changes from epoch `first` to the start of `epoch`."""
    return (decode(link, EpochProof) for link in store.chain.epoch_proofs(first, epoch))


def epoch_chain_of(store: Store) -> EpochChain:
    """Return the verified epochs of a store's audit log."""
    return EpochChain(store.genesis, epoch_proofs(store, store.state.epoch.number))


def require_same_history(store: Store, known: EpochChain) -> None:
    """Raise `StoreDamagedError` if a store's audit log contradicts the epochs that its node directory knows.

    The proofs expose a fork that has ended an epoch in its own way. The last block exposes a fork that has continued an
    ended epoch, and the claimed blocks expose a checkpoint that was approved in such a fork.
    """
    try:
        known.copy().learn(epoch_chain_of(store))
        for header in store.chain.head()[0], *store.claimed_blocks:
            known.check_block(header)
    except VerificationError as error:
        raise StoreDamagedError(
            f"The audit log contradicts epochs.json ({error}). If most other voters have the same epochs.json, "
            "restore this node from a backup with the current voters. Otherwise, replace the file with theirs."
        ) from error


def export_lines(store: Store, until: int | None = None, end: ExportEnd | None = None) -> Iterator[bytes]:
    """Yield the JSON lines of an export of the audit log, or of an archive of its blocks up to the height `until`.

    The log may grow between two lines. An export ends with `end`, but with the commit of its last block if `end` is
    missing or attests an earlier block.

    Raises:
        ArchivedError: A new checkpoint has replaced lines that were not read yet.
    """
    # Cached pages would hide damage on the disk from the export's verifier.
    store.database.query("PRAGMA shrink_memory")
    # The blocks up to `base` are archived, so the export has the checkpoint's state in their place. If nothing is
    # archived yet, `base` is 0 and the export starts with block 0.
    base = store.chain.base.height
    last, commit = store.chain.head()
    if until is not None:
        last, end = store.chain.block(until)[0].header, "archive"
    elif end is None or (not isinstance(end, str) and end.record.block != last.hash):
        end = commit or "incomplete"
    # Until the cluster has activated the format, its readers may run a release that refuses it.
    has_end = store.state.epoch.rules.protocol_version >= ATTESTED_END_VERSION
    line = encode(Export(last.cluster, last.height, last.size, last.head, base)) + b"\n"
    for following in _log_lines(store, base, last.height):
        yield line
        line = following
    yield with_end(line, end) if has_end else line


def _log_lines(store: Store, base: int, last: int) -> Iterator[bytes]:
    for line in state_lines(store, base):
        yield line + b"\n"
    for height in range(base + 1 if base else 0, last + 1):
        block, commit = store.chain.block(height)
        header = block.header if commit is None else None
        disclosures = tuple(decode(bytes(line), Disclosure) for line in store.disclosures.of_block(height))
        yield encode(ExportedBlock(tuple(store.chain.entries_of(height)), commit, header, disclosures)) + b"\n"


def _vote(ballot: SignedBallot, digest: str) -> InclusionProof[Vote]:
    return ballot.inclusion_proof(ballot.positions[digest])
