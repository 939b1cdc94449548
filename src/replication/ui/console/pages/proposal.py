"""The page of one proposal, with the operator's vote and the download of the decision certificate.

An operator who allows a tool call can also *grant* its values, such as an email address, so that later calls with those
values need no review for them. Each grant is a proposal of its own.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from msgspec import structs
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication._util.times import host_time_ms
from replication.api.messages.voting import ProposalInfo, ProposalPage
from replication.consensus.model import VoteValue
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tool_calls.grants import Grant
from replication.ui.console import views
from replication.ui.console.ballots import ballot_for
from replication.ui.console.cache import RECENT_DECISIONS
from replication.ui.console.context import Console
from replication.ui.console.incidents import incident_history
from replication.ui.console.offers import chosen_grants
from replication.ui.console.pages.agents import recent_calls
from replication.ui.console.pages.grants import is_in_force
from replication.ui.console.review import load_review
from replication.ui.console.stops import load_status_note, load_stop
from replication.ui.console.voting import read_vote

RECENT_CALLS: Final = 8

CONTEXT_SECONDS: Final = 2.0
"""The time to wait for the agent's recent calls. The page must not wait long for what is only background."""


def routes(console: Console) -> list[Route]:
    """Return the routes of a proposal."""
    return [
        Route("/proposals/{name}", partial(_page, console)),
        Route("/proposals/{name}", partial(_vote, console), methods=["POST"]),
        Route("/proposals/{name}/certificate", partial(_certificate, console)),
    ]


async def _page(console: Console, request: Request) -> Response:
    user = console.require_user(request)
    cache = console.cache
    proposal = await console.find_proposal(request.path_params["name"])
    earlier = None
    calls = None
    # The browser sets `x-live-update` when it refreshes an open page, which does not fetch the agent's history again.
    shows_agent = bool(proposal.target) and not proposal.kind.is_change and "x-live-update" not in request.headers
    if shows_agent:
        earlier, calls = await asyncio.gather(
            _earlier_decisions(console, proposal), recent_calls(console, proposal.target, RECENT_CALLS, CONTEXT_SECONDS)
        )
    submitted = cache.submitted_vote(proposal)
    return console.render(
        request,
        "proposal.html",
        proposal=proposal,
        ballot=ballot_for(console, user, proposal),
        is_in_force=await is_in_force(console, proposal),
        review=await load_review(console, proposal),
        history=await incident_history(cache, [proposal]),
        status_note=await load_status_note(console, proposal),
        shows_agent=shows_agent,
        earlier=earlier,
        calls=calls,
        stop=await load_stop(console, user, proposal) if proposal.kind is ProposalKind.CALL else None,
        steps=list(views.steps(proposal, user.identity, submitted, cache.deciders)) if user.identity else [],
    )


async def _earlier_decisions(console: Console, proposal: ProposalInfo) -> ProposalPage:
    page = await console.cache.decisions(proposal.target, RECENT_DECISIONS)
    return structs.replace(page, items=tuple(await console.cache.with_calls(page.items)))


async def _vote(console: Console, request: Request) -> Response:
    """Instruct the nodes of the operator's voters to cast the vote in the submitted form."""
    form = await console.read_form(request)
    user = console.require_user(request)
    if not user.voters:
        raise HTTPException(403, "Your sign-in does not allow you to vote for a voter.")
    is_grant = form.get("vote") == "grant"
    value, reason = read_vote(form | {"vote": "approve"} if is_grant else form)
    proposal = await console.find_proposal(request.path_params["name"])
    # Check the form's CSRF token again. The lookup may have revealed that the only voter was restored from a backup,
    # which expires all forms, because the ID in this one could now belong to a different proposal.
    await console.read_form(request)
    ballot = ballot_for(console, user, proposal)
    if ballot.voters:
        # The grants come first, because a decided call offers none, and the user could not try again.
        for grant in chosen_grants(proposal, form, host_time_ms()) if is_grant else ():
            await _approve_grant(console, grant, user.voters, reason)
        await console.cache.submit_vote(proposal, ballot.voters, value, reason)
    elif not _is_repeated(console, user.voters, proposal, value):
        raise HTTPException(409, ballot.disabled_reason)
    return console.after_vote(form, proposal.id)


async def _approve_grant(console: Console, grant: Grant, voters: tuple[str, ...], reason: str) -> None:
    """Propose a grant unless the same one is open, and approve it for the operator's voters."""
    async with console.operator_client(voters) as client:
        reported = await client.propose_grant(grant, node=console.cache.own_node)
    proposal = await console.find_grant(reported.id, grant, voters)
    if problem := await console.approve(voters, proposal, reason):
        raise HTTPException(409, f"The vote for the grant failed, so the call was not allowed. {problem}")


def _is_repeated(console: Console, voters: tuple[str, ...], proposal: ProposalInfo, value: VoteValue) -> bool:
    """Return whether the same vote was already submitted, because a browser may send a form twice."""
    submitted = console.cache.submitted_vote(proposal)
    if submitted is not None and not submitted.problem:
        return submitted.value == value
    return {vote.value for vote in (*proposal.votes, *proposal.late_votes) if vote.voter_id in voters} == {value}


async def _certificate(console: Console, request: Request) -> Response:
    """Serve a proposal's decision certificate as a file download."""
    name = (await console.find_proposal(request.path_params["name"])).id
    text = (await console.client.certificate(name)).text
    return Response(text, 200, {"content-disposition": f'attachment; filename="{name}.json"'}, "application/json")
