"""Provides `Console`, the object through which every page reaches the user, the cluster and the templates.

The checks that no page may get wrong are kept here: who is signed in, whether a form has the user's CSRF token, and
whether a node's response can be trusted. A `SignIn` supplies the user, from a single-use link (`links`) or from a
device key (`devices`).
"""

from __future__ import annotations

import hmac
import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Protocol
from urllib.parse import parse_qs, urlencode, urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from agent_consensus.formats.escape import Escaped, printable_json
from replication._util.codec import encode
from replication._util.times import host_time_ms
from replication.admin.doctor.silence import noted_damage
from replication.api.client import AsyncClient
from replication.api.messages.cluster import ApproverInfo
from replication.api.messages.voting import GetProposalRequest, ProposalInfo
from replication.consensus.model import VoteValue
from replication.errors import NotFoundError, ReplicationError, UsageError
from replication.protocol.schema.tool_calls.grants import Grant
from replication.ui.console import views
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.problems import explain
from replication.ui.console.sessions import SESSION_SECONDS, SessionStore
from replication.ui.html import templates
from replication.ui.text import passages, review, status, votes
from replication.ui.text.agents import call_outcome
from replication.ui.text.calls import preview_call, render_name, render_value
from replication.ui.text.labels import tone
from replication.ui.text.status import LATE_RESULT, find_vote

MAX_FORM_FIELDS: Final = 64


@dataclass(frozen=True, slots=True)
class ConsoleUser:
    """A user who is signed in to the console.

    Attributes:
        name: The user's name.
        csrf_token: The token that the user's forms must include in the field `key`.
        voters: The voters whose nodes vote on an operator's instruction.
        may_propose: Whether the user may create proposals.
        approver: The approver, if the user signed in with an enrolled device.
        key: The public key of that device.
    """

    name: str
    csrf_token: str
    voters: tuple[str, ...] = ()
    may_propose: bool = False
    approver: ApproverInfo | None = None
    key: bytes = b""

    @property
    def identities(self) -> tuple[str, ...]:
        """The names under which the user's votes appear, such as "node-2" or "@anna"."""
        return (f"@{self.approver.name}",) if self.approver else self.voters

    @property
    def identity(self) -> str:
        """The only name under which the user votes, or an empty string if there are none or several."""
        return self.identities[0] if len(self.identities) == 1 else ""


class NotSignedInError(Exception):
    """The request has no valid session. The error handler responds with the sign-in page."""


class SignIn(Protocol):
    """A way to sign in, which determines the rights of its users."""

    def routes(self) -> list[Route]:
        """Return the routes for signing in and out."""

    def user(self, request: Request) -> ConsoleUser | None:
        """Return the user who sent a request, or None if the request is not authenticated."""


