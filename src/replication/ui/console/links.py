"""Sign-in with a single-use link, for the operator who started the console on this host."""

from __future__ import annotations

from functools import partial
from typing import Final
from urllib.parse import urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from replication.api.methods import OPERATORS
from replication.protocol.crypto.pki import identity_from_certificate
from replication.ui.console.context import Console, ConsoleUser, parse_form
from replication.ui.console.sessions import SessionStore, csrf_token

USED_LINK: Final = "This link has expired or was already used."

_OPEN_PAGE: Final = """<!doctype html><html lang="en"><title>Sign in</title><script src="/open.js"></script>
<p>Sign in with the link that <code>acp dev</code> printed, and then reload this page. It needs JavaScript.
For a new link, press Enter in the terminal of <code>acp dev</code>."""
_OPEN_SCRIPT: Final = """const base = localStorage.getItem("base");
if (base) location.replace(base + location.pathname);"""


def proposal_links(url: str) -> list[Route]:
    """Return the routes that lead from `http://localhost:PORT/proposals/ID` to a page of the local console at `url`.

    The console's URL has a secret path, which protects the session cookie. Agents and chat services receive links to
    proposals, and must not learn that path. The browser therefore adds that path. It stored the path at sign-in, where
    only the console's origin can read it.
    """
    host = urlsplit(url).netloc

    async def open_proposal(request: Request) -> Response:
        if request.headers.get("host") == host:
            return HTMLResponse(_OPEN_PAGE)
        return RedirectResponse(f"http://{host}{request.scope['path']}")

    async def script(_request: Request) -> Response:
        return Response(_OPEN_SCRIPT, media_type="text/javascript")

    return [Route("/proposals/{id}", open_proposal), Route("/open.js", script)]


class LinkSignIn:
    """The sign-in of an operator, who may do what the console's own credentials allow.

    Args:
        console: The console.
        sessions: The store of links and sessions.
        voters: The voters for which the operator votes.
    """

    def __init__(self, console: Console, sessions: SessionStore, voters: tuple[str, ...]) -> None:
        self._console = console
        self._sessions = sessions
        self._voters = voters
        role = identity_from_certificate(console.client.config.certificate).role
        self._may_propose = bool(voters) or role in OPERATORS
        command = "acp dev" if console.is_development else "acp console"
        self._step = f"To sign in, press Enter in the terminal of {command}, or restart it, and open the new link."
        console.templates.globals.update(sign_in_step=self._step)

    def routes(self) -> list[Route]:
        return [
            Route("/enter", self._form),
            Route("/enter", self._enter, methods=["POST"]),
            Route("/sign-out", partial(self._console.sign_out, self._sessions), methods=["POST"]),
        ]

    def user(self, request: Request) -> ConsoleUser | None:
        session = self._console.session_of(request)
        name = self._sessions.session_holder(session)
        token = csrf_token(session, self._console.cache.epochs.latest.repaired)
        return None if name is None else ConsoleUser(name, token, self._voters, self._may_propose)

    async def _form(self, request: Request) -> Response:
        """Serve the sign-in form without consuming the link.

        Chat apps fetch links to show previews, so a GET request must not consume the link. A SameSite=Strict cookie
        also requires a request that starts on this site.
        """
        return self._console.render(request, "enter.html", secret=request.query_params.get("link", ""), user=None)

    async def _enter(self, request: Request) -> Response:
        """Exchange a sign-in link for a session cookie."""
        session = self._sessions.enter((await parse_form(request)).get("link", ""))
        if session is not None:
            self._sessions.close(self._console.session_of(request))  # Sign out could no longer end it.
            return self._console.start_session(session, "/")
        if self.user(request):  # The operator opened the same link again.
            return self._console.redirect("/")
        raise HTTPException(403, f"{USED_LINK} {self._step}")
