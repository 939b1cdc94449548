"""Builds the API's descriptions of proposals, votes, holds and audit entries from a node's store.

The store keeps signed records, and a client wants one description. A `ProposalInfo`, for example, combines the signed
proposal, each voter's ballot, the tally and the receipts, which are all separate audit entries. Start reading at
`proposal_info`.

These functions read the database, so a handler calls them inside `Driver.read`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, cast

from msgspec import Raw, json
from msgspec.structs import replace

from agent_consensus.formats.names import lineage
from replication._util.codec import encode
from replication._util.limits import INCIDENTS_VERSION, format_proposal_id, parse_proposal_id
from replication.api.descriptions import approval_info, data_of, describe, receipt_info, vote_in, vote_info, with_tally
from replication.api.heights import HEIGHTS_VERSION
from replication.api.messages.agents import HoldInfo, Holds
from replication.api.messages.audit import EntryInfo
from replication.api.messages.common import copy_into
from replication.api.messages.voting import (
    FIRST_CALL_POSITION,
    ApprovalInfo,
    PastVote,
    ProposalInfo,
    UnmetCondition,
)
from replication.consensus.model import ProposalStatus
from replication.node.storage.proposal_index import ProposalRow, late_key
from replication.node.storage.store import Store
from replication.node.tool_calls.responses import grant_offers
from replication.protocol.ledger.devices import counted_devices
from replication.protocol.ledger.incidents import is_standing
from replication.protocol.ledger.state import HoldSummary, OpenProposal, State
from replication.protocol.schema.audit_chain import CommittedBallot, Entry
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.evidence import NO_EVIDENCE, Disclosure, evidence_text
from replication.protocol.schema.incidents import key_hash
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.status_list import PendingAction
from replication.protocol.schema.tally import CountedApproval, Tally, TallyCause
from replication.protocol.schema.voting_rules import ClusterRules

_CALL_ENDINGS: Final = (TallyCause.WITHDRAWN, TallyCause.BLOCKED, TallyCause.GRANT_ENDED, TallyCause.LIMIT)
"""The ways in which the review of a tool call can end without a decision.

A list of proposals normally omits their tallies, but it keeps these and those of superseded reports, to show the cause.
"""


def proposal_info(store: Store, row: ProposalRow, *, listed: bool = False) -> ProposalInfo:
    """Describe one proposal, with its votes and its result so far.

    Args:
        store: The node's store.
        row: The proposal's row in the index.
        listed: Whether the description is for a list. It then omits what is large or slow to read: the evidence, and
            the votes of a decided proposal. A governance proposal keeps its evidence, which is all that describes it.
    """
    proposal = store.chain.proposal_of(row.entry)
    state = store.state
    if row.tally is None:
        info = _describe_open(store, row, state.open[proposal.digest], listed=listed)
    else:
        info = _describe_finished(store, row, proposal, store.chain.entry(row.tally), listed=listed)
    # The request ID decides, because it is all that tells a client that the proposal is a report.
    is_report = key_hash(proposal.request_id) and state.epoch.rules.protocol_version >= INCIDENTS_VERSION
    if is_report and (info.approved or not info.decided) and not is_standing(state, proposal, row.number):
        return replace(info, is_released=True)
    return info


def _describe_open(store: Store, row: ProposalRow, still_open: OpenProposal, *, listed: bool) -> ProposalInfo:
    """Describe an open proposal, with its votes and the conditions for approval that they do not meet yet."""
    proposal = still_open.proposal
    _, ending = still_open.deadline
    # A release ends some of the holds on an agent. Before they approve it, voters must see which holds would remain.
    holds = _holds_around(store.state, proposal.target) if proposal.kind is ProposalKind.RELEASE else []
    info = _describe(store, row, proposal, still_open.proposed_ms, expires=ending == TallyCause.EXPIRED, listed=listed)
    rules = store.state.rules_of(still_open.epoch)
    devices = counted_devices(store.state.approvers.values(), rules) if still_open.poll.terms.groups else {}
    return replace(
        info,
        votes=tuple(vote_info(vote.voter, vote.vote, vote.entry) for vote in still_open.votes.values()),
        grant_offers=() if proposal.call is None else grant_offers(store, info.target, proposal.call, info.verdicts),
        approvals=_approvals(store, still_open.approvals),
        missing=tuple(copy_into(UnmetCondition, gap) for gap in still_open.poll.missing(devices)),
        excluded_approver=store.state.epoch.rules.excluded_approver(proposal.action, proposal.requested_by),
        is_stop=_is_standard_stop(proposal, rules),
        ends=tuple(copy_into(HoldInfo, hold) for hold in holds if hold.is_ended_by(proposal)),
        remaining=tuple(copy_into(HoldInfo, hold) for hold in holds if not listed and not hold.is_ended_by(proposal)),
    )


def _describe_finished(
    store: Store, row: ProposalRow, proposal: Proposal, tally_entry: Entry, *, listed: bool
) -> ProposalInfo:
    """Describe a finished proposal, with its tally, the counted and the late votes, and the executors' receipts."""
    tally = data_of(tally_entry, Tally)
    info = with_tally(
        _describe(store, row, proposal, tally.proposed_ms, expires=tally.cause == TallyCause.EXPIRED, listed=listed),
        tally_entry,
        is_executed=row.status == ProposalStatus.EXECUTED,
    )
    needs_executor = proposal.kind in (ProposalKind.TERMINATION, ProposalKind.TASK)
    awaits_executor = needs_executor and info.approved and row.status != "executed"
    # Clients compare the voters' responses, so the field waits until no node of release 0.5 is left.
    if awaits_executor and store.state.epoch.rules.protocol_version >= HEIGHTS_VERSION:
        info = replace(info, is_superseded=store.state.status_list.get(PendingAction, info.id) is None)
    if proposal.grant is not None and info.approved and store.state.epoch.rules.protocol_version >= HEIGHTS_VERSION:
        info = replace(info, is_ended=row.number not in store.state.grants.by_number)
    if listed:
        is_answered = proposal.report is not None and tally.cause == TallyCause.SUPERSEDED
        return info if is_answered or tally.cause in _CALL_ENDINGS else replace(info, tally=None)
    counted_ballots = [store.chain.entry(vote.entry) for vote in tally.votes.values()]
    late_ballots = store.proposals.ballots_of(late_key(info.id), 0, MAX_VOTERS)
    return replace(
        info,
        votes=tuple(vote_in(ballot, info.digest) for ballot in counted_ballots),
        late_votes=tuple(vote_in(ballot, info.digest) for ballot in late_ballots),
        approvals=_approvals(store, tally.approvals),
        receipts=tuple(map(receipt_info, store.proposals.receipts(row))),
    )


