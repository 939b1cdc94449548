"""Finds an agent's releases, and prepares one that keeps its restrictions, for the console and the commands.

A release ends every hold on its target up to a proposal number, so it cannot spare a restriction that is older than a
quarantine. To keep that restriction, the voters first approve a *renewal*: the same restriction with a higher number.
The release is proposed only when the renewal is in force, so the agent is restricted at every moment.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

from replication.api.messages.agents import HoldInfo, ListHoldsRequest
from replication.api.messages.voting import FIRST_CALL_POSITION, GetProposalRequest, ListProposalsRequest, ProposalInfo
from replication.consensus.holds import RELEASE, RESTRICT
from replication.consensus.model import Decision
from replication.errors import ConflictError, UnavailableError

SEARCHED_RELEASES: Final = 50
"""The number of the newest releases of an agent and its sub-agents among which the agent's own is looked for."""

Read = Callable[[Any], Awaitable[Any]]
"""A function like `AsyncClient.read`."""


async def recent_releases(read: Read, name: str, open_proposals: Iterable[ProposalInfo]) -> list[ProposalInfo]:
    """Return an agent's open releases and then its last approved one, with their votes."""
    search = ListProposalsRequest(
        page_size=SEARCHED_RELEASES, before=FIRST_CALL_POSITION, agent=name, action=RELEASE, decision=Decision.APPROVED
    )
    approved = [item.id for item in (await read(search)).items if item.target == name]
    releases = [item for item in open_proposals if (item.action, item.target) == (RELEASE, name)]
    last = [await read(GetProposalRequest(proposal_id)) for proposal_id in approved[:1]]
    return [*(item for item in releases if item.id not in approved), *last]


def to_renew(holds: Sequence[HoldInfo], name: str, seen: int) -> list[HoldInfo]:
    """Return the restrictions in force that a release up to `seen` would take from an agent, each only once."""
    own = [hold for hold in holds if hold.target == name and hold.restriction and not hold.pending]
    spared = {hold.restriction for hold in own if hold.number > seen}
    return list({hold.restriction: hold for hold in own if hold.restriction not in spared}.values())


async def renew_restrictions(
    read: Read, propose: Callable[..., Awaitable[ProposalInfo]], name: str, seen: int
) -> list[str]:
    """Propose the renewals that a release up to `seen` needs, unless they are open already.

    Args:
        read: The function that reads the holds.
        propose: A function like `AsyncClient.propose`.
        name: The agent.
        seen: The proposal number of the newest hold that the release will end.

    Returns:
        The IDs of the renewals that await approval. If there are none, the release keeps every restriction. Of equal
        renewals, each caller gets the oldest, so that operators who act at the same time vote on the same one.

    Raises:
        ConflictError: The voters have already refused a renewal.
        UnavailableError: Too few voters confirmed the holds.
    """
    for hold, renewal_id in (await _renewals(read, name, seen)).items():
        if hold.restriction and not renewal_id:
            patterns = hold.restriction
            await propose(RESTRICT, name, {"renews": hold.proposal_id}, deny=patterns.deny, review=patterns.review)
    renewals = await _renewals(read, name, seen)
    if refused := [hold.proposal_id for hold, renewal_id in renewals.items() if not renewal_id]:
        raise ConflictError(f"The voters did not renew the restriction {refused[0]}, so a release would end it.")
    return list(renewals.values())


async def _renewals(read: Read, name: str, seen: int) -> dict[HoldInfo, str]:
    """Return the ID of the oldest open renewal, or "", for each restriction that needs one."""
    holds = await read(ListHoldsRequest(name))
    if not holds.verified:  # A faulty node could omit a restriction, or invent its renewal.
        raise UnavailableError("Too few voters confirmed the agent's restrictions.")
    renewals = dict.fromkeys(to_renew(holds.items, name, seen), "")
    for hold in renewals:
        for other in holds.items:
            if (other.target, other.restriction) == (name, hold.restriction) and other.number > seen:
                # An operator approves the renewal without reading it, so it must say nothing that its proposer chose.
                proposal = await read(GetProposalRequest(other.proposal_id))
                if proposal.verified and proposal.evidence == {"renews": hold.proposal_id}:
                    renewals[hold] = other.proposal_id
                    break
    return renewals
