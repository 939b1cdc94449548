"""What the pages say of a proposal."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from replication.api.messages import ApproverInfo, Decision, FollowsInfo, Membership, ProposalInfo
from replication.client import ClusterOverview
from replication.schema.voting_rules import Rules
from replication.ui.console.cache import Handed
from replication.ui.html import OUTCOMES, SAID
from replication.ui.text.status import carried_out, is_overtaken, needs, why, word_of, yet_to_vote


@dataclass(frozen=True, slots=True)
class VoterRow:
    """One voter's vote, or why there is none."""

    voter: str
    word: str
    style: str
    reason: str = ""
    at_ms: int = 0
    source: str = ""
    """Who vouches for the name."""


@dataclass(frozen=True, slots=True)
class Step:
    """A fact on the way from a vote to its effect: `state` is done, waiting or failed."""

    what: str
    state: str
    detail: str = ""


def is_grave(proposal: ProposalInfo, rules: Rules) -> bool:
    """Whether the button that approves is a warning, as it is for critical actions."""
    return rules.voting.is_critical(proposal.action, proposal.target)


def fate(proposal: ProposalInfo) -> str:
    """What becomes of an open proposal at its deadline if nobody votes any more."""
    return "ends without an approval" if proposal.missing or proposal.ends_ms == proposal.expires_ms else "is approved"


def deciders(proposal: ProposalInfo, voter: str, membership: Membership | None, rules: Rules, behind: str = "") -> str:
    """Whose votes can still change its `fate`, and who is `behind` those, with `voter` marked as the reader."""
    who = "Any voter" if rules.allow_vote_change else f"Only {yet_to_vote(proposal, membership)}"
    said = needs(proposal.missing) or f"{who} can still change that."
    said = f"{said} {behind}".strip()
    return re.sub(rf" {re.escape(voter)}(?=[, ]|\.(?: |$))", r"\g<0> (you)", said) if voter else said


def side(proposal: ProposalInfo, value: str) -> list[str]:
    """Who has voted this way so far, approvers first."""
    approvers = [f"@{one.approver}" for one in proposal.approvals if one.value == value]
    return approvers + sorted(one.voter_id for one in proposal.votes if one.value == value)


def is_heard(proposal: ProposalInfo, approver: ApproverInfo, rules: Rules, follows: Mapping[str, FollowsInfo]) -> bool:
    """Whether a rule or a voter's policy counts this approver's vote."""
    groups = {rule.group for rule in rules.approval.group_rules(proposal.action)}
    groups |= {one.group for one in follows.values() if one.applies_to(proposal.action)}
    return bool(groups & {*approver.groups}) or any(f"@{approver.name}" in one.voters for one in proposal.missing)


def rows(
    proposal: ProposalInfo,
    membership: Membership | None,
    picture: ClusterOverview | None,
    follows: Mapping[str, FollowsInfo],
) -> list[VoterRow]:
    """A row for each approver and former voter that voted, and for each voter."""
    voters = [] if membership is None else [voter.id for voter in membership.voters]
    voted = {vote.voter_id: vote for vote in proposal.votes}
    found = []
    for word in proposal.approvals:
        said = SAID[word.value]
        source = "signed on their own device"
        found.append(VoterRow(f"@{word.approver}", said, OUTCOMES[said], word.reason, word.signed_ms, source))
    for voter_id in dict.fromkeys((*voters, *voted)):
        vote = voted.get(voter_id)
        if vote is not None:
            said = SAID[vote.value]
            source = vote.requested_by and f"says: for {vote.requested_by}"
            found.append(VoterRow(voter_id, said, OUTCOMES.get(said, "odd"), vote.reason, vote.voted_ms, source))
        elif proposal.decided:
            found.append(VoterRow(voter_id, "did not vote", "faint"))
        else:
            policy = follows.get(voter_id)
            found.append(_silent(voter_id, picture, policy if policy and policy.applies_to(proposal.action) else None))
    return found


def _silent(voter_id: str, picture: ClusterOverview | None, policy: FollowsInfo | None) -> VoterRow:
    if picture is not None:
        if voter_id in picture.signing_disabled_reason:
            return VoterRow(voter_id, "signs nothing now", "odd", picture.signing_disabled_reason[voter_id])
        if any(voter.id == voter_id and not voter.reachable for voter in picture.voters):
            return VoterRow(voter_id, "node down", "odd")
    return VoterRow(voter_id, f"waits for {policy.group:.20}" if policy else "waiting", "open")


def steps(proposal: ProposalInfo, voter: str, handed: Handed | None, membership: Membership | None) -> Iterator[Step]:
    """The progress of a voter's or approver's vote: signed, ordered, decided, carried out. Empty without one."""
    vote = word_of(proposal, voter)
    if vote is None and (handed is None or handed.problem):
        return
    if vote is not None:
        yield Step("signed", "done", f"{voter} votes {vote.value}")
        yield Step("ordered", "done", f"entry {vote.entry} of the record")
    elif handed is not None:
        said = f"{voter} votes {handed.value}"
        yield Step("signed", "done", said) if handed.is_signed else Step("signed", "waiting", f"by {voter}")
        yield Step("ordered", "waiting", "as soon as the cluster can decide")
    if proposal.tally is None:
        yield Step("decided", "waiting", needs(proposal.missing))
    else:
        yield Step("decided", "done", " ".join((state(proposal).replace("_", " "), why(proposal.tally))).strip())
    if proposal.approved or not proposal.decided:
        has_failed = proposal.receipts or is_overtaken(proposal)
        so_far = "done" if proposal.status == "executed" else "failed" if has_failed else "waiting"
        yield Step("carried out", so_far, carried_out(proposal, membership))


def state(proposal: ProposalInfo) -> str:
    """What a proposal came to, as `report.html.outcome` shows it."""
    if proposal.decision is Decision.PENDING:
        return "open"
    return "expired" if proposal.status == "expired" else proposal.decision.value


def why_not(
    proposal: ProposalInfo, voter: str, handed: Handed | None, signing_disabled_reason: str, *, may_change: bool
) -> str:
    """Why this voter cannot vote on a proposal now; empty if it can. `signing_disabled_reason` is why it signs nothing, if so."""
    if proposal.decided:
        return "The vote is over."
    vote = word_of(proposal, voter)
    if vote is not None and not may_change:
        return f"{voter} has voted, and a vote is final in this cluster."
    if proposal.evidence is None:
        return "Its evidence has not arrived yet."
    if vote is None and handed is not None and not handed.problem:
        return f"The vote of {voter} is on its way."
    return f"{voter} signs nothing now: {signing_disabled_reason}." if signing_disabled_reason else ""
