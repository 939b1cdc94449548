"""The console's ASGI application, which combines the routes of all pages."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from agent_consensus.formats.escape import printable_message
from replication._util.http import connection_of
from replication._util.listener import ANONYMOUS
from replication.errors import ConflictError, InvalidArgumentError, ReplicationError, UsageError
from replication.ui.console.context import Console, NotSignedInError
from replication.ui.console.pages import (
    activity,
    agents,
    audit,
    cluster,
    grants,
    inbox,
    limits,
    proposal,
    search,
    stop,
    verification,
)
from replication.ui.console.problems import explain

MAX_PAGES_PER_USER: Final = 2
"""The number of pages that the console renders for one user at the same time."""

MAX_WAITING_PAGES: Final = 8


def page_routes(console: Console) -> list[Route]:
    """Return the routes that require a signed-in user."""
    pages = inbox, proposal, agents, stop, activity, grants, limits, cluster, audit, verification, search
    return [route for page in pages for route in page.routes(console)]


def application(console: Console) -> Starlette:
    """Build the ASGI application with all routes of the console."""
    # The sign-in check wraps every page, so that a page cannot become public by omitting it.
    signed_in = [Middleware(_require_user, console)]
    routes = [
        *console.sign_in.routes(),
        Mount("/static", StaticFiles(packages=[("replication.ui.console", "static")])),
        Mount("", routes=page_routes(console), middleware=signed_in),
    ]
    errors = (HTTPException, ReplicationError, NotSignedInError)
    return Starlette(
        routes=[Mount(console.base_path, routes=routes)],
        middleware=[Middleware(_attribute_connections, console)],
        exception_handlers=dict.fromkeys(errors, partial(_error_page, console)),
    )


@dataclass
class _PageQuota:
    """The requests for pages that one user has in progress."""

    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_PAGES_PER_USER))
    requests: int = 0


def _require_user(app: ASGIApp, console: Console) -> ASGIApp:
    """Wrap an ASGI application so that it serves only signed-in users, each within a quota of concurrent pages.

    All users share the console's quota at the nodes, so one viewer could otherwise delay every approver. Forms are
    exempt, so that a user's own open tabs never delay a vote.
    """
    quotas: WeakValueDictionary[tuple[str, bytes], _PageQuota] = WeakValueDictionary()

    async def check(scope: Scope, receive: Receive, send: Send) -> None:
        user = console.require_user(Request(scope))
        console.cache.was_viewed.set()
        scope["started"] = time.monotonic()
        quota = quotas.setdefault((user.name, user.key), _PageQuota())
        if scope["method"] == "POST":
            await app(scope, receive, send)
            return
        if quota.requests >= MAX_PAGES_PER_USER + MAX_WAITING_PAGES:
            raise HTTPException(429, "You have requested too many pages at once. Close some tabs, and reload.")
        quota.requests += 1
        try:
            async with quota.slots:
                await app(scope, receive, send)
        finally:
            quota.requests -= 1

    return check


def _attribute_connections(app: ASGIApp, console: Console) -> ASGIApp:
    """Wrap an ASGI application so that each request records which user is using its connection.

    Anonymous connections are closed a few seconds after their last request, even during a response. Static files
    count too, because a browser may send its next vote over the connection that fetched a style sheet.
    """

    async def attribute(scope: Scope, receive: Receive, send: Send) -> None:
        user = console.sign_in.user(Request(scope))
        connection_of(scope).mark_used(user.name if user else ANONYMOUS)
        await app(scope, receive, send)

    return attribute


async def _error_page(console: Console, request: Request, error: Exception) -> Response:
    """Render the error page for an exception, or the sign-in page if the user is not signed in."""
    if isinstance(error, NotSignedInError):
        return console.render(request, "sign_in.html", status_code=403)
    if isinstance(error, HTTPException):
        return console.render(
            request, "problem.html", status_code=error.status_code, detail=printable_message(error.detail)
        )
    if isinstance(error, ConflictError | InvalidArgumentError | UsageError):
        return console.render(request, "problem.html", status_code=409, detail=explain(error))
    hint = "" if request.method == "GET" else " The request may still take effect. It is safe to repeat."
    return console.render(request, "problem.html", status_code=503, detail=explain(error), hint=hint)
