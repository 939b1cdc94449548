"""The list of agents, and the page of one agent with the forms that propose a restriction or a release."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from agent_consensus.formats.escape import concat
from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, encode_name, is_family, lineage, looks_like_pattern
from agent_consensus.results import AgentStatus
from replication._util.codec import digest_of
from replication._util.limits import MAX_TEXT
from replication._util.names import split_names
from replication.api.client import new_request_id
from replication.api.incidents import SHARED_RELEASE
from replication.api.messages.agents import ListHoldsRequest
from replication.api.messages.voting import ProposalInfo
from replication.consensus.holds import RELEASE, RESTRICT
from replication.consensus.model import VoteValue
from replication.errors import CallerError, ConflictError, ReplicationError, UsageError
from replication.protocol.schema.restrictions import Restriction
from replication.ui.activity.agents import STATUSES, AgentFilter, AgentPage, branch_of, get_agent, list_agents
from replication.ui.activity.calls import CallFilter, CallPage, list_calls
from replication.ui.activity.releases import recent_releases, renew_restrictions, to_renew
from replication.ui.activity.seen import look_up
from replication.ui.console.context import Console, ConsoleUser
from replication.ui.console.problems import explain
from replication.ui.text import agents as agent_text
from replication.ui.text.holds import describe_status, hold_label, release_scope

PAGE_SIZE: Final = 50
RECENT_CALLS: Final = 10

CALLS_SECONDS: Final = 3.0
"""The time limit for reading recent calls, which must not keep an operator from stopping an agent."""

_NUMBER: Final = re.compile(r"[1-9][0-9]{0,14}")

STATUS_STYLES: Final = {
    AgentStatus.TERMINATED: "bad",
    AgentStatus.QUARANTINED: "bad",
    AgentStatus.RESTRICTED: "odd",
    AgentStatus.ACTIVE: "good",
}


def routes(console: Console) -> list[Route]:
    """Return the routes of the two pages."""
    console.templates.globals.update(
        agent_text=agent_text,
        branch_of=branch_of,
        hold_label=hold_label,
        release_scope=release_scope,
        STATUS_STYLES=STATUS_STYLES,
    )
    return [
        Route("/agents", partial(_show_list, console)),
        Route("/agent", partial(show_agent, console)),
        Route("/agent", partial(_propose, console), methods=["POST"]),
    ]


async def _show_list(console: Console, request: Request, hint: str = "") -> Response:
    """Render the list of agents. With a `hint`, the parameter `name` is what the user has typed as an exact name."""
    typed = request.query_params.get("name", "").strip()
    search = "" if hint else typed
    wanted = request.query_params.get("status", "")
    if wanted and wanted not in STATUSES:
        raise HTTPException(400, f"Unknown status {wanted!r:.80}. Use {', '.join(STATUSES)}.")
    agent_filter = AgentFilter(encode_name(search), AgentStatus(wanted) if wanted else None)
    page = await _page(console, request, agent_filter)
    return console.render(
        request,
        "agents.html",
        status_code=400 if hint else 200,
        typed=typed,
        hint=hint,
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
        raise HTTPException(400, explain(error)) from error


def agent_name(request: Request) -> str:
    """Return the agent that the query parameter `name` names, or raise an HTTP 400 error."""
    name = encode_name(request.query_params.get("name", "").strip())
    if not is_family(name):
        raise HTTPException(400, f"{name!r:.100} is not a valid agent name. Enter * or a name with {AGENT_FORM}.")
    if "typed" in request.query_params and looks_like_pattern(name):  # The buttons on its page take a name literally.
        problem = f"{name!r:.100} looks like a pattern or a list. Enter one name, or * for every agent."
        raise HTTPException(400, f"{problem} If an agent has exactly this name, open it from the list of agents.")
    return name


async def show_agent(
    console: Console,
    request: Request,
    form: Mapping[str, str] | None = None,
    error: ReplicationError | None = None,
    after: str = "",
) -> Response:
    """Render the page of an agent. After a `form` that had no effect, it has the entered values and any `error`."""
    try:
        name = agent_name(request)
    except HTTPException as mistake:
        if "typed" not in request.query_params:
            raise
        return await _show_list(console, request, mistake.detail)
    form = form or {}
    details = await get_agent(console.client, name, console.cache.ask)
    agent_filter = AgentFilter.below(name)
    listed = {call.proposal_id for call in details.pending_calls}
    page, calls, pending, lookup, releases = await asyncio.gather(
        _page(console, request, agent_filter),
        recent_calls(console, name, RECENT_CALLS, CALLS_SECONDS),
        console.cache.with_calls([item for item in console.cache.open if item.id in listed]),
        look_up(console.client, name),
        recent_releases(console.cache.ask, name, console.cache.open),
    )
    seen = form.get("keep") or form.get("seen") or request.query_params.get("seen", "")
    after = after or request.query_params.get("after", "")
    return console.render(
        request,
        "agent.html",
        status_code=200 if error is None else 400 if isinstance(error, CallerError) else 503,
        details=details,
        lookup=lookup,
        page=page,
        cursor=request.query_params.get("cursor", ""),
        calls=calls,
        pending_arguments={item.id: item.evidence.get("arguments") for item in pending if item.evidence},
        agent_filter=agent_filter,
        parents=lineage(name)[1:-1][::-1],
        form=form,
        problem=error and explain(error),
        releases=releases,
        after=after,
        source=console.url("/agent", name=name, cursor=request.query_params.get("cursor"), after=after, seen=seen),
        status_now=describe_status(name, details.agent.holds, int(seen) if _NUMBER.fullmatch(seen) else 0),
        nonce=form.get("nonce") or new_request_id(),  # A retry must lead to the same proposal.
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
    user = console.require_user(request)
    # Without `seen`, the client would end every current hold, including those that the form did not show.
    seen = form.get("keep") or form.get("seen", "")
    is_release = form.get("action") == RELEASE and _NUMBER.fullmatch(seen)
    if not (is_release or form.get("action") == RESTRICT) or not form.get("nonce"):
        raise HTTPException(400, "The submitted form is incomplete. Go back, reload the page, and try again.")
    try:
        if is_release:
            return await _release(console, request, name, int(seen), form)
        return await _restrict(console, user, name, form)
    except ReplicationError as error:
        return await show_agent(console, request, form, error)


async def _restrict(console: Console, user: ConsoleUser, name: str, form: Mapping[str, str]) -> Response:
    deny, review = _patterns(form.get("deny", "")), _patterns(form.get("review", ""))
    if not (deny or review):
        raise UsageError("The restriction names no tool. Enter a tool to deny, or a tool that needs approval.")
    reason = _reason(form, is_required=True)
    wanted = Restriction(tuple(deny), tuple(review))
    if (proposal := await _open_restriction(console, user, name, wanted)) is None:
        options = {"deny": deny, "review": review, "request_id": _request_id(name, form)}
        own = await console.propose(user, RESTRICT, name, {"reason": reason}, **options)
        # An older one is preferred, so that simultaneous presses end up approving the same proposal.
        if (proposal := await _open_restriction(console, user, name, wanted)) is None:
            return console.redirect(f"/proposals/{own.id}")
    await console.approve(user.voters, proposal, reason)  # Its page shows a failed vote.
    return console.redirect(f"/proposals/{proposal.id}")


async def _open_restriction(console: Console, user: ConsoleUser, name: str, wanted: Restriction) -> ProposalInfo | None:
    """Return the oldest open restriction of an agent that has the wanted patterns, and that the user can approve.

    It must be newer than what an open release covers, because that release would end it.
    """
    released = max((item.seen for item in console.cache.open if item.target == name), default=0)
    for hold in (await console.cache.ask(ListHoldsRequest(name))).items:
        if hold.pending and hold.target == name and hold.number > released and _is_same(hold.restriction, wanted):
            proposal = await console.find_proposal(hold.proposal_id)
            is_wanted = proposal.verified and proposal.target == name and _is_same(proposal.restriction, wanted)
            if is_wanted and not proposal.decided and not _opposes(user.voters, proposal):
                return proposal
    return None


def _is_same(found: Restriction | None, wanted: Restriction) -> bool:
    return found is not None and set(found.deny) == set(wanted.deny) and set(found.review) == set(wanted.review)


async def _release(console: Console, request: Request, name: str, seen: int, form: Mapping[str, str]) -> Response:
    """Approve the release of an agent's holds up to `seen`, which all operators share."""
    user = console.require_user(request)
    reason = _reason(form, is_required=bool(user.voters) and console.cache.rules.approval.needs_reason(RELEASE))
    holds = await console.cache.ask(ListHoldsRequest(name))
    if holds.verified and not any(hold.target == name and hold.number <= seen for hold in holds.items):
        return await show_agent(console, request, form, after="stale")
    if "keep" in form and not await _renew(console, user, name, seen, reason):
        return console.redirect("/agent", name=name, after="renewal")
    proposal = await console.propose(user, RELEASE, name, incident=SHARED_RELEASE, seen=seen)
    if not proposal.decided and _opposes(user.voters, proposal):  # The operator can only start another release.
        proposal = await console.propose(user, RELEASE, name, request_id=_request_id(name, form), seen=seen)
    # The user approves the proposal without seeing its page, and a faulty node can return any ID.
    proposal = await console.find_proposal(proposal.id)
    if (proposal.action, proposal.target, proposal.seen) != (RELEASE, name, seen):
        raise HTTPException(502, f"A node returned {proposal.id}, which is not the requested release. Try again.")
    await console.approve(user.voters, proposal, reason)  # Its page shows a failed vote.
    if (await console.cache.reread(proposal)).approved:
        return console.redirect("/agent", name=name, after="release", seen=seen)
    return console.redirect(f"/proposals/{proposal.id}")


