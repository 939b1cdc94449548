"""Words for the count of a proposal's votes: what an open proposal still needs, and the tally of a decided one.

The console and the commands print these sentences. The numbers in them come from `replication.policy.needs`.
"""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from typing import Final

from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication.api.messages.voting import ProposalInfo
from replication.consensus.approval import Missing
from replication.consensus.model import VoteValue
from replication.consensus.rules import approvals_required
from replication.policy.approvers import groups_for
from replication.policy.needs import ApprovalPlan, Deciders, group_needs, plan_approvals, vetoes
from replication.protocol.schema.voting_rules import ruled_as
from replication.ui.text.labels import word_for
from replication.ui.text.status import duration, own_proposal_note

SAME_CONSOLE_NOTE: Final = "all devices of one console are one trust domain"


def outlook(proposal: ProposalInfo, deciders: Deciders, now_ms: int) -> str:
    """Return the clause after an open proposal's ID that says what it needs, and until when, or "" if it is decided."""
    if proposal.decided:
        return ""
    event = "it expires" if proposal.ends_ms == proposal.expires_ms else "the vote closes"
    return f"{_needs(proposal, deciders)}; {event} in {duration(proposal.ends_ms - now_ms)}"


def describe_needs(proposal: ProposalInfo, deciders: Deciders) -> str:
    """Return a sentence that says which approvals decide an open proposal."""
    clause = _needs(proposal, deciders)
    return f"{clause[0].upper()}{clause[1:]}."


def _needs(proposal: ProposalInfo, deciders: Deciders) -> str:
    approved = word_for(proposal.action, "approved")
    now, later = (plan_approvals(proposal, deciders, at_once=at_once) for at_once in (True, False))
    if now is not None and not now.conditions:
        by_hand = plan_approvals(proposal, deciders, by_hand=True)  # A node that should follow may be down.
        text = f"has enough approvals once {_join(now.followers, 'and') or 'the voters'} can follow them"
        return f"{text}, and otherwise needs {_ask(by_hand)}" if by_hand else text
    if now is None:
        unless = " unless a vote changes" if deciders.rules_of(proposal).allow_vote_change else ""
        text = f"needs {_ask(later)} to be {approved} when voting ends" if later else ""
        text = text or f"can no longer be {approved}{unless}"
    elif later is not None and later.size < now.size:
        text = f"needs {_ask(now)} to be {approved} now, or {_ask(later)} to be {approved} when voting ends"
    else:
        text = f"needs {_ask(now)}"
    for group in proposal.missing:
        if group.trust_domains and not group.is_possible:
            return f"{text}, because {group.condition} has too few members left{_domain_clause(group.trust_domains)}"
    return f"{text} ({own_proposal_note(proposal)})" if proposal.excluded_approver else text


def _ask(plan: ApprovalPlan) -> str:
    return ", and ".join(map(_describe_condition, plan.conditions)) or "no further vote"


def _describe_condition(condition: Missing) -> str:
    names = _join(condition.voters, "and" if condition.count == len(condition.voters) else "or")
    source = names if condition.condition == "approvals" else f"{condition.condition} ({names})"
    domains = f",{_domain_clause(condition.trust_domains)}" if condition.trust_domains else ""
    return f"{pluralize(condition.count, 'more approval')} from {source}{domains}"


def _domain_clause(required_domains: int) -> str:
    return f" to cover {required_domains} trust domains ({SAME_CONSOLE_NOTE})"


def _join(names: Sequence[str], conjunction: str) -> str:
    return f" {conjunction} ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def describe_followed(proposal: ProposalInfo, deciders: Deciders) -> str:
    """Say which groups of approvers the voters without a vote wait for, or return "" if there are none.

    Each node reports its own policy, which cannot be verified. Every sentence therefore names the nodes that it applies
    to, and groups without enrolled approvers are omitted.
    """
    nodes = group_by_key(
        (followed, node)
        for node, reported in sorted(deciders.policies.items())
        if not proposal.decided and proposal.vote_of(node) is None
        for followed in groups_for(reported, proposal)
        if deciders.members(followed.group)
    )
    plan = plan_approvals(proposal, deciders) if nodes else None
    sentences = []
    for followed, names in nodes.items():
        needs = group_needs(proposal, followed, deciders)
        if rejecting := vetoes(proposal, followed, deciders):
            detail = f": vetoed by {', '.join(rejecting)}, so further approvals have no effect"
        elif not needs.is_possible:
            domains = f" or trust domains ({SAME_CONSOLE_NOTE})" if needs.trust_domains else ""
            detail = f": too few approvers{domains} remain"
        else:  # `describe_needs` has named the approvals in the plan.
            detail = "" if plan and needs in plan.conditions else f", after {_describe_condition(needs)}"
        if needs.count:
            sentences.append(f"Group {followed.group} decides for {', '.join(names)}{detail}.")
    return " ".join(sentences)


def describe_tally(proposal: ProposalInfo, deciders: Deciders) -> str:
    """Return the final count of a proposal's votes and the rule that applied, or "" if it has no tally."""
    if (tally := proposal.tally) is None:
        return ""
    critical = " because the action is critical" if tally.is_critical else ""
    share = tally.threshold_used if Fraction(tally.threshold_used) > Fraction(1, 2) else "a majority"
    weighed = " by weight" if len({voter.weight for voter in deciders.epochs.at_entry(tally.entry).voters}) > 1 else ""
    least = approvals_required(tally.is_critical, tally.total_voters)
    floor = f" (at least {least})" if weighed or tally.is_critical else ""  # otherwise implied by the majority
    approve, reject = (word_for(proposal.action, value) for value in ("approve", "reject"))
    abstaining = sum(vote.value is VoteValue.ABSTAIN or vote.voter_id in deciders.faulty for vote in proposal.votes)
    proposer = f" (the proposer, {proposal.proposer_id}, counts as abstaining)"
    groups = "".join(
        f", and {pluralize(rule.approvals, 'approval')} from group {rule.group}"
        for rule in deciders.rules_of(proposal).approval.group_rules(ruled_as(proposal.action))
    )
    return (
        f"{tally.approve_count} {approve}, {tally.reject_count} {reject}, {tally.abstain_count} abstain of "
        f"{tally.total_voters}{proposer if tally.abstain_count > abstaining else ''}; requires "
        f"{pluralize(tally.quorum_required, 'vote')} for or against, with {share}{weighed} in "
        f"favor{floor}{critical}{groups}"
    )
