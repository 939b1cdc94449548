"""The Inbox: the open proposals as rows, beside the proposal or the tool calls that the user is about to decide.

The query names what is displayed, so that a live update never replaces it. `call` is a proposal that the user opened,
and can be repeated for tool calls or for the reports of one incident. `preview` is what the Inbox chose by itself,
which a phone does not display. `sent` names the proposals on which the user's `vote` is not confirmed yet, so that a
live update can replace that notice with the result.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from functools import partial

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication.api.messages.voting import ProposalInfo
from replication.consensus.model import VoteValue
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tool_calls.commands import MAX_QUOTED_REASON
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.console.ballots import are_identical, awaits_vote, ballot_for, identical_to
from replication.ui.console.cache import INBOX_PAGE_SIZE, RECENT_DECISIONS
from replication.ui.console.context import Console
from replication.ui.console.incidents import fold, have_one_effect, incident_history, is_one_incident, outcome_of
from replication.ui.console.queue import QueueFilter, agent_of, read_page
from replication.ui.console.review import Review, kind_of, load_review
from replication.ui.console.stops import load_status_note, load_stop
from replication.ui.console.voting import VoteResult, settled_votes, vote_on_calls
from replication.ui.text.review import ReviewKind


def routes(console: Console) -> list[Route]:
    """Return the routes of the Inbox."""
    console.templates.globals.update(MAX_QUOTED_REASON=MAX_QUOTED_REASON, fold=fold)
    return [Route("/", partial(_page, console)), Route("/", partial(_vote, console), methods=["POST"])]


async def _vote(console: Console, request: Request) -> Response:
    """Vote on the `calls` of a form, and serve the Inbox with the result for each call."""
    form = await console.read_form(request)
    calls = [  # A vote needs the evidence.
        item if item.kind is ProposalKind.CALL or item.evidence else await console.find_proposal(item.id)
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
    recent = {outcome_of(item).id: item for item in fold(cache.recent_decisions, cache.rules)[:RECENT_DECISIONS]}
    page, decisions = await asyncio.gather(
        read_page(cache, is_waiting, wanted, start), cache.with_calls(list(map(outcome_of, recent.values())))
    )
    rows_of = partial(page.opened_by, awaits_vote=is_waiting)
    # Tool calls come first, because their agents are waiting. A user who sets a filter has asked only for calls.
    waiting = page.calls + (page.proposals if wanted == QueueFilter() else [])
    waiting = _still_open(waiting, results, cache.rules)
    opened = _after_vote(waiting, results, following, rows_of) if results else query.getlist("call")
    preview = [] if results else query.getlist("preview") or (rows_of(waiting[0].id) if waiting else [])
    shown = await _find_calls(console, opened or preview)
    if len(shown) == 1 and not shown[0].decided and not cache.read_error:
        shown = [await cache.reread(shown[0])]  # Lists omit the evidence, and cached grant offers go out of date.
    calls = [item for item in cache.open if item.kind is ProposalKind.CALL]
    subject = outcome_of(shown) if shown and (len(shown) == 1 or is_one_incident(shown, cache.rules)) else None
    settled, unconfirmed = await _follow_votes(console, request, results)
    return console.render(
        request,
        "inbox.html",
        page=page,
        count=len(fold(filter(is_waiting, cache.open), cache.rules)),
        rows_of=rows_of,
        subject=subject,
        history=await incident_history(cache, shown),
        status_note=await load_status_note(console, subject) if subject else "",
        has_one_effect=have_one_effect(shown, cache.rules),
        view=asdict(wanted) | {"from": start},
        agents=sorted({wanted.agent, *map(agent_of, calls)} - {""}),
        tools=sorted({wanted.tool, *(call.tool for call in calls)} - {""}),
        kinds=[kind for kind in ReviewKind if kind is kind.category and kind is not ReviewKind.PROPOSAL],
        kind_of=partial(kind_of, cache),
        is_opened=bool(opened),
        ballots=[ballot_for(console, user, call) for call in shown],
        reviews=await _reviews(console, shown)
        if shown and shown[0].kind is ProposalKind.CALL and are_identical(shown)
        else [],
        stop=await load_stop(console, user, shown[0])
        if len(shown) == 1 and shown[0].kind is ProposalKind.CALL
        else None,
        identical=identical_to(shown[0], page.calls) if len(shown) == 1 else [],
        following=_following(waiting, shown),
        results=results,
        settled=settled,
        unconfirmed=unconfirmed,
        decisions=decisions,
        recent=recent,
    )


async def _follow_votes(
    console: Console, request: Request, results: Sequence[VoteResult]
) -> tuple[list[VoteResult], dict[str, object]]:
    """Return the results of the votes that were unconfirmed until now, and the query for those that still are."""
    value = results[0].value if results else request.query_params.get("vote", "")
    sent = [result.call.id for result in results if result.problem] or request.query_params.getlist("sent")
    settled = []
    if not results and value in tuple(VoteValue) and not console.cache.read_error:
        calls = await _find_calls(console, sent)
        settled = settled_votes(console, console.require_user(request), calls, VoteValue(value))
    sent = [name for name in sent if all(result.call.id != name for result in settled)]
    return settled, {"sent": sent, "vote": value} if sent else {}


async def _find_calls(console: Console, proposal_ids: Iterable[str]) -> list[ProposalInfo]:
    """Return one proposal, or several calls or reports with their evidence, open or decided, or raise an HTTP error."""
    names = dict.fromkeys(proposal_ids)
    if len(names) > INBOX_PAGE_SIZE:
        raise HTTPException(400, f"You selected {len(names)} calls. Select at most {INBOX_PAGE_SIZE}.")
    listed = {item.id: item for item in console.cache.open}
    calls = [listed.get(name) or await console.find_proposal(name) for name in names]
    are_reports = len(calls) > 1 and any(call.kind is not ProposalKind.CALL for call in calls)
    if are_reports and not is_one_incident(calls, console.cache.rules):
        raise HTTPException(400, "Only tool calls, or the reports of one incident, can be decided together.")
    return await console.cache.with_calls(calls, has_evidence=are_reports)


async def _reviews(console: Console, calls: Sequence[ProposalInfo]) -> list[tuple[list[ProposalInfo], Review | None]]:
    """Return each distinct explanation of identical calls, with its calls. Their conversations can differ."""
    alike: dict[object, list[ProposalInfo]] = {}
    for call in calls:
        explanations = frozenset(verdict.explanation for verdict in call.verdicts)
        alike.setdefault((explanations, (call.evidence or {}).get("previous")), []).append(call)
    reviews = await asyncio.gather(*(load_review(console, group[0]) for group in alike.values()))
    return list(zip(alike.values(), reviews, strict=True))


def _still_open(
    waiting: Sequence[ProposalInfo], results: Sequence[VoteResult], rules: ClusterRules
) -> list[ProposalInfo]:
    """Leave out the reports of an incident that the user has just approved, which the cache can still have as open."""
    approved = [result.call for result in results if result.call.approved]
    return [item for item in waiting if not any(is_one_incident([report, item], rules) for report in approved)]


def _after_vote(
    waiting: Sequence[ProposalInfo], results: Sequence[VoteResult], following: str, rows_of: Callable[[str], list[str]]
) -> list[str]:
    """Return the IDs to display after a vote: the open proposals on which it failed, or else the next one."""
    if failed := [result.call.id for result in results if result.problem and not result.call.decided]:
        return failed
    voted = {result.call.id for result in results}
    rows = [item.id for item in waiting if item.id not in voted]
    return rows_of(following if following in rows else rows[0]) if rows else []


def _following(waiting: Sequence[ProposalInfo], shown: Sequence[ProposalInfo]) -> str:
    """Return the ID of the row below the displayed ones, or else of the top one, or "". Tool calls come first."""
    displayed = {call.id for call in shown}
    has_other_calls = any(item.kind is ProposalKind.CALL and item.id not in displayed for item in waiting)
    rows = [item.id for item in waiting if (item.kind is ProposalKind.CALL) == has_other_calls]
    last = max((index for index, name in enumerate(rows) if name in displayed), default=0)
    return next((name for name in rows[last:] + rows[:last] if name not in displayed), "")
