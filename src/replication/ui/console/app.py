"""The pages of every console (`Site`), and signing in and voting in that of one voter (`VoterSite`)."""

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
from replication._util.http import visit_of
from replication._util.listener import STRANGERS
from replication.api.messages import ApproverInfo, GetProposalRequest, ProposalInfo, VoteValue
from replication.client import UsageError
from replication.client.errors import ConflictError, InvalidArgumentError, NotFoundError
from replication.errors import ReplicationError
from replication.schema.records import Approval
from replication.ui.console import views
from replication.ui.console.cache import LATELY, ConsoleCache
from replication.ui.console.sessions import SESSION_SECONDS, SessionStore, form_key
from replication.ui.html import templates
from replication.ui.text import status

REFRESH_SECONDS: Final = 15.0
"""Interval for resending an unchanged page, to update relative times and detect closed browsers."""

USED_LINK: Final = "This link was used already, or is too old."


@dataclass(frozen=True, slots=True)
class Reader:
    """Who is signed in. `voter` is whose vote they cast, as the rules write it ("node-2", "@anna"); empty if they only
    read. A voter's forms carry `form_key`; a `approver` is here with the device that has `key`.
    """

    name: str
    voter: str = ""
    form_key: str = ""
    approver: ApproverInfo | None = None
    key: bytes = b""


class _NotSignedInError(Exception):
    """Answered by the page that signs in."""


