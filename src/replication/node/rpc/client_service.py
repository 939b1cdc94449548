"""The handlers for the client calls about proposals, votes, grants, the audit log and the cluster's status.

Callers are already authorized and requests are already validated when a handler runs. A write returns once it is
durable on this node, so a client reads its own writes. Request IDs make retries safe: the ledger deduplicates
proposals, and `IdempotencyCache` deduplicates the other writes.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from itertools import islice
from typing import Any, Final, Generic, TypeVar, cast

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, is_agent, is_family
from replication._util.codec import decode, digest_of, encode
from replication._util.errors import MalformedError
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_EVIDENCE_BYTES, MAX_EVIDENCE_DEPTH, parse_proposal_id
from replication._util.tasks import share
from replication._util.times import host_time_ms
from replication.api.messages.agents import Holds, ListHoldsRequest
from replication.api.messages.audit import (
    AuditHead,
    ChainVerification,
    EntryInfo,
    EntryPage,
    EpochPage,
    ExportChainRequest,
    ExportChunk,
    GetHeadRequest,
    GetStatusListFileRequest,
    ListEntriesRequest,
    ListEpochsRequest,
    StatusListFile,
    VerifyChainRequest,
)
from replication.api.messages.cluster import (
    Approvers,
    ClusterStatus,
    GetStatusRequest,
    ListApproversRequest,
    ListVotersRequest,
    Membership,
)
from replication.api.messages.tool_calls.grants import (
    GrantPage,
    ListGrantsRequest,
    ProposeGrantRequest,
    RevokeGrantRequest,
)
from replication.api.messages.voting import (
    Agreement,
    Blocs,
    CastVoteRequest,
    CertificateText,
    CloseProposalRequest,
    GetAgreementRequest,
    GetBlocsRequest,
    GetCertificateRequest,
    GetHistoryRequest,
    GetProposalRequest,
    GetSummaryRequest,
    ListProposalsRequest,
    PastVote,
    ProposalInfo,
    ProposalPage,
    ProposeRequest,
    RecordExecutionRequest,
    ReportExecutionRequest,
    StatementInfo,
    SubmitStatementRequest,
    Summary,
    VotePage,
    WatchRequest,
)
from replication.consensus.analysis import BLOC_THRESHOLD
from replication.consensus.approval import APPROVER, PERMIT
from replication.consensus.holds import QUARANTINE, RELEASE, STATUS_ACTIONS
from replication.consensus.model import Decision, ProposalStatus
from replication.errors import VerificationError
from replication.node.core.local_voter import AUTOMATIC_CHECKPOINTS
from replication.node.errors import ArchivedError, RequestRejectedError, StoreDamagedError
from replication.node.rpc.agent_service import require_current, require_family
from replication.node.rpc.cluster_responses import agreement, approvers, blocs, membership, summary
from replication.node.rpc.pinned_keys import PinnedKeys
from replication.node.rpc.proposal_responses import (
    bare_entry_info,
    entry_info,
    holds_on_agent,
    open_proposals,
    past_votes,
    proposal_info,
)
from replication.node.rpc.status_list_service import StatusListService
from replication.node.runtime import quotas
from replication.node.runtime.caller import Caller
from replication.node.runtime.counters import expect_timeout
from replication.node.runtime.driver import READ_PAUSE_FACTOR, Driver
from replication.node.runtime.quotas import CALLER, PAGE_BYTES, READ_BATCH_SIZE, create_node_task
from replication.node.runtime.status import RpcReason, field_error
from replication.node.storage.proofs import decision_certificate, epoch_proofs, export_lines
from replication.node.storage.proposal_index import ProposalRow
from replication.node.storage.store import Store
from replication.node.tool_calls.responses import grants_after, grants_in_force, proposed_grants
from replication.protocol.crypto.roles import Role
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.ledger.devices import statement_error
from replication.protocol.ledger.quotas import from_reserve
from replication.protocol.ledger.results import CommandOutcome, Reason
from replication.protocol.ledger.state import State
from replication.protocol.ledger.tool_calls.grants import grant_proposal
from replication.protocol.ledger.validate import check_device_statement, unknown_device
from replication.protocol.schema.approvers import (
    MAX_DEVICE_REQUEST_LIFE_MS,
    AddDevice,
    Approval,
    DeviceSigned,
    DeviceStatement,
    RemoveDevice,
    RequestGrant,
    RequestStop,
    RevokeGrant,
)
from replication.protocol.schema.commands import Close, Receipt, Relay, Revoke
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.proposals import AUTOMATIC_PREFIX, STOP_PREFIX, Proposal
from replication.protocol.schema.restrictions import restriction_error
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.grants import VALUE_FORM, Grant, value_in
from replication.protocol.schema.voting_rules import GRANT
from replication.protocol.verify.export import verify_export

T = TypeVar("T")
_Submitted = DeviceSigned[Approval | AddDevice | RemoveDevice | RequestGrant | RequestStop | RevokeGrant]

SEARCH_SPAN: Final = 20_000
"""The number of proposals that one search scans, so that its cost does not grow with the audit log."""

EPOCH_PAGE_SIZE: Final = 100

EXPORT_BYTES: Final = 64 * 1024
"""The size at which a database read of an export ends, after the block that reaches it.