def _describe(
    store: Store, row: ProposalRow, proposal: Proposal, opened_ms: int, *, expires: bool, listed: bool
) -> ProposalInfo:
    has_evidence = not listed or proposal.kind.is_change
    disclosure = store.disclosures.get(row.number) if has_evidence or proposal.grant else None
    evidence = _evidence(proposal, disclosure) if has_evidence else None
    name = format_proposal_id(row.number)
    return describe(
        proposal,
        name,
        row.entry,
        opened_ms,
        expires=expires,
        evidence=evidence,
        disclosure=disclosure,
        with_verdicts=not listed,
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
    """Return the holds on an agent and on its parents, including those that name them in another spelling."""
    return Holds(tuple(copy_into(HoldInfo, hold) for hold in _holds_around(state, target)))


def _holds_around(state: State, target: str) -> list[HoldSummary]:
    return [hold for name in lineage(target) for hold in (*state.holds_on(name), *state.holds_on_spellings(name))]


def entry_info(store: Store, height: int, audit_entry: Entry) -> EntryInfo:
    """Return an audit entry together with the height of its block."""
    evidence = None
    if isinstance(audit_entry.data, InclusionProof):
        evidence = _evidence(audit_entry.data.item, store.disclosures.get(parse_proposal_id(audit_entry.proposal_id)))
    return bare_entry_info(height, audit_entry, evidence)


def bare_entry_info(height: int, audit_entry: Entry, evidence: dict[str, Any] | None = None) -> EntryInfo:
    """Return an audit entry without looking up its evidence, which only some nodes may have."""
    return copy_into(EntryInfo, audit_entry, data=as_json(encode(audit_entry.data)), height=height, evidence=evidence)


def past_votes(audit_entry: Entry) -> list[PastVote]:
    """Return the counted votes or the late votes from an audit entry that contains a ballot."""
    cast_votes = data_of(audit_entry, CommittedBallot)
    return [
        PastVote(proposal_id, vote_in(audit_entry, vote.proposal))
        for vote, proposal_id in zip(cast_votes.ballot.votes, cast_votes.proposals, strict=True)
        if proposal_id
    ]


def _approvals(store: Store, counted: Mapping[str, CountedApproval]) -> tuple[ApprovalInfo, ...]:
    ordered = sorted(counted.values(), key=lambda approval: approval.entry)
    return tuple(approval_info(store.chain.approval_of(approval.entry).record, approval) for approval in ordered)


def _evidence(record: Proposal, disclosure: Disclosure | None) -> dict[str, Any] | None:
    text = evidence_text(record.evidence, disclosure)
    if text is None:
        return None
    # `ProposalInfo.kind` reads a change.
    return json.decode(text, type=dict[str, Any]) if record.kind.is_change else as_json(text)


def as_json(raw: bytes) -> dict[str, Any]:
    """Wrap encoded JSON so that a response can include it without parsing it.

    The JSON must be canonical. The protobuf message carries it as text.
    """
    return cast("dict[str, Any]", Raw(raw))
