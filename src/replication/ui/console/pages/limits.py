"""The page that shows what is used and left of each limit.

A limit bounds a total, such as 1,000 euros of refunds in 24 hours. With an expression in `per`, such as the customer's
ID, the limit has a separate total for each value.
"""

from __future__ import annotations

from decimal import Decimal
from functools import partial
from typing import NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication._util.grouping import group_by_key
from replication._util.search import Search
from replication.api.messages.tool_calls.permits import MAX_LISTED_VALUES, LimitUsage
from replication.errors import UsageError
from replication.ui.activity.limits import LimitReport, read_limits
from replication.ui.console.context import Console


class FoundLimits(NamedTuple):
    """The totals that match a search. Each item has those of one limit."""

    items: list[list[LimitUsage]]
    has_more: bool
    report: LimitReport


def routes(console: Console) -> list[Route]:
    """Return the route of the limits."""
    console.templates.globals.update(Decimal=Decimal, MAX_LISTED_VALUES=MAX_LISTED_VALUES)
    return [Route("/limits", partial(_page, console))]


async def find(console: Console, search: Search, limit: int | None = None) -> FoundLimits:
    """Return the first `limit` totals that match a search."""
    report = await read_limits(console.client, console.cache.ask, search)
    shown = report.limits[:limit]
    items = group_by_key(((item.id, item.exceeded), item) for item in shown)
    return FoundLimits(list(items.values()), shown != report.limits, report)


async def _page(console: Console, request: Request) -> Response:
    text = request.query_params.get("q", "")
    try:
        search = Search.parse(text)
    except UsageError as error:
        return console.render(request, "limits.html", status_code=400, q=text, hint=str(error))
    return console.render(request, "limits.html", q=search.text, hint="", found=await find(console, search))
