"""The handlers for the client calls that take a proposal from its submission, through the votes, to its receipt.

A write returns once it is durable on this node, so a client reads its own writes. Request IDs make retries safe: the
ledger deduplicates proposals, and `IdempotencyCache` deduplicates votes and receipts.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, fold_name, is_family, lineage, looks_like_pattern
from replication._util.codec import decode
from replication._util.errors import MalformedError
from replication._util.limits import (
    DEFAULT_PAGE_SIZE,
    INCIDENTS_VERSION,
    MASKS_VERSION,
    WIDE_HOLDS_VERSION,
    parse_proposal_id,
)
from replication._util.search import Search
from replication._util.times import host_time_ms
from replication.api.evidence import mask_evidence
from replication.api.incidents import NOT_ACTIVE, as_report, is_superseded_report
from replication.api.messages.voting import (
    CastVoteRequest,
    CertificateText,
    CloseProposalRequest,
    GetCertificateRequest,
    GetHistoryRequest,
    GetProposalRequest,
    ListProposalsRequest,
    PastVote,
    ProgressInfo,
    ProposalInfo,
    ProposalPage,
    ProposeRequest,
    RecordExecutionRequest,
    ReportExecutionRequest,
    ReportProgressRequest,
    VotePage,
)
from replication.consensus.approval import GOVERNANCE, PERMIT
from replication.consensus.holds import HOLD_ACTIONS, RELEASE, STATUS_ACTIONS
from replication.consensus.model import ProposalStatus
from replication.errors import ReplicationError, UnavailableError, UsageError
from replication.node.core.judge import AUTOMATIC_CHECKPOINTS
from replication.node.errors import ArchivedError, BehindError, RequestRejectedError
from replication.node.rpc.idempotency import IdempotencyCache
from replication.node.rpc.paging import read_page
from replication.node.rpc.pinned_keys import PinnedKeys
from replication.node.rpc.proposal_responses import open_proposals, past_votes, proposal_info
from replication.node.rpc.refused_credentials import refuse_credential, refuse_token, require_masked
from replication.node.rpc.searches import find_numbers
from replication.node.runtime.caller import Caller
from replication.node.runtime.counters import expect_timeout
from replication.node.runtime.driver import Driver
from replication.node.runtime.status import RpcReason, field_error
from replication.node.storage.proofs import decision_certificate
from replication.node.storage.proposal_index import SEARCH_SPAN, ProposalRow
from replication.node.storage.proposal_search import SearchScope
from replication.node.storage.store import Store
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.ledger.quotas import from_reserve
from replication.protocol.ledger.results import CommandOutcome, Reason
from replication.protocol.ledger.state import State
from replication.protocol.schema.action_names import misspelling_in_change
from replication.protocol.schema.commands import Close, Receipt
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.free_text import mask_reason
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.incidents import ReportTerms, key_hash
from replication.protocol.schema.kinds import ProposalKind, kind_of
from replication.protocol.schema.proposals import AUTOMATIC_PREFIX, Proposal
from replication.protocol.schema.restrictions import new_restriction_error
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.turns import Turns
from replication.protocol.schema.voting_rules import GRANT

PROGRESS_SECONDS: Final = 2.0
"""The time for which an executor's call waits for its records to be committed."""

_LITERAL: Final = "If one agent has exactly this name, pass --literal, or literal=True in a program"

SeenNames = Callable[[Sequence[str]], Sequence[str]]
"""A function that returns the names of the agents that this voter has seen calling, given their possible prefixes."""


