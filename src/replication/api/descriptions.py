"""Describes a proposal for the API, from its signed records.

A node takes the records from its store, and a client from a `ProposalProof`. Both therefore get the same description.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from replication._util.codec import TaggedStruct
from replication.api.messages.agents import MAX_REASON_LENGTH, TypedReason
from replication.api.messages.common import T, copy_into
from replication.api.messages.tool_calls.reviews import VerdictInfo
from replication.api.messages.voting import (
    ApprovalInfo,
    ExecutionOutcome,
    ProposalInfo,
    ReceiptInfo,
    TallyInfo,
    VoteInfo,
)
from replication.consensus.approval import APPROVER
from replication.consensus.model import VOTE_VALUES, Decision, ProposalStatus, VoteValue
from replication.protocol.schema.approvers import Approval
from replication.protocol.schema.audit_chain import CommittedBallot, Entry
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.evidence import Disclosure, evidence_text
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import CountedApproval, Tally, TallyCause
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.voting_rules import MAX_LIFETIME_MS
from replication.protocol.verify.certificate import DecisionCertificate
from replication.protocol.verify.epochs import EpochProof


class ProposalProof(TaggedStruct, frozen=True, tag="proposalproof"):
    """The proof of what a node says about a decided proposal.

    Attributes:
        certificate: The decision certificate, without the epochs, which a client follows anyway.
        entries: The audit entries that the certificate lacks: the proposal's own, its late votes, its receipts, and the
            change that it made.
        excerpts: For a tool call, the disclosure with the voters' explanations, which a certificate withholds.
    """

    certificate: DecisionCertificate
    entries: tuple[EpochProof, ...] = ()
    excerpts: Disclosure | None = None


def describe(
    proposal: Proposal,
    proposal_id: str,
    entry: int,
    opened_ms: int,
    *,
    expires: bool,
    evidence: dict[str, Any] | None,
    disclosure: Disclosure | None,
    with_verdicts: bool = True,
) -> ProposalInfo:
    """Describe what does not change while a proposal is voted on: what it asks for, and its two deadlines.

    When the voting window *closes*, the votes so far are counted. When a proposal *expires*, it ends without a count.
    `expires` is true if the latter ends this proposal, or will end it unless the votes decide it first.
    """
    lifetime_ms = min(proposal.expiry_ms or MAX_LIFETIME_MS, MAX_LIFETIME_MS)
    # A proposer may choose a shorter window than the voting rules set, but could use that to exclude slow voters. The
    # proposal therefore expires at the end of such a window, and its votes are not counted.
    if expires and proposal.window_ms:
        lifetime_ms = min(lifetime_ms, proposal.window_ms)
    # Two kinds of proposal name a tool: a call in review, and a grant, which declares one argument value trustworthy.
    subject = proposal.call or proposal.grant
    return copy_into(
        ProposalInfo,
        proposal,
        id=proposal_id,
        entry=entry,
        proposer_id=proposal.proposer,
        evidence=evidence,
        status=ProposalStatus.OPEN,
        decision=Decision.PENDING,
        created_ms=opened_ms,
        closes_ms=opened_ms + proposal.window_ms if proposal.window_ms else 0,
        expires_ms=opened_ms + lifetime_ms,
        decided_ms=0,
        tool="" if subject is None else subject.tool,
        fixed_parts=0 if subject is None else subject.fixed_parts,
        grant=proposal.grant
        and Grant.of(proposal.target, proposal.grant, evidence_text(proposal.evidence, disclosure)),
        verdicts=_verdicts(proposal, disclosure) if with_verdicts else (),
    )


def _verdicts(proposal: Proposal, disclosure: Disclosure | None) -> tuple[VerdictInfo, ...]:
    if proposal.call is None:
        return ()
    explanations = {excerpt.digest: excerpt.explanation for excerpt in (disclosure.excerpts if disclosure else ())}
    return tuple(
        VerdictInfo(
            voter,
            "review" if verdict.value == "review" else "allow",
            verdict.reason,
            explanations.get(verdict.excerpt),
            bool(verdict.excerpt) and verdict.excerpt not in explanations,
        )
        for voter, verdict in sorted(proposal.call.verdicts.items())
    )


def with_tally(info: ProposalInfo, entry: Entry, *, is_executed: bool) -> ProposalInfo:
    """Add the decision in an audit entry to the description of a proposal."""
    tally = data_of(entry, Tally)
    decision = Decision(tally.decision)
    ended = ProposalStatus.EXPIRED if tally.cause == TallyCause.EXPIRED else ProposalStatus.DECIDED
    closed_by = "" if tally.close is None else tally.close.record.requested_by
    return replace(
        info,
        status=ProposalStatus.EXECUTED if is_executed else ended,
        decision=decision,
        decided_ms=entry.time_ms,
        tally=copy_into(TallyInfo, tally, decision=decision, entry=entry.sequence, requested_by=closed_by),
    )


def vote_info(voter: str, vote: Vote, entry: int) -> VoteInfo:
    """Describe a vote that is in the audit entry with the sequence number `entry`."""
    value = VOTE_VALUES[vote.value]
    return VoteInfo(voter, value, vote.reason, vote.revision, vote.voted_ms, entry, vote.requested_by, vote.late)


def vote_in(entry: Entry, digest: str) -> VoteInfo:
    """Describe the vote on the proposal with the given digest, from an audit entry that contains a ballot."""
    ballot = data_of(entry, CommittedBallot).ballot
    return vote_info(ballot.signer, ballot.votes[ballot.positions[digest]], entry.sequence)


def approval_info(record: Approval, counted: CountedApproval) -> ApprovalInfo:
    """Describe an approver's vote."""
    value = VoteValue(counted.value)
    return ApprovalInfo(
        record.approver, value, record.reason, record.signed_ms, counted.key, counted.entry, counted.trust_domains
    )


def receipt_info(entry: Entry) -> ReceiptInfo:
    """Describe the receipt in an audit entry."""
    signed = data_of(entry, Signed)
    record = signed.record
    if not isinstance(record, Receipt):
        raise TypeError("The audit entry does not contain a receipt")
    return ReceiptInfo(
        signed.signer, ExecutionOutcome(record.outcome), record.detail, record.executed_ms, entry.sequence
    )


def data_of(entry: Entry, kind: type[T]) -> T:
    """Return the data of an audit entry, or raise `TypeError` if the data is not of type `kind`."""
    if not isinstance(entry.data, kind):
        raise TypeError(f"The audit entry does not contain a {kind.__name__}")
    return entry.data


def typed_reasons(proposal: ProposalInfo) -> tuple[TypedReason, ...]:
    """Return the reasons of the people who approved a proposal. A vote that no client requested is a policy's."""
    signed = [(APPROVER + item.approver, "", item.value, item.reason) for item in proposal.approvals]
    cast = [(item.voter_id, item.requested_by, item.value, item.reason) for item in proposal.votes if item.requested_by]
    return tuple(
        TypedReason(author, requested_by, reason[:MAX_REASON_LENGTH])
        for author, requested_by, value, reason in (*signed, *cast)
        if value is VoteValue.APPROVE and reason
    )
