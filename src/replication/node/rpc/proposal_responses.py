"""Builds the API's descriptions of proposals, votes, holds and audit entries from a node's store.

The store keeps signed records, and a client wants one description. A `ProposalInfo`, for example, combines the signed
proposal, each voter's ballot, the tally and the receipts, which are all separate audit entries. Start reading at
`proposal_info`.

These functions read the database, so a handler calls them inside `Driver.read`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, TypeVar, cast

from msgspec import Raw, json
from msgspec.structs import replace

from agent_consensus.formats.names import lineage
from replication._util.codec import encode
from replication._util.limits import format_proposal_id, parse_proposal_id
from replication.api.messages.agents import HoldInfo, Holds
from replication.api.messages.audit import EntryInfo
from replication.api.messages.common import copy_into
from replication.api.messages.voting import (
    ApprovalInfo,
    ExecutionOutcome,
    PastVote,
    ProposalInfo,
    ReceiptInfo,
    TallyInfo,
    UnmetCondition,
    VoteInfo,
)
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.node.storage.proposal_index import ProposalRow, late_key
from replication.node.storage.store import Store
from replication.node.tool_calls.responses import grant_info, with_verdicts
from replication.policy.approvers import tool_of
from replication.protocol.ledger.state import HoldSummary, OpenProposal, State
from replication.protocol.schema.audit_chain import CommittedBallot, Entry
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.evidence import NO_EVIDENCE, evidence_text
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import CountedApproval, Tally, TallyCause
from replication.protocol.schema.voting_rules import MAX_LIFETIME_MS, ClusterRules

T = TypeVar("T")

_CALL_ENDINGS: Final = (TallyCause.WITHDRAWN, TallyCause.BLOCKED, TallyCause.GRANT_ENDED, TallyCause.LIMIT)
"""The ways in which the review of a tool call can end without a decision.

A list of proposals normally omits their tallies, but it keeps these, so that it can show why the call ended.
"""

FIRST_CALL_POSITION: Final = 10**15
"""The position at which pending tool calls begin in a list of open proposals. Every proposal number is lower."""


def proposal_info(store: Store, row: ProposalRow, *, listed: bool = False) -> ProposalInfo:
    """Describe one proposal, with its votes and its result so far.

    Args:
        store: The node's store.
        row: The proposal's row in the index.
        listed: Whether the description is for a list. It then omits what is large or slow to read: the evidence, and
            the votes of a decided proposal. A governance proposal keeps its evidence, which is all that describes it.
    """
    proposal = store.chain.proposal_of(row.entry)
    if row.tally is None:
        return _describe_open(store, row, store.state.open[proposal.digest], listed=listed)
    return _describe_finished(store, row, proposal, store.chain.entry(row.tally), listed=listed)


def _describe_open(store: Store, row: ProposalRow, still_open: OpenProposal, *, listed: bool) -> ProposalInfo:
    """Describe an open proposal, with its votes and the conditions for approval that they do not meet yet."""
    proposal = still_open.proposal
    _, ending = still_open.deadline
    # A release ends some of the holds on an agent. Before they approve it, voters must see which holds would remain.
    holds = _holds_around(store.state, proposal.target) if proposal.kind is ProposalKind.RELEASE else []
    return replace(
        _describe(store, row, proposal, still_open.proposed_ms, expires=ending == TallyCause.EXPIRED, listed=listed),
        votes=tuple(_vote_info(vote.voter, vote.vote, vote.entry) for vote in still_open.votes.values()),
        approvals=_approvals(store, still_open.approvals),
        missing=tuple(UnmetCondition(gap.condition, gap.count, gap.voters) for gap in still_open.poll.missing()),
        is_stop=_is_standard_stop(proposal, store.state.rules_of(still_open.epoch)),
        ends=tuple(copy_into(HoldInfo, hold) for hold in holds if hold.is_ended_by(proposal)),
        remaining=tuple(copy_into(HoldInfo, hold) for hold in holds if not listed and not hold.is_ended_by(proposal)),
    )


def _describe_finished(
    store: Store, row: ProposalRow, proposal: Proposal, tally_entry: Entry, *, listed: bool
) -> ProposalInfo:
    """Describe a finished proposal, with its tally, the counted and the late votes, and the executors' receipts."""
    tally = _data(tally_entry, Tally)
    info = replace(
        _describe(store, row, proposal, tally.proposed_ms, expires=tally.cause == TallyCause.EXPIRED, listed=listed),
        decided_ms=tally_entry.time_ms,
        tally=_tally_info(tally_entry) if not listed or tally.cause in _CALL_ENDINGS else None,
    )
    if listed:
        return info
    counted_ballots = [store.chain.entry(vote.entry) for vote in tally.votes.values()]
    late_ballots = store.proposals.ballots_of(late_key(info.id), 0, MAX_VOTERS)
    return replace(
        info,
        votes=tuple(_vote_in(ballot, info.digest) for ballot in counted_ballots),
        late_votes=tuple(_vote_in(ballot, info.digest) for ballot in late_ballots),
        approvals=_approvals(store, tally.approvals),
        receipts=tuple(_receipt(store.chain.entry(sequence)) for sequence in row.reports),
    )


