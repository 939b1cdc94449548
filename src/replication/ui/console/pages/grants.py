"""The Grants page, which lists the remembered approvals of values, and the form with which an operator revokes one.

An approver revokes a grant with a signed statement instead, which `replication.ui.console.devices` forwards.
"""

from __future__ import annotations

import asyncio
import re
from functools import partial
from typing import Final, NamedTuple

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication._util.limits import MAX_PAGE_SIZE, parse_proposal_id
from replication._util.search import Search
from replication.api.heights import HEIGHTS_VERSION
from replication.api.messages.tool_calls.grants import ListGrantsRequest
from replication.api.messages.tool_calls.reviews import GrantInfo
from replication.api.messages.tool_calls.searches import grant_matches
from replication.api.messages.voting import ProposalInfo
from replication.errors import UsageError
from replication.protocol.schema.approvers import RequestGrant, RevokeGrant
from replication.protocol.schema.tool_calls.grants import MAX_GRANT_DAYS
from replication.ui.console import offers
from replication.ui.console.cache import INBOX_PAGE_SIZE
from replication.ui.console.context import Console
from replication.ui.text import grants as grant_text

PAGE_SIZE: Final = 100


class FoundGrants(NamedTuple):
    """The grants in force that match a search. `next` is the position after which more can follow, or 0."""

    items: list[GrantInfo]
    next: int

    @property
    def has_more(self) -> bool:
        return bool(self.next)


def routes(console: Console) -> list[Route]:
    """Return the routes of the grants."""
    console.templates.globals.update(
        grant_text=grant_text,
        offers=offers,
        MAX_GRANT_DAYS=MAX_GRANT_DAYS,
        RequestGrant=RequestGrant,
        RevokeGrant=RevokeGrant,
    )
    return [
        Route("/grants", partial(_page, console)),
        Route("/proposals/{name}/revoke", partial(_revoke, console), methods=["POST"]),
    ]


async def is_in_force(console: Console, proposal: ProposalInfo) -> bool:
    """Return whether a proposal is an approved grant that has not ended."""
    if proposal.grant is None or not proposal.approved:
        return False
    page = await console.cache.ask(ListGrantsRequest(parse_proposal_id(proposal.id) - 1, 1))
    return any(item.proposal_id == proposal.id for item in page.items)


async def find(console: Console, search: Search, limit: int, after: int = 0) -> FoundGrants:
    """Return the first `limit` grants in force that match a search, after the proposal number `after`."""
    # A node of release 0.5 ignores the words, and its response could then not be compared with the others.
    must_filter = search and console.cache.rules.protocol_version < HEIGHTS_VERSION
    query = ListGrantsRequest(after, MAX_PAGE_SIZE) if must_filter else ListGrantsRequest(after, limit, search.text)
    page = await console.cache.ask(query)
    items = [item for item in page.items if grant_matches(search, item)]
    return FoundGrants(items[:limit], parse_proposal_id(items[limit - 1].proposal_id) if items[limit:] else page.next)


async def _page(console: Console, request: Request) -> Response:
    """Serve the grants after the proposal number `after`. `voted` names the call that the user just voted on."""
    position = re.fullmatch(r"[0-9]{1,15}", request.query_params.get("after", ""))
    after = int(position[0]) if position else 0
    text = request.query_params.get("q", "")
    try:
        search = Search.parse(text)
    except UsageError as error:
        return console.render(request, "grants.html", status_code=400, q=text, hint=str(error))
    page = await find(console, search, PAGE_SIZE, after)
    granted = {item.proposal_id for item in page.items}
    waiting = (GrantInfo(item.id, item.grant) for item in console.cache.open if item.grant and item.id not in granted)
    proposed = [item for item in waiting if grant_matches(search, item)]
    return console.render(
        request,
        "grants.html",
        q=search.text,
        hint="",
        page=page,
        after=after,
        proposed=proposed[:INBOX_PAGE_SIZE],
        proposed_count=len(proposed),
        voted=await console.voted_proposal(request),
    )


async def _revoke(console: Console, request: Request) -> Response:
    """Revoke a grant at each of the operator's voters. One would suffice, but a faulty voter could only pretend."""
    await console.read_form(request)
    user = console.require_user(request)
    if not user.voters:
        raise HTTPException(403, "Your sign-in does not allow you to revoke a grant for a voter.")
    proposal = await console.find_proposal(request.path_params["name"])
    revocations = (console.client.revoke_grant(proposal.id, node=voter) for voter in user.voters)
    results = await asyncio.gather(*revocations, return_exceptions=True)
    errors = [result for result in results if isinstance(result, BaseException)]
    if len(errors) == len(results):
        raise errors[0]
    return console.redirect(f"/proposals/{proposal.id}")