class VoteService:
    """The gRPC handlers for the proposals and votes of one node.

    A write asks the core through `Driver.ask`, and then describes the proposal as the database has it. Other services
    make their proposals through `propose_for` and `submit_proposal`.
    """

    def __init__(self, genesis: Genesis, driver: Driver, pinned_keys: PinnedKeys, seen_names: SeenNames) -> None:
        self._voter = driver.core.voter
        self._seen_names = seen_names
        self._genesis = genesis
        self._driver = driver
        self._core = driver.core
        self._pinned_keys = pinned_keys
        self._secret = secrets.token_hex(16)
        """The secret for the reports of callers that bring none."""
        self._votes = IdempotencyCache[CommandOutcome]()
        self._receipts = IdempotencyCache[CommandOutcome]()
        """The pending and recent writes. The caches are separate, so a vote and a receipt can share a request ID."""

    @property
    def _epoch(self) -> Epoch:
        return self._core.application.epoch

    # ----------------------------------------------------------------------------------------------------------- writes

    async def propose(self, request: ProposeRequest, caller: Caller) -> ProposalInfo:
        """Submit a proposal. If `wait_for_decision` is set, return only after the proposal is decided."""
        evidence = request.evidence
        if self._epoch.rules.protocol_version >= MASKS_VERSION:  # Before that, a retry can reach a node without masks.
            try:
                evidence = mask_evidence(request.action, evidence)
            except UsageError as error:
                raise field_error("evidence_json", f"is invalid. {error}", RpcReason.INVALID_EVIDENCE) from error
        info = await self.propose_for(replace(request, evidence=evidence), caller.identity.name)
        # A caller that compares the response with its request accepts missing evidence, but no other evidence.
        return info if evidence is request.evidence else replace(info, evidence=None)

    async def propose_for(self, request: ProposeRequest, requested_by: str) -> ProposalInfo:
        """Check a request, and submit it as this voter's proposal. It counts against the quota of `requested_by`."""
        if request.request_id.startswith(AUTOMATIC_PREFIX):
            # The voter would mistake this proposal for its own automatic one. If the proposal were rejected, the voter
            # would then stop proposing the quarantine.
            problem = f"cannot start with {AUTOMATIC_PREFIX}, which marks automatic proposals. Use another ID."
            raise field_error("request_id", problem)
        if request.action == PERMIT:
            raise field_error("action", "cannot be permit. Request permits with PermitClient instead.")
        if request.action == GRANT:
            problem = "cannot be grant. Use `acp approve --until` or Client.propose_grant instead."
            raise field_error("action", problem)
        if request.action in STATUS_ACTIONS and not is_family(request.target):
            problem = f"must be the name of the agent to {request.action}, or {EVERY_TARGET} for all agents"
            if request.target:
                problem += f". A name also covers its sub-agents, and must have {AGENT_FORM}"
            raise field_error("target", problem)
        seen = _seen(self._core.application.state, request)
        refuse_credential("request_id", request.request_id)
        if not request.literal and not seen:  # An agent must not block its stop by its name, and a hold must end.
            refuse_credential("target", request.target, _LITERAL)
        if request.restriction is not None:
            refuse_token("restriction", request.restriction.deny + request.restriction.review)
        if request.action in HOLD_ACTIONS and not request.literal:
            self._require_plain_name(request.target)
        if error := new_restriction_error(request.action, request.restriction):
            raise field_error("restriction", f"is invalid: {error}")
        request = self._named(replace(request, seen=seen) if request.incident else request, requested_by)
        rules = self._epoch.rules
        text = canonical_json(request.evidence or {})  # `from_message` has applied the rules for evidence.
        if request.action == GOVERNANCE and (problem := misspelling_in_change(text, rules)):
            raise field_error("evidence", f"has invalid voting rules: {problem}")
        evidence, disclosure = split_evidence(request.action, text, request.salt or secrets.token_hex(16))
        proposal = Proposal(
            proposer=self._voter,
            request_id=request.request_id,
            action=request.action,
            target=request.target,
            evidence=evidence,
            window_ms=rules.window_ms(request.action) if request.window_ms is None else request.window_ms,
            expiry_ms=rules.expiry_ms(request.action) if request.expiry_ms is None else request.expiry_ms,
            # Not before the newest block, in case this node's clock is behind the coordinator's.
            created_ms=max(host_time_ms(), self._core.application.state.floor_ms),
            requested_by=requested_by,
            seen=seen,
            restriction=request.restriction,
            repaired=self._core.application.epoch.repaired,
            report=None if request.cooldown_ms is None else ReportTerms(request.cooldown_ms, request.earlier_id),
        )
        if proposal.kind is ProposalKind.CHECKPOINT:
            raise RequestRejectedError(Reason.GOVERNANCE_REFUSED, AUTOMATIC_CHECKPOINTS)
        if request.action == RELEASE and request.seen is None and proposal.report is None:
            release = proposal
            proposal = await self._driver.read(lambda _: self._core.outbox.match_committed_release(release, disclosure))
        return await self.submit_proposal(proposal, disclosure, request.awaited_id, waits=request.wait_for_decision)

    def _require_plain_name(self, target: str) -> None:
        """Refuse the target of a hold if the hold would probably miss the agents that the caller means."""
        if looks_like_pattern(target):
            problem = "looks like a pattern or a list, but it must name one agent, or be * for all agents"
            raise field_error(
                "target", f"{problem}. Make one proposal for each agent, or name their parent. {_LITERAL}."
            )
        if self._epoch.rules.protocol_version >= WIDE_HOLDS_VERSION:
            return
        seen = self._seen_names((target[0].lower(), target[0].upper()))
        known = {name for agent in seen for name in lineage(agent) if fold_name(name) == fold_name(target)}
        if known and target not in known:
            problem = f"would not reach {min(known)}, because protocol version {WIDE_HOLDS_VERSION} is not active"
            raise field_error("target", f"{problem}. Use that spelling. {_LITERAL}.")

    def _named(self, request: ProposeRequest, requested_by: str) -> ProposeRequest:
        """Check the fields that identify a request, and derive them if it reports an incident."""
        if request.incident:
            if request.request_id:
                raise field_error("request_id", "cannot be combined with incident, which makes every retry safe")
            request = as_report(request, (request.salt or self._secret + requested_by).encode(), host_time_ms())
        if not request.request_id:
            raise field_error("request_id", "must be 1 to 64 characters of A-Z a-z 0-9 . _ -, unless incident is set")
        if request.cooldown_ms is None and not request.earlier_id and not request.awaited_id:
            return request
        if request.cooldown_ms is None or not key_hash(request.request_id):
            raise field_error("incident", "is required with cooldown_ms, earlier_id or awaited_id")
        if not kind_of(request.action).takes_reports:
            raise field_error("incident", f"does not apply to {request.action}")
        if self._epoch.rules.protocol_version < INCIDENTS_VERSION:
            raise RequestRejectedError(RpcReason.PROTOCOL_NOT_ACTIVE, NOT_ACTIVE)
        return request

    async def submit_proposal(
        self, proposal: Proposal, disclosure: Disclosure | None, known_id: str = "", *, waits: bool
    ) -> ProposalInfo:
        """Submit a proposal, and return once it is committed or, if `waits` is set, decided.

        `known_id` names the proposal that an earlier call returned for a report, which would otherwise count as new.
        """
        if not known_id:
            outcome = await self._driver.ask(lambda ticket, _: self._core.propose(ticket, proposal, disclosure))
            if (reserved := from_reserve(proposal, outcome.reason)) is not None:
                return await self.submit_proposal(reserved, disclosure, waits=waits)
            known_id = accepted(outcome).proposal_id
        info = await read_proposal(self._driver, known_id)  # The votes are usually in the same block.
        is_withdrawn = False
        if waits and not info.approved and not (info.decided and info.proposer_id == self._voter):
            is_withdrawn = not await self._await_decision(info.digest)
            info = await read_proposal(self._driver, known_id)
        # Another voter has withdrawn the proposal that the request matched, or the report can now join an approval.
        if is_withdrawn or (proposal.report and is_superseded_report(info)):
            again = self._core.outbox.with_current_time(proposal, host_time_ms())
            return await self.submit_proposal(again, disclosure, waits=waits)
        return info

    async def _await_decision(self, digest: str) -> bool:
        """Wait until a proposal is finished, and return whether its result is final.

        The result is not final if another voter made the proposal and then withdrew it.
        """
        expect_timeout()
        outcome = await self._driver.ask(
            lambda ticket, _: self._core.await_decision(ticket, digest), needs_quorum=False
        )
        return outcome.accepted

    async def cast_vote(self, request: CastVoteRequest, caller: Caller) -> ProposalInfo:
        """Cast this voter's vote on a proposal, which may be a late vote. Repeating the same vote has no effect."""
        requested_by = self._pinned_keys.require(caller)
        refuse_credential("request_id", request.request_id)
        request = replace(request, reason=mask_reason(request.reason))
        proposal = await read_proposal(self._driver, request.proposal_id)
        if request.digest not in ("", proposal.digest):
            raise RequestRejectedError(
                Reason.UNKNOWN_PROPOSAL,
                f"{proposal.id} is not the proposal that you reviewed, so {self._voter} cast no vote. After a restore, "
                "new proposals get the IDs of the lost ones. Review the proposal again.",
                metadata={"proposal_id": proposal.id},
            )
        if proposal.evidence is None and not proposal.decided:
            raise RequestRejectedError(
                RpcReason.EVIDENCE_MISSING,
                (
                    f"{self._voter} cannot vote on {proposal.id} until it has fetched the evidence from its "
                    "peers. Retry in a few seconds."
                ),
            )
        request_key = f"{requested_by} {request.request_id}"
        try:
            await self._votes.run_once(
                request.request_id,
                (request.proposal_id, request.value.value, request.reason),
                lambda: self._order(
                    lambda ticket, now: self._core.vote(
                        ticket, proposal.digest, request.value, request.reason, now, request_key, requested_by
                    )
                ),
            )
        except RequestRejectedError as error:
            # The core reports whether a vote has counted. Only the database shows that it was recorded late.
            if error.reason not in (Reason.PROPOSAL_NOT_OPEN, Reason.PROPOSAL_EXPIRED):
                raise
            vote = (await read_proposal(self._driver, request.proposal_id)).vote_of(self._voter)
            if vote is None or not vote.late:
                raise
            if vote.value is not request.value:
                message = f"voter {self._voter} already voted {vote.value} on {proposal.id}"
                raise RequestRejectedError(Reason.ALREADY_VOTED, message, metadata=error.metadata) from None
        return await read_proposal(self._driver, request.proposal_id)

    async def close_proposal(self, request: CloseProposalRequest, caller: Caller) -> ProposalInfo:
        """End voting on one of this voter's proposals. The caller needs the same permission as for voting."""
        requested_by = self._pinned_keys.require(caller)
        proposal = await read_proposal(self._driver, request.proposal_id)
        if proposal.proposer_id != self._voter:
            raise RequestRejectedError(
                Reason.NOT_PROPOSER,
                (
                    f"Only {proposal.proposer_id} can close {proposal.id}, because that voter proposed it. Send "
                    f"the request to {proposal.proposer_id}."
                ),
                metadata={"proposer": proposal.proposer_id},
            )

        def close(epoch: int) -> Close:
            return Close(self._genesis.cluster, epoch, proposal.digest, requested_by)

        await self._order(lambda ticket, now: self._core.submit_record(ticket, close, now))
        return await read_proposal(self._driver, request.proposal_id)

    async def record_execution(self, request: RecordExecutionRequest, caller: Caller) -> ProposalInfo:
        """Record in the audit log that the caller has executed an approved action.

        This voter signs and submits the receipt. The request is rejected if the cluster has executors, because only
        they may then sign receipts.
        """
        if self._epoch.executors:
            names = ", ".join(executor.id for executor in self._epoch.executors)
            raise RequestRejectedError(
                RpcReason.NOT_EXECUTOR,
                (
                    f"Only the executors of this cluster ({names}) can sign receipts. On an executor's host, run: "
                    f"acp proposal receipt {request.proposal_id} --node-dir DIR"
                ),
            )
        proposal = await read_proposal(self._driver, request.proposal_id)
        if not proposal.decided:
            raise RequestRejectedError(
                Reason.NOT_APPROVED, f"{proposal.id} is not decided yet, so it cannot have been executed"
            )
        refuse_credential("request_id", request.request_id)
        request = replace(request, detail=mask_reason(request.detail))
        # Despite clock skew, execution cannot precede the decision.
        executed_ms = max(host_time_ms(), proposal.decided_ms)

        def receipt(epoch: int) -> Receipt:
            return Receipt(
                self._genesis.cluster,
                epoch,
                proposal.digest,
                request.outcome.value,
                request.detail,
                executed_ms,
                caller.identity.name,
            )

        await self._receipts.run_once(
            request.request_id,
            (request.proposal_id, request.outcome.value, request.detail),
            lambda: self._order(lambda ticket, now: self._core.submit_record(ticket, receipt, now)),
        )
        return await read_proposal(self._driver, request.proposal_id)

    async def report_execution(self, request: ReportExecutionRequest, _caller: Caller) -> ProposalInfo:
        """Submit a receipt that an executor has signed."""
        try:
            signed = decode(request.receipt, Signed[Receipt])
        except MalformedError as error:
            raise field_error("receipt", f"must be a signed receipt: {error}") from error
        if not isinstance(signed.record, Receipt):
            raise field_error("receipt", "must be a signed receipt")
        require_masked("receipt", signed.record.detail, self._epoch)
        outcome = await self._order(lambda ticket, now: self._core.submit_receipt(ticket, signed, now))
        return await read_proposal(self._driver, outcome.proposal_id)

    async def report_progress(self, request: ReportProgressRequest, _caller: Caller) -> ProgressInfo:
        """Submit the receipts and turns that an executor has signed. One that cannot be committed delays no other."""
        try:
            records = [decode(raw, Signed[Receipt | Turns]) for raw in request.records]
        except MalformedError as error:
            raise field_error("records", f"must be signed receipts or turns: {error}") from error
        if not all(isinstance(signed.record, Receipt | Turns) for signed in records):
            raise field_error("records", "must be signed receipts or turns")
        # A restore can lose a decision, whose receipt would then stay pending without end.
        digests = {signed.record.proposal for signed in records if isinstance(signed.record, Receipt)}
        unknown = await self._driver.read(lambda store: {each for each in digests if store.state.known(each) is None})

        async def reason_of(signed: Signed[Receipt | Turns]) -> str:
            if isinstance(signed.record, Receipt) and signed.record.proposal in unknown:
                return Reason.UNKNOWN_PROPOSAL
            try:
                if isinstance(signed.record, Receipt):
                    require_masked("records", signed.record.detail, self._epoch)
                async with asyncio.timeout(PROGRESS_SECONDS):
                    await self._order(lambda ticket, now: self._core.submit_receipt(ticket, signed, now))
            except TimeoutError:
                return UnavailableError.reason
            except ReplicationError as error:
                return error.reason
            return ""

        return ProgressInfo(tuple(await asyncio.gather(*map(reason_of, records))))

    async def _order(self, request: Callable[[asyncio.Future[CommandOutcome], int], None]) -> CommandOutcome:
        """Submit a request to the node's state machine and return the outcome.

        Raise `RequestRejectedError` on a rejection.
        """
        return accepted(await self._driver.ask(request))

    # ------------------------------------------------------------------------------------------------------------ reads

    async def get_proposal(self, request: GetProposalRequest, _caller: Caller) -> ProposalInfo:
        """Return a proposal with its votes, approvals and receipts."""
        return await read_proposal(self._driver, request.proposal_id)

    async def get_certificate(self, request: GetCertificateRequest, _caller: Caller) -> CertificateText:
        """Return the decision certificate of a decided proposal."""

        def read(store: Store) -> bytes | None:
            return decision_certificate(store, _row(self._driver, store, request.proposal_id).number)

        text = await self._driver.read(read)
        if text is None:
            raise RequestRejectedError(
                RpcReason.NOT_DECIDED, f"{request.proposal_id} is not decided yet, so it has no decision certificate"
            )
        return CertificateText(text.decode())

    async def list_proposals(self, request: ListProposalsRequest, _caller: Caller) -> ProposalPage:
        """Return a page of proposals, oldest first.

        A search returns only finished proposals, newest first, unless it has words and asks for open ones. A list of
        open proposals has the pending tool calls last, so that a flood of them cannot push a proposed hold to a later
        page.
        """
        before = 0
        is_open = bool(request.search) and request.status is ProposalStatus.OPEN
        if request.is_search:
            if not request.before and ((request.status and not is_open) or request.after or request.unconfirmed):
                problem = "and the other filters find only decided proposals. Omit status, after and unconfirmed."
                raise field_error("agent", problem)
            end = await self._driver.read(lambda store: store.state.proposals) + 1
            before = min(request.before or end, end)
        lowest = 0 if is_open else max(0, before - SEARCH_SPAN)  # The voting rules limit the open proposals.
        scope = SearchScope(is_open, request.agent, request.action, request.decision or "")
        size = request.page_size or DEFAULT_PAGE_SIZE
        search = Search.parse(request.search)
        found = await find_numbers(self._driver, search, scope, range(lowest, before), size) if search else []

        def read(store: Store, after: int, count: int) -> list[tuple[int, ProposalInfo]]:
            if request.search:
                rows = list(islice(filter(None, (store.proposals.row(item) for item in found if item < after)), count))
            elif request.is_search:
                filters = {"agent": scope.agent, "action": scope.action, "decision": scope.decision}
                rows = store.proposals.search(range(lowest, after), count, **filters)
            elif request.status is ProposalStatus.OPEN and not request.unconfirmed:
                return open_proposals(store, after, count)
            else:
                rows = store.proposals.rows(after, count, status=request.status or "", due=request.unconfirmed)
            return [(row.number, proposal_info(store, row, listed=True)) for row in rows]

        items, next_cursor = await read_page(self._driver, before or request.after, request.page_size, read)
        return ProposalPage(items, next_cursor or lowest)

    async def get_history(self, request: GetHistoryRequest, _caller: Caller) -> VotePage:
        """Return a page of one voter's votes. The page size counts ballots, not votes."""

        def read(store: Store, after: int, count: int) -> list[tuple[int, list[PastVote]]]:
            return [
                (entry.sequence, past_votes(entry))
                for entry in store.proposals.ballots_of(request.voter_id, after, count)
            ]

        ballots, next_cursor = await read_page(self._driver, request.after, request.page_size, read)
        if not ballots and request.voter_id not in self._epoch:
            voters = ", ".join(self._epoch.ids)
            raise RequestRejectedError(
                RpcReason.UNKNOWN_VOTER,
                f"Voter {request.voter_id} does not exist. The voters are {voters}.",
                metadata={"voter_id": request.voter_id},
            )
        return VotePage(tuple(vote for ballot in ballots for vote in ballot), next_cursor)


