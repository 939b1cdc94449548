"""Judging a permit before its call is carried out, and judging the voters' logs of verdicts afterwards."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

from replication._util.codec import Form, MalformedError, Name, Number, Part, decode, encode
from replication.consensus.canonical import canonical_json
from replication.crypto.merkle import root_from_path
from replication.schema.epochs import Epoch
from replication.schema.genesis import Genesis
from replication.schema.permits import MAX_UNRECORDED_MS, MerklePath, Permit, PermitRequest, PermitVerdict
from replication.schema.records import Commit, Entry, QuorumCertificate, Signed, VerdictRoot
from replication.verify.certificate import DecisionCertificate, verify_certificate
from replication.verify.epochs import EpochChain, EpochProof, check_inclusion
from replication.verify.errors import VerificationError, read, require
from replication.verify.tally import signers_needed

LogStatus = Literal["on record", "pending", "missing", "contradicted"]


def verify_permit(permit: Permit, genesis: Genesis, voters: Epoch) -> tuple[int, int]:
    """Check that the `voters` of now allow the call; from when and until when, in milliseconds. Who may take it, and
    that it is taken once, is for the audience to check. Raises VerificationError.
    """
    if permit.certificate:
        decided_ms = _check_approval(permit, genesis, voters)
        return decided_ms, decided_ms + voters.rules.approved_permit_life_ms
    check_verdicts(permit, genesis.cluster, voters, ("allow",))
    return permit.request.requested_ms, permit.request.requested_ms + voters.rules.permit_life_ms


def check_verdicts(permit: Permit, cluster: str, voters: Epoch, values: Collection[str]) -> None:
    """Raise VerificationError unless a commit quorum of the voters has answered the request with one of `values`."""
    require(permit.request.cluster == cluster, "the permit is of another cluster")
    count = sum(
        proof.verdict.value in values
        and proof.verdict.is_about(permit.request)
        and proof.verifies(cluster, voters.key(voter) or b"")
        for voter, proof in permit.verdicts.items()
    )
    needed = signers_needed(voters.n)
    require(count >= needed, f"{count} voters have signed {' or '.join(values)} to this call, and {needed} are needed")


def _check_approval(permit: Permit, genesis: Genesis, voters: Epoch) -> int:
    request = permit.request
    report = verify_certificate(permit.certificate, genesis)
    decided = (report.action, report.target, canonical_json(report.evidence))
    require(decided == ("permit", request.agent, encode(request.evidence)), "the decision is about another call")
    require(report.authorizes, f"{report.proposal_id} is {report.decision}")
    # Retired keys could make up a decision of their old epoch. They cannot have a correct voter of now sign it.
    statements = read(permit.certificate.encode(), DecisionCertificate).commit.statements
    present = sum(statement.verifies(voters.key(statement.signer) or b"") for statement in statements)
    require(3 * present >= voters.n, "too few of those who signed the decision are still voters")
    return report.time_ms


class RootProof(Part, frozen=True):
    """The audit entry with a voter's `VerdictRoot`, its place in its block, and that block's commit certificate."""

    commit: QuorumCertificate[Commit]
    entry: Entry
    index: Number
    size: Number
    path: MerklePath


class LogExcerpt(Form, frozen=True, tag="logexcerpt"):
    """Verdicts from one segment of a voter's log, each with its path to `root`. Without a root the segment is not on
    record yet, and the verdicts are only what the voter says.
    """

    voter: Name
    verdicts: tuple[tuple[PermitVerdict, MerklePath], ...]
    root: RootProof | None = None


class PermitAudit(Form, frozen=True, tag="permitaudit"):
    """The file that `acp permits` saves: what voters have shown at `time_ms`, permits to hold against it, and the
    certificates of what approvers have decided about those calls.
    """

    time_ms: Number
    epochs: tuple[EpochProof, ...]
    excerpts: tuple[LogExcerpt, ...]
    permits: tuple[Permit, ...]
    certificates: tuple[str, ...] = ()


@dataclass(frozen=True)
class AuditedVerdict:
    """An verdict of a voter, and how it stands to the record.

    "on record" and "contradicted" (the voter has recorded another verdict under the number of one that it signed) are
    proven. "pending" and, after ten minutes, "missing" say that no proof was shown.
    """

    voter: str
    verdict: PermitVerdict
    status: LogStatus


def check_excerpt(excerpt: LogExcerpt, succession: EpochChain) -> None:
    """Raise VerificationError if an excerpt claims to be on record, and is not."""
    proof = excerpt.root
    if proof is None:
        return
    check_inclusion(proof.entry, proof.index, proof.size, proof.path, succession.check_commit(proof.commit))
    signed = proof.entry.data
    if not isinstance(signed, Signed) or not isinstance(record := signed.record, VerdictRoot):
        raise VerificationError(f"entry {proof.entry.sequence} is no root of verdicts")
    succession.check_signed(signed, excerpt.voter, "the root of verdicts")
    for verdict, path in excerpt.verdicts:
        try:
            root = root_from_path(verdict.line, verdict.number - record.first, record.size, [*map(bytes.fromhex, path)])
        except ValueError:
            root = b""
        require(root.hex() == record.root, f"verdict {verdict.number} is not among those that {excerpt.voter} recorded")


def epochs_of(audit: PermitAudit, genesis: Genesis, known: EpochChain | None = None) -> EpochChain:
    """The epochs that an audit proves, and the `known` ones. Raises VerificationError, also if the two disagree."""
    succession = EpochChain(genesis)
    succession.follow(audit.epochs)
    if known is not None:
        succession.learn(known)
    return succession


def verify_audit(audit: PermitAudit, genesis: Genesis, known: EpochChain | None = None) -> list[AuditedVerdict]:
    """The verdicts in an audit's permits, or in its excerpts if it has no permits. Trusts nothing but `genesis`, and the
    epochs that are `known`. Raises VerificationError.
    """
    succession = epochs_of(audit, genesis, known)
    for excerpt in audit.excerpts:
        check_excerpt(excerpt, succession)
    shown = [(excerpt, verdict) for excerpt in audit.excerpts for verdict, _ in excerpt.verdicts]
    recorded = {(excerpt.voter, verdict.number): verdict for excerpt, verdict in shown if excerpt.root is not None}

    def audited(voter: str, verdict: PermitVerdict, logged: PermitVerdict | None) -> AuditedVerdict:
        if logged is not None:
            return AuditedVerdict(voter, verdict, "on record" if logged == verdict else "contradicted")
        # The time of a refused request may be any. Its enforcer must not make correct voters look late with it.
        is_late = (
            audit.time_ms - (verdict.number // 1000 if verdict.value == "deny" else verdict.requested_ms)
            > MAX_UNRECORDED_MS
        )
        return AuditedVerdict(voter, verdict, "missing" if is_late else "pending")

    if not audit.permits:  # what is not on record has no signature here, so it can contradict nothing
        return [audited(excerpt.voter, verdict, verdict if excerpt.root else None) for excerpt, verdict in shown]
    signed = [item for permit in audit.permits for item in _signed_verdicts(permit, succession)]
    return [audited(voter, verdict, recorded.get((voter, verdict.number))) for voter, verdict in signed]


def requests_proposed(
    cluster: str, agent: str, evidence: Mapping[str, Any] | None, verdicts: Iterable[PermitVerdict]
) -> set[str]:
    """Digests of those requests among the answered ones that a `permit` proposal with this evidence is about.

    Verdicts name a request by its digest. The proposal has all of that request but its time, which the verdict has.
    """
    call = {name: value for name, value in (evidence or {}).items() if value is not None}  # records omit defaults
    call |= {"type": "permitrequest", "cluster": cluster, "agent": agent}
    found = set()
    for request, requested_ms in {(one.request, one.requested_ms) for one in verdicts if one.agent == agent}:
        with suppress(MalformedError):
            rebuilt = decode(canonical_json({**call, "requested_ms": requested_ms}), PermitRequest)
            # The second, since `call` leaves out or overwrites whatever else the voters were shown.
            if rebuilt.digest == request and encode(rebuilt.evidence) == canonical_json(evidence):
                found.add(request)
    return found


def _signed_verdicts(permit: Permit, succession: EpochChain) -> list[tuple[str, PermitVerdict]]:
    """The verdicts of a permit of any age, each signed with a key that its voter has had."""
    for voter, proof in permit.verdicts.items():
        keys = {epoch.key(voter) or b"" for epoch in succession.epochs}
        is_signed = any(proof.verifies(succession.genesis.cluster, key) for key in keys)
        require(
            is_signed and proof.verdict.is_about(permit.request), f"{voter} has not signed this verdict to the call"
        )
    return [(voter, proof.verdict) for voter, proof in permit.verdicts.items()]
