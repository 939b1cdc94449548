"""The pages of the console."""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from replication.api import ProposalInfo, VoteValue
from replication.client import UsageError, standing
from replication.client.errors import NotFoundError
from replication.console import words
from replication.console.board import Board
from replication.console.entrance import Entrance, form_key
from replication.errors import ReplicationError
from replication.node.http_server import visit_of
from replication.report.html import templates

REFRESH_SECONDS: Final = 15.0
"""Interval for resending an unchanged page, to update relative times and detect closed browsers."""


class Site:
    """All pages, which browsers find below `url`."""

    def __init__(self, board: Board, entrance: Entrance, url: str) -> None:
        self._board = board
        self._entrance = entrance
        self._is_secure = url.startswith("https:")
        self._place = urlsplit(url).path
        # A secret cookie name keeps other servers on this host from overwriting the cookie.
        self._cookie = "__Host-acp" if self._is_secure else f"acp{self._place.replace('/', '-')}"
        self._pages = templates("replication.console")
        self._pages.globals.update(words=words, standing=standing, place=self._place)

    def application(self) -> Starlette:
        """The ASGI application with all routes."""
        looks: list[str | tuple[str, str]] = [("replication.console", "static"), ("replication.report", "static")]
        routes = [
            Route("/", self.page),
            Route("/proposals/{name}", self.page),
            Route("/proposals/{name}", self.vote, methods=["POST"]),
            Route("/live", self.live),
            Route("/enter", self.door),
            Route("/enter", self.enter, methods=["POST"]),
            Mount("/static", StaticFiles(packages=looks)),
        ]
        return Starlette(routes=[Mount(self._place, routes=routes)], exception_handlers={HTTPException: self.problem})

    # ---------------------------------------------------------------------------------------------------------- pages

    async def page(self, request: Request) -> Response:
        """The overview, or one proposal with its voting form."""
        session = self._session(request)
        return HTMLResponse(await self._page(request.path_params.get("name", ""), session))

    async def live(self, request: Request) -> Response:
        """The page named by `page`, sent again whenever it changes."""
        session = self._session(request)
        name = request.query_params.get("page", "/").rpartition("/")[2]

        async def stream() -> AsyncIterator[str]:
            async for _ in self._board.changes(REFRESH_SECONDS):
                if self._entrance.who(session) is None:
                    return
                try:
                    page = await self._page(name, session)
                except HTTPException:
                    page = await self._page("", session)  # the overview's header shows the error
                yield "".join(f"data: {line}\n" for line in page.split("\n")) + "\n"

        return StreamingResponse(stream(), media_type="text/event-stream")

    async def problem(self, _request: Request, error: Exception) -> Response:
        """The error page."""
        status = error.status_code if isinstance(error, HTTPException) else 500
        detail = error.detail if isinstance(error, HTTPException) else ""
        return HTMLResponse(self._render("problem.html", detail=detail, status=status), status)

    # --------------------------------------------------------------------------------------------------------- voting

    async def vote(self, request: Request) -> Response:
        """Submit the form's vote and redirect to the proposal."""
        session, name = self._session(request), request.path_params["name"]
        form = await _form(request)
        if form.get("key") != form_key(session):
            raise HTTPException(403, "This form is too old. Go back, reload the page, and vote again.")
        try:
            value = VoteValue(form["vote"])
        except (KeyError, ValueError):
            raise HTTPException(400, "That is no vote. Use the buttons.") from None
        proposal = await self._find(name)
        cause = self._why_not(proposal)
        if cause:
            raise HTTPException(409, cause)
        if value is VoteValue.APPROVE and words.is_grave(proposal, self._board.rules) and not form.get("confirmed"):
            raise HTTPException(400, "Nothing was approved: the box that confirms it was not ticked.")
        await self._board.hand_in(proposal.id, value, form.get("reason", "").strip())
        return RedirectResponse(f"{self._place}/proposals/{proposal.id}", 303)

    # ------------------------------------------------------------------------------------------------------- signing in

    async def door(self, request: Request) -> Response:
        """Show the sign-in form without using up the link, since chat programs fetch links for previews. A
        SameSite=Strict cookie also needs a request that starts on this site.
        """
        return HTMLResponse(self._render("enter.html", secret=request.query_params.get("link", "")))

    async def enter(self, request: Request) -> Response:
        """Turn the link into a session."""
        session = self._entrance.enter((await _form(request)).get("link", ""))
        if session is None:
            raise HTTPException(403, "This link was used already, or is too old. Have acp console print a new one.")
        answer = RedirectResponse(f"{self._place}/", 303)
        answer.set_cookie(
            self._cookie, session, max_age=self._entrance.seconds, httponly=True, samesite="strict",
            secure=self._is_secure, path="/" if self._is_secure else f"{self._place}/",
        )  # fmt: skip
        return answer

    def _session(self, request: Request) -> str:
        session = request.cookies.get(self._cookie, "")
        name = self._entrance.who(session)
        if name is None:
            raise HTTPException(403, "You are not signed in here. Open the link that acp console printed.")
        visit_of(request.scope).used_by(name)
        return session

    # ------------------------------------------------------------------------------------------------------ rendering

    async def _page(self, name: str, session: str) -> str:
        board = self._board
        if place := re.fullmatch(r"(?:from-([0-9]{1,9}))?", name, re.ASCII):
            start = int(place[1] or 0)
            waiting, others, count = board.shown(start)
            return self._render("overview.html", waiting=waiting, others=others, count=count, start=start)
        proposal = await self._find(name)
        handed = board.handed(proposal.id)
        return self._render(
            "proposal.html",
            proposal=proposal,
            rows=words.rows(proposal, board.membership, board.picture),
            steps=list(words.steps(proposal, board.member, handed, board.membership)),
            problem="" if handed is None else handed.problem,
            cause=self._why_not(proposal),
            needs_reason=board.rules.approval.needs_reason(proposal.action),
            key=form_key(session),
        )

    async def _find(self, name: str) -> ProposalInfo:
        try:
            return await self._board.client.get_proposal(name)
        except (NotFoundError, UsageError):
            raise HTTPException(404, "There is no such proposal.") from None
        except ReplicationError as error:
            raise HTTPException(503, str(error)) from error

    def _why_not(self, proposal: ProposalInfo) -> str:
        board, handed = self._board, self._board.handed(proposal.id)
        why_silent = "" if board.picture is None else board.picture.why_silent.get(board.member, "")
        cause = words.why_not(proposal, board.member, handed, why_silent, may_change=board.rules.allow_vote_change)
        return cause or self._board.bar

    def _render(self, page: str, **facts: Any) -> str:
        now_ms = time.time_ns() // 1_000_000
        return self._pages.get_template(page).render(board=self._board, now_ms=now_ms, **facts)


async def _form(request: Request) -> dict[str, str]:
    """The fields of a form, the first of each name."""
    try:
        fields = parse_qs((await request.body()).decode(), max_num_fields=10)
    except (ClientDisconnect, ValueError):
        raise HTTPException(400, "That is no form of this console, or it is too long.") from None
    return {name: values[0] for name, values in fields.items()}
