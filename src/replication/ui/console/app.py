"""The routes that both console modes share (`ConsoleApp`), and the routes of the voter console (`VoterApp`)."""

from __future__ import annotations

import re
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from replication._util.codec import encode
from replication._util.http import connection_of
from replication._util.listener import ANONYMOUS
from replication.api.messages import ApproverInfo, GetProposalRequest, ProposalInfo, VoteValue
from replication.errors import ConflictError, InvalidArgumentError, NotFoundError, ReplicationError, UsageError
from replication.schema.records import Approval
from replication.ui.console import views
from replication.ui.console.cache import RECENT_DECISIONS, ConsoleCache
from replication.ui.console.sessions import SESSION_SECONDS, SessionStore, csrf_token
from replication.ui.html import templates
from replication.ui.text import status

REFRESH_SECONDS: Final = 15.0
"""The interval at which an unchanged page is sent again, to update relative times and detect closed browsers."""

USED_LINK: Final = "This link has expired or was already used."


@dataclass(frozen=True, slots=True)
class ConsoleUser:
    """A user who is signed in to the console.

    Attributes:
        name: The user's name.
        voter: The voter or approver whose vote the user casts, such as "node-2" or "@anna". Empty for a read-only user.
        csrf_token: The token that the forms of a voter console must include.
        approver: The approver, if the user signed in with an enrolled device.
        key: The public key of that device.
    """

    name: str
    voter: str = ""
    csrf_token: str = ""
    approver: ApproverInfo | None = None
    key: bytes = b""


class _NotSignedInError(Exception):
    """The request has no valid session. The error handler responds with the sign-in page."""