This bounds how long other work waits, because reading a full block takes a tenth of a second.
"""


class ClientService:
    """The gRPC handlers for the client calls of one node.

    The node creates one service, and `node.server.handlers` finds each handler by the name of its RPC: `cast_vote`
    handles CastVote. A handler runs on the event loop, and receives the decoded request and the authenticated caller.
    It writes through `Driver.ask`, and reads the database through `Driver.read`. To reject a request, it raises
    `RequestRejectedError`, which the interceptor converts to a gRPC status.
    """

    def __init__(
        self,
        voter: str,
        genesis: Genesis,
        driver: Driver,
        pinned_keys: PinnedKeys,
        status: Callable[[], ClusterStatus],
    ) -> None:
        self._voter = voter
        self._genesis = genesis
        self._driver = driver
        self._core = driver.core
        self._pinned_keys = pinned_keys
        self._status = status
        self._status_list = StatusListService(driver)
        self._requested_ms: dict[str, int] = {}
        """The time at which each executor last requested the status list."""
        self._votes = IdempotencyCache[CommandOutcome]()
        self._receipts = IdempotencyCache[CommandOutcome]()
        self._relaying: dict[bytes, asyncio.Task[CommandOutcome]] = {}
        """The task that is submitting each device's pending statement, by device key."""
        self._computing = asyncio.Lock()
        self._check: asyncio.Task[ChainVerification] | None = None
        self._tail: dict[int, EntryInfo] = {}
        """The newest audit entries by sequence number, which are read once for all watchers."""
        self._reading_tail = asyncio.Lock()

    @property
    def _epoch(self) -> Epoch:
        return self._core.application.epoch

    # --------------------------------------------------------------------------------------------------------- writes

    async def propose(self, request: ProposeRequest, caller: Caller) -> ProposalInfo:
        """Submit a proposal. If `wait_for_decision` is set, return only after the proposal is decided."""
        return await self._propose_for(request, caller.identity.name)

    async def _propose_for(self, request: ProposeRequest, requested_by: str) -> ProposalInfo:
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
        if error := restriction_error(request.action, request.restriction):
            raise field_error("restriction", f"is invalid: {error}")
        seen = _seen(self._core.application.state, request)
        rules = self._epoch.rules
        evidence, disclosure = split_evidence(request.action, _evidence(request), request.salt or secrets.token_hex(16))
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
        )
        if proposal.checkpoint is not None:
            raise RequestRejectedError(Reason.GOVERNANCE_REFUSED, AUTOMATIC_CHECKPOINTS)
        if request.action == RELEASE and request.seen is None:
            release = proposal
            proposal = await self._driver.read(lambda _: self._core.match_committed_release(release, disclosure))
        return await self._propose(proposal, disclosure, waits=request.wait_for_decision)

    async def _propose(self, proposal: Proposal, disclosure: Disclosure | None, *, waits: bool) -> ProposalInfo:
        outcome = await self._driver.ask(lambda ticket, _: self._core.propose(ticket, proposal, disclosure))
        if (reserved := from_reserve(proposal, outcome.reason)) is not None:
            return await self._propose(reserved, disclosure, waits=waits)
        info = await self._proposal(_accepted(outcome).proposal_id)
        if not waits or (info.decided and info.proposer_id == self._voter):
            return info  # The votes are usually in the same block.
        if not await self._await_decision(info.digest):
            # The request matched another voter's proposal, which was then withdrawn. Propose it again from this voter.
            return await self._propose(self._core.with_current_time(proposal, host_time_ms()), disclosure, waits=True)
        return await self._proposal(outcome.proposal_id)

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
        """Cast this voter's vote on a proposal. Repeating the same vote has no effect."""
        requested_by = self._pinned_keys.require(caller)
        proposal = await self._proposal(request.proposal_id)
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
        await self._votes.run_once(
            request.request_id,
            (request.proposal_id, request.value.value, request.reason),
            lambda: self._order(
                lambda ticket, now: self._core.vote(
                    ticket, proposal.digest, request.value, request.reason, now, request_key, requested_by
                )
            ),
        )
        return await self._proposal(request.proposal_id)

    async def close_proposal(self, request: CloseProposalRequest, caller: Caller) -> ProposalInfo:
        """End voting on one of this voter's proposals. The caller needs the same permission as for voting."""
        requested_by = self._pinned_keys.require(caller)
        proposal = await self._proposal(request.proposal_id)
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
        return await self._proposal(request.proposal_id)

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
        proposal = await self._proposal(request.proposal_id)
        if not proposal.decided:
            raise RequestRejectedError(
                Reason.NOT_APPROVED, f"{proposal.id} is not decided yet, so it cannot have been executed"
            )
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
        return await self._proposal(request.proposal_id)

    async def report_execution(self, request: ReportExecutionRequest, _caller: Caller) -> ProposalInfo:
        """Submit a receipt that an executor has signed."""
        try:
            signed = decode(request.receipt, Signed[Receipt])
        except MalformedError as error:
            raise field_error("receipt", f"must be a signed receipt: {error}") from error
        if not isinstance(signed.record, Receipt):
            raise field_error("receipt", "must be a signed receipt")
        outcome = await self._order(lambda ticket, now: self._core.submit_receipt(ticket, signed, now))
        return await self._proposal(outcome.proposal_id)

    async def submit_statement(self, request: SubmitStatementRequest, caller: Caller) -> StatementInfo:
        """Submit a signed message from an approver's device, such as a vote, to the cluster."""
        try:
            signed = decode(request.statement, _Submitted)
        except MalformedError as error:
            raise field_error(
                "statement", f"must be signed by a device: {error}", RpcReason.INVALID_STATEMENT
            ) from error
        if problem := statement_error(signed, self._genesis.cluster):
            raise field_error("statement", f"is invalid: {problem}", RpcReason.INVALID_STATEMENT)
        record = signed.record
        if isinstance(record, RequestGrant):
            return await self._request_grant(signed, record, caller)
        if isinstance(record, RequestStop):
            return await self._request_stop(signed, record)
        if isinstance(record, RevokeGrant):
            await self._approved_grant(record.proposal_id)
        statement = cast("DeviceStatement", signed)
        # Anyone can generate a key, so this voter relays only statements that would take effect.
        outcome = await self._driver.read(
            lambda store: check_device_statement(store.state.at(host_time_ms()), statement).outcome
        )
        outcome = _accepted(outcome or await self._relay(statement))
        # Report entry 0 for every revocation. A voter that sees the revocation as a duplicate does not know its entry,
        # and the client needs matching responses from several voters.
        return StatementInfo(outcome.proposal_id, 0 if isinstance(record, RevokeGrant) else outcome.entry)

    def _require_enrolled(self, signed: _Submitted) -> None:
        approver = self._core.application.state.approvers.get(signed.record.approver)
        if approver is None or approver.device(signed.key) is None:
            _accepted(unknown_device(signed.record.approver))

    async def _request_stop(self, signed: _Submitted, record: RequestStop) -> StatementInfo:
        """Propose the quarantine that an approver has requested with the console's Stop agent button.

        The proposal counts against the approver's quota. Its request ID is derived from the signed statement, so the ID
        is the same at every voter that receives the statement.
        """
        self._require_enrolled(signed)
        if problem := await self._driver.read(lambda store: _stale_stop_reason(store, record, host_time_ms())):
            raise field_error("statement", f"{problem}. Select Stop agent again.", RpcReason.INVALID_STATEMENT)
        request = ProposeRequest(STOP_PREFIX + digest_of(record)[:32], QUARANTINE, record.agent)
        info = await self._propose_for(request, APPROVER + record.approver)
        return StatementInfo(info.id, info.entry)

    async def _relay(self, statement: DeviceStatement) -> CommandOutcome:
        """Submit a signed message from an approver's device to be committed to the audit log.

        This method first waits for any pending statement from the same device.

        Pending statements use this voter's share of the mempool. Each device therefore has at most one, even if its
        caller disconnects.
        """
        while statement.key in self._relaying:
            await asyncio.wait([self._relaying[statement.key]])

        def relay(epoch: int) -> Relay:
            return Relay(self._genesis.cluster, epoch, statement)

        submit = partial(self._driver.ask, lambda ticket, now: self._core.submit_record(ticket, relay, now))
        task = share(self._relaying, statement.key, submit)
        return await asyncio.shield(task)

    # --------------------------------------------------------------------------------------------------------- grants

    async def propose_grant(self, request: ProposeGrantRequest, caller: Caller) -> ProposalInfo:
        """Propose a grant, or return the proposal of an identical grant that is open or in force."""
        grant = request.grant
        if not is_agent(grant.agent):
            raise field_error("grant.agent", f"must have {AGENT_FORM}")
        if not value_in(grant.evidence):
            raise field_error("grant.value", f"must be {VALUE_FORM}", RpcReason.INVALID_EVIDENCE)
        if existing := await self._driver.read(lambda store: _identical_grant(store, grant)):
            return await self._proposal(existing)
        state = self._core.application.state
        proposal, disclosure = grant_proposal(
            grant, state, self._voter, request.request_id, request.salt, host_time_ms(), caller.identity.name
        )
        return await self._propose(proposal, disclosure, waits=False)

    async def _request_grant(self, signed: _Submitted, record: RequestGrant, caller: Caller) -> StatementInfo:
        """Propose a grant for an approver, whose role need not allow proposals."""
        self._require_enrolled(signed)
        # Derive the request ID and the salt from the signature, so that all voters build the same request. No node
        # stores the signature, so the salt cannot be recomputed after the evidence is erased.
        digest = sha256(signed.signature).hexdigest()
        info = await self.propose_grant(ProposeGrantRequest(digest[:32], digest[32:], record.grant), caller)
        return StatementInfo(info.id, info.entry)

    async def revoke_grant(self, request: RevokeGrantRequest, caller: Caller) -> ProposalInfo:
        """Revoke a grant in this voter's name. The caller needs the same permission as for voting."""
        requested_by = self._pinned_keys.require(caller)
        proposal = await self._approved_grant(request.proposal_id)

        def revoke(epoch: int) -> Revoke:
            return Revoke(self._genesis.cluster, epoch, proposal.id, requested_by)

        await self._order(lambda ticket, now: self._core.submit_record(ticket, revoke, now))
        return proposal

    async def _approved_grant(self, proposal_id: str) -> ProposalInfo:
        """Return the proposal of an approved grant, or raise `RequestRejectedError`.

        Without this check, the ledger would report the revocation of a mistyped ID as a success.
        """
        proposal = await self._proposal(proposal_id)
        if proposal.grant is None or not proposal.approved:
            message = f"{proposal_id} is not an approved grant. Run `acp grants` to see the grants."
            raise RequestRejectedError(Reason.GRANT_REFUSED, message)
        return proposal

    async def list_grants(self, request: ListGrantsRequest, _caller: Caller) -> GrantPage:
        """Return a page of the grants in force."""
        items, next_cursor = await self._page(
            request.after,
            request.page_size,
            lambda store, after, count: grants_after(store, host_time_ms(), after, count),
        )
        return GrantPage(items, next_cursor)

    # ---------------------------------------------------------------------------------------------------------- reads

    async def get_proposal(self, request: GetProposalRequest, _caller: Caller) -> ProposalInfo:
        """Return a proposal with its votes, approvals and receipts."""
        return await self._proposal(request.proposal_id)

    async def list_proposals(self, request: ListProposalsRequest, _caller: Caller) -> ProposalPage:
        """Return a page of proposals, oldest first.

        If the request sets `before`, return only finished proposals, newest first. A list of open proposals has the
        pending tool calls last, so that a flood of them cannot push a proposed hold to a later page.
        """
        if not request.before and (request.agent or request.action or request.decision):
            raise field_error("before", "is required to filter by agent, action or decision")
        before = request.before
        if before:
            before = min(before, await self._driver.read(lambda store: store.state.proposals) + 1)
        lowest = max(0, before - SEARCH_SPAN)

        def read(store: Store, after: int, count: int) -> list[tuple[int, ProposalInfo]]:
            if request.before:
                filters = {"agent": request.agent, "action": request.action, "decision": request.decision or ""}
                rows = store.proposals.search(range(lowest, after), count, **filters)
            elif request.status is ProposalStatus.OPEN and not request.unconfirmed:
                return open_proposals(store, after, count)
            else:
                rows = store.proposals.rows(after, count, status=request.status or "", due=request.unconfirmed)
            return [(row.number, proposal_info(store, row, listed=True)) for row in rows]

        items, next_cursor = await self._page(before or request.after, request.page_size, read)
        return ProposalPage(items, next_cursor or lowest)

    async def list_holds(self, request: ListHoldsRequest, _caller: Caller) -> Holds:
        """Return the holds on an agent and on its parent agents.

        Raises:
            NoQuorumError: This node may be out of date.
        """
        require_family("target", request.target)
        # The client builds a release from this response, and may submit it to another node.
        require_current(self._status())
        return await self._driver.read(lambda store: holds_on_agent(store.state, request.target))

    async def watch(self, request: WatchRequest, _caller: Caller) -> AsyncIterator[EntryInfo]:
        """Stream audit entries as they are committed, until the caller cancels."""
        next_sequence = request.from_sequence or await self._driver.read(lambda store: store.chain.base.size)
        while True:
            await self._driver.wait_beyond(next_sequence)
            for entry in await self._newest(next_sequence):
                yield entry
                next_sequence += 1

    async def get_history(self, request: GetHistoryRequest, _caller: Caller) -> VotePage:
        """Return a page of one voter's votes. The page size counts ballots, not votes."""

        def read(store: Store, after: int, count: int) -> list[tuple[int, list[PastVote]]]:
            return [
                (entry.sequence, past_votes(entry))
                for entry in store.proposals.ballots_of(request.voter_id, after, count)
            ]

        ballots, next_cursor = await self._page(request.after, request.page_size, read)
        if not ballots and request.voter_id not in self._epoch:
            voters = ", ".join(self._epoch.ids)
            raise RequestRejectedError(
                RpcReason.UNKNOWN_VOTER,
                f"Voter {request.voter_id} does not exist. The voters are {voters}.",
                metadata={"voter_id": request.voter_id},
            )
        return VotePage(tuple(vote for ballot in ballots for vote in ballot), next_cursor)

    async def get_agreement(self, _request: GetAgreementRequest, _caller: Caller) -> Agreement:
        """Return how often each pair of voters has voted the same way."""
        voters = self._epoch.ids
        counts = await self._driver.read(lambda store: store.counts.agreement.copy())
        return await self._computed(lambda: agreement(counts, voters))

    async def get_blocs(self, request: GetBlocsRequest, _caller: Caller) -> Blocs:
        """Return the groups of voters that vote alike."""
        voters = self._epoch.ids
        counts = await self._driver.read(lambda store: store.counts.agreement.copy())
        return await self._computed(lambda: blocs(counts, voters, request.threshold or BLOC_THRESHOLD))

    async def get_summary(self, _request: GetSummaryRequest, _caller: Caller) -> Summary:
        """Return the counts of voters, proposals and audit entries."""
        return await self._driver.read(summary)

    async def get_certificate(self, request: GetCertificateRequest, _caller: Caller) -> CertificateText:
        """Return the decision certificate of a decided proposal."""

        def read(store: Store) -> bytes | None:
            return decision_certificate(store, _row(store, request.proposal_id).number)

        text = await self._driver.read(read)
        if text is None:
            raise RequestRejectedError(
                RpcReason.NOT_DECIDED, f"{request.proposal_id} is not decided yet, so it has no decision certificate"
            )
        return CertificateText(text.decode())

    # ---------------------------------------------------------------------------------------------------------- audit

    async def list_entries(self, request: ListEntriesRequest, _caller: Caller) -> EntryPage:
        """Return a page of audit entries, optionally filtered by event type. With `before`, the newest come first."""
        if request.before:
            return await self._entries_before(request)
        start = request.from_sequence

        def read(store: Store, after: int, count: int) -> list[tuple[int, EntryInfo]]:
            entries = store.chain.entries(after + 1, count, request.event_type)
            return [(entry.sequence, entry_info(store, height, entry)) for height, entry in entries]

        items, _ = await self._page(start - 1, request.page_size, read)
        # The base is read last, so that it covers a checkpoint which was applied while the page was read.
        return EntryPage(items, self._driver.audit_size, await self._driver.read(lambda store: store.chain.base.size))

    async def _entries_before(self, request: ListEntriesRequest) -> EntryPage:
        end = min(request.before, self._driver.audit_size)

        def read(store: Store, before: int, count: int) -> list[tuple[int, EntryInfo]]:
            entries = store.chain.entries_before(before, count, request.event_type)
            return [(entry.sequence, bare_entry_info(height, entry)) for height, entry in entries]

        items, _ = await self._page(end, request.page_size, read)
        return EntryPage(items, end, await self._driver.read(lambda store: store.chain.base.size))

    async def get_head(self, _request: GetHeadRequest, _caller: Caller) -> AuditHead:
        """Return the latest committed block, and the length and head hash of the audit log."""
        head = await self._driver.read(lambda store: store.chain.head()[0])
        return AuditHead(head.height, head.hash, head.size, head.head)

    async def list_epochs(self, request: ListEpochsRequest, _caller: Caller) -> EpochPage:
        """Return a page of proofs of epoch changes."""

        def read(store: Store) -> tuple[bytes, ...]:
            proofs = epoch_proofs(store, store.state.epoch.number, request.from_epoch)
            return tuple(encode(proof) for proof in islice(proofs, EPOCH_PAGE_SIZE))

        return EpochPage(await self._driver.read(read))

    async def get_status_list_file(self, request: GetStatusListFileRequest, caller: Caller) -> StatusListFile:
        """Return one file of the status list."""
        identity = caller.identity
        if identity.role is Role.EXECUTOR and any(executor.id == identity.name for executor in self._epoch.executors):
            self._requested_ms[identity.name] = host_time_ms()
        content = await self._status_list.file(request.name, request.if_none_match, request.wait_ms / 1000)
        if content is None:
            raise RequestRejectedError(
                RpcReason.UNKNOWN_FILE,
                (f"File {request.name!r} is not part of a recent status list of {self._voter}. Fetch head.json again."),
            )
        return StatusListFile(content)

    async def verify_chain(self, _request: VerifyChainRequest, _caller: Caller) -> ChainVerification:
        """Verify this node's audit log. Concurrent callers share one verification run."""
        if self._check is None or self._check.done():
            self._check = create_node_task(self._verify())
        return await asyncio.shield(self._check)

    async def export_chain(self, _request: ExportChainRequest, _caller: Caller) -> AsyncIterator[ExportChunk]:
        """Stream an export of the audit log as it was when the call began."""
        export = await self._driver.read(export_lines)
        while lines := await self._lines(export):
            for part in _bounded(lines):
                yield part

    # -------------------------------------------------------------------------------------------------------- cluster

    async def get_status(self, _request: GetStatusRequest, _caller: Caller) -> ClusterStatus:
        """Return the cluster's view, quorums and voters, and this node's counters."""
        return self._status()

    async def list_voters(self, _request: ListVotersRequest, _caller: Caller) -> Membership:
        """Return the voters, pending voters and executors of the current epoch."""
        return await self._driver.read(lambda store: membership(store, self._requested_ms))

    async def list_approvers(self, _request: ListApproversRequest, _caller: Caller) -> Approvers:
        """Return the enrolled approvers and their devices."""
        return await self._driver.read(lambda store: approvers(store.state))

    # ---------------------------------------------------------------------------------------------------------- helpers

    async def _order(self, request: Callable[[asyncio.Future[CommandOutcome], int], None]) -> CommandOutcome:
        """Submit a request to the node's state machine and return the outcome.

        Raise `RequestRejectedError` on a rejection.
        """
        return _accepted(await self._driver.ask(request))

    async def _proposal(self, proposal_id: str) -> ProposalInfo:
        return await self._driver.read(lambda store: proposal_info(store, _row(store, proposal_id)))

    async def _page(
        self, after: int, size: int, read: Callable[[Store, int, int], Sequence[tuple[int, T]]]
    ) -> tuple[tuple[T, ...], int]:
        """Read one page of a listing, and return its items and the cursor for the next page.

        The page starts after the cursor `after`, and is limited to `size` items and `PAGE_BYTES`. The returned cursor
        is 0 after the last page.

        `read(store, after, count)` returns pairs of cursor and item. It is called for a few items at a time.
        """
        page: list[T] = []
        size = size or DEFAULT_PAGE_SIZE
        total = 0
        while True:
            count = min(READ_BATCH_SIZE, size - len(page) + 1)  # An extra item shows whether another page follows.
            items = await self._driver.read(lambda store, after=after, count=count: read(store, after, count))  # type: ignore[misc]
            for cursor, item in items:
                total += len(encode(item))
                if len(page) == size or (page and total > PAGE_BYTES):
                    return tuple(page), after
                page.append(item)
                after = cursor
            if len(items) < count:
                return tuple(page), 0

    async def _newest(self, start: int) -> list[EntryInfo]:
        """Return a batch of audit entries from sequence number `start`. Watchers share reads of recent entries."""
        if start < self._driver.audit_size - READ_BATCH_SIZE:
            return await self._driver.read(lambda store: _entries(store, start))  # old entries are not shared
        async with self._reading_tail:  # Later watchers reuse the first watcher's read.
            if start not in self._tail:
                entries = await create_node_task(self._driver.read(lambda store: _entries(store, start)))
                self._tail = {entry.sequence: entry for entry in entries}
            return [entry for cursor, entry in self._tail.items() if cursor >= start]

    async def _lines(self, export: Iterator[bytes]) -> list[bytes]:
        return await self._driver.read(lambda _: _next_lines(export))

    async def _verify(self) -> ChainVerification:
        """Export this node's audit log and check the export with the offline verifier.

        The verifier runs in a thread so that the node keeps serving.
        """
        export = await self._driver.read(export_lines)
        head, first = await self._driver.read(lambda store: (store.chain.head()[0], next(export)))
        loop = asyncio.get_running_loop()

        def lines() -> Iterator[bytes]:
            part = [first]
            while part:
                started = time.thread_time()
                size = self._driver.audit_size
                yield from part
                part = asyncio.run_coroutine_threadsafe(self._lines(export), loop).result()
                # This thread competes with the loop for the interpreter, and any viewer can keep it running.
                if self._core.replica.pending_count or self._driver.audit_size > size:
                    time.sleep(READ_PAUSE_FACTOR * (time.thread_time() - started))

        problem = ""
        try:
            report = await asyncio.to_thread(verify_export, lines(), self._genesis)
            if report.head != head.head:
                problem = f"the stored audit log does not end with the expected head {head.head}"
        except (VerificationError, StoreDamagedError) as error:
            problem = str(error)
        return ChainVerification(not problem, head.height, head.size, head.head, problem)

    async def _computed(self, function: Callable[[], T]) -> T:
        """Run a long computation in a thread. Computations run one at a time, alternating between callers."""
        async with CALLER.get().computing, self._computing:
            return await asyncio.to_thread(function)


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


