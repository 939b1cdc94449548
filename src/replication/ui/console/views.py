"""Prepares what the console's templates show about a proposal: its heading, the table of votes and a vote's progress.

The templates call these functions as `views.NAME`, so that they need little logic of their own. Wording that the CLI
shares is in `replication.ui.text`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from replication._util.grouping import group_by_key
from replication.api.client import ClusterOverview
from replication.api.messages.cluster import ApproverPolicy, FollowedGroup, Membership
from replication.api.messages.voting import ProposalInfo
from replication.consensus.approval import PERMIT
from replication.policy.approvers import groups_for
from replication.policy.needs import Deciders
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.protocol.schema.voting_rules import ClusterRules, ruled_as
from replication.ui.activity.outcomes import LoggedCall
from replication.ui.console.cache import SubmittedVote
from replication.ui.html import Markup, join
from replication.ui.text.calls import call_parts, render_call
from replication.ui.text.describe import Description
from replication.ui.text.labels import label, tone, word_for
from replication.ui.text.status import (
    ending_reason,
    execution_status,
    find_vote,
    is_superseded,
    missing_vote,
    state,
)
from replication.ui.text.votes import describe_followed, describe_needs

MAX_HEADING: Final = 160
"""The length above which a heading omits the arguments of a call. Such a heading takes six lines on a phone."""

MAX_CONTEXT: Final = 300
"""The length above which the context of a call is too long for a vote without a confirmation."""

UNVERIFIED_PROPOSAL: Final = "Too few voters confirm what this proposal says, so you cannot vote on it now."


@dataclass(frozen=True, slots=True)
class VoterRow:
    """A row of the vote table: a voter's vote, or the reason why the voter has not voted."""

    voter: str
    label: str
    style: str
    reason: str = ""
    at_ms: int = 0
    source: str = ""
    """A note on how the vote was authenticated, or on whose behalf it was cast."""
    verdict: str = ""
    is_late: bool = False


@dataclass(frozen=True, slots=True)
class Step:
    """One stage in the progress display of a vote: signed, committed, decided or executed.

    `state` is "done", "waiting" or "failed".
    """

    name: str
    state: str
    detail: str = ""


class SharedReason(NamedTuple):
    """A reason that one or more voters gave for the same verdict. `text` is untrusted."""

    voters: list[str]
    text: str


def main_reason(call: LoggedCall) -> SharedReason | None:
    """Return the most common reason for the objections to a call, or who confirmed it, or else None."""
    if call.confirmation and not call.proposal_id:
        return SharedReason(
            [item.voter for item in call.verdicts if item.reason == call.confirmation], call.confirmation
        )
    voters = group_by_key(
        (verdict.reason, verdict.voter) for verdict in call.verdicts if verdict.value is not VerdictValue.ALLOW
    )
    reasons = (SharedReason(names, text) for text, names in voters.items())
    return max(reasons, key=lambda reason: len(reason.voters), default=None)


def heading(description: Description) -> str:
    """Return the heading of a proposal, which for a tool call is the call itself. It omits long arguments."""
    call = description.call
    if call is None:
        return description.headline
    return render_call(call.tool, call.arguments if shows_whole_call(description) else None)


def row_heading(description: Description) -> str:
    """Return a heading for a list. It shortens the long arguments of a call instead of omitting them."""
    call = description.call
    return description.headline if call is None else render_call(call.tool, call.arguments, MAX_HEADING)


def heading_markup(description: Description) -> Markup:
    """Return the heading as HTML, in which a tool call wraps between its arguments where possible."""
    call = description.call
    if call is None or call.arguments is None or not shows_whole_call(description):
        return join([heading(description)])
    argument = Markup('<span class="argument">{}</span>')
    return join((argument.format(join([part])) for part in call_parts(call.tool, call.arguments)), " ")


def shows_whole_call(description: Description) -> bool:
    """Return whether the heading of a proposal is a tool call with all of its arguments."""
    call = description.call
    if call is None or call.arguments is None:
        return False
    return len(render_call(call.tool, call.arguments)) <= MAX_HEADING


def is_short_call(description: Description) -> bool:
    """Return whether a user can read a whole tool call at a glance, including its context and its request.

    Both can change the meaning of the arguments, as a working directory or the target of a link does.
    """
    call = description.call
    if call is None or not shows_whole_call(description):
        return False
    return sum(len(call.fields.get(name, "")) for name in ("context", "request")) <= MAX_CONTEXT


def is_critical(proposal: ProposalInfo, rules: ClusterRules) -> bool:
    """Return whether a proposal's action is critical, in which case its page shows a warning."""
    return rules.voting.is_critical(proposal.action, proposal.target)


def describe_deciders(proposal: ProposalInfo, voter: str, deciders: Deciders) -> str:
    """Say whose approvals decide an open proposal, marking `voter` as "(you)"."""
    text = f"{describe_needs(proposal, deciders)} {describe_followed(proposal, deciders)}".strip()
    return re.sub(rf"(?<=[ (]){re.escape(voter)}(?=[,: )]|\.(?: |$))", r"\g<0> (you)", text) if voter else text


def describe_reports(reports: Sequence[ProposalInfo]) -> str:
    """Return the number of an incident's reports, and the clients or voters that have sent them."""
    sources = dict.fromkeys(item.requested_by or item.proposer_id for item in reports)
    return f"{len(reports)} reports from {', '.join(sources)}"


def voters_with(proposal: ProposalInfo, value: str) -> list[str]:
    """Return the approvers and voters who have cast a given vote so far, approvers first."""
    approvers = [f"@{vote.approver}" for vote in proposal.approvals if vote.value == value]
    return approvers + sorted(vote.voter_id for vote in proposal.votes if vote.value == value)