class Site(ABC):
    """All pages that show the record, which browsers find below `url`."""

    def __init__(self, board: ConsoleCache, url: str) -> None:
        self._board = board
        self._is_secure = url.startswith("https:")
        self._place = urlsplit(url).path
        # A secret cookie name keeps other servers on this host from overwriting the cookie.
        self._cookie = "__Host-acp" if self._is_secure else f"acp{self._place.replace('/', '-')}"
        self._pages = templates("replication.ui.console")
        self._pages.globals.update(words=views, standing=status, place=self._place, board=board, encode=encode)

    @abstractmethod
    def routes(self) -> list[Route]:
        """The routes for signing in and voting."""

    @abstractmethod
    def reader(self, request: Request) -> Reader | None:
        """Who sent a request; None for a stranger."""

    def application(self) -> Starlette:
        """The ASGI application with all routes."""
        looks: list[str | tuple[str, str]] = [("replication.ui.console", "static"), ("replication.ui.report", "static")]
        routes = [
            Route("/", self.page),
            Route("/proposals/{name}", self.page),
            Route("/proposals/{name}/certificate", self.certificate),
            Route("/history", self.history),
            Route("/live", self.live),
            *self.routes(),
            Mount("/static", StaticFiles(packages=looks)),
        ]
        handlers = dict.fromkeys((HTTPException, ReplicationError, _NotSignedInError), self.problem)
        mounted = [Mount(self._place, routes=routes)]
        middleware = [Middleware(self._attributing)]
        return Starlette(routes=mounted, middleware=middleware, exception_handlers=handlers)

    def _attributing(self, app: ASGIApp) -> ASGIApp:
        """Attribute a connection to its reader at every request. A stranger's is cut some seconds after its last, even
        in the middle of an answer, and a browser sends its next vote on the one that has fetched a style sheet.
        """

        async def attribute(scope: Scope, receive: Receive, send: Send) -> None:
            reader = self.reader(Request(scope))
            visit_of(scope).used_by(reader.name if reader else STRANGERS)
            await app(scope, receive, send)

        return attribute

    async def page(self, request: Request) -> Response:
        """The overview, or one proposal with its voting form."""
        return HTMLResponse(await self._page(request.path_params.get("name", ""), self._admitted(request)))

    async def history(self, request: Request) -> Response:
        """Decided proposals that contain the text `q`, newest first. An id leads to its proposal."""
        reader = self._admitted(request)
        search = request.query_params.get("q", "").strip()
        if number := re.fullmatch(r"prop-([0-9]{1,15})", search):
            return RedirectResponse(f"{self._place}/proposals/prop-{int(number[1]):04d}", 303)
        before = re.fullmatch(r"[1-9][0-9]{0,14}", request.query_params.get("before", ""))
        found = await self._board.decisions(search, status.SHOWN, int(before[0]) if before else 0)
        return HTMLResponse(self._render("history.html", reader, search=search, found=found))

    async def certificate(self, request: Request) -> Response:
        """The proof of a decision, as a file."""
        self._admitted(request)
        name = (await self._find(request.path_params["name"])).id
        text = await self._board.certificate(name)
        return Response(text, 200, {"content-disposition": f'attachment; filename="{name}.json"'}, "application/json")

    async def live(self, request: Request) -> Response:
        """The page named by `page`, sent again whenever it changes."""
        self._admitted(request)
        name = request.query_params.get("page", "/").rpartition("/")[2]

        async def stream() -> AsyncIterator[str]:
            async for _ in self._board.changes(REFRESH_SECONDS):
                if (reader := self.reader(request)) is None:
                    return
                try:
                    page = await self._page(name, reader, is_update=True)
                except (HTTPException, ReplicationError):
                    page = await self._page("", reader)  # the overview's header shows the error
                yield "".join(f"data: {line}\n" for line in page.split("\n")) + "\n"

        return StreamingResponse(stream(), 200, {"x-accel-buffering": "no"}, "text/event-stream")

    async def problem(self, request: Request, error: Exception) -> Response:
        """The error page."""
        if isinstance(error, _NotSignedInError):
            return HTMLResponse(self._render("sign_in.html", path=request.url.path), 403)
        if not isinstance(error, HTTPException):
            is_refusal = isinstance(error, ConflictError | InvalidArgumentError | UsageError)
            again = "" if is_refusal or request.method == "GET" else " It may count all the same; nothing counts twice."
            error = HTTPException(409 if is_refusal else 503, f"{error}{again}")
        return HTMLResponse(self._render("problem.html", detail=error.detail), error.status_code)

    def _admitted(self, request: Request) -> Reader:
        reader = self.reader(request)
        if reader is None:
            raise _NotSignedInError
        return reader

    def _signed_in(self, session: str, path: str) -> Response:
        answer = RedirectResponse(f"{self._place}{path}", 303)
        answer.set_cookie(
            self._cookie, session, max_age=SESSION_SECONDS, httponly=True, samesite="strict",
            secure=self._is_secure, path=f"{self._place}/",
        )  # fmt: skip
        return answer

    async def _page(self, name: str, reader: Reader, *, is_update: bool = False) -> str:
        board = self._board
        if place := re.fullmatch(r"(?:from-([0-9]{1,9}))?", name, re.ASCII):
            start = int(place[1] or 0)
            waiting, others, count = board.shown(lambda one: self._waits(one, reader), start)
            return self._render("overview.html", reader, waiting=waiting, others=others, count=count, start=start)
        proposal = await self._find(name)
        earlier = None
        if proposal.target and not is_update:
            earlier = await board.decisions(f" {proposal.target} ", LATELY)
        handed = board.handed(proposal.id)
        return self._render(
            "proposal.html",
            reader,
            proposal=proposal,
            earlier=earlier,
            steps=list(views.steps(proposal, reader.voter, handed, board.membership)),
            problem="" if handed is None else handed.problem,
            cause=self._why_not(proposal, reader),
            # The digest comes from the same answer as all that is shown. The device fills in value, reason and time.
            approval=reader.approver and Approval(board.cluster, reader.name, proposal.digest, "reject", "", 0),
        )

    async def _find(self, name: str) -> ProposalInfo:
        try:
            return await self._board.ask(GetProposalRequest(name))
        except (NotFoundError, UsageError):
            raise HTTPException(404, "There is no such proposal.") from None

    def _waits(self, proposal: ProposalInfo, reader: Reader) -> bool:
        if reader.approver and not views.is_heard(proposal, reader.approver, self._board.rules, self._board.follows):
            return False
        return status.word_of(proposal, reader.voter) is None

    def _why_not(self, proposal: ProposalInfo, reader: Reader) -> str:
        board = self._board
        handed = self._board.handed(proposal.id)
        signing_disabled_reason = (
            "" if board.picture is None else board.picture.signing_disabled_reason.get(board.voter, "")
        )
        may_change = board.rules.allow_vote_change and reader.approver is None
        return (
            views.why_not(proposal, reader.voter, handed, signing_disabled_reason, may_change=may_change) or board.bar
        )

    def _render(self, page: str, reader: Reader | None = None, **facts: Any) -> str:
        return self._pages.get_template(page).render(reader=reader, now_ms=time.time_ns() // 1_000_000, **facts)


class VoterSite(Site):
    """The console of one voter, for its operator's own host: a link signs in, and the node signs the votes."""

    def __init__(self, board: ConsoleCache, entrance: SessionStore, url: str) -> None:
        super().__init__(board, url)
        self._entrance = entrance

    def routes(self) -> list[Route]:
        return [
            Route("/proposals/{name}", self.vote, methods=["POST"]),
            Route("/enter", self.door),
            Route("/enter", self.enter, methods=["POST"]),
        ]

    def reader(self, request: Request) -> Reader | None:
        session = request.cookies.get(self._cookie, "")
        name = self._entrance.who(session)
        return None if name is None else Reader(name, self._board.voter, form_key(session))

    async def vote(self, request: Request) -> Response:
        """Submit the form's vote and redirect to the proposal."""
        reader = self._admitted(request)
        form = await fields_of(request)
        if form.get("key") != reader.form_key:
            raise HTTPException(403, "This form is too old. Go back, reload the page, and vote again.")
        try:
            value = VoteValue(form["vote"])
        except (KeyError, ValueError):
            raise HTTPException(400, "That is no vote. Use the buttons.") from None
        proposal = await self._find(request.path_params["name"])
        handed = self._board.handed(proposal.id)
        first = proposal.vote_of(reader.voter) or (handed if handed and not handed.problem else None)
        if not (cause := self._why_not(proposal, reader)):
            await self._board.hand_in(proposal.id, value, form.get("reason", "").strip())
        elif first is None or first.value != value:  # a browser that has lost the answer sends the form again
            raise HTTPException(409, cause)
        return RedirectResponse(f"{self._place}/proposals/{proposal.id}", 303)

    async def door(self, request: Request) -> Response:
        """Show the sign-in form without using up the link, since chat programs fetch links for previews. A
        SameSite=Strict cookie also needs a request that starts on this site.
        """
        return HTMLResponse(self._render("enter.html", secret=request.query_params.get("link", "")))

    async def enter(self, request: Request) -> Response:
        """Turn the link into a session."""
        session = self._entrance.enter((await fields_of(request)).get("link", ""))
        if session is None:
            raise HTTPException(403, f"{USED_LINK} Have acp console print a new one.")
        return self._signed_in(session, "/")


async def fields_of(request: Request) -> dict[str, str]:
    """The fields of a form, the first of each name."""
    try:
        fields = parse_qs((await request.body()).decode(), max_num_fields=10)
    except (ClientDisconnect, ValueError):
        raise HTTPException(400, "That is no form of this console, or it is too long.") from None
    return {name: values[0] for name, values in fields.items()}