def _stale_stop_reason(store: Store, request: RequestStop, time_ms: int) -> str:
    """Return the reason why a request to stop an agent may be a replay, or an empty string."""
    later = range(request.seen + 1, store.state.proposals + 1)
    if not 0 <= request.expires_ms - time_ms <= MAX_DEVICE_REQUEST_LIFE_MS or len(later) > SEARCH_SPAN:
        return "has expired, or the console's clock is wrong"
    if store.proposals.search(later, 1, agent=request.agent, action=RELEASE, decision=Decision.APPROVED):
        return "was signed before the agent was released"
    return ""


def _identical_grant(store: Store, grant: Grant) -> str:
    """Return the ID of the proposal of an identical grant that is open or in force, or an empty string.

    Raises:
        RequestRejectedError: The value is granted until another time. A second grant would survive a revocation.
    """
    for info in grants_in_force(store, grant.agent, grant.tool, host_time_ms()):
        if info.grant == grant:
            return info.proposal_id
        if info.grant.key == grant.key:
            message = f"{info.proposal_id} already grants this value. To change its end time, revoke it first."
            raise RequestRejectedError(Reason.GRANT_REFUSED, message, metadata={"proposal_id": info.proposal_id})
    proposed = proposed_grants(store, grant.agent, grant.tool)
    return next((info.proposal_id for info in proposed if info.grant == grant), "")