async def read_proposal(driver: Driver, proposal_id: str) -> ProposalInfo:
    """Describe a proposal, or raise `RequestRejectedError` if it is unknown and `ArchivedError` if it is archived."""
    return await driver.read(lambda store: proposal_info(store, _row(driver, store, proposal_id)))


def accepted(outcome: CommandOutcome) -> CommandOutcome:
    """Return the outcome of a command, or raise `RequestRejectedError` if the command was rejected."""
    if not outcome.accepted:
        metadata = {"proposal_id": outcome.proposal_id} if outcome.proposal_id else {}
        raise RequestRejectedError(outcome.reason, outcome.message, metadata=metadata)
    return outcome


def _seen(state: State, request: ProposeRequest) -> int:
    """Return a release's `seen` field: the proposal number of the newest hold that the release may end.

    The value is 0 for other actions. A request is rejected if it gives a `seen` value that would be ignored.
    """
    given = [value for value in (request.seen, request.default_seen) if value is not None]
    if given and request.action != RELEASE:
        raise field_error("seen", f"applies only to a release, and the action is {request.action}")
    if len(given) > 1:
        raise field_error("default_seen", "cannot be combined with seen")
    if given or request.action != RELEASE:
        return max(given, default=0)
    return max((parse_proposal_id(hold.proposal_id) for hold in state.holds_on(request.target)), default=0)


def _row(driver: Driver, store: Store, proposal_id: str) -> ProposalRow:
    number = parse_proposal_id(proposal_id)
    row = store.proposals.row(number)
    if row is None and len(store.genesis.document.holds) < number <= store.state.proposals:
        raise ArchivedError(
            f"{proposal_id} has ended and is archived. Run `acp show {proposal_id}` on a node's host, or add "
            "--archives DIR with a copy of the archives."
        )
    if number > store.state.proposals and driver.core.contacts.may_be_behind(driver.clock()):
        raise BehindError(
            f"{driver.core.voter} is behind or cannot reach a quorum, so it does not know whether {proposal_id} "
            "exists. Retry in a moment, or use another node."
        )
    if row is None:
        message = f"Proposal {proposal_id} does not exist. Run `acp proposal list` to see the proposals."
        if origin := store.genesis.document.hold_origin(number):
            message = f"{proposal_id} is a hold from the genesis file, and has no proposal. {origin} Run `acp agents`."
        raise RequestRejectedError(Reason.UNKNOWN_PROPOSAL, message, metadata={"proposal_id": proposal_id})
    return row
