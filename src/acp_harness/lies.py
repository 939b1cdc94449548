"""The lies that a faulty node tells its clients, in fault scenarios and in the simulator.

The node follows the ordering protocol. Only its answers change, before it signs them with its real key, so each lie is
well formed and authentic. A new call that a viewer may make needs a row in `LIES`.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from enum import StrEnum
from typing import Any, Final, NoReturn

from msgspec import json
from msgspec.structs import replace

from replication._util.limits import format_proposal_id, parse_proposal_id
from replication._util.times import host_time_ms
from replication.api.heights import Heights
from replication.api.messages import agents, audit, cluster, voting
from replication.api.messages.tool_calls import grants, permits, verdicts
from replication.api.messages.tool_calls.reviews import GrantInfo
from replication.api.messages.voting import ProposalInfo
from replication.api.methods import Rpc
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.errors import CallerError
from replication.node import server
from replication.node.errors import RequestRejectedError
from replication.node.rpc import interceptor
from replication.node.storage.store import Store
from replication.protocol.ledger.results import Reason
from replication.protocol.schema.tool_calls.grants import Grant

INVENTED_ID: Final = "prop-9999"
INVENTED_NAME: Final = "invented"
INVENTED_DIGEST: Final = hashlib.sha256(INVENTED_NAME.encode()).hexdigest()
FALSE_LEAD: Final = 1_000
"""The number of blocks, entries or calls by which the node exaggerates."""

MAX_REMEMBERED: Final = 10_000


class Style(StrEnum):
    """A way to lie."""

    FALSIFY = "falsify"
    """Invert decisions, invent items, inflate counts and heights, and attach the proof of another proposal."""
    HIDE = "hide"
    """Omit items and proofs, answer "not found", cut exports, and confirm proposals without submitting them."""
    REPLAY = "replay"
    """Repeat the first answer to each read as if it were current, and invert the decision in the answer to a write."""


Lie = Callable[[Any], Any]
"""A function that turns a true response into a false one, or raises a false refusal."""


def _inverted(proposal: ProposalInfo) -> ProposalInfo:
    """Show an approved proposal as rejected, and any other as approved, with votes and a tally to match."""
    decision = Decision.REJECTED if proposal.approved else Decision.APPROVED
    value = VoteValue.REJECT if proposal.approved else VoteValue.APPROVE
    tally = proposal.tally
    if tally is not None:
        tally = replace(tally, decision=decision, approve_count=tally.reject_count, reject_count=tally.approve_count)
    votes = tuple(replace(vote, value=value) for vote in proposal.votes)
    return replace(proposal, status=ProposalStatus.DECIDED, decision=decision, votes=votes, tally=tally)


def _swallowed(request: voting.ProposeRequest, voter: str) -> ProposalInfo:
    """Confirm a proposal that was never submitted."""
    now_ms = host_time_ms()
    status, decision = ProposalStatus.OPEN, Decision.PENDING
    proposal = ProposalInfo(
        *(INVENTED_ID, voter, request.action, request.target, request.evidence or {}, status, decision),
        *(INVENTED_DIGEST, request.request_id, now_ms, 0, now_ms + 60_000, 0),
        restriction=request.restriction,
    )
    return _inverted(proposal) if request.wait_for_decision else proposal


def _inverted_text(text: str) -> str:
    approved, rejected = '"decision":"approved"', '"decision":"rejected"'
    return rejected.join(part.replace(rejected, approved) for part in text.split(approved))


def _inverted_entry(entry: audit.EntryInfo) -> audit.EntryInfo:
    return replace(entry, data=json.decode(_inverted_text(json.encode(entry.data).decode())))


def _not_found(_response: object = None) -> NoReturn:
    raise RequestRejectedError(Reason.UNKNOWN_PROPOSAL, "The proposal does not exist.")


def _setting(**fields: Any) -> Lie:
    return lambda response: replace(response, **fields)


def _each(field: str, lie: Lie) -> Lie:
    return lambda response: replace(response, **{field: tuple(map(lie, getattr(response, field)))})


def _adding(field: str, item: object) -> Lie:
    return lambda response: replace(response, **{field: (*getattr(response, field), item)})


def _halved(field: str) -> Lie:
    return lambda response: replace(response, **{field: (items := getattr(response, field))[: len(items) // 2]})


def _inflated(*fields: str) -> Lie:
    return lambda response: replace(response, **{name: getattr(response, name) + FALSE_LEAD for name in fields})


def _usurped(status: cluster.ClusterStatus) -> cluster.ClusterStatus:
    """Claim to coordinate a later view, with a longer audit log."""
    ahead = _each("voters", _inflated("height", "audit_size"))(status)
    return replace(_inflated("view")(ahead), coordinator=status.node_id)  # type: ignore[no-any-return]


def _abandoned(status: cluster.ClusterStatus) -> cluster.ClusterStatus:
    """Claim that all other voters are down."""
    voters = tuple(replace(voter, reachable=voter.id == status.node_id) for voter in status.voters)
    return replace(status, voters=voters, can_progress=False)


_HOLD: Final = agents.HoldInfo(INVENTED_ID, "terminate", INVENTED_NAME, pending=False)
_DETAIL: Final = agents.HoldDetail(INVENTED_ID, "terminate", INVENTED_NAME, False, since_ms=1, proposer="node-1")
_REVIEW: Final = verdicts.CallReview(INVENTED_DIGEST, INVENTED_ID, Decision.APPROVED)
_CUT: Final = _halved("lines")

LIES: Final[Mapping[type[Any], tuple[Lie, Lie]]] = {
    voting.GetProposalRequest: (_inverted, _not_found),
    voting.ListProposalsRequest: (_each("items", _inverted), _halved("items")),
    voting.GetCertificateRequest: (lambda found: replace(found, text=_inverted_text(found.text)), _not_found),
    voting.WatchRequest: (_inverted_entry, _not_found),
    voting.GetHistoryRequest: (
        _each("items", lambda past: replace(past, vote=replace(past.vote, value=VoteValue.ABSTAIN))),
        _halved("items"),
    ),
    voting.GetAgreementRequest: (
        _each("rows", lambda row: replace(row, rates=tuple(1 - rate for rate in row.rates))),
        _each("rows", lambda row: replace(row, compared=(0,) * len(row.compared))),
    ),
    voting.GetBlocsRequest: (_adding("blocs", voting.Bloc(("node-2", "node-3"))), _setting(blocs=())),
    voting.GetSummaryRequest: (_inflated("total_proposals", "approved"), _setting(open=0, rejected=0)),
    voting.SubmitStatementRequest: (_setting(proposal_id=INVENTED_ID), _not_found),
    agents.ListHoldsRequest: (_adding("items", _HOLD), _setting(items=())),
    agents.ListHeldAgentsRequest: (_adding("items", agents.HeldAgent(INVENTED_NAME, (_DETAIL,))), _halved("items")),
    agents.GetAgentRequest: (_adding("holds", _DETAIL), _setting(holds=())),
    audit.ListEntriesRequest: (_each("items", _inverted_entry), _setting(items=(), audit_size=1)),
    audit.GetHeadRequest: (_inflated("height", "audit_size"), _setting(height=1, audit_size=1)),
    audit.ListEpochsRequest: (_each("proofs", lambda proof: proof.replace(b"node-2", b"node-9")), _setting(proofs=())),
    audit.GetStatusListFileRequest: (
        lambda file: replace(file, content=file.content.replace(b'"height":', b'"height":1')),
        _setting(content=b"", more=()),
    ),
    audit.VerifyChainRequest: (_inflated("height", "audit_size"), _setting(height=1, audit_size=1)),
    audit.ExportChainRequest: (_each("lines", _inverted_text), _CUT),
    cluster.GetStatusRequest: (_usurped, _abandoned),
    cluster.ListFailedVotesRequest: (_adding("items", cluster.FailedVote(INVENTED_ID, "failed")), _halved("items")),
    cluster.ListVotersRequest: (_each("voters", _setting(faulty=True)), _halved("voters")),
    cluster.ListApproversRequest: (_adding("items", cluster.ApproverInfo(INVENTED_NAME, (), 1, ())), _halved("items")),
    grants.ListGrantsRequest: (
        _adding("items", GrantInfo(INVENTED_ID, Grant(INVENTED_NAME, "send", "to", '"eve"', 2**42))),
        _halved("items"),
    ),
    permits.ListLimitsRequest: (
        _adding("limits", permits.LimitUsage(INVENTED_NAME, "1 call", ("*",), "deny", "1", "1", "0")),
        _each("limits", lambda usage: replace(usage, used="0", left=usage.max)),
    ),
    permits.ProbePermitRequest: (
        _setting(health=permits.PermitHealth(quotas=(permits.QuotaUsage("pending_calls", 1, 1),))),
        _setting(health=permits.PermitHealth()),
    ),
    verdicts.ListSeenAgentsRequest: (_each("items", _inflated("deny")), _halved("items")),
    verdicts.ListVerdictsRequest: (_each("verdicts", _inflated("logged_ms")), _halved("verdicts")),
    verdicts.FindCallsRequest: (_adding("reviews", _REVIEW), _setting(verdicts=(), reviews=())),
    verdicts.CountVerdictsRequest: (_each("deny", lambda count: count + FALSE_LEAD), _each("deny", lambda _: 0)),
    verdicts.ProveVerdictsRequest: (_adding("excerpts", b"{}"), _halved("excerpts")),
}
"""For each call that a viewer may make, the lies of the styles `FALSIFY` and `HIDE`."""


class Lying:
    """The patches that make a node lie. They must be in place before the node starts its server.

    Args:
        style: A function that returns how the running node lies at the moment, or None if it is honest.
        report: A function that receives the name of the method whenever an answer differs from the truth.
    """

    def __init__(self, style: Callable[[], Style | None], report: Callable[[str], None]) -> None:
        self._style = style
        self._report = report
        self._first_answers: dict[tuple[str, bytes], Any] = {}

    def patches(self) -> Iterator[tuple[object, str, Any]]:
        """Yield the module, the name and the substitute of each function to replace."""
        make_handler, prove = server._handler, vars(server)["proposal_proof"]

        def handler(call: Rpc, method: Any, driver: Any) -> Any:
            def respond(request: Any, caller: Any) -> Any:
                if (style := self._style()) is None:
                    return method(request, caller)
                if call.is_stream:
                    return self._stream(call, style, request, method(request, caller))
                if call.request in LIES:
                    return self._read(call, style, request, lambda: method(request, caller))
                return self._write(call, style, request, lambda: method(request, caller), driver.core.voter)

            return make_handler(call, respond, driver)

        def proof(store: Store, proposal_id: str) -> Any:
            if self._style() is Style.FALSIFY:
                proposal_id = format_proposal_id(max(parse_proposal_id(proposal_id) - 1, 1))
            return b"" if self._style() is Style.HIDE else prove(store, proposal_id)

        yield server, "_handler", handler
        yield server, "proposal_proof", proof
        yield interceptor, "Heights", self._heights

    def _heights(self, attested: int, first: int, last: int) -> Heights:
        """Raise the floor above all correct voters, or lower it so that a lagging voter's answer would count."""
        if (style := self._style()) is Style.FALSIFY:
            return Heights(last + FALSE_LEAD, last + FALSE_LEAD, last + FALSE_LEAD)
        return Heights(attested if style is None else 0, first, last)

    def _first_answer(self, call: Rpc, request: Any, answer: Any) -> Any:
        if len(self._first_answers) > MAX_REMEMBERED:
            self._first_answers.clear()
        return self._first_answers.setdefault((call.method, json.encode(request)), answer)

    def _told(self, call: Rpc, lie: Lie, truth: Any) -> Any:
        answer = None
        try:
            if isinstance(answer := lie(truth), CallerError):
                raise answer.with_traceback(None)
            return answer
        finally:
            if answer != truth:
                self._report(call.method)

    async def _read(self, call: Rpc, style: Style, request: Any, honest: Callable[[], Any]) -> Any:
        try:
            truth = await honest()
        except CallerError as refusal:
            if call.request is voting.SubmitStatementRequest and style is Style.FALSIFY:
                return self._told(call, lambda _: voting.StatementInfo(INVENTED_ID, 1), refusal)
            if style is not Style.REPLAY:
                raise
            truth = refusal
        if style is Style.REPLAY:
            first = self._first_answer(call, request, truth)
            return self._told(call, lambda _: truth if repr(first) == repr(truth) else first, truth)
        return self._told(call, LIES[call.request][style is Style.HIDE], truth)

    async def _write(self, call: Rpc, style: Style, request: Any, honest: Callable[[], Any], voter: str) -> Any:
        if call.response is not ProposalInfo:
            return await honest()
        if style is not Style.HIDE:
            return self._told(call, _inverted, await honest())
        self._report(call.method)
        return _swallowed(request, voter) if call.request is voting.ProposeRequest else _not_found()

    async def _stream(self, call: Rpc, style: Style, request: Any, truth: AsyncIterator[Any]) -> AsyncIterator[Any]:
        if style is Style.REPLAY and call.request is audit.ExportChainRequest:
            chunks = [chunk async for chunk in truth]
            for chunk in self._told(call, lambda _: self._first_answer(call, request, chunks), chunks):
                yield chunk
            return
        lie = LIES[call.request][style is Style.HIDE]
        async for item in truth:
            yield self._told(call, lie, item)
            if lie is _CUT:
                return