def _accepted(outcome: CommandOutcome) -> CommandOutcome:
    if not outcome.accepted:
        metadata = {"proposal_id": outcome.proposal_id} if outcome.proposal_id else {}
        raise RequestRejectedError(outcome.reason, outcome.message, metadata=metadata)
    return outcome


def _evidence(request: ProposeRequest) -> bytes:
    try:
        evidence = canonical_json(request.evidence or {}, MAX_EVIDENCE_DEPTH)
    except ValueError as error:
        raise field_error(
            "evidence_json", f"is not a valid JSON object: {error}", RpcReason.INVALID_EVIDENCE
        ) from error
    if len(evidence) > MAX_EVIDENCE_BYTES:
        problem = (
            f"is {len(evidence)} bytes, which exceeds the limit of {MAX_EVIDENCE_BYTES} bytes. Include only the "
            "data that the voters need."
        )
        raise field_error("evidence_json", problem, RpcReason.INVALID_EVIDENCE)
    return evidence


def _row(store: Store, proposal_id: str) -> ProposalRow:
    number = parse_proposal_id(proposal_id)
    row = store.proposals.row(number)
    if row is None and len(store.genesis.document.holds) < number <= store.state.proposals:
        raise ArchivedError(
            f"{proposal_id} has ended and is archived. Run `acp show {proposal_id}` on a node's host, or add "
            "--archives DIR with a copy of the archives."
        )
    if row is None:
        message = f"Proposal {proposal_id} does not exist. Run `acp proposal list` to see the proposals."
        if origin := store.genesis.document.hold_origin(number):
            message = f"{proposal_id} is a hold from the genesis file, and has no proposal. {origin} Run `acp agents`."
        raise RequestRejectedError(Reason.UNKNOWN_PROPOSAL, message, metadata={"proposal_id": proposal_id})
    return row