class ConsoleApp(ABC):
    """The base class of both console modes, which serves the read-only pages under `url`."""

    def __init__(self, cache: ConsoleCache, url: str) -> None:
        self._cache = cache
        self._is_secure = url.startswith("https:")
        self._base_path = urlsplit(url).path
        # A secret cookie name keeps other servers on this host from overwriting the cookie.
        self._cookie = "__Host-acp" if self._is_secure else f"acp{self._base_path.replace('/', '-')}"
        self._pages = templates("replication.ui.console")
        self._pages.globals.update(views=views, status=status, base_path=self._base_path, cache=cache, encode=encode)

    @abstractmethod
    def routes(self) -> list[Route]:
        """Return the routes for signing in and voting."""

    @abstractmethod
    def user(self, request: Request) -> ConsoleUser | None:
        """Return the user who sent a request, or None if the request is not authenticated."""

    def application(self) -> Starlette:
        """Build the ASGI application with all routes of the console."""
        static_packages: list[str | tuple[str, str]] = [
            ("replication.ui.console", "static"),
            ("replication.ui.report", "static"),
        ]
        routes = [
            Route("/", self.page),
            Route("/proposals/{name}", self.page),
            Route("/proposals/{name}/certificate", self.certificate),
            Route("/history", self.history),
            Route("/live", self.live),
            *self.routes(),
            Mount("/static", StaticFiles(packages=static_packages)),
        ]
        handlers = dict.fromkeys((HTTPException, ReplicationError, _NotSignedInError), self.problem)
        mounted = [Mount(self._base_path, routes=routes)]
        middleware = [Middleware(self._attribute_connections)]
        return Starlette(routes=mounted, middleware=middleware, exception_handlers=handlers)

    def _attribute_connections(self, app: ASGIApp) -> ASGIApp:
        """Wrap an ASGI application so that each request records which user is using its connection.

        Anonymous connections are closed a few seconds after their last request, even during a response. Static files
        count too, because a browser may send its next vote over the connection that fetched a style sheet.
        """

        async def attribute(scope: Scope, receive: Receive, send: Send) -> None:
            user = self.user(Request(scope))
            connection_of(scope).mark_used(user.name if user else ANONYMOUS)
            await app(scope, receive, send)

        return attribute

    async def page(self, request: Request) -> Response:
        """Serve the overview page, or the page of one proposal with its voting form."""
        return HTMLResponse(await self._page(request.path_params.get("name", ""), self._require_user(request)))

    async def history(self, request: Request) -> Response:
        """Serve the decided proposals that match the query `q`, newest first. A proposal ID redirects to its page."""
        user = self._require_user(request)
        search = request.query_params.get("q", "").strip()
        if number := re.fullmatch(r"prop-([0-9]{1,15})", search):
            return RedirectResponse(f"{self._base_path}/proposals/prop-{int(number[1]):04d}", 303)
        before = re.fullmatch(r"[1-9][0-9]{0,14}", request.query_params.get("before", ""))
        results = await self._cache.decisions(search, status.MAX_LISTED_PROPOSALS, int(before[0]) if before else 0)
        return HTMLResponse(self._render("history.html", user, search=search, results=results))

    async def certificate(self, request: Request) -> Response:
        """Serve a proposal's decision certificate as a file download."""
        self._require_user(request)
        name = (await self._find(request.path_params["name"])).id
        text = await self._cache.certificate(name)
        return Response(text, 200, {"content-disposition": f'attachment; filename="{name}.json"'}, "application/json")

    async def live(self, request: Request) -> Response:
        """Stream live updates of a console page as server-sent events.

        The `page` query parameter selects the page. Each event contains the newly rendered page.
        """
        self._require_user(request)
        name = request.query_params.get("page", "/").rpartition("/")[2]

        async def stream() -> AsyncIterator[str]:
            async for _ in self._cache.changes(REFRESH_SECONDS):
                if (user := self.user(request)) is None:
                    return
                try:
                    page = await self._page(name, user, is_update=True)
                except (HTTPException, ReplicationError):
                    page = await self._page("", user)  # The header of the overview shows the error.
                yield "".join(f"data: {line}\n" for line in page.split("\n")) + "\n"

        return StreamingResponse(stream(), 200, {"x-accel-buffering": "no"}, "text/event-stream")

    async def problem(self, request: Request, error: Exception) -> Response:
        """Render the error page for an exception, or the sign-in page if the user is not signed in."""
        if isinstance(error, _NotSignedInError):
            return HTMLResponse(self._render("sign_in.html", path=request.url.path), 403)
        if not isinstance(error, HTTPException):
            is_rejection = isinstance(error, ConflictError | InvalidArgumentError | UsageError)
            hint = (
                ""
                if is_rejection or request.method == "GET"
                else " The request may still take effect. It is safe to repeat."
            )
            error = HTTPException(409 if is_rejection else 503, f"{error}{hint}")
        return HTMLResponse(self._render("problem.html", detail=error.detail), error.status_code)

    def _require_user(self, request: Request) -> ConsoleUser:
        user = self.user(request)
        if user is None:
            raise _NotSignedInError
        return user

    def _start_session(self, session: str, path: str) -> Response:
        response = RedirectResponse(f"{self._base_path}{path}", 303)
        response.set_cookie(
            self._cookie, session, max_age=SESSION_SECONDS, httponly=True, samesite="strict",
            secure=self._is_secure, path=f"{self._base_path}/",
        )  # fmt: skip
        return response

    async def _page(self, name: str, user: ConsoleUser, *, is_update: bool = False) -> str:
        cache = self._cache
        if overview_match := re.fullmatch(r"(?:from-([0-9]{1,9}))?", name, re.ASCII):
            start = int(overview_match[1] or 0)
            waiting, others, count = cache.open_page(lambda candidate: self._awaits_vote(candidate, user), start)
            return self._render("overview.html", user, waiting=waiting, others=others, count=count, start=start)
        proposal = await self._find(name)
        earlier = None
        if proposal.target and not is_update:
            earlier = await cache.decisions(f" {proposal.target} ", RECENT_DECISIONS)
        submitted_vote = cache.submitted_vote(proposal.id)
        return self._render(
            "proposal.html",
            user,
            proposal=proposal,
            earlier=earlier,
            steps=list(views.steps(proposal, user.voter, submitted_vote, cache.membership)),
            problem="" if submitted_vote is None else submitted_vote.problem,
            disabled_reason=self._vote_disabled_reason(proposal, user),
            # The digest comes from the same response as the displayed content. The device adds the vote, reason and
            # time.
            approval=user.approver and Approval(cache.cluster, user.name, proposal.digest, "reject", "", 0),
        )

    async def _find(self, name: str) -> ProposalInfo:
        try:
            return await self._cache.ask(GetProposalRequest(name))
        except (NotFoundError, UsageError):
            raise HTTPException(404, "Proposal not found.") from None

    def _awaits_vote(self, proposal: ProposalInfo, user: ConsoleUser) -> bool:
        if user.approver and not views.vote_counts(
            proposal, user.approver, self._cache.rules, self._cache.approver_policies
        ):
            return False
        return status.find_vote(proposal, user.voter) is None

    def _vote_disabled_reason(self, proposal: ProposalInfo, user: ConsoleUser) -> str:
        cache = self._cache
        submitted_vote = self._cache.submitted_vote(proposal.id)
        signing_disabled_reason = (
            "" if cache.overview is None else cache.overview.signing_disabled_reason.get(cache.voter, "")
        )
        may_change = cache.rules.allow_vote_change and user.approver is None
        return (
            views.vote_disabled_reason(
                proposal, user.voter, submitted_vote, signing_disabled_reason, may_change=may_change
            )
            or cache.forbidden_reason
        )

    def _render(self, page: str, user: ConsoleUser | None = None, **context: Any) -> str:
        return self._pages.get_template(page).render(user=user, now_ms=time.time_ns() // 1_000_000, **context)


class VoterApp(ConsoleApp):
    """The console of a single voter. The operator signs in with a link, and the voter's node signs the votes."""

    def __init__(self, cache: ConsoleCache, sessions: SessionStore, url: str) -> None:
        super().__init__(cache, url)
        self._sessions = sessions

    def routes(self) -> list[Route]:
        return [
            Route("/proposals/{name}", self.vote, methods=["POST"]),
            Route("/enter", self.sign_in_form),
            Route("/enter", self.enter, methods=["POST"]),
        ]

    def user(self, request: Request) -> ConsoleUser | None:
        session = request.cookies.get(self._cookie, "")
        name = self._sessions.session_holder(session)
        return None if name is None else ConsoleUser(name, self._cache.voter, csrf_token(session))

    async def vote(self, request: Request) -> Response:
        """Cast the vote from the submitted form, and redirect to the proposal's page."""
        user = self._require_user(request)
        form = await parse_form(request)
        if form.get("key") != user.csrf_token:
            raise HTTPException(403, "This form has expired. Go back, reload the page, and vote again.")
        try:
            value = VoteValue(form["vote"])
        except (KeyError, ValueError):
            raise HTTPException(
                400, "The form contains no valid vote. Use the buttons on the proposal's page."
            ) from None
        proposal = await self._find(request.path_params["name"])
        submitted_vote = self._cache.submitted_vote(proposal.id)
        earlier_vote = proposal.vote_of(user.voter) or (
            submitted_vote if submitted_vote and not submitted_vote.problem else None
        )
        if not (disabled_reason := self._vote_disabled_reason(proposal, user)):
            await self._cache.submit_vote(proposal.id, value, form.get("reason", "").strip())
        elif earlier_vote is None or earlier_vote.value != value:  # A browser may resend the same form.
            raise HTTPException(409, disabled_reason)
        return RedirectResponse(f"{self._base_path}/proposals/{proposal.id}", 303)

    async def sign_in_form(self, request: Request) -> Response:
        """Serve the sign-in form without consuming the link.

        Chat apps fetch links to show previews, so a GET request must not consume the link. A SameSite=Strict cookie
        also requires a request that starts on this site.
        """
        return HTMLResponse(self._render("enter.html", secret=request.query_params.get("link", "")))

    async def enter(self, request: Request) -> Response:
        """Exchange a sign-in link for a session cookie."""
        session = self._sessions.enter((await parse_form(request)).get("link", ""))
        if session is None:
            raise HTTPException(403, f"{USED_LINK} Restart acp console to get a new link.")
        return self._start_session(session, "/")


async def parse_form(request: Request) -> dict[str, str]:
    """Parse a URL-encoded form body, keeping the first value of each field."""
    try:
        fields = parse_qs((await request.body()).decode(), max_num_fields=10)
    except (ClientDisconnect, ValueError):
        raise HTTPException(400, "The submitted form is malformed or too large.") from None
    return {name: values[0] for name, values in fields.items()}