class Console:
    """One running console.

    Args:
        cache: The cluster state.
        url: The URL at which browsers reach the console.
        sign_in: A function that creates the console's way to sign in.
        is_development: Whether the console belongs to `acp dev`.
    """

    def __init__(
        self,
        cache: ConsoleCache,
        url: str,
        sign_in: Callable[[Console], SignIn],
        *,
        is_development: bool = False,
        sample_command: str = "",
    ) -> None:
        self.cache = cache
        self.client = cache.client
        self.base_url = url
        self.base_path = urlsplit(url).path
        self.is_development = is_development
        self._is_secure = url.startswith("https:")
        # A secret cookie name keeps other servers on this host from overwriting the cookie.
        self._cookie = "__Host-acp" if self._is_secure else f"acp{self.base_path.replace('/', '-')}"
        self.templates = templates("replication.ui.console")
        self.templates.globals.update(
            views=views,
            status=status,
            review_text=review,
            passage_text=passages,
            vote_text=votes,
            base_path=self.base_path,
            url=self.url,
            cache=cache,
            record_text=record_text,
            render_name=render_name,
            preview_call=preview_call,
            render_value=render_value,
            call_outcome=call_outcome,
            tone=tone,
            noted_damage=partial(noted_damage, self.client.config),
            is_development=is_development,
            sample_command=sample_command,
            uses_devices=False,
        )
        self.sign_in = sign_in(self)

    def url(self, path: str, **query: object) -> str:
        """Return the absolute path of a page, with the query parameters that are not empty."""
        parameters = urlencode({name: value for name, value in query.items() if value}, doseq=True)
        return f"{self.base_path}{path}{'?' if parameters else ''}{parameters}"

    def redirect(self, path: str, **query: object) -> Response:
        """Return a redirect to a page of this console."""
        return RedirectResponse(self.url(path, **query), 303)

    def after_vote(self, form: Mapping[str, str], proposal_id: str) -> Response:
        """Return a redirect to the grants if the form of a vote names them in `next`, or else to the proposal."""
        if form.get("next") == "grants":
            return self.redirect("/grants", voted=proposal_id)
        return self.redirect(f"/proposals/{proposal_id}")

    async def voted_proposal(self, request: Request) -> ProposalInfo | None:
        """Return the proposal that a redirect from `after_vote` names, or None."""
        if proposal_id := request.query_params.get("voted"):
            with suppress(HTTPException, ReplicationError):
                return await self.find_proposal(proposal_id)
        return None

    def session_of(self, request: Request) -> str:
        """Return the secret in a request's session cookie, or an empty string."""
        return request.cookies.get(self._cookie, "")

    def start_session(self, session: str, path: str) -> Response:
        """Return a redirect to `path` that sets the session cookie, or deletes it if `session` is empty."""
        response = self.redirect(path)
        response.set_cookie(
            self._cookie,
            session,
            max_age=SESSION_SECONDS if session else 0,
            httponly=True,
            samesite="strict",
            secure=self._is_secure,
            path=f"{self.base_path}/",
        )
        return response

    async def sign_out(self, sessions: SessionStore, request: Request) -> Response:
        """End a request's session. The fragment of the redirect makes `console.js` tell the browser's other tabs."""
        if sessions.session_holder(session := self.session_of(request)):
            with suppress(NotSignedInError):  # The approver's device was removed.
                await self.read_form(request)
            sessions.close(session)
        return self.start_session("", "/#signed-out")

    def require_user(self, request: Request) -> ConsoleUser:
        """Return the user who sent a request, or raise `NotSignedInError`."""
        user = self.sign_in.user(request)
        if user is None:
            raise NotSignedInError
        return user

    async def read_form(self, request: Request) -> dict[str, str]:
        """Return the fields of a form that a signed-in user submitted with the correct CSRF token in `key`."""
        user = self.require_user(request)
        form = await parse_form(request)
        if not hmac.compare_digest(form.get("key", "").encode(), user.csrf_token.encode()):
            raise HTTPException(403, "This form has expired. Go back, reload the page, and try again.")
        return form

    async def find_proposal(self, proposal_id: str) -> ProposalInfo:
        """Return a proposal, or raise the HTTP error 404, or 410 if it is archived."""
        try:
            return await self.cache.ask(GetProposalRequest(proposal_id))
        except (NotFoundError, UsageError) as error:
            if error.reason == "ARCHIVED":
                raise HTTPException(410, explain(error)) from None
            raise HTTPException(404, "Proposal not found. It may be from a previous cluster.") from None

    async def find_grant(self, proposal_id: str, grant: Grant, signers: Sequence[str]) -> ProposalInfo:
        """Return the proposal that a node named for a grant, which the user then approves without seeing its page.

        Raises:
            HTTPException: It is another proposal, or the user can no longer approve it. `signers` are the user's
                voters, or an approver such as "@anna".
        """
        proposal = await self.find_proposal(proposal_id)
        if not proposal.verified or proposal.grant != grant:
            raise HTTPException(502, f"A node returned {proposal.id}, which is not the requested grant. Try again.")
        cast = [find_vote(proposal, signer) for signer in signers]
        if not proposal.approved and (proposal.decided or all(vote and vote.value != "approve" for vote in cast)):
            raise HTTPException(
                409, f"You can no longer approve {proposal.id}, so the call was not allowed. Choose another date."
            )
        return proposal

    async def propose(
        self, user: ConsoleUser, action: str, target: str, evidence: Mapping[str, Any] | None = None, **options: Any
    ) -> ProposalInfo:
        """Create a proposal for an operator. `target` names an agent's page, and `options` are those of the client."""
        if not user.may_propose:
            raise HTTPException(403, "Your sign-in does not allow proposals. Ask an operator to run acp propose.")
        async with self.operator_client(user.voters) as client:
            return await client.propose(action, target, evidence, literal=True, node=self.cache.own_node, **options)

    async def approve(self, voters: Sequence[str], proposal: ProposalInfo, reason: str) -> str:
        """Approve a proposal for the voters without a vote. Return the problem if no vote counts, or else ""."""
        missing = [voter for voter in voters if find_vote(proposal, voter) is None]
        if not proposal.verified:
            return views.UNVERIFIED_PROPOSAL
        if not missing or proposal.decided:
            return ""
        vote = await self.cache.submit_vote(proposal, missing, VoteValue.APPROVE, reason)
        return (vote.problem or LATE_RESULT) if len(vote.problems) + vote.late_count == len(missing) else ""

    def operator_client(self, voters: tuple[str, ...]) -> AbstractAsyncContextManager[AsyncClient]:
        """Return the client through which the operator of some voters proposes."""
        config = self.client.config
        sockets = {
            voter: path for voter, path in config.sockets.items() if voter in voters and os.access(path, os.W_OK)
        }
        if not sockets:
            return nullcontext(self.client)
        # The operator's votes go through these sockets too, so the audit log records one name for both.
        return AsyncClient(replace(config, sockets=sockets, prefer_sockets=True))

    def render(self, request: Request, template: str, *, status_code: int = 200, **context: Any) -> HTMLResponse:
        """Render a page. Templates also receive `user`, `now_ms`, `is_verified` and `path`, relative to the console."""
        is_public = "started" not in request.scope or template in ("sign_in.html", "problem.html")
        shared = {
            # The session can end while a page is being read.
            "user": self.sign_in.user(request) if is_public else self.require_user(request),
            "now_ms": host_time_ms(),
            "is_verified": self.cache.is_verified(since=request.scope.get("started", math.inf)),
            "path": request.url.path.removeprefix(self.base_path),
        }
        return HTMLResponse(self.templates.get_template(template).render(shared | context), status_code)


def record_text(record: object) -> Escaped:
    """Return a record as JSON for a device to sign. The usual escaping of text would change the record's strings."""
    return Escaped(printable_json(encode(record).decode()))


async def parse_form(request: Request) -> dict[str, str]:
    """Parse a URL-encoded form body, keeping the first value of each field. Browsers send line breaks as CRLF."""
    try:
        fields = parse_qs((await request.body()).decode(), max_num_fields=MAX_FORM_FIELDS)
    except (ClientDisconnect, ValueError):
        raise HTTPException(400, "The submitted form is malformed or too large.") from None
    return {name: values[0].replace("\r\n", "\n") for name, values in fields.items()}