def rows(
    proposal: ProposalInfo,
    membership: Membership | None,
    overview: ClusterOverview | None,
    approver_policies: Mapping[str, ApproverPolicy],
    failures: Mapping[str, str],
    now_ms: int,
) -> list[VoterRow]:
    """Build the vote table: a row for each current voter, and for each approver or former voter who voted.

    `failures` says, by voter, why its policy has failed on the proposal.
    """
    voters = [] if membership is None else [voter.id for voter in membership.voters]
    voted = {vote.voter_id: vote for vote in (*proposal.votes, *proposal.late_votes)}
    voter_rows = []
    for approval in proposal.approvals:
        value = word_for(proposal.action, approval.value)
        source = "signed on their own device"
        voter_rows.append(
            VoterRow(f"@{approval.approver}", label(value), tone(value), approval.reason, approval.signed_ms, source)
        )
    for voter_id in dict.fromkeys((*voters, *voted)):
        vote = voted.get(voter_id)
        if vote is not None:
            value = word_for(proposal.action, vote.value)
            source = vote.requested_by and f"on behalf of {vote.requested_by}"
            voter_rows.append(
                VoterRow(voter_id, label(value), tone(value), vote.reason, vote.voted_ms, source, is_late=vote.late)
            )
        elif voter_id in failures:
            voter_rows.append(VoterRow(voter_id, "Failed", "odd", f"No vote, because {failures[voter_id]}"))
        elif proposal.decided:
            voter_rows.append(VoterRow(voter_id, missing_vote(proposal, now_ms), "faint"))
        else:
            policy = approver_policies.get(voter_id)
            voter_rows.append(_pending_row(voter_id, overview, groups_for(policy, proposal) if policy else []))
    return voter_rows


def merge_rows(proposal: ProposalInfo, voter_rows: Sequence[VoterRow], own: str) -> list[VoterRow]:
    """Add the verdicts to the vote table, and merge the rows that say the same. `own` is marked as "(you)"."""
    verdicts = {verdict.voter_id: verdict for verdict in proposal.verdicts}
    groups: dict[VoterRow, list[VoterRow]] = {}
    for row in voter_rows:
        shared = replace(row, voter="", at_ms=0)
        if verdict := verdicts.get(row.voter):
            reason = row.reason or ("" if verdict.value == "review" else verdict.reason)
            shared = replace(shared, verdict=verdict.value, reason=reason)
        groups.setdefault(shared, []).append(row)
    return [
        replace(
            shared,
            voter=", ".join(f"{row.voter} (you)" if row.voter == own else row.voter for row in group),
            at_ms=max(row.at_ms for row in group),
        )
        for shared, group in groups.items()
    ]


def _pending_row(voter_id: str, overview: ClusterOverview | None, groups: list[FollowedGroup]) -> VoterRow:
    if overview is not None:
        if voter_id in overview.signing_disabled_reason:
            return VoterRow(voter_id, "Not signing", "odd", overview.signing_disabled_reason[voter_id])
        if any(voter.id == voter_id and not voter.reachable for voter in overview.voters):
            return VoterRow(voter_id, "Node down", "odd")
    awaited = f"{groups[0].group:.20}" if len(groups) == 1 else "approvers"
    return VoterRow(voter_id, f"Waiting for {awaited}" if groups else label("pending"), "open")


def steps(
    proposal: ProposalInfo, voter: str, submitted_vote: SubmittedVote | None, deciders: Deciders
) -> Iterator[Step]:
    """Yield the progress of a user's vote: signed, committed, decided and executed. Yield nothing without a vote."""
    vote = find_vote(proposal, voter)
    if vote is None and (submitted_vote is None or submitted_vote.problem):
        return
    if vote is not None:
        yield Step("signed", "done", f"{voter} votes {word_for(proposal.action, vote.value)}")
        late = ", recorded, but not counted" if vote in proposal.late_votes else ""
        yield Step("committed", "done", f"audit entry {vote.entry}{late}")
    elif submitted_vote is not None:
        text = f"{voter} votes {word_for(proposal.action, submitted_vote.value)}"
        yield Step("signed", "done", text) if submitted_vote.is_signed else Step("signed", "waiting", f"by {voter}")
        yield Step("committed", "waiting", "as soon as the cluster has a quorum")
    if proposal.tally is None:
        yield Step("decided", "waiting", describe_needs(proposal, deciders))
    else:
        yield Step("decided", "done", " ".join((label(state(proposal)), ending_reason(proposal))).strip())
    if (
        ruled_as(proposal.action) != PERMIT
        and (proposal.approved or not proposal.decided)
        and not (proposal.is_superseded and proposal.action == "terminate")
    ):
        has_failed = proposal.receipts or is_superseded(proposal)
        progress = "done" if proposal.status == "executed" else "failed" if has_failed else "waiting"
        yield Step("executed", progress, execution_status(proposal, deciders.membership))


def vote_disabled_reason(
    proposal: ProposalInfo,
    voter: str,
    submitted_vote: SubmittedVote | None,
    signing_disabled_reason: str,
    *,
    may_change: bool,
    may_be_late: bool = False,
) -> str:
    """Explain why a user cannot vote on a proposal now, or return "" if the user can vote."""
    if proposal.decided and not may_be_late:
        return "Voting has ended."
    vote = find_vote(proposal, voter)
    if vote is not None and not may_change:
        return f"{voter} has already voted, and this cluster does not allow vote changes."
    if proposal.evidence is None:
        return "The proposal's evidence has not arrived yet."
    if vote is None and submitted_vote is not None and not submitted_vote.problem:
        return f"The vote of {voter} is being submitted."
    return f"{voter} is not signing: {signing_disabled_reason}." if signing_disabled_reason else ""
