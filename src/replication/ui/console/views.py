"""What the pages say of a proposal."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from replication.api.messages import Decision, FollowsInfo, Membership, PersonInfo, ProposalInfo
from replication.client import ClusterPicture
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
    who = "Any member" if rules.allow_vote_change else f"Only {yet_to_vote(proposal, membership)}"
    said = needs(proposal.missing) or f"{who} can still change that."
    said = f"{said} {behind}".strip()
    return re.sub(rf" {re.escape(voter)}(?=[, ]|\.(?: |$))", r"\g<0> (you)", said) if voter else said


def side(proposal: ProposalInfo, value: str) -> list[str]:
    """Who has voted this way so far, people first."""
    people = [f"@{one.person}" for one in proposal.approvals if one.value == value]
    return people + sorted(one.voter_id for one in proposal.votes if one.value == value)


def is_heard(proposal: ProposalInfo, person: PersonInfo, rules: Rules, follows: Mapping[str, FollowsInfo]) -> bool:
    """Whether a rule or a member's policy counts this person's vote."""
    groups = {rule.group for rule in rules.approval.group_rules(proposal.action)}
    groups |= {one.group for one in follows.values() if one.applies_to(proposal.action)}
    return bool(groups & {*person.groups}) or any(f"@{person.name}" in one.voters for one in proposal.missing)


def rows(
    proposal: ProposalInfo,
    membership: Membership | None,
    picture: ClusterPicture | None,
    follows: Mapping[str, FollowsInfo],
) -> list[VoterRow]:
    """A row for each person and former member that voted, and for each member."""
    members = [] if membership is None else [member.id for member in membership.members]
    voted = {vote.voter_id: vote for vote in proposal.votes}
    found = []
    for word in proposal.approvals:
        said, source = SAID[word.value], "signed on their own device"
        found.append(VoterRow(f"@{word.person}", said, OUTCOMES[said], word.reason, word.signed_ms, source))
    for voter_id in dict.fromkeys((*members, *voted)):
        vote = voted.get(voter_id)
        if vote is not None:
            said, source = SAID[vote.value], vote.asked_by and f"says: for {vote.asked_by}"
            found.append(VoterRow(voter_id, said, OUTCOMES.get(said, "odd"), vote.reason, vote.voted_ms, source))
        elif proposal.decided:
            found.append(VoterRow(voter_id, "did not vote", "faint"))
        else:
            policy = follows.get(voter_id)
            found.append(_silent(voter_id, picture, policy if policy and policy.applies_to(proposal.action) else None))
    return found


def _silent(voter_id: str, picture: ClusterPicture | None, policy: FollowsInfo | None) -> VoterRow:
    if picture is not None:
        if voter_id in picture.why_silent:
            return VoterRow(voter_id, "signs nothing now", "odd", picture.why_silent[voter_id])
        if any(member.id == voter_id and not member.reachable for member in picture.members):
            return VoterRow(voter_id, "node down", "odd")
    return VoterRow(voter_id, f"waits for {policy.group:.20}" if policy else "waiting", "open")


def steps(proposal: ProposalInfo, member: str, handed: Handed | None, membership: Membership | None) -> Iterator[Step]:
    """The progress of a member's or person's vote: signed, ordered, decided, carried out. Empty without one."""
    vote = word_of(proposal, member)
    if vote is None and (handed is None or handed.problem):
        return
    if vote is not None:
        yield Step("signed", "done", f"{member} votes {vote.value}")
        yield Step("ordered", "done", f"entry {vote.entry} of the record")
    elif handed is not None:
        said = f"{member} votes {handed.value}"
        yield Step("signed", "done", said) if handed.is_signed else Step("signed", "waiting", f"by {member}")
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


def why_not(proposal: ProposalInfo, member: str, handed: Handed | None, why_silent: str, *, may_change: bool) -> str:
    """Why this member cannot vote on a proposal now; empty if it can. `why_silent` is why it signs nothing, if so."""
    if proposal.decided:
        return "The vote is over."
    vote = word_of(proposal, member)
    if vote is not None and not may_change:
        return f"{member} has voted, and a vote is final in this cluster."
    if proposal.evidence is None:
        return "Its evidence has not arrived yet."
    if vote is None and handed is not None and not handed.problem:
        return f"The vote of {member} is on its way."
    return f"{member} signs nothing now: {why_silent}." if why_silent else ""
