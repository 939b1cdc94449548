"""Handles a press of the console's Stop agent button.

No user can stop an agent alone: one proposes a quarantine, which this module calls a *stop*, and enough users
approve it. In an emergency, several users press the button at once, and if each press made its own proposal, none
might get enough approvals. A press therefore approves the stop that is already open, and proposes one only if there is
none. `replication.ui.console.stops` has the rules for which stop to join.

The two kinds of user approve in different ways. An operator runs a voter, so the console tells that voter's node to
vote. An approver signs with a key on their own device, so the console only tells the browser what to sign.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from agent_consensus.formats.escape import concat
from replication._util.codec import encode
from replication._util.times import host_time_ms
from replication.api.client import new_request_id
from replication.api.messages.agents import GetAgentRequest, HoldDetail
from replication.api.messages.voting import GetSummaryRequest, ProposalInfo
from replication.consensus.model import ProposalAction
from replication.errors import CallerError, ReplicationError, UnavailableError
from replication.protocol.schema.approvers import DEVICE_REQUEST_TTL_MS, Approval, DeviceSigned, RequestStop
from replication.protocol.schema.proposals import STOP_PREFIX
from replication.ui.console.context import Console, ConsoleUser
from replication.ui.console.devices import decode_signed, forward_statement
from replication.ui.console.pages.agents import agent_name, show_agent
from replication.ui.console.stops import decided_by, needs_stop, stop_state, stop_to_join, stops_to_approve
from replication.ui.text.status import find_vote

MAX_READS: Final = 4
"""How many of the newest proposals to hold an agent one press reads from the nodes."""


def routes(console: Console) -> list[Route]:
    """Return the route of the button."""
    console.templates.globals.update(stop_state=stop_state)
    return [Route("/stop", partial(_press, console), methods=["POST"])]


async def _press(console: Console, request: Request) -> Response:
    """Tell an approver's browser what to sign, or cast an operator's votes and show the agent's page."""
    form = await console.read_form(request)
    user = console.require_user(request)
    agent = agent_name(request)
    if user.approver:
        return Response(encode(await _records_to_sign(console, user, agent, form)), media_type="application/json")
    if not user.may_propose:
        raise HTTPException(403, "Your sign-in does not allow you to stop an agent. Ask an approver or an operator.")
    try:
        was_needed = await _stop_as_operator(console, user, agent, reason=form.get("reason", "").strip())
    except (HTTPException, ReplicationError) as error:
        problem = error.detail if isinstance(error, HTTPException) else str(error)
        advice = "Your vote is not confirmed. Press the button again, which has kept your reason."
        kind = CallerError if isinstance(error, CallerError) else UnavailableError
        return await show_agent(console, request, form, kind(f"{problem} {advice}"))
    return console.redirect("/agent", name=agent, after="" if was_needed else "stale")


async def _stop_as_operator(console: Console, user: ConsoleUser, agent: str, reason: str) -> bool:
    """Approve the agent's stops for the operator's voters, after proposing a stop if there is none to join.

    Return False if the agent was already stopped.
    """
    stops = await _find_stops(console, agent)
    if stops == []:
        return False
    if stops is None:
        # A new stop would stay open beside a quarantine that needs no more than this operator's votes.
        if decisive := decided_by(user.voters, console.cache, agent):
            await console.approve(user.voters, await console.find_proposal(decisive.id), reason)
            if not needs_stop(await _read_holds(console, agent)):
                return True
        new_id = await _propose_stop(console, user, agent)
        stops = await _find_stops(console, agent, new_id)
    problems = [await console.approve(user.voters, stop, reason) for stop in stops or ()]  # A success is "".
    # A vote also fails if the votes of others have just decided the proposal, which is no reason for alarm.
    if problems and all(problems) and needs_stop(await _read_holds(console, agent)):
        raise HTTPException(409, concat("The agent may still be running, because your vote failed. ", problems[-1]))
    return True


