"""The target of the Stop agent button, which proposes a stop unless one is open, and approves it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication._util.codec import encode
from replication._util.times import host_time_ms
from replication.api.client import new_request_id
from replication.api.messages.agents import ListHoldsRequest
from replication.api.messages.voting import GetSummaryRequest, ProposalInfo
from replication.consensus.model import ProposalAction
from replication.protocol.schema.approvers import DEVICE_REQUEST_TTL_MS, Approval, DeviceSigned, RequestStop
from replication.protocol.schema.proposals import STOP_PREFIX
from replication.ui.activity.voters import VoterPanel
from replication.ui.console.context import Console, ConsoleUser
from replication.ui.console.devices import decode_signed, forward_statement
from replication.ui.console.pages.agents import agent_name
from replication.ui.console.stops import blocking_hold, stop_state, stop_to_join, stops_to_approve
from replication.ui.text.status import find_vote

MAX_READS: Final = 4
"""The number of an agent's newest proposed holds that a press reads from the nodes, because the cache may lack them."""


def routes(console: Console) -> list[Route]:
    """Return the route of the button."""
    console.templates.globals.update(stop_state=stop_state)
    return [Route("/stop", partial(_press, console), methods=["POST"])]


async def _press(console: Console, request: Request) -> Response:
    form = await console.read_form(request)
    user = console.require_user(request)
    agent = agent_name(request)
    if user.approver:
        return Response(encode(await _records_to_sign(console, user, agent, form)), media_type="application/json")
    if not user.may_propose:
        raise HTTPException(403, "Your sign-in does not allow you to stop an agent. Ask an approver or an operator.")
    stops = await _choose(console, agent)
    if stops is None:
        stops = await _choose(console, agent, await _propose(console, user, agent))
    failures = [await console.approve(user.voters, stop, form.get("reason", "").strip()) for stop in stops or ()]
    if failures and all(failures) and not blocking_hold((await console.ask(ListHoldsRequest(agent))).items):
        raise HTTPException(409, f"The agent is still running, because your vote failed. {failures[-1]}")
    return console.redirect("/agent", name=agent)


async def _choose(console: Console, agent: str, new_id: str = "") -> list[ProposalInfo] | None:
    """Return the stops to approve, which are none if the agent is stopped, or None if a stop must be proposed first.

    `new_id` is the stop that this press has proposed. An older stop still wins, so simultaneous presses agree.
    """
    holds = (await console.ask(ListHoldsRequest(agent))).items
    if blocking_hold(holds):
        return []
    pending = [hold.proposal_id for hold in holds if hold.target == agent and hold.pending]
    cached = (item for item in console.cache.open if item.target == agent)
    known = {item.id: item for item in cached if item.id in pending or item.action != ProposalAction.QUARANTINE}
    for proposal_id in filter(None, {*pending[-MAX_READS:], new_id}):
        known[proposal_id] = await console.find_proposal(proposal_id)
    proposals = [item for item in known.values() if not item.decided]
    joined = stop_to_join(proposals, console.cache.rules, host_time_ms()) or known.get(new_id)
    if joined is None:
        return None
    if joined.target == agent and joined.is_stop and not joined.decided:
        return stops_to_approve(proposals, joined)
    # A faulty node can return the ID of any approved proposal, so only a hold shows that the agent is stopped.
    if blocking_hold((await console.ask(ListHoldsRequest(agent))).items):
        return []
    raise HTTPException(409, f"The agent is still running, because {joined.id} did not stop it. Try again.")


async def _propose(console: Console, user: ConsoleUser, agent: str) -> str:
    """Propose a stop for an operator, and return its ID. The request ID makes one proposal of all copies."""
    request_id = STOP_PREFIX + new_request_id()
    if console.cache.own_node:
        return (await console.propose(user, ProposalAction.QUARANTINE, agent, request_id=request_id)).id
    async with console.operator_client(user.voters) as client:
        reports = await VoterPanel(client).ask(
            lambda voter: client.propose(ProposalAction.QUARANTINE, agent, request_id=request_id, node=voter)
        )
    ids = [proposal.id for proposal in reports.values()]
    return max(ids, key=ids.count)


async def _records_to_sign(
    console: Console, user: ConsoleUser, agent: str, form: Mapping[str, str]
) -> RequestStop | list[Approval]:
    """Return the approvals that a device must sign, or a request that it must first sign and send in `signed`."""
    cluster = console.cache.cluster
    new_id = ""
    if "signed" in form:
        new_id = (await forward_statement(console, user, decode_signed(form, DeviceSigned[RequestStop]))).proposal_id
    stops = await _choose(console, agent, new_id)
    if stops is None:
        seen = (await console.ask(GetSummaryRequest())).total_proposals
        return RequestStop(cluster, user.name, agent, seen, host_time_ms() + DEVICE_REQUEST_TTL_MS)
    unsigned = (stop for stop in stops if find_vote(stop, user.identity) is None)
    return [Approval(cluster, user.name, stop.digest, "approve", "", 0) for stop in unsigned]
