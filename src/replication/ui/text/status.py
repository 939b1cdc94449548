"""Human-readable descriptions of a proposal's state and execution status. `votes` has the words for the count.

A decision alone can mislead, because an approved proposal may not have been executed yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, assert_never

from agent_consensus.formats.escape import printable
from agent_consensus.formats.names import EVERY_TARGET
from replication._util.limits import LATE_VOTE_MS, LATE_VOTES_VERSION
from replication._util.plural import pluralize
from replication._util.times import host_time_ms
from replication.api.incidents import is_superseded_report
from replication.api.messages.cluster import ApproverInfo, ApproverPolicy, Membership
from replication.api.messages.voting import (
    ApprovalInfo,
    ExecutionOutcome,
    ProposalInfo,
    TallyInfo,
    VoteInfo,
)
from replication.consensus.approval import APPROVER, PERMIT
from replication.consensus.holds import HOLD_ACTIONS
from replication.consensus.model import Decision, ProposalStatus
from replication.policy.approvers import groups_for
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.voting_rules import ClusterRules, ruled_as
from replication.ui.text.grants import ending
from replication.ui.text.labels import label, word_for

MAX_LISTED_PROPOSALS: Final = 50
"""The maximum number of open proposals that are listed at once, most urgent first. A cluster can have thousands."""

LATE_NOTICE: Final = "Voting has ended, so your vote will be recorded, but not counted."
LATE_RESULT: Final = "The vote came after the decision. It was recorded, but not counted."

_NO_QUORUM_REASONS: Final = {
    TallyCause.EXPIRED: "the proposal expired before it was decided, so it authorizes nothing",
    TallyCause.RELEASED: "a release ended the proposal before it was decided; propose it again if it is still needed",
    TallyCause.SUPERSEDED: "another decision on the same subject came first; propose it again if it is still needed",
    TallyCause.WITHDRAWN: "the enforcement point withdrew the call, because the agent no longer waits for it",
    TallyCause.CLOCK_REPAIR: "a clock repair ended all open proposals; propose it again if it is still needed",
    TallyCause.GRANT_ENDED: (
        "the call rested on a grant that was revoked or has expired; if the agent still waits, it asks again"
    ),
    TallyCause.LIMIT: "the call no longer fit a limit when it was approved, so it did not run",
}


def priority(action: str) -> int:
    """Return the rank of an action in lists and notifications: holds from the strictest, other actions, tool calls.

    An agent can open many tool calls, and must not be able to bury the proposal to stop it.
    """
    if action in HOLD_ACTIONS:
        return HOLD_ACTIONS.index(action)
    return len(HOLD_ACTIONS) + (action == PERMIT)


def urgency(proposal: ProposalInfo) -> tuple[int, int, str]:
    """Return the sort key that puts the most urgent open proposal first: by `priority`, and then by deadline."""
    return priority(proposal.action), proposal.ends_ms, proposal.id


def open_by_urgency(proposals: Iterable[ProposalInfo]) -> list[ProposalInfo]:
    """Return the open proposals, most urgent first."""
    return sorted((item for item in proposals if not item.decided), key=urgency)


def has_chosen(proposal: ProposalInfo, name: str, choice: str) -> bool:
    """Return whether the audit log has this vote of a voter, or of an approver written as "@anna"."""
    vote = find_vote(proposal, name)
    return vote is not None and vote.value == choice


def find_vote(proposal: ProposalInfo, voter: str) -> VoteInfo | ApprovalInfo | None:
    """Return the vote of a voter, or of an approver written as "@anna", or None if there is no such vote."""
    return next(
        (approval for approval in proposal.approvals if f"@{approval.approver}" == voter), None
    ) or proposal.vote_of(voter)


def find_device_owner(approvers: Iterable[ApproverInfo], public_key: bytes) -> ApproverInfo | None:
    """Return the approver whose device has the given public key, or None if the key is not enrolled."""
    return next(
        (approver for approver in approvers if any(device.key == public_key for device in approver.devices)), None
    )


def on_behalf(voter: str, requested_by: str) -> str:
    """Format a voter's ID together with the client on whose behalf it acted.

    The client's name is reported by the voter and cannot be verified.
    """
    return f"{voter} (on behalf of {requested_by})" if requested_by else voter


def own_proposal_note(proposal: ProposalInfo) -> str:
    """Explain why the approval of a proposal's `excluded_approver` has no effect."""
    return f"the approval of {proposal.excluded_approver} does not count, because they requested {proposal.id}"


