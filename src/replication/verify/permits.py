"""Judging a permit before its call is carried out, and judging the members' logs of answers afterwards."""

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
from replication.schema.permits import MAX_UNRECORDED_MS, MerklePath, Permit, PermitAnswer, PermitRequest
from replication.schema.records import AnswerRoot, Commit, Entry, QuorumCertificate, Signed
from replication.verify.certificate import DecisionCertificate, verify_certificate
from replication.verify.epochs import EpochProof, Succession, check_inclusion
from replication.verify.errors import VerificationError, read, require
from replication.verify.tally import signers_needed

LogStatus = Literal["on record", "pending", "missing", "contradicted"]


def verify_permit(permit: Permit, genesis: Genesis, members: Epoch) -> tuple[int, int]:
    """Check that the `members` of now allow the call; from when and until when, in milliseconds. Who may take it, and
    that it is taken once, is for the taker to check. Raises VerificationError.
    """
    if permit.certificate:
        decided_ms = _check_approval(permit, genesis, members)
        return decided_ms, decided_ms + members.rules.approved_permit_life_ms
    check_answers(permit, genesis.cluster, members, ("yes",))
    return permit.request.asked_ms, permit.request.asked_ms + members.rules.permit_life_ms


def check_answers(permit: Permit, cluster: str, members: Epoch, values: Collection[str]) -> None:
    """Raise VerificationError unless a commit quorum of the members has answered the request with one of `values`."""
    require(permit.request.cluster == cluster, "the permit is of another cluster")
    count = sum(
        proof.answer.value in values
        and proof.answer.is_about(permit.request)
        and proof.verifies(cluster, members.key(member) or b"")
        for member, proof in permit.answers.items()
    )
    needed = signers_needed(members.n)
    require(count >= needed, f"{count} members have signed {' or '.join(values)} to this call, and {needed} are needed")


def _check_approval(permit: Permit, genesis: Genesis, members: Epoch) -> int:
    request, report = permit.request, verify_certificate(permit.certificate, genesis)
    decided = (report.action, report.target, canonical_json(report.evidence))
    require(decided == ("permit", request.agent, encode(request.evidence)), "the decision is about another call")
    require(report.authorises, f"{report.proposal_id} is {report.decision}")
    # Retired keys could make up a decision of their old epoch. They cannot have a correct member of now sign it.
    statements = read(permit.certificate.encode(), DecisionCertificate).commit.statements
    present = sum(statement.verifies(members.key(statement.signer) or b"") for statement in statements)
    require(3 * present >= members.n, "too few of those who signed the decision are still members")
    return report.time_ms


class RootProof(Part, frozen=True):
    """The audit entry with a member's `AnswerRoot`, its place in its block, and that block's commit certificate."""

    commit: QuorumCertificate[Commit]
    entry: Entry
    index: Number
    size: Number
    path: MerklePath


class LogExcerpt(Form, frozen=True, tag="logexcerpt"):
    """Answers from one segment of a member's log, each with its path to `root`. Without a root the segment is not on
    record yet, and the answers are only what the member says.
    """

    member: Name
    answers: tuple[tuple[PermitAnswer, MerklePath], ...]
    root: RootProof | None = None


class PermitAudit(Form, frozen=True, tag="permitaudit"):
    """The file that `acp permits` saves: what members have shown at `time_ms`, permits to hold against it, and the
    certificates of what people have decided about those calls.
    """

    time_ms: Number
    epochs: tuple[EpochProof, ...]
    excerpts: tuple[LogExcerpt, ...]
    permits: tuple[Permit, ...]
    certificates: tuple[str, ...] = ()


@dataclass(frozen=True)
class AuditedAnswer:
    """An answer of a member, and how it stands to the record.

    "on record" and "contradicted" (the member has recorded another answer under the number of one that it signed) are
    proven. "pending" and, after ten minutes, "missing" say that no proof was shown.
    """

    member: str
    answer: PermitAnswer
    status: LogStatus


