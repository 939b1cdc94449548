"""Decides whether and how a signed-in user can vote on a proposal, for the Inbox and the proposal's page.

`ballot_for` returns everything that the vote buttons need, or the reason why they are disabled. The same result is
checked again when the form is submitted. A user reads only one call before allowing several together, so this module
also defines when calls are identical.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from replication._util.codec import encode
from replication._util.times import host_time_ms
from replication.admin.doctor.groups import change_warnings
from replication.api.messages.voting import ProposalInfo
from replication.protocol.schema.approvers import Approval
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.voting_rules import ruled_as
from replication.ui.console import views
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.context import Console, ConsoleUser
from replication.ui.text.describe import Description
from replication.ui.text.status import can_vote_late, find_vote, vote_counts

_OCCURRENCE_FIELDS: Final = frozenset({"call_id", "conversation", "previous"})
"""The fields of a call's evidence that only tell its occurrences apart. Identical calls agree in every other field."""


@dataclass(frozen=True, slots=True)
class VoteForm:
    """A proposal as it is presented to one user.

    Attributes:
        voters: The names under which the user can vote now, such as "node-2" for an operator or "@anna" for an
            approver.
        disabled_reason: The reason why none of them can vote, or an empty string.
        problem: The reason why the user's last vote failed, or an empty string.
        approval: For an approver, the record that the device completes and signs.
        needs_reason: Whether the voting rules require a reason.
        is_final: Whether the vote cannot be changed later.
        needs_confirmation: Whether a button opens a dialog before it votes.
        warnings: The groups that could no longer approve after a governance change.
    """

    proposal: ProposalInfo
    description: Description
    voters: tuple[str, ...]
    disabled_reason: str
    problem: str
    approval: Approval | None
    needs_reason: bool
    is_final: bool
    needs_confirmation: bool
    warnings: Sequence[str]


def awaits_vote(cache: ConsoleCache, user: ConsoleUser, proposal: ProposalInfo) -> bool:
    """Return whether a proposal waits for a user's vote or, if the user has no vote, for any human."""
    if user.approver and not vote_counts(proposal, user.approver, cache.rules, cache.approver_policies):
        return False
    return not user.identities or any(find_vote(proposal, name) is None for name in user.identities)


def ballot_for(console: Console, user: ConsoleUser, proposal: ProposalInfo) -> VoteForm:
    """Work out whether and how a user can vote on a proposal."""
    cache = console.cache
    submitted = cache.submitted_vote(proposal)
    may_change = cache.rules.allow_vote_change and user.approver is None
    not_signing = {} if cache.overview is None else cache.overview.signing_disabled_reason
    late = [name for name in user.voters if can_vote_late(proposal, name, cache.rules, host_time_ms())]
    reasons = {
        name: views.vote_disabled_reason(
            proposal, name, submitted, not_signing.get(name, ""), may_change=may_change, may_be_late=name in late
        )
        or cache.forbidden_reason
        or ("" if proposal.verified else views.UNVERIFIED_PROPOSAL)
        for name in user.identities
    }
    voters = tuple(name for name, reason in reasons.items() if not reason)
    description = cache.description(proposal)
    needs_reason = cache.rules.approval.needs_reason(ruled_as(proposal.action))
    is_quick = views.is_short_call(description) and not needs_reason
    return VoteForm(
        proposal=proposal,
        description=description,
        voters=voters,
        disabled_reason="" if voters else next(iter(reasons.values()), "Your sign-in does not allow votes."),
        problem="" if submitted is None else submitted.problem,
        # The digest comes from the same response as the displayed content. The vote, the reason and the time are
        # placeholders, which the approver's device replaces before it signs.
        approval=Approval(cache.cluster, user.name, proposal.digest, "reject", "", 0) if user.approver else None,
        needs_reason=needs_reason,
        is_final=proposal.decided or not may_change,
        needs_confirmation=not (console.is_development and is_quick),
        warnings=change_warnings(proposal, cache.epochs, cache.approver_policies, cache.approvers),
    )


def identical_to(call: ProposalInfo, others: Iterable[ProposalInfo]) -> list[ProposalInfo]:
    """Return those of `others` that a user may allow together with a call. A call that was not read matches none.

    They have the same agent, the same findings, and the same canonical bytes of their tool, arguments, context, request
    and enforcement point.
    """
    identity = _identity(call)
    is_read_call = call.kind is ProposalKind.CALL and call.evidence is not None
    return [other for other in others if is_read_call and _identity(other) == identity]


def are_identical(calls: Sequence[ProposalInfo]) -> bool:
    """Return whether a user may allow all of some calls at once."""
    return len(calls) < 2 or len(identical_to(calls[0], calls)) == len(calls)


def _identity(call: ProposalInfo) -> object:
    evidence = {name: value for name, value in (call.evidence or {}).items() if name not in _OCCURRENCE_FIELDS}
    findings = {
        (verdict.reason, verdict.explanation.findings if verdict.explanation else ())
        for verdict in call.verdicts
        if verdict.value == "review"
    }
    return call.target, call.fixed_parts, encode(evidence), findings
