"""Shows proposals in the terminal, so that a voter or an approver can read what they are deciding.

`render_proposal` is the full view of `acp show`, and `render_review` is the shorter one that `acp approve` prints
before it asks. `list_row` and `inbox_row` are the rows of `acp proposal list`. The phrases come from
`replication.ui.text`, which the console uses too, and this module arranges them in tables. With --json, commands print
the fields of `ProposalInfo` instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING

from agent_consensus.formats.escape import concat
from agent_consensus.formats.names import decode_name
from replication._util.limits import truncate_text
from replication._util.times import host_time_ms
from replication.api.client import Client
from replication.api.messages.cluster import ApproverInfo, ApproverPolicy, Membership, approver_policies
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.output import Verbatim, pairs, table
from replication.errors import RemoteError, ResponseError
from replication.policy.needs import Deciders
from replication.ui.text import status
from replication.ui.text.calls import ProposedCall, render_agent, render_call
from replication.ui.text.describe import describe_proposal
from replication.ui.text.findings import ShownFindings, proposal_findings
from replication.ui.text.holds import ended_holds, hold_line
from replication.ui.text.labels import label, word_for
from replication.ui.text.votes import describe_followed, describe_needs, describe_tally, outlook

if TYPE_CHECKING:
    from rich.console import RenderableType

MAX_DETAIL = 100
"""The maximum number of characters shown of a receipt's detail. JSON output is not truncated."""

SURVEY_SECONDS = 1.0
"""The time that each node gets to report which group of approvers it follows."""


def _proposal_fields(proposal: ProposalInfo, deciders: Deciders) -> dict[str, object]:
    """Return the labeled fields that `acp show` prints. Fields with empty values are omitted when rendering."""
    tally = proposal.tally
    is_open = not proposal.decided
    description = describe_proposal(proposal, deciders.epochs)
    evidence = status.missing_evidence_reason(proposal) if proposal.evidence is None else proposal.evidence
    return {
        "proposal": proposal.id,
        "summary": description.headline,
        **({} if description.call is None else call_fields(description.call)),
        # The stored form of the agent's name appears only if it differs from the displayed form.
        "agent": proposal.target if decode_name(proposal.target) != proposal.target else "",
        "changes": [f"{name}: from {old} to {new}" for name, old, new in description.differences],
        "releases": ended_holds(proposal),
        "remaining holds": [hold_line(hold, with_target=True) for hold in proposal.remaining],
        "evidence": "" if description.differences or (description.call and proposal.evidence) else evidence,
        "proposed": f"{ago(proposal.created_ms)}, by {status.on_behalf(proposal.proposer_id, proposal.requested_by)}",
        "result": label("pending") if is_open else f"{label(status.state(proposal))}, {ago(proposal.decided_ms)}",
        "closed by": status.on_behalf(proposal.proposer_id, tally.requested_by) if tally and tally.requested_by else "",
        "reason": status.ending_reason(proposal),
        "tally": describe_tally(proposal, deciders),
        "progress": outlook(proposal, deciders, host_time_ms()),
        "at deadline": status.outcome_at_deadline(proposal) if is_open else "",
        "executed": status.execution_status(proposal, deciders.membership),
        "approvers": describe_followed(proposal, deciders),
    }


def call_fields(call: ProposedCall) -> dict[str, object]:
    """Return the labeled fields that show a tool call in full."""
    fields: dict[str, object] = {"call": Verbatim(call.lines)}
    if call.previous:
        fields["repeats"] = f"{call.previous}, an earlier call with the same tool and arguments"
    return fields | {name: Verbatim([text]) for name, text in call.fields.items()}


def read_deciders(client: Client, membership: Membership | None, *proposals: ProposalInfo) -> Deciders:
    """Read who decides some proposals. `membership` is read too if it is None.

    The command may have just written, so a failed read only makes the description less complete.
    """
    epochs, policies = client.epoch_chain(), {}
    approvers: Sequence[ApproverInfo] = ()
    is_open = not all(item.decided for item in proposals)
    with suppress(RemoteError, ResponseError):
        membership = membership or (client.voters() if is_open else None)
        if (membership and membership.epoch > epochs.latest.number) or any(item.kind.is_change for item in proposals):
            client.epoch()
        if is_open and epochs.latest.rules.approval.groups:
            policies, approvers = survey_policies(client), client.approvers()
    return Deciders(epochs, membership or Membership(0, 0, ()), policies, approvers)


def survey_policies(client: Client) -> dict[str, ApproverPolicy]:
    """Return the approver policy that each node reports for itself, if it responds in time."""
    return approver_policies(client.survey(timeout_seconds=SURVEY_SECONDS))


def render_proposal(
    proposal: ProposalInfo, deciders: Deciders, failures: Mapping[str, str] = MappingProxyType({})
) -> list[RenderableType]:
    """Render a proposal with its fields, votes and receipts. `failures` is the result of `failed_votes`."""
    membership = deciders.membership
    lines = {**_proposal_fields(proposal, deciders), "unverified": _unverified(proposal, membership)}
    word = partial(word_for, proposal.action)
    not_voted = [voter.id for voter in membership.voters if proposal.vote_of(voter.id) is None]
    votes = [
        (f"@{item.approver} (device key)", label(word(item.value)), ago(item.signed_ms), item.reason)
        for item in proposal.approvals
    ]
    votes += [
        (
            status.on_behalf(vote.voter_id, vote.requested_by),
            label(word(vote.value)) + (" (late)" if vote.late else ""),
            ago(vote.voted_ms),
            vote.reason,
        )
        for vote in (*proposal.votes, *proposal.late_votes)
    ]
    absent = status.missing_vote(proposal, host_time_ms())
    votes += [
        (name, "Failed", "", failures[name]) if name in failures else (name, absent, "", "") for name in not_voted
    ]
    verdicts = [(verdict.voter_id, verdict.value, verdict.reason) for verdict in proposal.verdicts]
    receipts = [
        (
            status.receipt_signer(item.executor_id, membership),
            item.outcome,
            ago(item.executed_ms),
            truncate_text(item.detail, MAX_DETAIL),
        )
        for item in proposal.receipts
    ]
    return [
        pairs({name: value for name, value in lines.items() if value}),
        table("Verdicts", ("voter", "verdict", "reason"), verdicts),
        *finding_sections(proposal_findings(proposal)),
        table("Votes", ("voter", "vote", "time", "reason"), votes),
        table("Receipts", ("reported by", "outcome", "time", "detail"), receipts),
    ]


