"""The results of the header's search: proposals, calls, limits and grants."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import structs
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication._util.search import Search
from replication.api.messages.audit import ListEntriesRequest
from replication.api.messages.voting import ListProposalsRequest, ProposalInfo
from replication.consensus.model import ProposalStatus
from replication.errors import ReplicationError, UsageError
from replication.ui.console.cache import INBOX_PAGE_SIZE, NEWEST
from replication.ui.console.context import Console
from replication.ui.console.decisions import find_proposals
from replication.ui.console.pages import activity, grants, limits
from replication.ui.console.problems import explain

SECTION_SIZE: Final = 10


class _FoundProposals(NamedTuple):
    """The matching proposals, open ones first, and whether others may be open, decided or archived."""

    items: list[ProposalInfo]
    has_more_open: bool
    has_more: bool
    has_archives: bool


def routes(console: Console) -> list[Route]:
    """Return the route of the search results."""
    return [Route("/search", partial(_results, console))]


async def _results(console: Console, request: Request) -> Response:
    text = request.query_params.get("q", "")
    try:
        search = Search.parse(text)
    except UsageError as error:
        return console.render(request, "search.html", status_code=400, q=text, hint=explain(error), found={})
    found: dict[str, Any] = {}
    problems: dict[str, str] = {}

    async def read(section: str, find: Callable[[Console, Search, int], Awaitable[Any]]) -> None:
        try:
            found[section] = await find(console, search, SECTION_SIZE)
        except ReplicationError as error:
            found[section], problems[section] = None, explain(error)

    if search:
        await asyncio.gather(
            read("proposals", _find),
            read("calls", activity.find),
            read("limits", limits.find),
            read("grants", grants.find),
        )
    return console.render(request, "search.html", q=search.text, hint="", found=found, problems=problems)


async def _find(console: Console, search: Search, limit: int) -> _FoundProposals:
    cache = console.cache
    request = ListProposalsRequest(page_size=limit, before=NEWEST, search=search.text)
    # The open ones are read first, so that a proposal which is decided meanwhile is in one of the two lists.
    pending, entries = await asyncio.gather(
        find_proposals(cache, structs.replace(request, status=ProposalStatus.OPEN, page_size=INBOX_PAGE_SIZE)),
        cache.ask(ListEntriesRequest(0, 1, "", 1)),
    )
    decided = await find_proposals(cache, request)
    items = await cache.with_calls(list({item.id: item for item in (*pending.items, *decided.items)}.values()))
    return _FoundProposals(items, bool(pending.next), bool(decided.next), bool(entries.archived_size))
