"""The list of agents, and the page of one agent with the forms that propose a restriction or a release."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, encode_name, is_family, lineage, looks_like_pattern
from agent_consensus.results import AgentStatus
from replication._util.codec import digest_of
from replication._util.limits import MAX_TEXT
from replication._util.names import split_names
from replication.api.client import new_request_id
from replication.api.incidents import SHARED_RELEASE
from replication.api.messages.voting import ProposalInfo
from replication.consensus.holds import RELEASE
from replication.consensus.model import VoteValue
from replication.errors import ConflictError, InvalidArgumentError, ReplicationError, UsageError
from replication.ui.activity.agents import STATUSES, AgentFilter, AgentPage, branch_of, get_agent, list_agents
from replication.ui.activity.calls import CallFilter, CallPage, list_calls
from replication.ui.activity.seen import look_up
from replication.ui.console.context import Console
from replication.ui.text import agents as agent_text
from replication.ui.text.holds import hold_label

PAGE_SIZE: Final = 50
RECENT_CALLS: Final = 10

CALLS_SECONDS: Final = 3.0
"""The time limit for reading recent calls, which must not keep an operator from stopping an agent."""

ACTIONS: Final = ("restrict", RELEASE)
"""The actions that the forms propose."""

STATUS_STYLES: Final = {
    AgentStatus.TERMINATED: "bad",
    AgentStatus.QUARANTINED: "bad",
    AgentStatus.RESTRICTED: "odd",
    AgentStatus.ACTIVE: "good",
}


def routes(console: Console) -> list[Route]:
    """Return the routes of the two pages."""
    console.templates.globals.update(
        agent_text=agent_text, branch_of=branch_of, hold_label=hold_label, STATUS_STYLES=STATUS_STYLES
    )
    return [
        Route("/agents", partial(_show_list, console)),
        Route("/agent", partial(_show_agent, console)),
        Route("/agent", partial(_propose, console), methods=["POST"]),
    ]


async def _show_list(console: Console, request: Request) -> Response:
    search = request.query_params.get("name", "").strip()
    wanted = request.query_params.get("status", "")
    if wanted and wanted not in STATUSES:
        raise HTTPException(400, f"Unknown status {wanted!r:.80}. Use {', '.join(STATUSES)}.")
    agent_filter = AgentFilter(encode_name(search), AgentStatus(wanted) if wanted else None)
    page = await _page(console, request, agent_filter)
    return console.render(
        request,
        "agents.html",
        page=page,
        cursor=request.query_params.get("cursor", ""),
        search=search,
        agent_filter=agent_filter,
        statuses=STATUSES,
    )


async def _page(console: Console, request: Request, agent_filter: AgentFilter) -> AgentPage:
    cursor = request.query_params.get("cursor", "")
    try:
        return await list_agents(
            console.client, agent_filter, cursor=cursor, limit=PAGE_SIZE, is_folded=True, read=console.cache.ask
        )
    except UsageError as error:
        raise HTTPException(400, str(error)) from error


def agent_name(request: Request) -> str:
    """Return the agent that the query parameter `name` names, or raise an HTTP 400 error."""
    name = encode_name(request.query_params.get("name", "").strip())
    if not is_family(name):
        raise HTTPException(400, f"{name!r:.100} is not a valid agent name. Enter * or a name with {AGENT_FORM}.")
    if "typed" in request.query_params and looks_like_pattern(name):  # The buttons on its page take a name literally.
        problem = f"{name!r:.100} looks like a pattern or a list. Enter one name, or * for every agent."
        raise HTTPException(400, f"{problem} If an agent has exactly this name, open it from the list of agents.")
    return name


async def _show_agent(
    console: Console, request: Request, form: Mapping[str, str] | None = None, problem: str = ""
) -> Response:
    """Render the page of an agent. After a rejected `form`, it has the entered values and the `problem`."""
    name = agent_name(request)
    details = await get_agent(console.client, name, console.cache.ask)
    agent_filter = AgentFilter.below(name)
    listed = {call.proposal_id for call in details.pending_calls}
    page, calls, pending, lookup = await asyncio.gather(
        _page(console, request, agent_filter),
        recent_calls(console, name, RECENT_CALLS, CALLS_SECONDS),
        console.cache.with_calls([item for item in console.cache.open if item.id in listed]),
        look_up(console.client, name),
    )
    return console.render(
        request,
        "agent.html",
        status_code=400 if problem else 200,
        details=details,
        lookup=lookup,
        page=page,
        cursor=request.query_params.get("cursor", ""),
        calls=calls,
        pending_arguments={item.id: item.evidence.get("arguments") for item in pending if item.evidence},
        agent_filter=agent_filter,
        parents=lineage(name)[1:-1][::-1],
        form=form or {},
        problem=problem,
        nonce=new_request_id(),
        max_reason=MAX_TEXT,
    )


async def recent_calls(console: Console, name: str, limit: int, seconds: float) -> CallPage | None:
    """Return the newest calls of an agent or of all agents, or None if they are not available within `seconds`."""
    call_filter = CallFilter(agent="" if name == EVERY_TARGET else name)
    with suppress(ReplicationError, TimeoutError):
        async with asyncio.timeout(seconds):
            return await list_calls(console.client, call_filter, limit=limit)
    return None


async def _propose(console: Console, request: Request) -> Response:
    form = await console.read_form(request)
    name = agent_name(request)
    try:
        user = console.require_user(request)
        needs_reason = bool(user.voters) and console.cache.rules.approval.needs_reason(RELEASE)
        action, evidence, options = _read_proposal(form, needs_reason)
        proposal = None
        if action == RELEASE and (user.voters or not evidence):  # The reason goes into the vote.
            proposal = await console.propose(user, action, name, incident=SHARED_RELEASE, **options)
        # An operator who has voted against the shared release can only start another one.
        if proposal is None or (not proposal.decided and _opposes(user.voters, proposal)):
            # The same form leads to the same proposal, however often it is submitted.
            request_id = f"console-{digest_of((form['nonce'], action, name, evidence, options))[:32]}"
            proposal = await console.propose(user, action, name, evidence, request_id=request_id, **options)
    except (UsageError, InvalidArgumentError, ConflictError) as error:
        return await _show_agent(console, request, form, str(error))
    if action == RELEASE:
        # The user approves the proposal without seeing its page, and a faulty node can return any ID.
        proposal = await console.find_proposal(proposal.id)
        if (proposal.action, proposal.target, proposal.seen) != (RELEASE, name, options["seen"]):
            raise HTTPException(502, f"A node returned {proposal.id}, which is not the requested release. Try again.")
        await console.approve(user.voters, proposal, evidence.get("reason", ""))  # Its page shows a failed vote.
        if (await console.cache.reread(proposal)).approved:
            return console.redirect("/agent", name=name)
    return console.redirect(f"/proposals/{proposal.id}")


def _opposes(voters: Sequence[str], proposal: ProposalInfo) -> bool:
    return any(vote.voter_id in voters and vote.value is not VoteValue.APPROVE for vote in proposal.votes)


def _read_proposal(form: Mapping[str, str], release_needs_reason: bool) -> tuple[str, dict[str, str], dict[str, Any]]:
    """Return the action, the evidence and the other options of the proposal that a form asks for.

    Raises:
        HTTPException: The form lacks a hidden field.
        UsageError: The reason is missing or too long.
    """
    action = form.get("action", "")
    # Without `seen`, the client would end every current hold, including those that the form did not show.
    lacks_seen = action == RELEASE and not re.fullmatch(r"[1-9][0-9]{0,14}", form.get("seen", ""))
    if action not in ACTIONS or lacks_seen or not form.get("nonce"):
        raise HTTPException(400, "The submitted form is incomplete. Go back, reload the page, and try again.")
    reason = " ".join(form.get("reason", "").split())
    if len(reason) > MAX_TEXT or (not reason and (action != RELEASE or release_needs_reason)):
        raise UsageError(f"The reason has {len(reason)} characters. Enter a reason of 1 to {MAX_TEXT} characters.")
    options: dict[str, Any] = {"seen": int(form["seen"])} if action == RELEASE else {}
    options |= {effect: patterns for effect in ("deny", "review") if (patterns := _patterns(form.get(effect, "")))}
    return action, {"reason": reason} if reason else {}, options


def _patterns(text: str) -> list[str]:
    """Split tool patterns at commas and white space, so that `a b` is not one pattern that matches nothing."""
    return list(dict.fromkeys(split_names(text)))