def _unverified(proposal: ProposalInfo, membership: Membership) -> str:
    """Say what is only one node's word. The membership is unverified whenever the other voters could not be asked."""
    if not proposal.verified:
        return "all of this, which is one node's word"
    return "" if membership.verified else "whether there are further votes or receipts. A certificate proves the rest"


def render_review(proposal: ProposalInfo, deciders: Deciders) -> list[RenderableType]:
    """Render what an approver needs to decide on an open call or grant."""
    description = describe_proposal(proposal)
    votes = [(f"@{item.approver}", item.value, item.reason) for item in proposal.approvals]
    votes += [(item.voter_id, item.value, item.reason) for item in proposal.votes]
    # A restriction or a policy of another kind gives a reason, but no findings.
    unexplained = [item for item in proposal.verdicts if item.value == "review" and item.explanation is None]
    fields = {
        "proposal": f"{proposal.id}, closes in {status.duration(proposal.ends_ms - host_time_ms())}",
        "agent": render_agent(proposal.target),
        **(
            {"summary": Verbatim([description.headline])} if description.call is None else call_fields(description.call)
        ),
        "proposed by": status.on_behalf(proposal.proposer_id, proposal.requested_by) if proposal.grant else "",
        "reasons": [f"{item.voter_id}: {item.reason}" for item in unexplained],
        "progress": describe_needs(proposal, deciders),
        "approvers": describe_followed(proposal, deciders),
    }
    rows = ((name, label(word_for(proposal.action, value)), reason) for name, value, reason in votes)
    return [
        pairs({name: value for name, value in fields.items() if value}),
        *finding_sections(proposal_findings(proposal)),
        table("Votes", ("voter", "vote", "reason"), rows),
    ]


def finding_sections(sections: Sequence[ShownFindings]) -> Iterator[RenderableType]:
    """Render findings under the number of voters that signed them, or under their names if the voters disagree."""
    for voters, lines, user_message, quoted, first_message in sections:
        yield ""
        yield "Findings signed by " + (
            f"{len(voters)} voters" if len(sections) == 1 and len(voters) > 1 else ", ".join(voters)
        )
        if first_message:
            yield Verbatim([concat("  User's first message: ", first_message)])
        if user_message:
            yield Verbatim([concat("  User's message: ", user_message)])
        yield Verbatim(concat("  ", line) for line in (*quoted, *lines))


def describe_update(operation: str, proposal: ProposalInfo, deciders: Deciders) -> list[str]:
    """Return the lines that confirm a change to a proposal: the operation and the proposal's new state."""
    decided = f"is decided: {label(word_for(proposal.action, proposal.decision)).lower()}"
    state = outlook(proposal, deciders, host_time_ms()) or decided
    receipt = status.execution_status(proposal, deciders.membership)
    return [
        concat(operation, ": ", describe_proposal(proposal, deciders.epochs).headline),
        f"{proposal.id} {state}{'' if proposal.verified else ' (unverified)'}.{receipt and f' Executed: {receipt}.'}",
        *filter(None, [describe_followed(proposal, deciders)]),
    ]


def inbox_row(proposal: ProposalInfo, deciders: Deciders) -> tuple[object, ...]:
    """Return a row of `acp proposal list --open`: the proposal ID, the remaining time and the missing votes."""
    summary = [
        describe_proposal(proposal, deciders.epochs).headline,
        f"{_format_votes(proposal)} {describe_needs(proposal, deciders)}".strip(),
    ]
    return proposal.id, status.duration(proposal.ends_ms - host_time_ms()), summary


def list_row(proposal: ProposalInfo) -> tuple[object, ...]:
    """Return a row of `acp proposal list`."""
    result = status.result_label(proposal)
    action = concat(proposal.action, " ", render_call(proposal.tool, None)) if proposal.tool else proposal.action
    target = proposal.target if proposal.target in ("", "*") else render_agent(proposal.target)
    if proposal.decided:
        return proposal.id, action, target, result, "", ago(proposal.decided_ms)
    left = status.rough_duration(proposal.ends_ms - host_time_ms())
    return proposal.id, action, target, result, _format_votes(proposal), f"closes in {left}"


def ago(time_ms: int) -> str:
    """Format a Unix time in milliseconds as relative text such as "4 min ago", or as an empty string for 0."""
    return status.ago(time_ms, host_time_ms()) if time_ms else ""


def _format_votes(proposal: ProposalInfo) -> str:
    """Summarize the votes cast so far, such as "2 approve, 1 reject.", or return an empty string if there are none."""
    counts = Counter(word_for(proposal.action, vote.value) for vote in proposal.votes)
    parts = [f"{count} {value}" for value, count in sorted(counts.items())]
    parts += [f"@{item.approver} votes {word_for(proposal.action, item.value)}" for item in proposal.approvals]
    return ", ".join(parts) + "." if parts else ""
