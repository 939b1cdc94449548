"""What the pages say of a proposal."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from replication.api import Decision, Membership, ProposalInfo
from replication.client import ClusterPicture
from replication.client.standing import carried_out, is_carried_out, needs, why
from replication.console.board import Handed
from replication.identity.rules import Rules
from replication.report.html import OUTCOMES, SAID


@dataclass(frozen=True, slots=True)
class VoterRow:
    """One voter's vote, or why there is none."""

    voter: str
    word: str
    style: str
    reason: str = ""
    at_ms: int = 0


@dataclass(frozen=True, slots=True)
class Step:
    """A fact on the way from a vote to its effect: `state` is done, waiting or failed."""

    what: str
    state: str
    detail: str = ""


def is_grave(proposal: ProposalInfo, rules: Rules) -> bool:
    """Whether an approval needs an extra confirmation, as it does for critical actions."""
    return rules.voting.is_critical(proposal.action, proposal.target)


def rows(proposal: ProposalInfo, membership: Membership | None, picture: ClusterPicture | None) -> list[VoterRow]:
    """A row for each member, and for each former member that voted."""
    members = [] if membership is None else [member.id for member in membership.members]
    voted = {vote.voter_id: vote for vote in proposal.votes}
    found = []
    for voter in dict.fromkeys((*members, *voted)):
        vote = voted.get(voter)
        if vote is not None:
            said = SAID[vote.value]
            found.append(VoterRow(voter, said, OUTCOMES.get(said, "odd"), vote.reason, vote.voted_ms))
        elif proposal.decided:
            found.append(VoterRow(voter, "did not vote", "faint"))
        else:
            found.append(_silent(voter, picture))
    return found


def _silent(voter: str, picture: ClusterPicture | None) -> VoterRow:
    if picture is not None:
        if voter in picture.why_silent:
            return VoterRow(voter, "signs nothing now", "odd", picture.why_silent[voter])
        if any(member.id == voter and not member.reachable for member in picture.members):
            return VoterRow(voter, "node down", "odd")
    return VoterRow(voter, "waiting", "open")


def steps(proposal: ProposalInfo, member: str, handed: Handed | None, membership: Membership | None) -> Iterator[Step]:
    """The progress of this member's vote: signed, ordered, decided, carried out. Empty if it has not voted."""
    vote = proposal.vote_of(member)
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
        is_late = not is_carried_out(proposal)
        so_far = ("failed" if proposal.receipts else "waiting") if is_late else "done"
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
    vote = proposal.vote_of(member)
    if vote is not None and not may_change:
        return f"{member} has voted, and a vote is final in this cluster."
    if vote is None and handed is not None and not handed.problem:
        return f"The vote of {member} is on its way."
    return f"{member} signs nothing now: {why_silent}." if why_silent else ""
