"""The terminal layout of proposals. --json prints all fields of `api.ProposalInfo` and needs nothing here."""

from __future__ import annotations

import time
from collections import Counter
from fractions import Fraction

from rich.console import RenderableType

from replication.api.messages import Membership, ProposalInfo, TallyInfo, VoteValue
from replication.cli.output import pairs, table
from replication.consensus.rules import approvals_required
from replication.ui.text import status
from replication.ui.text.describe import matter_of
from replication.ui.text.holds import ended_holds, hold_label
from replication.verify import EpochChain

MAX_DETAIL = 100
"""Characters of a receipt's detail that are shown; --json has all."""


def facts(proposal: ProposalInfo, membership: Membership, known: EpochChain | None = None) -> dict[str, object]:
    """The lines of `acp show`, by label. Empty values are not printed."""
    tally = proposal.tally
    is_open = not proposal.decided
    matter = matter_of(proposal, known)
    evidence = status.without_evidence(proposal) if proposal.evidence is None else proposal.evidence
    return {
        "proposal": proposal.id,
        "what": matter.headline,
        "changes": [f"{name}: from {old} to {new}" for name, old, new in matter.differences],
        "ends": ended_holds(proposal),
        "does not end": [hold_label(hold, with_target=True) for hold in proposal.remaining],
        "evidence": "" if matter.differences else evidence,
        "proposed": f"{ago(proposal.created_ms)}, by {status.on_behalf(proposal.proposer_id, proposal.requested_by)}",
        "result": "open" if is_open else f"{proposal.decision.value.replace('_', ' ')}, {ago(proposal.decided_ms)}",
        "closed by": status.on_behalf(proposal.proposer_id, tally.requested_by) if tally and tally.requested_by else "",
        "why": "" if tally is None else status.why(tally),
        "count": "" if tally is None else _count(proposal, tally, membership),
        "outlook": status.outlook(proposal, now_ms(), membership),
        "at the end": status.at_deadline(proposal) if is_open else "",
        "carried out": status.carried_out(proposal, membership),
    }


def whole(
    proposal: ProposalInfo, membership: Membership, known: EpochChain | None = None, followers: str = ""
) -> list[RenderableType]:
    """The full view of a proposal: facts, what `followers` of approvers wait for, votes and receipts."""
    lines = {**facts(proposal, membership, known), "approvers": followers}
    silent = [one.id for one in membership.voters if proposal.vote_of(one.id) is None]
    votes = [
        (f"@{one.approver} (own device)", one.value.value, ago(one.signed_ms), one.reason) for one in proposal.approvals
    ]
    votes += [
        (status.on_behalf(vote.voter_id, vote.requested_by), vote.value.value, ago(vote.voted_ms), vote.reason)
        for vote in proposal.votes
    ]
    votes += [(name, "did not vote" if proposal.decided else "waiting", "", "") for name in silent]
    receipts = [
        (status.said_by(one.executor_id, membership), one.outcome, ago(one.executed_ms), _cut(one.detail))
        for one in proposal.receipts
    ]
    return [
        pairs({name: value for name, value in lines.items() if value}),
        table("Votes", ("voter", "vote", "when", "reason"), votes),
        table("Carried out", ("said by", "outcome", "when", "detail"), receipts),
    ]


def news(done: str, proposal: ProposalInfo, membership: Membership, known: EpochChain | None = None) -> list[str]:
    """The two lines printed after a write: what was `done`, and the proposal's state."""
    decided = f"is decided: {proposal.decision.value.replace('_', ' ')}"
    stands = status.outlook(proposal, now_ms(), membership) or decided
    receipt = status.carried_out(proposal, membership)
    return [
        f"{done}: {matter_of(proposal, known).headline}",
        f"{proposal.id} {stands}.{f' Carried out: {receipt}.' if receipt else ''}",
    ]


def waiting(proposal: ProposalInfo, known: EpochChain | None) -> tuple[object, ...]:
    """A row of `acp inbox`: id, time left, and what is needed."""
    what = [matter_of(proposal, known).headline, f"{_votes(proposal)} {status.needs(proposal.missing)}"]
    return proposal.id, status.duration(status.deadline(proposal)[0] - now_ms()), [line.strip() for line in what]


def listed(proposal: ProposalInfo) -> tuple[object, ...]:
    """A row of `acp proposals`."""
    result = status.result(proposal)
    if proposal.decided:
        return proposal.id, proposal.action, proposal.target, result, "", ago(proposal.decided_ms)
    left = status.rough(status.deadline(proposal)[0] - now_ms())
    return proposal.id, proposal.action, proposal.target, result, _votes(proposal), f"closes in {left}"


def now_ms() -> int:
    """The time of this host."""
    return time.time_ns() // 1_000_000


def ago(time_ms: int) -> str:
    """How long ago something was, such as "4 min ago"; empty for 0."""
    return status.ago(time_ms, now_ms()) if time_ms else ""


def _cut(detail: str) -> str:
    return detail if len(detail) <= MAX_DETAIL else f"{detail[:MAX_DETAIL]}..."


def _votes(proposal: ProposalInfo) -> str:
    """The votes so far, such as "2 approve, 1 reject."; empty if there are none."""
    counts = Counter(vote.value.value for vote in proposal.votes)
    parts = [f"{count} {value}" for value, count in sorted(counts.items())]
    listed = ", ".join(parts + [f"@{one.approver} {one.value}s" for one in proposal.approvals])
    return f"{listed}." if listed else ""


def _count(proposal: ProposalInfo, tally: TallyInfo, membership: Membership) -> str:
    """The tally and the requirements for approval, in one line."""
    critical = ", as the action is critical" if tally.is_critical else ""
    share = tally.threshold_used if Fraction(tally.threshold_used) > Fraction(1, 2) else "most"
    weighed = " by weight" if len({voter.weight for voter in membership.voters}) > 1 else ""
    least = approvals_required(tally.is_critical, tally.total_voters)
    floor = f" (at least {least})" if weighed or tally.is_critical else ""  # otherwise the majority implies it
    return (
        f"{tally.approve_count} approve, {tally.reject_count} reject, {tally.abstain_count} abstain of "
        f"{tally.total_voters}{_set_aside(proposal, tally, membership)}; it takes "
        f"{status.count_of(tally.quorum_required, 'vote')} for or against, "
        f"{share} of them{weighed} for{floor}{critical}"
    )


def _set_aside(proposal: ProposalInfo, tally: TallyInfo, membership: Membership) -> str:
    """A note that the rules counted the proposer as abstaining, if the tally shows that; else empty."""
    faulty = {voter.id for voter in membership.voters if voter.faulty}
    abstaining = sum(vote.value is VoteValue.ABSTAIN or vote.voter_id in faulty for vote in proposal.votes)
    if tally.abstain_count <= abstaining:
        return ""
    return f", as {proposal.proposer_id} proposed it and so counts as abstaining"
