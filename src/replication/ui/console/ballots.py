"""The rules for what a signed-in user may do with an open proposal."""

from __future__ import annotations

from dataclasses import dataclass

from replication.api.messages import ProposalInfo
from replication.schema.records import Approval
from replication.schema.voting_rules import ruled_as
from replication.ui.console import views
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.context import Console, ConsoleUser
from replication.ui.text.describe import Description
from replication.ui.text.status import find_vote, vote_counts


@dataclass(frozen=True, slots=True)
class Ballot:
    """A proposal as it is presented to one user.

    Attributes:
        voters: The user's identities that can vote now.
        disabled_reason: The reason why none of them can vote, or an empty string.
        problem: The reason why the user's last vote failed, or an empty string.
        approval: For an approver, the record that the device completes and signs.
        needs_reason: Whether the voting rules require a reason.
        is_final: Whether the vote cannot be changed later.
        is_quick: Whether a card in the Inbox shows everything that the vote decides, and so can offer the buttons.
        needs_confirmation: Whether a button opens a dialog before it votes.
    """

    proposal: ProposalInfo
    description: Description
    voters: tuple[str, ...]
    disabled_reason: str
    problem: str
    approval: Approval | None
    needs_reason: bool
    is_final: bool
    is_quick: bool
    needs_confirmation: bool


def awaits_vote(cache: ConsoleCache, user: ConsoleUser, proposal: ProposalInfo) -> bool:
    """Return whether a proposal belongs at the top of a user's Inbox. For a user without a vote, all proposals do."""
    if user.approver and not vote_counts(proposal, user.approver, cache.rules, cache.approver_policies):
        return False
    return not user.identities or any(find_vote(proposal, name) is None for name in user.identities)


def ballot_for(console: Console, user: ConsoleUser, proposal: ProposalInfo) -> Ballot:
    """Work out whether and how a user can vote on a proposal."""
    cache = console.cache
    submitted = cache.submitted_vote(proposal.id)
    may_change = cache.rules.allow_vote_change and user.approver is None
    not_signing = {} if cache.overview is None else cache.overview.signing_disabled_reason
    reasons = {
        name: views.vote_disabled_reason(proposal, name, submitted, not_signing.get(name, ""), may_change=may_change)
        or cache.forbidden_reason
        for name in user.identities
    }
    voters = tuple(name for name, reason in reasons.items() if not reason)
    description = cache.description(proposal)
    needs_reason = cache.rules.approval.needs_reason(ruled_as(proposal.action))
    is_quick = views.fits_on_card(description) and not needs_reason
    return Ballot(
        proposal=proposal,
        description=description,
        voters=voters,
        disabled_reason="" if voters else next(iter(reasons.values()), "Your sign-in does not allow votes."),
        problem="" if submitted is None else submitted.problem,
        # The digest comes from the same response as the displayed content. The device adds the vote, reason and time.
        approval=Approval(cache.cluster, user.name, proposal.digest, "reject", "", 0) if user.approver else None,
        needs_reason=needs_reason,
        is_final=not may_change,
        is_quick=is_quick,
        needs_confirmation=not (console.is_development and is_quick),
    )
