"""The rules behind the console's Stop agent button: what it shows, and which proposals a press approves.

Stopping an agent takes a quarantine with enough approvals, so the users who press the button must end up voting on the
same proposal. `pages.stop` handles the press, and uses these rules to choose that proposal.

A *stop* is a quarantine that everyone can approve without reading it: it has no evidence, it has the default voting
window, and its proposer cannot close it (`ProposalInfo.is_stop`). A faulty voter therefore gains nothing by being the
proposer, and each press of the button joins the stop that is already open.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from agent_consensus.formats.names import account_of
from replication._util.limits import parse_proposal_id
from replication.api.messages.agents import GetAgentRequest, HoldDetail, ListHoldsRequest
from replication.api.messages.voting import ProposalInfo
from replication.consensus.holds import BLOCKING_ACTIONS, QUARANTINE, RESTRICT, STATUS_ACTIONS
from replication.consensus.model import ProposalAction
from replication.errors import ReplicationError
from replication.policy.needs import plan_approvals
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.voting_rules import MAX_LIFETIME_MS, ClusterRules
from replication.ui.activity.seen import SeenReader
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.context import Console, ConsoleUser
from replication.ui.text.holds import describe_status
from replication.ui.text.status import group_counts, has_chosen

READ_SECONDS: Final = 3.0
"""How long the page of a call waits for the holds and the counted attacks of its agent."""


@dataclass(frozen=True, slots=True)
class StopState:
    """The progress toward stopping one agent, as it is presented to one user.

    Attributes:
        hold: The quarantine or terminate that is in force on the agent or on a parent, or None.
        proposal: The open quarantine that is closest to approval, or None.
        needed: The number of people whose approvals pass that proposal at once, or None if no approvals can.
        may_press: Whether the user can still propose or approve a stop.
        vote_counts: Whether a voting rule or a voter's policy counts the user's vote.
        attacks_left: The number of further attacks that trigger an automatic quarantine, 0 if the agent's policy has no
            such quarantine, or None if the number is unknown.
    """

    agent: str
    hold: HoldDetail | None
    proposal: ProposalInfo | None
    needed: int | None
    may_press: bool
    vote_counts: bool
    attacks_left: int | None = None


async def load_stop(console: Console, user: ConsoleUser, call: ProposalInfo) -> StopState:
    """Read the holds and the counted attacks of a call's agent. Without a response, it is not shown as stopped.

    The button stops the agent's *fixed name*, which is the part that its token or socket sets, such as `crew` in
    `crew/writer`. The agent chooses the rest, so it could evade a hold on the full name.
    """
    agent = account_of(call.target, call.fixed_parts)
    if console.cache.read_error:  # Otherwise each page would wait for nodes that are known not to respond.
        return stop_state(console.cache, user, agent, ())
    holds: Sequence[HoldDetail] = ()
    attacks_left = None
    with suppress(ReplicationError, TimeoutError):
        async with asyncio.timeout(READ_SECONDS):
            holds = (await console.cache.ask(GetAgentRequest(agent))).holds
            if seen := (await SeenReader(console.client).find([call.target])).get(call.target):
                attacks_left = seen.attacks_left
    return stop_state(console.cache, user, agent, holds, attacks_left)


async def load_status_note(console: Console, proposal: ProposalInfo) -> str:
    """Return the current status of the agent of a restriction, a decided stop or a decided release, or else ""."""
    is_shown = proposal.action == RESTRICT or (proposal.decided and proposal.action in STATUS_ACTIONS)
    if is_shown and not console.cache.read_error:
        with suppress(ReplicationError, TimeoutError):
            async with asyncio.timeout(READ_SECONDS):
                holds = await console.cache.ask(ListHoldsRequest(proposal.target))
                seen = proposal.seen if proposal.approved else 0
                return " ".join(describe_status(proposal.target, holds.items, seen))
    return ""


def stop_state(
    cache: ConsoleCache, user: ConsoleUser, agent: str, holds: Sequence[HoldDetail], attacks_left: int | None = None
) -> StopState:
    """Combine the holds on an agent and on its parents with the open proposals."""
    hold = blocking_hold(holds)
    quarantines = [item for item in cache.open if item.target == agent and item.action == QUARANTINE]
    proposal = max(quarantines, key=lambda item: (_progress(item), item.is_stop), default=None)
    needed = None
    if proposal is not None:
        plan = plan_approvals(proposal, cache.deciders)
        needed = None if plan is None else plan.size
    has_joined = any(item.is_stop and not _is_opposed(item) and _has_approved(user, item) for item in quarantines)
    counts = bool(user.voters)
    if user.approver:
        counts = group_counts(ProposalAction.QUARANTINE, user.approver, cache.rules, cache.approver_policies)
        requester = user.identity if proposal is None else proposal.requested_by
        counts = counts and cache.rules.excluded_approver(ProposalAction.QUARANTINE, requester) != user.identity
    may_press = bool(user.may_propose or user.approver) and needs_stop(holds) and not has_joined
    return StopState(agent, hold, proposal, needed, may_press, counts, attacks_left)


def blocking_hold(holds: Sequence[HoldDetail]) -> HoldDetail | None:
    """Return a hold in force that keeps the agent from running, or None."""
    return next((hold for hold in holds if hold.action in BLOCKING_ACTIONS and not hold.pending), None)


def needs_stop(holds: Sequence[HoldDetail]) -> bool:
    """Return whether a stop would add to these holds. An automatic one misses the other spellings of its name."""
    return blocking_hold([hold for hold in holds if not hold.is_automatic]) is None


def stop_to_join(proposals: Sequence[ProposalInfo], rules: ClusterRules, now_ms: int) -> ProposalInfo | None:
    """Return the oldest stop that is as good as a new one, among the open proposals about one agent.

    A faulty voter could offer a stop that is about to end, that someone has already opposed, or that an open release
    would end. It could also name a false requester, whose approval then would not count.
    """
    lifetime_ms = min(
        filter(
            None,
            (rules.window_ms(ProposalAction.QUARANTINE), rules.expiry_ms(ProposalAction.QUARANTINE), MAX_LIFETIME_MS),
        )
    )
    released_up_to = max((item.seen for item in proposals if item.kind is ProposalKind.RELEASE), default=0)
    usable = (
        item
        for item in proposals
        if item.is_stop
        and item.ends_ms - now_ms >= lifetime_ms // 2
        and _number(item) > released_up_to
        and not _is_opposed(item)
        and (not item.excluded_approver or has_chosen(item, item.excluded_approver, "approve"))
    )
    return min(usable, key=_number, default=None)


def decided_by(voters: Sequence[str], cache: ConsoleCache, agent: str) -> ProposalInfo | None:
    """Return the oldest open quarantine of an agent that the approvals of some voters would pass at once, or None."""
    for item in cache.open:
        if voters and item.verified and (item.action, item.target) == (QUARANTINE, agent):
            plan = plan_approvals(item, cache.deciders, by_hand=True)
            if plan and all(len({*voters} & {*need.voters}) >= need.count for need in plan.conditions):
                return item
    return None


def stops_to_approve(proposals: Sequence[ProposalInfo], joined: ProposalInfo) -> list[ProposalInfo]:
    """Return the proposals that one press approves, which include the stop `joined`.

    The press also approves the stop that is closest to approval, and the closest of the quarantines older than
    `joined`, so that the approvals of other users are not wasted. The release that ends `joined` also ends that older
    quarantine.
    """
    stops = [item for item in proposals if item.is_stop]
    older = [item for item in proposals if item.action == ProposalAction.QUARANTINE and _number(item) < _number(joined)]
    closest = (max([joined, *others], key=_progress) for others in (older, stops))
    return list({item.id: item for item in (*closest, joined)}.values())


def _number(proposal: ProposalInfo) -> int:
    return parse_proposal_id(proposal.id)


def _is_opposed(proposal: ProposalInfo) -> bool:
    return any(vote.value != "approve" for votes in (proposal.votes, proposal.approvals) for vote in votes)


def _progress(proposal: ProposalInfo) -> tuple[bool, int, int, bool]:
    """Return a sort key that is greatest for the proposal that is closest to approval."""
    return (
        all(condition.is_possible for condition in proposal.missing),
        sum(approval.value == "approve" for approval in proposal.approvals),
        sum(vote.value == "approve" for vote in proposal.votes),
        not _is_opposed(proposal),
    )


def _has_approved(user: ConsoleUser, proposal: ProposalInfo) -> bool:
    return all(has_chosen(proposal, name, "approve") for name in user.identities)
