"""The Inbox: the open proposals as rows, beside the proposal or the tool calls that the user is about to decide.

The query names what is displayed, so that a live update never replaces it. `call` is a proposal that the user opened,
and can be repeated for tool calls. `preview` is the one that the Inbox chose by itself, which a phone does not display.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from functools import partial

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication.api.messages.voting import ProposalInfo
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tool_calls.commands import MAX_QUOTED_REASON
from replication.ui.console.ballots import are_identical, awaits_vote, ballot_for, identical_to
from replication.ui.console.cache import INBOX_PAGE_SIZE
from replication.ui.console.context import Console
from replication.ui.console.queue import QueueFilter, agent_of, read_page
from replication.ui.console.review import Review, kind_of, load_review
from replication.ui.console.stops import load_stop
from replication.ui.console.voting import VoteResult, vote_on_calls
from replication.ui.text.review import ReviewKind


def routes(console: Console) -> list[Route]:
    """Return the routes of the Inbox."""
    console.templates.globals.update(MAX_QUOTED_REASON=MAX_QUOTED_REASON)
    return [Route("/", partial(_page, console)), Route("/", partial(_vote, console), methods=["POST"])]


async def _vote(console: Console, request: Request) -> Response:
    """Vote on the `calls` of a form, and serve the Inbox with the result for each call."""
    form = await console.read_form(request)
    calls = [
        item if item.kind is ProposalKind.CALL else await console.find_proposal(item.id)  # A vote needs the evidence.
        for item in await _find_calls(console, form.get("calls", "").split())
    ]
    await console.read_form(request)  # The node's response may have revealed a restore, which expires the form.
    results = await vote_on_calls(console, console.require_user(request), calls, form)
    return await _page(console, request, results, form.get("following", ""))


async def _page(
    console: Console, request: Request, results: Sequence[VoteResult] = (), following: str = ""
) -> Response:
    """Serve the Inbox. After a vote, `following` is the ID of the next row."""
    user = console.require_user(request)
    cache = console.cache
    query = request.query_params
    wanted = QueueFilter(query.get("agent", ""), query.get("tool", ""), query.get("kind", ""))
    position = re.fullmatch(r"[0-9]{1,9}", query.get("from", ""))
    start = int(position[0]) if position else 0
    is_waiting = partial(awaits_vote, cache, user)
    page, decisions = await asyncio.gather(
        read_page(cache, is_waiting, wanted, start), cache.with_calls(cache.recent_decisions)
    )
    # Tool calls come first, because their agents are waiting. A user who sets a filter has asked only for calls.
    waiting = page.calls + (page.proposals if wanted == QueueFilter() else [])
    opened = _after_vote(waiting, results, following) if results else query.getlist("call")
    preview = [] if results else query.getlist("preview") or [item.id for item in waiting]
    shown = await _find_calls(console, opened or preview[:1])
    if len(shown) == 1 and not shown[0].decided and not cache.read_error:
        shown = [await cache.reread(shown[0])]  # Lists omit the evidence, and cached grant offers go out of date.
    calls = [item for item in cache.open if item.kind is ProposalKind.CALL]
    return console.render(
        request,
        "inbox.html",
        page=page,
        count=sum(map(is_waiting, cache.open)),
        view=asdict(wanted) | {"from": start},
        agents=sorted({wanted.agent, *map(agent_of, calls)} - {""}),
        tools=sorted({wanted.tool, *(call.tool for call in calls)} - {""}),
        kinds=[kind for kind in ReviewKind if kind is kind.category and kind is not ReviewKind.PROPOSAL],
        kind_of=partial(kind_of, cache),
        is_opened=bool(opened),
        ballots=[ballot_for(console, user, call) for call in shown],
        reviews=await _reviews(console, shown) if are_identical(shown) else [],
        stop=await load_stop(console, user, shown[0])
        if len(shown) == 1 and shown[0].kind is ProposalKind.CALL
        else None,
        identical=identical_to(shown[0], page.calls) if len(shown) == 1 else [],
        following=_following(waiting, shown),
        results=results,
        decisions=decisions,
    )


async def _find_calls(console: Console, proposal_ids: Iterable[str]) -> list[ProposalInfo]:
    """Return one proposal, or tool calls with their arguments, whether open or decided, or raise an HTTP error."""
    names = dict.fromkeys(proposal_ids)
    if len(names) > INBOX_PAGE_SIZE:
        raise HTTPException(400, f"You selected {len(names)} calls. Select at most {INBOX_PAGE_SIZE}.")
    listed = {item.id: item for item in console.cache.open}
    calls = [listed.get(name) or await console.find_proposal(name) for name in names]
    if len(calls) > 1 and any(call.kind is not ProposalKind.CALL for call in calls):
        raise HTTPException(400, "Only tool calls can be decided together. Open any other proposal by itself.")
    return await console.cache.with_calls(calls)


async def _reviews(console: Console, calls: Sequence[ProposalInfo]) -> list[tuple[list[ProposalInfo], Review | None]]:
    """Return each distinct explanation of identical calls, with its calls. Their conversations can differ."""
    alike: dict[object, list[ProposalInfo]] = {}
    for call in calls:
        explanations = frozenset(verdict.explanation for verdict in call.verdicts)
        alike.setdefault((explanations, (call.evidence or {}).get("previous")), []).append(call)
    reviews = await asyncio.gather(*(load_review(console, group[0]) for group in alike.values()))
    return list(zip(alike.values(), reviews, strict=True))


def _after_vote(waiting: Sequence[ProposalInfo], results: Sequence[VoteResult], following: str) -> list[str]:
    """Return the IDs to display after a vote: the open proposals on which it failed, or else the next one."""
    if failed := [result.call.id for result in results if result.problem and not result.call.decided]:
        return failed
    voted = {result.call.id for result in results}
    rows = [item.id for item in waiting if item.id not in voted]
    return [following] if following in rows else rows[:1]


def _following(waiting: Sequence[ProposalInfo], shown: Sequence[ProposalInfo]) -> str:
    """Return the ID of the row below the displayed ones, or else of the top one, or "". Tool calls come first."""
    displayed = {call.id for call in shown}
    has_other_calls = any(item.kind is ProposalKind.CALL and item.id not in displayed for item in waiting)
    rows = [item.id for item in waiting if (item.kind is ProposalKind.CALL) == has_other_calls]
    last = max((index for index, name in enumerate(rows) if name in displayed), default=0)
    return next((name for name in rows[last:] + rows[:last] if name not in displayed), "")
