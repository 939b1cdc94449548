"""Turns a tool call into a permit request, and the voters' verdicts into a permit. This module stores nothing.

This is the whole path of an ordinary call: check the gate, ask all voters, and check the gate again. The request is
repeated if the verdicts settle nothing because the voters are changing to a new *epoch*, with other members or rules.
It is also repeated if a call could not be *charged*, or added to the total of its limit (see `charging`), as when
another call has just taken the rest of the limit.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec import Raw, structs

from agent_consensus.calls import ToolCall
from agent_consensus.formats.tools import tool_name
from agent_consensus.formats.transcripts import limited
from replication._util.codec import digest_of
from replication._util.errors import MalformedError
from replication._util.limits import MASKS_VERSION
from replication._util.times import host_time_ms
from replication.consensus.model import Decision
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.approvals import Approvals, ReviewStatus
from replication.enforcer.permits.charging import Charging
from replication.enforcer.permits.collector import VerdictCollector
from replication.enforcer.permits.redemption import newest_hold_height
from replication.enforcer.permits.refusals import call_error, require_running
from replication.enforcer.permits.transport import PermitTransport
from replication.errors import CanonicalJSONError, InvalidToolCallError, PermitUnavailableError, ReplicationError
from replication.protocol.schema.call_masks import keyed_digest
from replication.protocol.schema.tool_calls.call_details import conversation_id
from replication.protocol.schema.tool_calls.commands import Claim, VerdictCode
from replication.protocol.schema.tool_calls.permits import (
    RESERVED_TOOL,
    Permit,
    PermitRequest,
    VerdictValue,
    mask_request,
    read_envelope,
    summarize_reasons,
    withdrawal_hash,
)

MAX_EVALUATIONS: Final = 3
"""The maximum number of times that the voters are asked about a call that cannot be charged."""

EPOCH_PAUSES: Final = (0.1, 0.2, 0.4, 0.8, 1.6)
"""The pause in seconds before each retry, while the gate and the voters disagree about the current epoch."""


class CallEvaluation(NamedTuple):
    """One permit request for a tool call, with the verdicts on that request.

    `PermitRequester.evaluate` returns one. Pass it to `PermitRequester.finish`. If `finish` returns None, pass the
    evaluation to `PendingCalls.add`. `withdrawal_key` is the secret that would withdraw the request from the approvers.
    """

    call: ToolCall
    collector: VerdictCollector
    withdrawal_key: str


class PermitRequester:
    """Asks the voters for their verdicts on tool calls.

    `PermitEnforcer` creates one. A caller awaits `evaluate`, and passes the result to `finish`, which returns the
    permit. A caller that awaits anything after `finish` must check the gate again, because a hold can arrive meanwhile.

    Args:
        name: The enforcer's name, from its TLS certificate.
        replica: The ID that distinguishes this enforcer from others with the same name, or an empty string.
        gate: The gate that provides agent statuses and the current voters.
        transport: The permit streams to the voters.
        approvals: The client that submits limited calls to the ledger.
        mask_key: The enforcer's secret for `mask_request`.
    """

    def __init__(
        self, name: str, replica: str, gate: Gate, transport: PermitTransport, approvals: Approvals, mask_key: str
    ) -> None:
        self.mask_key = mask_key
        self._name = name
        self._replica = replica
        self._gate = gate
        self._transport = transport
        self._charging = Charging(approvals)

    async def evaluate(self, call: ToolCall, previous: str = "") -> CallEvaluation:
        """Send a call that no human has answered to the voters. See `prepare` and `settle`."""
        return await self.settle(self.prepare(call, previous))

    async def settle(
        self, evaluation: CallEvaluation, on_submit: Callable[[str], object] | None = None
    ) -> CallEvaluation:
        """Send a new request to the voters, collect their verdicts, and have the call charged if that is needed.

        `on_submit` receives the request's digest whenever the request goes to the ledger.

        Raises:
            PermitError: The gate blocks the agent, or the ledger neither charges nor denies the call.
        """
        call = evaluation.call
        charge_pauses = [0.0] * (MAX_EVALUATIONS - 1)
        epoch_pauses = list(EPOCH_PAUSES)
        while True:
            collector = evaluation.collector
            await self._transport.collect(collector)
            review = ReviewStatus(Decision.NO_QUORUM)
            if collector.is_limited:
                if on_submit is not None:
                    on_submit(collector.request.digest)
                review = await self._charging.submit(collector.permit(), self._gate.voters)
                collector.charged = review.permit
            may_pass = collector.is_unopposed or (collector.is_epoch_changing and not collector.is_invalid)
            if not may_pass or collector.outcome in (VerdictValue.ALLOW, VerdictValue.REVIEW, VerdictValue.DENY):
                return evaluation
            if not (pauses := epoch_pauses if collector.is_epoch_changing else charge_pauses):
                break
            await asyncio.sleep(pauses.pop(0))
            # If another call has taken the rest of the limit, new verdicts will deny this call. The voters get the same
            # request again, while it is fresh, because a new request could be charged a second time.
            is_fresh = host_time_ms() < collector.request.requested_ms + collector.voters.rules.max_clock_skew_ms
            if not (is_fresh and review.has_ended):
                break
            require_running(self._gate, call)
            evaluation = evaluation._replace(collector=collector.restarted(self._gate.voters()))
        if collector.is_limited:
            causes = summarize_reasons(review.reasons) or "no block was committed in time"
            work = (
                "record the use of the approval" if collector.request.approval else "count the call toward its limits"
            )
            detail = f"the voters could not {work} ({causes}). Try again"
            raise call_error(PermitUnavailableError, call, detail, review.reasons)
        return evaluation

    async def recheck(self, call: ToolCall, previous: str) -> None:
        """Raise `PermitError` unless the voters still tolerate a call that was approved before protocol 4."""
        collector = self.prepare(call, previous).collector
        await self._transport.collect(collector)
        if collector.outcome is not VerdictValue.DENY:
            collector.permit()
        elif not collector.is_denied_for(VerdictCode.LIMIT):  # The totals already include the approved call.
            raise collector.denial(VerdictCode.LIMIT)

    def finish(self, evaluation: CallEvaluation) -> Permit | None:
        """Return the permit for an evaluated call, or None if it needs a human or a hold is newer than its verdicts.

        Raises:
            PermitError: The call must not run.
        """
        call, collector, _ = evaluation
        permit = collector.permit()
        # This process may have been suspended while it waited.
        if host_time_ms() > permit.request.requested_ms + collector.voters.rules.permit_ttl_ms:
            raise call_error(PermitUnavailableError, call, "the verdicts have expired")
        is_current = newest_hold_height(require_running(self._gate, call)) <= collector.newest_hold_height
        return permit if is_current and collector.is_allowed else None

    def prepare(
        self, call: ToolCall, previous: str = "", confirmed_by: str = "", *, approval: str = "", since: int = 0
    ) -> CallEvaluation:
        """Return a new request for a call, without verdicts. `PermitRequest` explains the other arguments.

        Raises:
            PermitError: The call is invalid, or the gate blocks the agent.
        """
        status = require_running(self._gate, call)
        if call.tool == RESERVED_TOOL:
            raise call_error(InvalidToolCallError, call, "this name is reserved. Rename the tool")
        random = os.urandom(48).hex()  # One system call yields the nonce and two secret keys, of 16 bytes each.
        withdrawal_key = random[32:64]
        review_key = random[64:]
        transcript = None if call.transcript is None else limited(call.transcript)
        try:
            request = PermitRequest(
                self._gate.genesis.cluster,
                self._name,
                call.agent,
                tool_name(call.tool),
                Raw(call.arguments),
                Raw(call.context),
                random[:32],
                host_time_ms(),
                call.fixed_parts,
                withdrawal_hash(withdrawal_key),
                previous,
                "" if transcript is None else transcript.head,
                Raw(call.request),
                self._conversation_id(call.conversation),
                self._claim(call),
                withdrawal_hash(review_key),
                confirmed_by,
                approval,
                since,
            )
            voters = self._gate.voters()
            request = mask_request(request, self.mask_key if voters.rules.protocol_version >= MASKS_VERSION else "")
            # A malformed request would end the streams, which other agents' calls share.
            if structs.astuple(read_envelope(request.line)) != structs.astuple(request):
                raise MalformedError("the arguments, the context and the request must each be one JSON object")
        except (CanonicalJSONError, MalformedError, TypeError, UnicodeError) as error:
            raise call_error(InvalidToolCallError, call, error) from error
        except ReplicationError as error:
            raise call_error(PermitUnavailableError, call, error) from error
        collector = VerdictCollector(request, voters, newest_hold_height(status), transcript, review_key)
        return CallEvaluation(call, collector, withdrawal_key)

    def _conversation_id(self, name: str) -> str:
        """Return the ID for voters. The mask of a credential in a name has a digest, which must not reach the log."""
        return keyed_digest(self.mask_key, name) if "[masked:" in name else conversation_id(name)

    def _claim(self, call: ToolCall) -> Claim | None:
        """Return the claim that a replica sends with the request of a step.

        Replicas share a name, but no store. The voters therefore refuse a step that is in review or approved for
        another replica.
        """
        if not self._replica or not call.step:
            return None
        # The key outlives the erasure of the evidence, so it must not let anyone test a guess of the arguments.
        key = digest_of((call.agent, call.tool, call.conversation, call.idempotency_key, call.step))
        return Claim(key[:32], self._replica)
