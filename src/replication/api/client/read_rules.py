"""The rule by which a client checks each read call. A new read call needs a row in `RULES`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from msgspec.structs import replace

from agent_consensus.formats.names import tree_key
from replication._util.grouping import group_by_key
from replication._util.limits import parse_proposal_id
from replication.api.client.witnesses import at_least, confirmed
from replication.api.messages.agents import GetAgentRequest, ListHeldAgentsRequest, ListHoldsRequest
from replication.api.messages.audit import (
    EntryPage,
    ExportChainRequest,
    GetHeadRequest,
    GetStatusListFileRequest,
    ListEntriesRequest,
    ListEpochsRequest,
    VerifyChainRequest,
)
from replication.api.messages.cluster import (
    GetStatusRequest,
    ListApproversRequest,
    ListFailedVotesRequest,
    ListVotersRequest,
    Membership,
)
from replication.api.messages.tool_calls.grants import ListGrantsRequest
from replication.api.messages.tool_calls.permits import (
    LimitList,
    LimitUsage,
    ListLimitsRequest,
    ProbePermitRequest,
    digest_label,
    has_digest,
)
from replication.api.messages.tool_calls.verdicts import (
    CountVerdictsRequest,
    FindCallsRequest,
    ListSeenAgentsRequest,
    ListVerdictsRequest,
    ProveVerdictsRequest,
)
from replication.api.messages.voting import (
    FIRST_CALL_POSITION,
    GetAgreementRequest,
    GetBlocsRequest,
    GetCertificateRequest,
    GetHistoryRequest,
    GetProposalRequest,
    GetSummaryRequest,
    ListProposalsRequest,
    ProposalInfo,
    ProposalPage,
    SubmitStatementRequest,
    WatchRequest,
)
from replication.consensus.model import ProposalStatus
from replication.protocol.schema.kinds import ProposalKind


class Uncompared(Enum):
    """Why the responses to a call are not compared with those of other voters."""

    PROOF = "The response contains signatures, which its reader verifies."
    HINT = "The response only prompts a compared read."
    SELF_REPORT = "The response describes the node itself, and is only ever shown or counted as that node's word."


@dataclass(frozen=True, slots=True)
class Compared:
    """A response counts if f + 1 voters give it.

    Correct voters differ while blocks arrive, and in the evidence that they still have. A list that can differ in many
    places at once is therefore compared item by item, whenever the whole responses are not equal.

    Attributes:
        items: The field with the items of such a list, or an empty string to compare only whole responses.
        position: A function of the request and an item that identifies the item, and orders the list if it has pages.
        end: A function of the request and a page that returns the last position that the page covers, or None if it
            covers all the rest. The attribute itself is None if the list has no pages.
        is_archived: A function of a page and a position that says whether the page may omit such an item.
        shared: A function that returns a response without the fields that are each node's own.
        complete: A function of the agreed response, each voter's response and f, which sets such fields. It gets
            at least 2f + 1 responses, so that `at_least` lies between the values of two correct voters.
        is_replicated: Whether correct voters with the same audit log agree, apart from the evidence that they have.
    """

    items: str = ""
    position: Callable[[Any, Any], Any] = lambda _request, _item: None
    end: Callable[[Any, Any], Any] | None = None
    is_archived: Callable[[Any, Any], bool] = lambda _page, _position: False
    shared: Callable[[Any], Any] = lambda response: response
    complete: Callable[[Any, Sequence[Any], int], Any] | None = None
    is_replicated: bool = True


def _proposal_position(request: ListProposalsRequest, item: ProposalInfo) -> int:
    number = parse_proposal_id(item.id)
    if request.is_search:
        return -number
    is_last = request.status is ProposalStatus.OPEN and not request.unconfirmed and item.kind is ProposalKind.CALL
    return FIRST_CALL_POSITION * is_last + number


def _proposals_end(request: ListProposalsRequest, page: ProposalPage) -> int | None:
    return (-page.next if request.is_search else page.next) or None


def _with_sizes(agreed: EntryPage, pages: Sequence[EntryPage], max_faulty: int) -> EntryPage:
    size = at_least((page.audit_size for page in pages), max_faulty)
    size = max([size, *(entry.sequence + 1 for entry in agreed.items)])
    return replace(agreed, audit_size=size, archived_size=at_least((page.archived_size for page in pages), max_faulty))


def _without_polls(membership: Membership) -> Membership:
    return replace(membership, executors=tuple(replace(item, requested_ms=0) for item in membership.executors))


def _with_polls(agreed: Membership, memberships: Sequence[Membership], max_faulty: int) -> Membership:
    def polled_ms(name: str) -> int:
        times = (next((item.requested_ms for item in each.executors if item.id == name), 0) for each in memberships)
        return at_least(times, max_faulty)

    return replace(agreed, executors=tuple(replace(item, requested_ms=polled_ms(item.id)) for item in agreed.executors))


def with_names(limits: Iterable[LimitUsage], reports: Sequence[LimitList], max_faulty: int) -> tuple[LimitUsage, ...]:
    """Add the names, in which correct voters can differ, to some totals.

    A limit gets the name on which f + 1 voters agree, since it has that of a voter's own policy file. For a value of
    `per`, one voter is enough if the value has the total's digest. A masked value does not, and needs f + 1.
    """
    claims = [(str(voter), item) for voter, own in enumerate(reports) for item in own.limits]
    agreed = confirmed(((voter, (item.id, item.max, item.name)) for voter, item in claims), max_faulty)
    names = {claim[:2]: claim[2] for claim in agreed}
    known = ((voter, item) for voter, item in claims if item.value != digest_label(item))
    values = group_by_key(((item.id, item.value_digest), (voter, item.value)) for voter, item in known)

    def value_of(item: LimitUsage) -> str:
        own = values.get((item.id, item.value_digest), [])
        proven = [value for _, value in own if has_digest(value, item)]
        return next(iter(proven or confirmed(own, max_faulty)), digest_label(item))

    return tuple(replace(item, name=names.get((item.id, item.max), ""), value=value_of(item)) for item in limits)


_WHOLE: Final = Compared()
_WHOLE_UNTIL_ARCHIVED: Final = Compared(is_replicated=False)

RULES: Final[Mapping[type[Any], Compared | Uncompared]] = {
    GetProposalRequest: _WHOLE,
    ListProposalsRequest: Compared("items", _proposal_position, _proposals_end),
    ListHoldsRequest: _WHOLE,
    ListHeldAgentsRequest: Compared(
        "items",
        lambda _, agent: tree_key(agent.name),
        lambda _, page: tree_key(page.items[-1].name if page.items else "") if page.has_more else None,
    ),
    GetAgentRequest: _WHOLE,
    ListGrantsRequest: _WHOLE,
    GetHistoryRequest: _WHOLE_UNTIL_ARCHIVED,
    GetAgreementRequest: _WHOLE,
    GetBlocsRequest: _WHOLE,
    GetSummaryRequest: _WHOLE,
    ListEntriesRequest: Compared(
        "items",
        lambda _, entry: entry.sequence,
        # An empty page covers nothing. Otherwise it would confirm a hole among the entries that its node gets next.
        lambda _, page: page.items[-1].sequence if page.items else -1,
        is_archived=lambda page, position: position < page.archived_size,
        complete=_with_sizes,
    ),
    GetHeadRequest: _WHOLE,
    ListEpochsRequest: _WHOLE,  # The proofs speak for themselves, but one voter could withhold the newest.
    ListVotersRequest: Compared(shared=_without_polls, complete=_with_polls),
    ListApproversRequest: _WHOLE,
    ListLimitsRequest: Compared(
        "limits",
        lambda _, usage: (usage.id, usage.value_digest, usage.max, usage.exceeded),
        shared=lambda response: LimitList("all", tuple(replace(usage, name="", value="") for usage in response.limits)),
        complete=lambda agreed, *claims: replace(agreed, limits=with_names(agreed.limits, *claims)),
        is_replicated=False,
    ),
    SubmitStatementRequest: _WHOLE,  # Every voter gets the statement, so that none can withhold it.
    GetCertificateRequest: Uncompared.PROOF,
    GetStatusListFileRequest: Uncompared.PROOF,
    ExportChainRequest: Uncompared.PROOF,
    ProveVerdictsRequest: Uncompared.PROOF,
    WatchRequest: Uncompared.HINT,
    GetStatusRequest: Uncompared.SELF_REPORT,
    ListFailedVotesRequest: Uncompared.SELF_REPORT,
    VerifyChainRequest: Uncompared.SELF_REPORT,
    ProbePermitRequest: Uncompared.SELF_REPORT,
    ListVerdictsRequest: Uncompared.SELF_REPORT,
    FindCallsRequest: Uncompared.SELF_REPORT,
    CountVerdictsRequest: Uncompared.SELF_REPORT,
    ListSeenAgentsRequest: Uncompared.SELF_REPORT,
}
"""The rule for each call that a viewer may make, by the type of its request."""


def rule_for(request: object) -> Compared | Uncompared | None:
    """Return the rule for a request. Entries that come newest first have no evidence, and so are compared whole."""
    if isinstance(request, ListProposalsRequest) and request.search:  # It depends on the evidence that a node has.
        return Compared("items", _proposal_position, _proposals_end, is_replicated=False)
    is_backward = isinstance(request, ListEntriesRequest) and request.before
    return _WHOLE_UNTIL_ARCHIVED if is_backward else RULES.get(type(request))
