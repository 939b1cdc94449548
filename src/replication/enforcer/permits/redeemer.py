"""Uses up a human's answer to a stored call: an approval, or the user's confirmation (PROTOCOL.md §17.9).

Authority is checked when it is used, so the voters judge the call once more. They deny it if their policy now does, or
if the agent or a parent was stopped since the answer. After a stop, the answer is void and the call starts over.

Any decision of the voters uses the answer up. An outage does not, so that no human needs to answer twice.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from msgspec import structs

from agent_consensus.calls import ToolCall
from agent_consensus.formats.transcripts import FORGOTTEN, Transcript
from replication._util.times import host_time_ms
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.redemption import check_permit, redeemable_ms
from replication.enforcer.permits.refusals import call_error, require_running
from replication.enforcer.permits.requester import CallEvaluation, PermitRequester
from replication.enforcer.permits.store import CallStore, StoredCall
from replication.enforcer.permits.witnessed import WitnessedCalls
from replication.errors import InvalidToolCallError, PermitDeniedError, PermitUnavailableError, VerificationError
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    VerdictValue,
    approved_arguments,
    is_head_of,
    median_height,
)
from replication.protocol.verify.certificate import CertificateReport
from replication.protocol.verify.errors import require
from replication.protocol.verify.tool_calls.permits import check_charge

RIVAL_SECONDS: Final = 1.0
"""The time that another process with the same store gets to finish a call whose approval it has just used."""

_NOT_WITNESSED: Final = "the sidecar has restarted since the answer, or has not always seen the agent running"

logger = logging.getLogger(__name__)


class Redeemer:
    """Redeems the answers to stored calls. `PendingCalls` calls it, for one request per stored call at a time.

    Both methods return None if the answer is void or used up. The caller must then read the store again.

    Attributes:
        transcripts: The conversations behind the stored calls, by `PermitRequest.transcript`, for as long as the
            sidecar's cache has them.
    """

    def __init__(self, gate: Gate, store: CallStore, requester: PermitRequester, witnessed: WitnessedCalls) -> None:
        self._gate = gate
        self._store = store
        self._requester = requester
        self._witnessed = witnessed
        self.transcripts = WeakValueDictionary[str, Transcript]()

    async def use_confirmation(self, call: ToolCall, stored: StoredCall, first: Permit) -> CallEvaluation | None:
        """Return the new verdicts on a confirmed call, which can still send it to approvers."""
        voters = self._gate.voters()
        try:
            require(stored in self._witnessed, _NOT_WITNESSED)
            require(stored.epoch >= voters.repaired, "the cluster was restored, or its clock was repaired")
            require(0 <= host_time_ms() - stored.answered_ms <= redeemable_ms(voters.rules), "it has expired")
            since = (
                median_height(proof.verdict for proof in first.verdicts.values()) if self._witnessed.has_ledger else 0
            )
            evaluation = self._requester.prepare(
                self._as_shown(call, first, call.transcript), first.request.previous, stored.confirmed_by, since=since
            )
            evaluation = await self._requester.settle(evaluation)
            permit = self._finish(evaluation)
        except (VerificationError, PermitDeniedError, InvalidToolCallError) as error:
            await self._give_up(stored, error)
            return None
        return evaluation if await self._end(stored, call.step if permit else "") else None

    async def use_approval(
        self, call: ToolCall, stored: StoredCall, permit: Permit, approval: CertificateReport
    ) -> Permit | None:
        """Return the permit of an approved call, once no other request can get it."""
        try:
            self._check(call, permit)
            if not self._witnessed.has_ledger:
                await self._requester.recheck(self._as_shown(call, permit, call.transcript), permit.request.previous)
                require(stored in self._witnessed, _NOT_WITNESSED)
            elif not await self._record_use(call, stored, permit, approval):
                await asyncio.sleep(RIVAL_SECONDS)
                await self._end(stored, stored.step)
                return None
            if not await self._end(stored, call.step):
                return None
            self._check(call, permit)  # The permit may have become invalid meanwhile.
        except (VerificationError, PermitDeniedError, InvalidToolCallError) as error:
            await self._give_up(stored, error)
            return None
        return permit

    async def _record_use(
        self, call: ToolCall, stored: StoredCall, permit: Permit, approval: CertificateReport
    ) -> bool:
        """Have the ledger record the use of an approval. Return False if another process has used it."""
        # A stop closes the open reviews of its agent, but one in the block of the approval may have come too late.
        evaluation = self._requester.prepare(
            self._as_shown(call, permit, FORGOTTEN),
            permit.request.previous,
            approval=approval.digest,
            since=approval.height - 1,
        )
        # An earlier attempt can have taken effect although its response was lost.
        attempts = self._witnessed.add(stored)
        use = self._finish(await self._requester.settle(evaluation, attempts.append))
        if use is None or not use.charge_proof:
            self._check(call, permit)
            raise call_error(PermitUnavailableError, call, "too few voters have upheld the approval. Try again")
        return check_charge(use, self._gate.genesis, self._gate.voters()) in attempts

    def _as_shown(self, call: ToolCall, first: Permit, substitute: Transcript | None) -> ToolCall:
        """Return a call as the human saw it.

        A retry with an `identity` can have other arguments. Its conversation may have moved on or be missing, which
        must not change the voters' view of what caused the call. The store keeps no conversation, so after a restart
        or an eviction the voters may get `substitute`.
        """
        head, key = first.request.transcript, self._requester.mask_key
        prefixes = () if call.transcript is None else call.transcript.prefixes()
        matching = (item for item in prefixes if is_head_of(first.request, item.head, key))
        earlier = self.transcripts.get(head) or next(matching, substitute)
        arguments = approved_arguments(first, call.arguments, key)
        return structs.replace(call, arguments=arguments, transcript=earlier if head else None)

    def _finish(self, evaluation: CallEvaluation) -> Permit | None:
        collector = evaluation.collector
        require(not collector.is_denied_for(VerdictCode.HOLD), "a hold has come since the answer")
        if collector.outcome is VerdictValue.DENY:
            raise collector.denial(VerdictCode.HOLD)
        return self._requester.finish(evaluation)

    def _check(self, call: ToolCall, permit: Permit) -> None:
        check_permit(permit, self._gate.genesis, self._gate.voters(), require_running(self._gate, call), host_time_ms())

    async def _end(self, stored: StoredCall, step: str = "") -> bool:
        self._witnessed.forget(stored.request)
        return await self._store.run(partial(self._store.finish, stored, step=step, is_use=True))

    async def _give_up(self, stored: StoredCall, error: Exception) -> None:
        """End a call whose answer cannot be used. Raise `error` again, unless it only says that the answer is void."""
        await self._end(stored)
        if not isinstance(error, VerificationError):
            raise error
        logger.warning("the answer to %s can no longer be used: %s", stored.proposal_id or "a call", error)
