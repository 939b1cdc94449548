"""The Inbox, which lists the tool calls and other proposals that wait for a vote."""

from __future__ import annotations

import asyncio
import re
from functools import partial

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication.ui.console.ballots import awaits_vote, ballot_for
from replication.ui.console.context import Console


def routes(console: Console) -> list[Route]:
    """Return the route of the Inbox."""
    return [Route("/", partial(_inbox, console))]


async def _inbox(console: Console, request: Request) -> Response:
    """Serve the open proposals from the position `from` on. `voted` names the proposal that the user just voted on."""
    user = console.require_user(request)
    cache = console.cache
    position = re.fullmatch(r"[0-9]{1,9}", request.query_params.get("from", ""))
    start = int(position[0]) if position else 0
    waiting, others, count = cache.open_page(partial(awaits_vote, cache, user), start)
    shown, decisions = await asyncio.gather(
        cache.with_calls([*waiting, *others]), cache.with_calls(cache.recent_decisions)
    )
    ballots = [ballot_for(console, user, proposal) for proposal in shown]
    return console.render(
        request,
        "inbox.html",
        waiting=ballots[: len(waiting)],
        others=ballots[len(waiting) :],
        decisions=decisions,
        count=count,
        start=start,
        voted=await console.voted_proposal(request),
    )