def check_excerpt(excerpt: LogExcerpt, succession: Succession) -> None:
    """Raise VerificationError if an excerpt claims to be on record, and is not."""
    proof = excerpt.root
    if proof is None:
        return
    check_inclusion(proof.entry, proof.index, proof.size, proof.path, succession.check_commit(proof.commit))
    signed = proof.entry.data
    if not isinstance(signed, Signed) or not isinstance(record := signed.record, AnswerRoot):
        raise VerificationError(f"entry {proof.entry.sequence} is no root of answers")
    succession.check_signed(signed, excerpt.member, "the root of answers")
    for answer, path in excerpt.answers:
        try:
            root = root_from_path(answer.line, answer.number - record.first, record.size, [*map(bytes.fromhex, path)])
        except ValueError:
            root = b""
        require(root.hex() == record.root, f"answer {answer.number} is not among those that {excerpt.member} recorded")


def epochs_of(audit: PermitAudit, genesis: Genesis, known: Succession | None = None) -> Succession:
    """The epochs that an audit proves, and the `known` ones. Raises VerificationError, also if the two disagree."""
    succession = Succession(genesis)
    succession.follow(audit.epochs)
    if known is not None:
        succession.learn(known)
    return succession


def verify_audit(audit: PermitAudit, genesis: Genesis, known: Succession | None = None) -> list[AuditedAnswer]:
    """The answers in an audit's permits, or in its excerpts if it has no permits. Trusts nothing but `genesis`, and the
    epochs that are `known`. Raises VerificationError.
    """
    succession = epochs_of(audit, genesis, known)
    for excerpt in audit.excerpts:
        check_excerpt(excerpt, succession)
    shown = [(excerpt, answer) for excerpt in audit.excerpts for answer, _ in excerpt.answers]
    recorded = {(excerpt.member, answer.number): answer for excerpt, answer in shown if excerpt.root is not None}

    def audited(member: str, answer: PermitAnswer, logged: PermitAnswer | None) -> AuditedAnswer:
        if logged is not None:
            return AuditedAnswer(member, answer, "on record" if logged == answer else "contradicted")
        # The time of a refused request may be any. Its guard must not make correct members look late with it.
        is_late = (
            audit.time_ms - (answer.number // 1000 if answer.value == "no" else answer.asked_ms) > MAX_UNRECORDED_MS
        )
        return AuditedAnswer(member, answer, "missing" if is_late else "pending")

    if not audit.permits:  # what is not on record has no signature here, so it can contradict nothing
        return [audited(excerpt.member, answer, answer if excerpt.root else None) for excerpt, answer in shown]
    signed = [item for permit in audit.permits for item in _signed_answers(permit, succession)]
    return [audited(member, answer, recorded.get((member, answer.number))) for member, answer in signed]


def requests_proposed(
    cluster: str, agent: str, evidence: Mapping[str, Any] | None, answers: Iterable[PermitAnswer]
) -> set[str]:
    """Digests of those requests among the answered ones that a `permit` proposal with this evidence is about.

    Answers name a request by its digest. The proposal has all of that request but its time, which the answer has.
    """
    call = {name: value for name, value in (evidence or {}).items() if value is not None}  # records omit defaults
    call |= {"type": "permitrequest", "cluster": cluster, "agent": agent}
    found = set()
    for request, asked_ms in {(one.request, one.asked_ms) for one in answers if one.agent == agent}:
        with suppress(MalformedError):
            rebuilt = decode(canonical_json({**call, "asked_ms": asked_ms}), PermitRequest)
            # The second, since `call` leaves out or overwrites whatever else the voters were shown.
            if rebuilt.digest == request and encode(rebuilt.evidence) == canonical_json(evidence):
                found.add(request)
    return found


def _signed_answers(permit: Permit, succession: Succession) -> list[tuple[str, PermitAnswer]]:
    """The answers of a permit of any age, each signed with a key that its member has had."""
    for member, proof in permit.answers.items():
        keys = {epoch.key(member) or b"" for epoch in succession.epochs}
        is_signed = any(proof.verifies(succession.genesis.cluster, key) for key in keys)
        require(is_signed and proof.answer.is_about(permit.request), f"{member} has not signed this answer to the call")
    return [(member, proof.answer) for member, proof in permit.answers.items()]