def _describe(
    store: Store, row: ProposalRow, proposal: Proposal, opened_ms: int, *, expires: bool, listed: bool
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
    tool, fixed_parts = tool_of(proposal)
    info = copy_into(
        ProposalInfo,
        proposal,
        id=format_proposal_id(row.number),
        entry=row.entry,
        proposer_id=proposal.proposer,
        evidence=None if listed and not proposal.kind.is_change else _evidence(store, row.number, proposal),
        status=ProposalStatus(row.status),
        decision=Decision(row.decision),
        created_ms=opened_ms,
        closes_ms=opened_ms + proposal.window_ms if proposal.window_ms else 0,
        expires_ms=opened_ms + lifetime_ms,
        decided_ms=0,
        tool=tool,
        fixed_parts=fixed_parts,
        grant=None if proposal.grant is None else grant_info(store, row.number, proposal.target, proposal.grant).grant,
    )
    if proposal.call is None or listed:
        return info
    return with_verdicts(info, store, row.number, proposal.call, is_open=row.tally is None)


def _tally_info(audit_entry: Entry) -> TallyInfo:
    tally = _data(audit_entry, Tally)
    closed_by = "" if tally.close is None else tally.close.record.requested_by
    return copy_into(
        TallyInfo, tally, decision=Decision(tally.decision), entry=audit_entry.sequence, requested_by=closed_by
    )


def _is_standard_stop(proposal: Proposal, rules: ClusterRules) -> bool:
    """Return whether a proposal is a stop with no evidence, and with the default voting window and expiry.

    A faulty proposer could choose other values to make the stop fail.
    """
    standard = NO_EVIDENCE, rules.window_ms(proposal.action), rules.expiry_ms(proposal.action)
    return proposal.is_stop and (proposal.evidence, proposal.window_ms, proposal.expiry_ms) == standard


def open_proposals(store: Store, after: int, count: int) -> list[tuple[int, ProposalInfo]]:
    """Return up to `count` open proposals after the position `after`, each with its own position.

    Pending tool calls come after all other proposals. Checkpoints are omitted, so that no inbox shows them.
    """
    checkpoints = {item.number for item in store.state.open.values() if item.proposal.kind is ProposalKind.CHECKPOINT}
    others = store.proposals.open_rows(after, count + len(checkpoints), permits=False)
    rows = [(row.number, row) for row in others if row.number not in checkpoints][:count]
    calls = store.proposals.open_rows(max(after - FIRST_CALL_POSITION, 0), count - len(rows), permits=True)
    rows += [(FIRST_CALL_POSITION + row.number, row) for row in calls]
    return [(position, proposal_info(store, row, listed=True)) for position, row in rows]


def holds_on_agent(state: State, target: str) -> Holds:
    """Return the holds on an agent and on its parents."""
    return Holds(tuple(copy_into(HoldInfo, hold) for hold in _holds_around(state, target)))


def _holds_around(state: State, target: str) -> list[HoldSummary]:
    return [hold for name in lineage(target) for hold in state.holds_on(name)]


def entry_info(store: Store, height: int, audit_entry: Entry) -> EntryInfo:
    """Return an audit entry together with the height of its block."""
    evidence = None
    if isinstance(audit_entry.data, InclusionProof):
        evidence = _evidence(store, parse_proposal_id(audit_entry.proposal_id), audit_entry.data.item)
    return bare_entry_info(height, audit_entry, evidence)


def bare_entry_info(height: int, audit_entry: Entry, evidence: dict[str, Any] | None = None) -> EntryInfo:
    """Return an audit entry without looking up its evidence, which only some nodes may have."""
    return copy_into(EntryInfo, audit_entry, data=as_json(encode(audit_entry.data)), height=height, evidence=evidence)


def past_votes(audit_entry: Entry) -> list[PastVote]:
    """Return the counted votes or the late votes from an audit entry that contains a ballot."""
    cast_votes = _data(audit_entry, CommittedBallot)
    return [
        PastVote(proposal_id, _vote_in(audit_entry, vote.proposal))
        for vote, proposal_id in zip(cast_votes.ballot.votes, cast_votes.proposals, strict=True)
        if proposal_id
    ]


def _vote_in(audit_entry: Entry, digest: str) -> VoteInfo:
    """Return the vote on the proposal with the given digest from an audit entry that contains a ballot."""
    ballot = _data(audit_entry, CommittedBallot).ballot
    vote = next(vote for vote in ballot.votes if vote.proposal == digest)
    return _vote_info(ballot.signer, vote, audit_entry.sequence)


def _vote_info(voter: str, vote: Vote, entry: int) -> VoteInfo:
    value = VoteValue(vote.value)
    return VoteInfo(voter, value, vote.reason, vote.revision, vote.voted_ms, entry, vote.requested_by, vote.late)


def _approvals(store: Store, counted: Mapping[str, CountedApproval]) -> tuple[ApprovalInfo, ...]:
    infos = []
    for approval in sorted(counted.values(), key=lambda approval: approval.entry):
        record = store.chain.approval_of(approval.entry).record
        infos.append(
            copy_into(ApprovalInfo, record, value=VoteValue(approval.value), key=approval.key, entry=approval.entry)
        )
    return tuple(infos)


def _receipt(audit_entry: Entry) -> ReceiptInfo:
    signed = _data(audit_entry, Signed)
    record = signed.record
    if not isinstance(record, Receipt):
        raise TypeError("The audit entry does not contain a receipt")
    outcome = ExecutionOutcome(record.outcome)
    return ReceiptInfo(signed.signer, outcome, record.detail, record.executed_ms, audit_entry.sequence)


def _evidence(store: Store, number: int, record: Proposal) -> dict[str, Any] | None:
    text = evidence_text(record.evidence, store.disclosures.get(number))
    if text is None:
        return None
    # `ProposalInfo.kind` reads a change.
    return json.decode(text, type=dict[str, Any]) if record.kind.is_change else as_json(text)


def as_json(raw: bytes) -> dict[str, Any]:
    """Wrap encoded JSON so that a response can include it without parsing it.

    The JSON must be canonical. The protobuf message carries it as text.
    """
    return cast("dict[str, Any]", Raw(raw))


def _data(audit_entry: Entry | None, kind: type[T]) -> T:
    """Return the data of an audit entry, or raise `TypeError` if the data is not of type `kind`."""
    if audit_entry is None or not isinstance(audit_entry.data, kind):
        raise TypeError(f"The audit entry does not contain a {kind.__name__}")
    return audit_entry.data