def can_vote_late(proposal: ProposalInfo, voter: str, rules: ClusterRules, now_ms: int) -> bool:
    """Return whether a decided proposal lacks a voter's vote, and is recent enough to record it."""
    is_recent = proposal.decided and now_ms <= proposal.decided_ms + LATE_VOTE_MS
    takes_late_votes = proposal.kind.gets_late_votes and rules.protocol_version >= LATE_VOTES_VERSION
    return is_recent and takes_late_votes and proposal.vote_of(voter) is None


def missing_vote(proposal: ProposalInfo, now_ms: int) -> str:
    """Return the label for a voter without a vote. Just after a decision, its late vote may still be on the way."""
    if not proposal.decided:
        return label("pending")
    is_recent = proposal.kind.gets_late_votes and now_ms < proposal.decided_ms + 60_000
    return "No vote yet" if is_recent else "Did not vote"


def vote_counts(
    proposal: ProposalInfo,
    approver: ApproverInfo,
    rules: ClusterRules,
    approver_policies: Mapping[str, ApproverPolicy],
) -> bool:
    """Return whether an approver's approval of a proposal counts toward a voting rule or a node's policy."""
    groups = {rule.group for rule in rules.approval.group_rules(ruled_as(proposal.action))}
    groups |= {followed.group for policy in approver_policies.values() for followed in groups_for(policy, proposal)}
    name = APPROVER + approver.name
    is_member = not groups.isdisjoint(approver.groups) and name != proposal.excluded_approver
    return is_member or any(name in requirement.voters for requirement in proposal.missing)


def group_counts(
    action: str, approver: ApproverInfo, rules: ClusterRules, approver_policies: Mapping[str, ApproverPolicy]
) -> bool:
    """Return the result of `vote_counts` for a hold that is not proposed yet."""
    groups = {rule.group for rule in rules.approval.group_rules(action)}
    groups |= {policy.default.group for policy in approver_policies.values() if policy.default}
    return not groups.isdisjoint(approver.groups)


def missing_evidence_reason(proposal: ProposalInfo) -> str:
    """Explain why a node returned a proposal without its evidence."""
    if proposal.decided:
        return (
            "The evidence was erased after evidence_retention_days, or this node has not fetched it yet. The "
            "audit log keeps a salted digest."
        )
    return "This node has not fetched the evidence yet, and does not vote without it."


def outcome_at_deadline(proposal: ProposalInfo) -> str:
    """Describe the outcome of an open proposal at its deadline if no more votes are cast."""
    will = "will not" if proposal.missing or proposal.ends_ms == proposal.expires_ms else "will"
    return f"Without more votes, the {_noun(proposal)} {will} be {word_for(proposal.action, 'approved')}."


def _noun(proposal: ProposalInfo) -> str:
    return "call" if proposal.kind is ProposalKind.CALL else "proposal"


def ending_reason(proposal: ProposalInfo) -> str:
    """Explain why a proposal ended without a decision of its own, or return "" if it has one or is open."""
    if is_superseded_report(proposal):
        return "another report of this incident was approved first"
    return "" if proposal.tally is None else no_quorum_reason(proposal.tally)


def no_quorum_reason(tally: TallyInfo) -> str:
    """Explain why a vote ended with `no_quorum`, or return "" for any other decision."""
    if tally.decision is not Decision.NO_QUORUM:
        return ""
    if tally.cause in _NO_QUORUM_REASONS:
        return _NO_QUORUM_REASONS[tally.cause]
    if tally.cause == TallyCause.BLOCKED:
        return f"the call was closed by {tally.blocked_by}, which quarantined or terminated the agent"
    if not tally.quorum_met:
        return f"too few votes were cast: the quorum is {pluralize(tally.quorum_required, 'vote')} for or against"
    return "the vote was closed while missing votes could still have changed the result, so it authorizes nothing"


def cancellation_label(proposal: ProposalInfo) -> str:
    """Return how a pending call or a report was canceled, such as "withdrawn" or "closed by prop-N", or else ""."""
    tally = proposal.tally
    if tally is not None and tally.blocked_by:
        return f"closed by {tally.blocked_by}"
    if is_superseded_report(proposal):
        return "superseded"
    labels = {TallyCause.WITHDRAWN: "withdrawn", TallyCause.GRANT_ENDED: "canceled", TallyCause.LIMIT: "canceled"}
    return "" if tally is None else labels.get(tally.cause, "")


def state(proposal: ProposalInfo) -> str:
    """Return a proposal's state for `labels.label`: "open", "expired", how a call was canceled, or the decision."""
    if proposal.decision is Decision.PENDING:
        return "open"
    decision = word_for(proposal.action, proposal.decision)
    return cancellation_label(proposal) or ("expired" if proposal.status == "expired" else decision)