def _entries(store: Store, start: int) -> list[EntryInfo]:
    if start < store.chain.base.size:
        raise ArchivedError(f"Audit entry {start} is archived. Start at entry {store.chain.base.size} or later.")
    return [entry_info(store, height, entry) for height, entry in store.chain.entries(start, READ_BATCH_SIZE)]


def _next_lines(export: Iterator[bytes]) -> list[bytes]:
    lines: list[bytes] = []
    size = 0
    while size < EXPORT_BYTES and (line := next(export, b"")):
        lines.append(line)
        size += len(line)
    return lines


def _bounded(lines: list[bytes]) -> Iterator[ExportChunk]:
    """Group export lines into messages of at most `PAGE_BYTES`, unless a single line is larger."""
    part: list[str] = []
    size = 0
    for line in lines:
        if part and size + len(line) > PAGE_BYTES:
            yield ExportChunk(tuple(part))
            part = []
            size = 0
        part.append(line.removesuffix(b"\n").decode())
        size += len(line)
    yield ExportChunk(tuple(part))


# -------------------------------------------------------------------------------------------------------------- retries


@dataclass(frozen=True, slots=True)
class _CachedRequest(Generic[T]):
    content: bytes
    size_bytes: int
    task: asyncio.Task[T]

    @property
    def has_failed(self) -> bool:
        return self.task.done() and (self.task.cancelled() or self.task.exception() is not None)


