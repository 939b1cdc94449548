"""The handlers for the client calls about grants, each of which approves one value for an agent's later tool calls."""

from __future__ import annotations

import json
from functools import partial

from agent_consensus.formats.names import AGENT_FORM, is_agent
from replication._util.limits import format_proposal_id
from replication._util.search import Search
from replication._util.times import host_time_ms
from replication.api.messages.tool_calls.grants import (
    GrantPage,
    ListGrantsRequest,
    ProposeGrantRequest,
    RevokeGrantRequest,
)
from replication.api.messages.tool_calls.reviews import GrantInfo
from replication.api.messages.tool_calls.searches import grant_matches
from replication.api.messages.voting import ProposalInfo
from replication.node.errors import RequestRejectedError
from replication.node.rpc.paging import read_page
from replication.node.rpc.pinned_keys import PinnedKeys
from replication.node.rpc.refused_credentials import refuse_credential, refuse_token
from replication.node.rpc.voting_service import VoteService, accepted, read_proposal
from replication.node.runtime.caller import Caller
from replication.node.runtime.driver import Driver
from replication.node.runtime.status import RpcReason, field_error
from replication.node.storage.store import Store
from replication.node.tool_calls.responses import grants_after, grants_in_force, proposed_grants
from replication.protocol.ledger.results import Reason
from replication.protocol.ledger.tool_calls.grant_table import ApprovedGrant
from replication.protocol.ledger.tool_calls.grants import grant_proposal
from replication.protocol.schema.commands import Revoke
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.tool_calls.grants import VALUE_FORM, Grant, value_in


class GrantService:
    """The gRPC handlers that propose, revoke and list grants. A grant is decided like any other proposal."""

    def __init__(self, genesis: Genesis, driver: Driver, pinned_keys: PinnedKeys, voting: VoteService) -> None:
        self._genesis = genesis
        self._driver = driver
        self._core = driver.core
        self._pinned_keys = pinned_keys
        self._voting = voting

    async def propose_grant(self, request: ProposeGrantRequest, caller: Caller) -> ProposalInfo:
        """Propose a grant, or return the proposal of an identical grant that is open or in force."""
        return await self.propose_for(request, caller.identity.name)

    async def propose_for(self, request: ProposeGrantRequest, requested_by: str) -> ProposalInfo:
        """Propose a grant as `propose_grant` does, on behalf of a client or an approver."""
        grant = request.grant
        if not is_agent(grant.agent):
            raise field_error("grant.agent", f"must have {AGENT_FORM}")
        if not value_in(grant.evidence):
            raise field_error("grant.value", f"must be {VALUE_FORM}", RpcReason.INVALID_EVIDENCE)
        parts = [request.request_id, grant.agent, {grant.argument: json.loads(grant.value)}]
        refuse_credential("grant", parts, "Approve each call instead")
        refuse_token("grant.tool", [grant.tool])
        if existing := await self._driver.read(lambda store: _identical_grant(store, grant)):
            return await read_proposal(self._driver, existing)
        state = self._core.application.state
        proposal, disclosure = grant_proposal(
            grant, state, self._core.voter, request.request_id, request.salt, host_time_ms(), requested_by
        )
        return await self._voting.submit_proposal(proposal, disclosure, waits=False)

    async def revoke_grant(self, request: RevokeGrantRequest, caller: Caller) -> ProposalInfo:
        """Revoke a grant in this voter's name. The caller needs the same permission as for voting."""
        requested_by = self._pinned_keys.require(caller)
        proposal = await self.approved_grant(request.proposal_id)

        def revoke(epoch: int) -> Revoke:
            return Revoke(self._genesis.cluster, epoch, proposal.id, requested_by)

        accepted(await self._driver.ask(lambda ticket, now: self._core.submit_record(ticket, revoke, now)))
        return proposal

    async def approved_grant(self, proposal_id: str) -> ProposalInfo:
        """Return the proposal of an approved grant, or raise `RequestRejectedError`.

        Without this check, the ledger would report the revocation of a mistyped ID as a success.
        """
        proposal = await read_proposal(self._driver, proposal_id)
        if proposal.grant is None or not proposal.approved:
            message = f"{proposal_id} is not an approved grant. Run `acp grants` to see the grants."
            raise RequestRejectedError(Reason.GRANT_REFUSED, message)
        return proposal

    async def list_grants(self, request: ListGrantsRequest, _caller: Caller) -> GrantPage:
        """Return a page of the grants in force."""
        is_wanted = partial(self._matches, Search.parse(request.words)) if request.words else None
        items, next_cursor = await read_page(
            self._driver,
            request.after,
            request.page_size,
            lambda store, after, count: grants_after(store, host_time_ms(), after, count, is_wanted),
        )
        return GrantPage(items, next_cursor)

    def _matches(self, search: Search, item: ApprovedGrant) -> bool:
        """Return whether a search finds a grant, without reading the database."""
        grant = self._core.grants.get(item.number) or Grant.of(item.agent, item.scope, None)
        return grant_matches(search, GrantInfo(format_proposal_id(item.number), grant))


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