def result_label(proposal: ProposalInfo) -> str:
    """Return a short label for a proposal's outcome, such as "Pending", "Denied" or "Executed"."""
    if not proposal.decided:
        return label("pending")
    executed = is_executed(proposal)
    if executed is None:
        is_dropped = proposal.is_superseded and proposal.kind is ProposalKind.TASK
        return label("not_executed" if is_dropped else ending(proposal, host_time_ms()) or state(proposal))
    return label("executed" if executed else "not_executed")


def execution_status(proposal: ProposalInfo, membership: Membership | None = None) -> str:
    """Describe whether an approved proposal was executed and who reported it. Return "" for other proposals.

    Without `membership`, the text does not mention whether the reporter is an executor.
    """
    if proposal.is_superseded and proposal.kind is ProposalKind.TERMINATION:
        return "no longer needed, because a release or a newer terminate ended this one"
    if proposal.is_superseded:
        return "no, it was superseded, and no executor will run it"
    executed = is_executed(proposal)
    if executed is None:
        return ""
    if is_superseded(proposal):
        return "no, another change was applied first; propose it again"
    if executed:
        successes = [item for item in proposal.receipts if item.outcome is ExecutionOutcome.SUCCEEDED]
        return f"yes, reported by {receipt_signer(successes[-1].executor_id, membership)}" if successes else "yes"
    if proposal.receipts:
        last = proposal.receipts[-1]
        claim = f"{last.outcome.value}, reported by {receipt_signer(last.executor_id, membership)}"
        return f"not yet: {claim}{', does not count' if last.outcome == 'succeeded' else ''}"
    if membership is not None and not membership.executors:
        if proposal.action == "terminate":
            return "gates deny the agent, but its processes were not stopped (the cluster has no executor)"
        return "not according to the audit log; the cluster has no executor"
    return "not yet, no executor has reported"


def is_executed(proposal: ProposalInfo) -> bool | None:
    """Return whether the audit log shows that an approved proposal was executed.

    The result is None if the proposal was not approved, or if it is a governance change that the cluster applied
    itself. It is also None for a grant, and for a tool call, because the audit log does not show whether the tool ran,
    and for a superseded action, on which no executor acts.
    """
    match proposal.kind:
        case ProposalKind.CALL | ProposalKind.GRANT:
            return None
        case ProposalKind.EPOCH_CHANGE | ProposalKind.APPROVER_CHANGE | ProposalKind.CHECKPOINT:
            return False if is_superseded(proposal) else None
        case ProposalKind.HOLD | ProposalKind.TERMINATION | ProposalKind.RELEASE | ProposalKind.TASK:
            return (
                proposal.status is ProposalStatus.EXECUTED if proposal.approved and not proposal.is_superseded else None
            )
        case _:
            assert_never(proposal.kind)


def is_superseded(proposal: ProposalInfo) -> bool:
    """Return whether a governance change was approved but could not be applied, because another change came first."""
    return proposal.approved and proposal.kind.is_change and proposal.status is not ProposalStatus.EXECUTED


def receipt_signer(name: str, membership: Membership | None) -> str:
    """Format the signer of a receipt, with a note if the signer is not a current executor."""
    if membership is None or any(executor.id == name for executor in membership.executors):
        return name
    is_voter = any(voter.id == name for voter in membership.voters)
    return f"{name} ({'not an executor' if is_voter else 'since removed'})"


def ago(at_ms: int, now_ms: int) -> str:
    """Format a past time relative to now, such as "4 min ago". A future time, caused by clock skew, is "just now"."""
    return f"{rough_duration(now_ms - at_ms)} ago" if now_ms - at_ms >= 1000 else "just now"


def rough_duration(milliseconds: int) -> str:
    """Format a duration using only its largest unit, such as "8 min"."""
    return " ".join(duration(milliseconds).split()[:2])


def duration(milliseconds: int) -> str:
    """Format a duration using its two largest units, such as "8 min 12 s". A negative duration is "0 s"."""
    seconds = max(0, milliseconds) // 1000
    units = ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))
    parts: list[str] = []
    for size, name in units:
        count, seconds = divmod(seconds, size)
        if count or parts or name == "s":
            parts.append(f"{count} {name}")
    return " ".join(part for part in parts[:2] if not part.startswith("0 ") or len(parts) == 1)


def describe_shadow_mode(agents: Sequence[str]) -> str:
    """Return the explanation that follows the words "shadow mode", given `PolicyInfo.shadow_agents`."""
    return f"For {name_shadow_agents(agents)}, the policy blocks no tool call. Holds and restrictions still apply."


def name_shadow_agents(agents: Sequence[str]) -> str:
    """Return `PolicyInfo.shadow_agents` as they appear in a sentence."""
    names = [printable(agent) for agent in agents if agent != EVERY_TARGET]
    return ", ".join([*names, "agents without a policy file of their own"] if EVERY_TARGET in agents else names)
