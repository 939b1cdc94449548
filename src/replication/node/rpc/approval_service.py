"""The RPCs with which an enforcement point submits a tool call to approvers, looks it up, and withdraws it.

The ledger defines the life cycle of a pending call (PROTOCOL.md §17.9). This module adds what only the proposing node
can enforce: fair turns for the accounts.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from msgspec.structs import replace

from replication._util.codec import decode
from replication.api.messages import ApprovalStatus, RequestApprovalRequest, WithdrawApprovalRequest
from replication.consensus.model import Decision
from replication.ledger.calls import call_error, find_call, proposal_for, quota_keys
from replication.ledger.results import Outcome, Reason
from replication.ledger.state import FinishedProposal, OpenProposal, State
from replication.ledger.validate import check_proposal
from replication.node.rpc.status import RequestRejectedError, RpcReason, field_error
from replication.node.runtime.caller import Caller
from replication.node.runtime.driver import Driver, NoQuorumError
from replication.ordering.application import CommandError
from replication.ordering.mempool import MempoolFullError
from replication.schema.permits import Permit, read_request, withdrawal_hash
from replication.schema.records import Close, Disclosure, Proposal, Tally, TallyCause
from replication.storage.database import Store
from replication.storage.proofs import decision_certificate

SUBMISSION_SECONDS: Final = 2.0
"""The time for which an RPC waits for its turn and for a block, before it reports the call as queued."""

MAX_WAITING_CALLS: Final = 16
"""The number of one account's calls that can wait for their turn. Further calls are reported as queued at once.

Otherwise one account could occupy all the concurrent RPCs that the node allows its enforcement point.
"""

_Draft = tuple[Proposal, Disclosure]


class _Line:
    """The calls of one account or enforcement point that wait for their turn, in order of arrival."""

    def __init__(self) -> None:
        self.length = 0
        self._lock = asyncio.Lock()

    async def __aenter__(self) -> None:
        self.length += 1
        try:
            await self._lock.acquire()
        finally:
            self.length -= 1

    async def __aexit__(self, *_error: object) -> None:
        self._lock.release()


class ApprovalService:
    """The handlers of `RequestApproval` and `WithdrawApproval`."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._core = driver.core
        self._lines: WeakValueDictionary[tuple[str, ...], _Line] = WeakValueDictionary()
        self._orderings: set[asyncio.Task[ApprovalStatus]] = set()

    async def request_approval(self, rpc_request: RequestApprovalRequest, caller: Caller) -> ApprovalStatus:
        """Return the status of a tool call that needs approvers, and propose the call if no voter has done so."""
        permit = _read_permit(rpc_request.permit, caller)
        return await self._in_time(permit, self._submit(permit, ""))

    async def withdraw_approval(self, rpc_request: WithdrawApprovalRequest, caller: Caller) -> ApprovalStatus:
        """Withdraw a tool call unless it has already ended, and return its status.

        A call that has no proposal yet is recorded as withdrawn, so that no voter can propose it later.
        """
        permit = _read_permit(rpc_request.permit, caller)
        if withdrawal_hash(rpc_request.key) != permit.request.withdrawal:
            raise field_error("key", "does not match the withdrawal hash in the permit request")
        return await self._in_time(permit, self._withdraw(permit, rpc_request.key))

    async def _in_time(self, permit: Permit, work: Awaitable[ApprovalStatus]) -> ApprovalStatus:
        with suppress(TimeoutError):
            async with asyncio.timeout(SUBMISSION_SECONDS):
                return await work
        self._require_quorum()
        return await self._look_up(permit) or _queued("the call is waiting to be committed")

    async def _withdraw(self, permit: Permit, key: str) -> ApprovalStatus:
        status = await self._submit(permit, key)
        item = await self._driver.read(lambda store: find_call(store.state, permit.request.digest))
        if isinstance(item, OpenProposal):

            def close(epoch: int) -> Close:
                return Close(self._core.genesis.cluster, epoch, item.proposal.digest, withdrawal_key=key)

            await self._driver.ask(lambda ticket, now_ms: self._core.submit_record(ticket, close, now_ms))
        return await self._look_up(permit) or status

    async def _submit(self, permit: Permit, key: str) -> ApprovalStatus:
        """Return the status of a call, after proposing the call if that is necessary and possible.

        An enforcement point has one proposal in flight at a time, because a proposal cannot be taken back and many of
        them would delay this voter's other proposals. Each account has at most one call in line for that turn, so the
        accounts of an enforcement point alternate.
        """
        draft = await self._driver.read(partial(self._draft, permit, key))
        if isinstance(draft, ApprovalStatus):
            return draft
        _, enforcer, account = quota_keys(draft[0])
        account_line = self._lines.setdefault(account, _Line())
        if account_line.length >= MAX_WAITING_CALLS:
            return _queued(f"agent {account[1]} is submitting too many calls at once")
        async with AsyncExitStack() as turns:
            await turns.enter_async_context(account_line)
            await turns.enter_async_context(self._lines.setdefault(enforcer, _Line()))
            # The task keeps both turns even if the enforcement point disconnects.
            ordering = asyncio.create_task(self._order(permit, key, turns.pop_all()))
        self._orderings.add(ordering)
        ordering.add_done_callback(self._on_ordered)
        return await asyncio.shield(ordering)

    def _on_ordered(self, ordering: asyncio.Task[ApprovalStatus]) -> None:
        self._orderings.discard(ordering)
        if not ordering.cancelled():
            ordering.exception()  # The RPC may have ended, and its retry will meet the same error.

    async def _order(self, permit: Permit, key: str, turns: AsyncExitStack) -> ApprovalStatus:
        async with turns:
            draft = await self._driver.read(partial(self._draft, permit, key))
            if isinstance(draft, ApprovalStatus):
                return draft
            try:
                outcome = await self._driver.ask(
                    lambda ticket, _: self._core.propose(ticket, *draft), needs_quorum=False
                )
            except (CommandError, MempoolFullError) as error:  # A new epoch can invalidate the draft.
                return _queued(str(error))
        return await self._look_up(permit) or self._not_proposed(outcome)

    def _draft(self, permit: Permit, key: str, store: Store) -> _Draft | ApprovalStatus:
        """Return the proposal that this voter must submit for a call, or the call's status if it must submit none."""
        if (status := _recorded_status(permit, store)) is not None:
            return status
        state = self._next_state()
        salt = secrets.token_hex(16)
        proposal, disclosure = proposal_for(permit, state.epoch, self._core.voter, state.time_ms, salt, key)
        if error := call_error(proposal, state.epoch, self._core.genesis.cluster):
            return self._ended(error)
        if (outcome := check_proposal(state, proposal).outcome) is not None:
            is_full = outcome.reason == Reason.AUDIT_LOG_QUOTA_EXCEEDED and _needs_archive(state, proposal)
            return self._ended(outcome.message) if is_full else self._not_proposed(outcome)
        return proposal, disclosure

    def _next_state(self) -> State:
        state = self._core.application.state
        return state.at(max(self._core.replica.host_ms(self._driver.clock()), state.floor_ms))

    async def _look_up(self, permit: Permit) -> ApprovalStatus | None:
        return await self._driver.read(partial(_recorded_status, permit))

    def _not_proposed(self, outcome: Outcome) -> ApprovalStatus:
        """Return the status of a call whose proposal the ledger rejects."""
        if outcome.reason in (Reason.CALL_TOO_OLD, Reason.AGENT_BLOCKED):
            return self._ended(outcome.message)
        return _queued(outcome.message)

    def _ended(self, reason: str) -> ApprovalStatus:
        self._require_quorum()  # An isolated node would not know that another voter has proposed the call.
        return ApprovalStatus("", Decision.NO_QUORUM, reason=reason)

    def _require_quorum(self) -> None:
        if not self._core.can_decide(self._driver.clock()):
            raise NoQuorumError(f"{self._core.voter} cannot reach a quorum of the nodes. Retry on another node.")