async def _records_to_sign(
    console: Console, user: ConsoleUser, agent: str, form: Mapping[str, str]
) -> RequestStop | list[Approval]:
    """Return what an approver's device must sign next.

    Usually that is an approval of each stop. If there is no stop to join, it is a request that a voter propose one,
    because an approver cannot propose. The browser then posts again, with the signed request in the field `signed`,
    and receives the approvals.
    """
    cluster = console.cache.cluster
    new_id = ""
    if "signed" in form:
        signed_request = decode_signed(form, DeviceSigned[RequestStop])
        new_id = (await forward_statement(console, user, signed_request)).proposal_id
    stops = await _find_stops(console, agent, new_id)
    if stops is None:
        # The request names the newest proposal, so that no node can replay it after a later release of the agent.
        seen = (await console.client.call_confirmed(GetSummaryRequest())).total_proposals
        return RequestStop(cluster, user.name, agent, seen, expires_ms=host_time_ms() + DEVICE_REQUEST_TTL_MS)
    unsigned = (stop for stop in stops if find_vote(stop, user.identity) is None)
    return [Approval(cluster, user.name, stop.digest, "approve", reason="", signed_ms=0) for stop in unsigned]


async def _find_stops(console: Console, agent: str, new_id: str = "") -> list[ProposalInfo] | None:
    """Return the proposals that a press should approve.

    Args:
        console: The console.
        agent: The agent to stop.
        new_id: The ID of the stop that this press has proposed, if any. An older stop is still preferred, so that
            simultaneous presses end up approving the same one.

    Returns:
        The proposals, an empty list if the agent is already stopped, or None if a stop must be proposed first.

    Raises:
        HTTPException: `new_id` is not an open stop of this agent, and the agent is still running.
    """
    holds = await _read_holds(console, agent)
    if not needs_stop(holds):
        return []
    pending_ids = [hold.proposal_id for hold in holds if hold.target == agent and hold.pending]
    proposals = await _read_proposals(console, agent, pending_ids, new_id)
    undecided = [proposal for proposal in proposals.values() if proposal.verified and not proposal.decided]

    stop = stop_to_join(undecided, console.cache.rules, host_time_ms()) or proposals.get(new_id)
    if stop is None:
        return None
    if stop.target == agent and stop.is_stop and stop in undecided:
        return stops_to_approve(undecided, stop)
    # The new stop may have been approved already. But a faulty node can return the ID of any approved proposal, so
    # only a hold on the agent shows that it is stopped.
    if not needs_stop(await _read_holds(console, agent)):
        return []
    raise HTTPException(409, f"The agent may still be running, because {stop.id} did not stop it. Try again.")


async def _read_proposals(console: Console, agent: str, pending_ids: list[str], new_id: str) -> dict[str, ProposalInfo]:
    """Return the current proposals about an agent by ID, given the IDs of the holds that are still being voted on.

    The console's cache lags behind the nodes. It can have a quarantine that has ended, which is left out, and it can
    lack the newest proposals, which are read from the nodes.
    """
    proposals = {}
    for cached in console.cache.open:
        has_ended = cached.action == ProposalAction.QUARANTINE and cached.id not in pending_ids
        if cached.target == agent and not has_ended:
            proposals[cached.id] = cached
    for proposal_id in {*pending_ids[-MAX_READS:], new_id} - {""}:
        proposals[proposal_id] = await console.find_proposal(proposal_id)
    return proposals


async def _propose_stop(console: Console, user: ConsoleUser, agent: str) -> str:
    """Propose a stop for an operator, and return its ID."""
    request_id = STOP_PREFIX + new_request_id()  # The prefix marks the quarantine as a stop.
    return (await console.propose(user, ProposalAction.QUARANTINE, agent, request_id=request_id)).id


async def _read_holds(console: Console, agent: str) -> tuple[HoldDetail, ...]:
    """Return the holds on an agent. Another node's word must not end a press with the claim that it is stopped."""
    record = await console.cache.ask(GetAgentRequest(agent))
    if not record.verified:
        raise HTTPException(503, "Too few voters responded, so the agent may still be running. Check the Cluster page.")
    return record.holds
