"""The handler for the statements that approvers sign on their devices.

A statement's authority is the device's signature, and not the caller who delivers it. This voter relays a vote, a
change of devices or a revocation to the audit log, and turns a request for a stop or a grant into its own proposal.
"""

from __future__ import annotations

import asyncio
from functools import partial
from hashlib import sha256
from typing import cast

from replication._util.codec import decode, digest_of
from replication._util.errors import MalformedError
from replication._util.tasks import share
from replication._util.times import host_time_ms
from replication.api.messages.tool_calls.grants import ProposeGrantRequest
from replication.api.messages.voting import ProposeRequest, StatementInfo, SubmitStatementRequest
from replication.consensus.approval import APPROVER
from replication.consensus.holds import QUARANTINE, RELEASE
from replication.consensus.model import Decision
from replication.node.rpc.refused_credentials import require_masked
from replication.node.rpc.tool_calls.grant_service import GrantService
from replication.node.rpc.voting_service import VoteService, accepted
from replication.node.runtime.caller import Caller
from replication.node.runtime.driver import Driver
from replication.node.runtime.status import RpcReason, field_error
from replication.node.storage.proposal_index import SEARCH_SPAN
from replication.node.storage.store import Store
from replication.protocol.ledger.devices import statement_error
from replication.protocol.ledger.results import CommandOutcome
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
from replication.protocol.schema.commands import Relay
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.proposals import STOP_PREFIX

_Submitted = DeviceSigned[Approval | AddDevice | RemoveDevice | RequestGrant | RequestStop | RevokeGrant]


class DeviceService:
    """The gRPC handler of `SubmitStatement`."""

    def __init__(self, genesis: Genesis, driver: Driver, voting: VoteService, grants: GrantService) -> None:
        self._genesis = genesis
        self._driver = driver
        self._core = driver.core
        self._voting = voting
        self._grants = grants
        self._relaying: dict[bytes, asyncio.Task[CommandOutcome]] = {}
        """The task that is submitting each device's only pending statement, by device key. It leaves when it ends."""

    async def submit_statement(self, request: SubmitStatementRequest, _caller: Caller) -> StatementInfo:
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
            return await self._request_grant(signed, record)
        if isinstance(record, RequestStop):
            return await self._request_stop(signed, record)
        if isinstance(record, RevokeGrant):
            await self._grants.approved_grant(record.proposal_id)
        if isinstance(record, Approval):
            require_masked("statement", record.reason, self._core.application.epoch)
        statement = cast("DeviceStatement", signed)
        # Anyone can generate a key, so this voter relays only statements that would take effect.
        outcome = await self._driver.read(
            lambda store: check_device_statement(store.state.at(host_time_ms()), statement).outcome
        )
        outcome = accepted(outcome or await self._relay(statement))
        # Report entry 0 for every revocation. A voter that sees the revocation as a duplicate does not know its entry,
        # and the client needs matching responses from several voters.
        return StatementInfo(outcome.proposal_id, 0 if isinstance(record, RevokeGrant) else outcome.entry)

    def _require_enrolled(self, signed: _Submitted) -> None:
        approver = self._core.application.state.approvers.get(signed.record.approver)
        if approver is None or approver.device(signed.key) is None:
            accepted(unknown_device(signed.record.approver))

    async def _request_stop(self, signed: _Submitted, record: RequestStop) -> StatementInfo:
        """Propose the quarantine that an approver has requested with the console's Stop agent button.

        The proposal counts against the approver's quota. Its request ID is derived from the signed statement, so the ID
        is the same at every voter that receives the statement.
        """
        self._require_enrolled(signed)
        if problem := await self._driver.read(lambda store: _stale_stop_reason(store, record, host_time_ms())):
            raise field_error("statement", f"{problem}. Select Stop agent again.", RpcReason.INVALID_STATEMENT)
        request = ProposeRequest(STOP_PREFIX + digest_of(record)[:32], QUARANTINE, record.agent, literal=True)
        info = await self._voting.propose_for(request, APPROVER + record.approver)
        return StatementInfo(info.id, info.entry)

    async def _request_grant(self, signed: _Submitted, record: RequestGrant) -> StatementInfo:
        """Propose a grant for an approver, whose role need not allow proposals."""
        self._require_enrolled(signed)
        # Derive the request ID and the salt from the signature, so that all voters build the same request. No node
        # stores the signature, so the salt cannot be recomputed after the evidence is erased.
        digest = sha256(signed.signature).hexdigest()
        request = ProposeGrantRequest(digest[:32], digest[32:], record.grant)
        info = await self._grants.propose_for(request, APPROVER + record.approver)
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


def _stale_stop_reason(store: Store, request: RequestStop, time_ms: int) -> str:
    """Return the reason why a request to stop an agent may be a replay, or an empty string."""
    later = range(request.seen + 1, store.state.proposals + 1)
    if not 0 <= request.expires_ms - time_ms <= MAX_DEVICE_REQUEST_LIFE_MS or len(later) > SEARCH_SPAN:
        return "has expired, or the console's clock is wrong"
    if store.proposals.search(later, 1, agent=request.agent, action=RELEASE, decision=Decision.APPROVED):
        return "was signed before the agent was released"
    return ""