async def _renew(console: Console, user: ConsoleUser, name: str, seen: int, reason: str) -> bool:
    """Approve the renewals that a release up to `seen` needs, and return whether all of them are in force."""
    for renewal_id in await renew_restrictions(console.cache.ask, partial(console.propose, user), name, seen):
        renewal = await console.find_proposal(renewal_id)
        if not renewal.decided and _opposes(user.voters, renewal):
            raise ConflictError(f"Your voter has not approved the renewal {renewal_id}, so the others must.")
        # A vote also fails if the votes of others have just decided the proposal.
        problem = await console.approve(user.voters, renewal, reason)
        if problem and not (await console.cache.reread(renewal)).approved:
            raise ConflictError(concat(f"Your vote for the renewal {renewal_id} failed. ", problem))
    holds = await console.cache.ask(ListHoldsRequest(name))
    return holds.verified and not to_renew(holds.items, name, seen)


def _opposes(voters: Sequence[str], proposal: ProposalInfo) -> bool:
    return any(vote.voter_id in voters and vote.value is not VoteValue.APPROVE for vote in proposal.votes)


def _request_id(name: str, form: Mapping[str, str]) -> str:
    """Return an ID with which the same form leads to the same proposal, however often it is submitted."""
    return f"console-{digest_of((name, [item for item in sorted(form.items()) if item[0] != 'key']))[:32]}"


def _reason(form: Mapping[str, str], *, is_required: bool) -> str:
    reason = form.get("reason", "").strip()
    if len(reason) > MAX_TEXT or (is_required and not reason):
        raise UsageError(f"The reason has {len(reason)} characters. Enter a reason of 1 to {MAX_TEXT} characters.")
    return reason


def _patterns(text: str) -> list[str]:
    """Split tool patterns at commas and white space, so that `a b` is not one pattern that matches nothing."""
    return list(dict.fromkeys(split_names(text)))
