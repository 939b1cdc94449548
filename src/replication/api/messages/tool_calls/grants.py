"""The messages that propose, revoke and list grants (`VotingService`).

A grant is a remembered approval of one value, such as an email address, until a date.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from replication._util.codec import Name, Number
from replication._util.limits import DEFAULT_PAGE_SIZE
from replication._util.search import MAX_SEARCH_LENGTH
from replication.api.messages.common import PageSize, Request
from replication.api.messages.tool_calls.reviews import GrantInfo
from replication.api.messages.voting import ProposalInfo
from replication.protocol.schema.fields import ProposalId, Salt
from replication.protocol.schema.tool_calls.grants import Grant


class GrantPage(Struct, frozen=True):
    """One page of the grants in force, oldest proposal first.

    To get the following page, pass `next` as the `after` of another request. It is 0 on the last page.
    """

    items: tuple[GrantInfo, ...]
    next: int
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class ProposeGrantRequest(Request[ProposalInfo], frozen=True):
    """A request to propose a grant."""

    request_id: Name
    salt: Salt
    grant: Grant


class RevokeGrantRequest(Request[ProposalInfo], frozen=True):
    """A request that the receiving node's voter revoke a grant."""

    proposal_id: ProposalId


class ListGrantsRequest(Request[GrantPage], frozen=True):
    """A request for one page of the grants in force."""

    after: Number = 0
    page_size: PageSize = DEFAULT_PAGE_SIZE
    words: Annotated[str, Meta(max_length=MAX_SEARCH_LENGTH)] = ""
    """The text of a `Search`. The module `searches` says what it finds."""