class IdempotencyCache(Generic[T]):
    """A cache of results by request ID, which keeps a retried write from running twice.

    `ClientService` has one cache for votes and one for receipts, and passes each such write to `run_once`. The request
    IDs of different callers are kept separate.

    A retry joins the running request, or gets its cached result. The newest `quotas.MAX_CACHED_WRITES` results are
    kept, and failures are not cached. After a restart only votes are still deduplicated, by `LocalVoter`.
    """

    def __init__(self) -> None:
        self._callers: defaultdict[str, dict[str, _CachedRequest[T]]] = defaultdict(dict)

    async def run_once(
        self, request_id: str, content: tuple[object, ...], work: Callable[[], Coroutine[Any, Any, T]]
    ) -> T:
        """Run `work` at most once per request ID, and return its result. Canceling the call does not cancel the work.

        Raises:
            RequestRejectedError: The ID was used with different content, or the caller has too many pending writes.
        """
        text = repr(content).encode("utf-8", "surrogatepass")
        digest = sha256(text).digest()
        requests = self._callers[quotas.CALLER.get().name]
        request = requests.get(request_id)
        if request is None or request.has_failed:
            _evict_requests(requests)
            request = _CachedRequest(digest, len(text), asyncio.ensure_future(work()))
            requests[request_id] = request
        elif request.content != digest:
            raise RequestRejectedError(
                Reason.REQUEST_ID_REUSED,
                f"Request ID {request_id} was already used with different content. Use a new ID for each request, and "
                "reuse an ID only to retry the same request.",
                metadata={"request_id": request_id},
            )
        return await asyncio.shield(request.task)


def _evict_requests(requests: dict[str, _CachedRequest[Any]]) -> None:
    """Make room for a new request in one caller's idempotency cache.

    The oldest finished requests are evicted. The new request is rejected if too many requests are still pending.
    """
    in_flight = [request for request in requests.values() if not request.task.done()]
    size_bytes = sum(request.size_bytes for request in in_flight)
    if len(in_flight) >= quotas.MAX_PENDING_WRITES or size_bytes >= quotas.MAX_PENDING_WRITE_BYTES:
        raise RequestRejectedError(
            RpcReason.TOO_MANY_PENDING,
            (
                f"{len(in_flight)} of your requests ({size_bytes} bytes) are waiting to be committed on this "
                "node. Wait for their responses and retry."
            ),
        )
    finished = [request_id for request_id, request in requests.items() if request.task.done()]
    for request_id in finished[: max(0, len(finished) + 1 - quotas.MAX_CACHED_WRITES)]:
        del requests[request_id]