def _read_permit(raw: bytes, caller: Caller) -> Permit:
    permit = decode(raw, Permit)
    request = read_request(permit.request.line)
    if request.enforcer != caller.identity.name:
        raise RequestRejectedError(
            RpcReason.ROLE_NOT_ALLOWED,
            f"The TLS certificate of {caller.identity.name} cannot submit or withdraw calls of {request.enforcer}",
        )
    return permit


def _needs_archive(state: State, proposal: Proposal) -> bool:
    """Return whether a call that exceeds its quota would wait in vain, so that its caller must learn the reason now.

    The account's open calls return their deposits when they end, and another voter may have room. Up to f voters may
    never propose the call.
    """
    if state.pending_calls[quota_keys(proposal)[-1]]:
        return False
    results = (check_proposal(state, replace(proposal, proposer=voter)) for voter in state.epoch.ids)
    return sum(result.has_effect for result in results) <= state.epoch.max_faulty


def _queued(reason: str) -> ApprovalStatus:
    return ApprovalStatus("", Decision.PENDING, reason=reason)


def _recorded_status(permit: Permit, store: Store) -> ApprovalStatus | None:
    """Return the status of a call according to the audit log, or None if the call has no proposal."""
    known = find_call(store.state, permit.request.digest)
    if not isinstance(known, FinishedProposal):
        return None if known is None else ApprovalStatus(known.id, Decision.PENDING)
    certificate = decision_certificate(store, known.number)
    if certificate is None:  # A checkpoint keeps an approval for as long as it can be used.
        decision = Decision.NO_QUORUM if known.decision is Decision.APPROVED else known.decision
        return ApprovalStatus(known.id, decision, reason=f"{known.id} has ended and is archived")
    reason = _end_reason(known.id, store.data(known.tally, Tally)) if known.decision is Decision.NO_QUORUM else ""
    return ApprovalStatus(known.id, known.decision, certificate.decode(), reason)


def _end_reason(proposal_id: str, tally: Tally) -> str:
    if tally.cause == TallyCause.WITHDRAWN:
        return f"{proposal_id} was withdrawn"
    if tally.cause == TallyCause.CLOCK_REPAIR:
        return f"{proposal_id} was ended by a clock repair"
    if tally.cause == TallyCause.BLOCKED:
        return f"{proposal_id} was closed by {tally.blocked_by}, which blocks the agent"
    return f"{proposal_id} was not decided in time"
