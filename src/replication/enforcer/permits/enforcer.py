"""The enforcement point: the one place where a tool call gets a permit, waits for approvers or is withdrawn.

Every request to the sidecar goes through `PermitEnforcer`. A call has one life cycle:

```text
requested ─┬─ allowed
           ├─ denied
           ├─ limited ─── charged and allowed, or evaluated again
           └─ pending ─┬─ approved ── redeemed
                       ├─ confirmed ─ requested again, with the user's name
                       ├─ rejected
                       ├─ withdrawn
                       └─ expired
```

Each evaluation uses a new random nonce. An allowed or denied call leaves no state behind. A pending call is stored with
its nonce (`enforcer.permits.store`), so a retry is a lookup, even in another process. Once the call has been redeemed
or withdrawn or has expired, a repeat is a new call, unless it comes from the same step of a run.

A call that lacks only its user's confirmation is pending in the store alone, and approvers never see it.

A call that finds no free slot for its review is withdrawn at once, and its model reads "retry later".

Replicas share a name, but no store. Each therefore sends a `Claim` with a step's request, and the voters refuse a step
that is in review or approved for another replica.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeVar
from weakref import WeakValueDictionary

from msgspec import Raw, structs

from agent_consensus.calls import NOT_APPROVED_IN_TIME, CallStatusUnknownError, ToolCall, permit_error
from agent_consensus.formats.names import AGENT_FORM, is_agent
from agent_consensus.formats.tools import tool_name
from agent_consensus.formats.transcripts import limited
from agent_consensus.pending import CallStatus
from agent_consensus.results import AgentStatus
from replication._util.codec import MalformedError, digest_of
from replication._util.limits import truncate_text
from replication._util.tasks import cancel_all, keep, share
from replication._util.times import host_time_ms
from replication.api.client.config import ClientConfig
from replication.api.client.transport import Transport
from replication.api.messages import AgentPolicy, Decision
from replication.consensus.approval import APPROVER
from replication.enforcer.gate.gate import Gate, GateResult
from replication.enforcer.permits.agent_policy import request_policy
from replication.enforcer.permits.approvals import Approvals, ReviewStatus
from replication.enforcer.permits.charging import Charging
from replication.enforcer.permits.collector import VerdictCollector, checks_of, shared_checks
from replication.enforcer.permits.pending import PendingCallFeed
from replication.enforcer.permits.redemption import check_permit, newest_hold_height
from replication.enforcer.permits.store import (
    KEEP_FINISHED_MS,
    STORE_FILE,
    CallState,
    CallStore,
    NoSlotError,
    Scope,
    StepEnding,
    StoredCall,
)
from replication.enforcer.permits.transport import PermitTransport
from replication.errors import (
    AlreadyResumedError,
    CanonicalJSONError,
    InvalidToolCallError,
    OperatorError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
    ReplicationError,
    ReviewExpiredError,
    StorageError,
    VerificationError,
)
from replication.protocol.crypto.pki import identity_from_certificate
from replication.protocol.schema.call_details import conversation_id
from replication.protocol.schema.connections import CONNECT
from replication.protocol.schema.permits import (
    Permit,
    PermitRequest,
    VerdictValue,
    approved_arguments,
    mask_request,
    read_envelope,
    summarize_reasons,
    withdrawal_hash,
)
from replication.protocol.schema.records import ATTACK_MARK, MAX_QUOTED_REASON, Claim, TallyCause
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.tally import commit_quorum_size

T = TypeVar("T")

MAX_EVALUATIONS: Final = 3
"""The number of times that the voters give verdicts on a request that the ledger does not charge."""

EPOCH_PAUSES: Final = (0.1, 0.2, 0.4, 0.8, 1.6)
"""The seconds between the further attempts of a call that fails while the gate and the voters learn a new epoch."""

POLL_SECONDS: Final = 1.0
"""The longest interval between two checks of a pending call's agent."""

CATCH_UP_SECONDS: Final = 3.0
"""The time that voters get to learn a decision which the application already knows."""

MAX_WITHDRAWAL_DELAY_SECONDS: Final = 10.0
"""The longest interval between two attempts to deliver a withdrawal."""

SHUTDOWN_SECONDS: Final = 5.0
"""The time that a replica has to withdraw its pending calls when it stops."""

STORE_CHECK_SECONDS: Final = 1.0
"""The shortest interval between two integrity checks of the store."""

DECLINED_MS: Final = 10_000
"""How long a call without a step stays denied after its user has declined it. A waiting caller asks again sooner."""

_RETRY_LATER: Final = "too many calls are waiting for a human, so this call was withdrawn; retry later"

_ALREADY_RESUMED: Final = "another request has received its permit"

_STATUSES: Final[dict[Decision | None, CallStatus]] = {
    Decision.APPROVED: "approved",
    Decision.REJECTED: "denied",
    Decision.NO_QUORUM: "expired",
}

logger = logging.getLogger(__name__)


class ConnectionCall(ToolCall, frozen=True):
    """The request for a connection. Only `enforcer.permits.connections` creates one, so no caller of a sidecar can."""

    @property
    def key(self) -> str:
        """The store key, with a prefix that keeps any tool call from redeeming or withdrawing this request."""
        return f"{CONNECT} {super().key}"


class CallEvaluation(NamedTuple):
    """A new permit request, with the secret that would withdraw it from the approvers."""

    call: ToolCall
    collector: VerdictCollector
    withdrawal_key: str


class PermitEnforcer:
    """An enforcement point that requests permits from the voters, and redeems each approval at most once.

    Only the sidecar and `acp run` run an enforcer. Use it on one event loop.

    Args:
        directory: A cluster directory that contains a TLS certificate with the `enforcer` role.
        gate: The gate that provides agent statuses and the current voters.
        console: The base URL of the approvers' console, for the links of pending calls.
        is_replica: Whether other sidecars have the same name, and the directory ends with this sidecar's pod.

    Raises:
        OperatorError: The TLS certificate or key is missing or invalid.
        StorageError: The directory is not writable.
    """

    def __init__(self, directory: str | Path, gate: Gate, *, console: str = "", is_replica: bool = False) -> None:
        """Load the enforcer's TLS credentials, and open its store."""
        self._name, self._connections = self._connect(directory)
        self.gate = gate
        self.directory = Path(directory).resolve()
        self._cluster = gate.genesis.cluster
        self.transport = PermitTransport(self._connections, self._cluster)
        self._approvals = Approvals(self._connections, gate.genesis)
        self._charging = Charging(self._approvals)
        self._store = self._open_store(directory)
        self._replica = self._store.replica_id() if is_replica else ""
        self.pending = PendingCallFeed(self, self._store, console)
        # One thread keeps the store's operations in order, so a withdrawal finds a call whose task was just canceled.
        self._store_thread = ThreadPoolExecutor(1, "permit-store")
        self._store_check: asyncio.Future[str] | None = None
        self._next_store_check = 0.0
        self._lookups: dict[str, asyncio.Task[ReviewStatus]] = {}
        """The running request to the voters for each pending call, by the digest of the permit request."""
        self._withdrawals: set[asyncio.Task[None]] = set()
        """The withdrawals that have not reached the voters yet."""
        self._answers = WeakValueDictionary[str, asyncio.Event]()
        """The event that announces the user's answer to each call, by the digest of the permit request."""
        self._repeats = WeakValueDictionary[str, asyncio.Lock]()
        """The lock that keeps simultaneous resumes from charging a confirmed call twice, by the same digest."""

    def _connect(self, directory: str | Path) -> tuple[str, Transport]:
        """Return the enforcer's name and its connections to the voters."""
        config = ClientConfig.from_directory(directory, "enforcer")
        config.check()
        connections = Transport(replace(config, discover_voters=False))  # The status list provides the voters.
        return identity_from_certificate(config.certificate).name, connections

    def _open_store(self, directory: str | Path) -> CallStore:
        return CallStore(Path(directory) / STORE_FILE)

    async def close(self) -> None:
        """Close the connections to the voters. Pending calls stay pending, except those of a replica."""
        await self.pending.close()
        if self._replica:
            await self._withdraw_all()
        self.transport.close()
        await cancel_all([*self._lookups.values(), *self._withdrawals])
        await self._approvals.close()
        await self._connections.close()
        self._store_thread.shutdown(wait=False)

    async def _withdraw_all(self) -> None:
        """Withdraw the undecided calls, which can no longer run, so that other replicas can request them again."""
        try:
            async with asyncio.timeout(SHUTDOWN_SECONDS):
                await asyncio.gather(*map(self._withdraw_stored, await self.in_store(self._store.undecided)))
                await asyncio.gather(*self._withdrawals)
        except (TimeoutError, StorageError):
            logger.warning("some pending calls were not withdrawn. They stay in review until their deadlines")

    async def check_store(self) -> None:
        """Raise `StorageError` if the store is unusable. Callers share one check per `STORE_CHECK_SECONDS`."""
        loop = asyncio.get_running_loop()
        if self._store_check is None or (self._store_check.done() and loop.time() >= self._next_store_check):
            self._store_check = loop.run_in_executor(self._store_thread, self._store.problem)
            self._next_store_check = loop.time() + STORE_CHECK_SECONDS
        if problem := await asyncio.shield(self._store_check):
            raise StorageError(problem)

    async def policy_of(self, agent: str) -> AgentPolicy:
        """Return the policy that judges the agent with a fixed name, or raise `ReplicationError`."""
        return await request_policy(self._connections, self.gate.voters(), agent)

    async def admit(
        self,
        call: ToolCall,
        wait_seconds: float = 0,
        *,
        on_pending: Callable[[], None] = lambda: None,
    ) -> Permit:
        """Return the permit for a call that the voters allowed, or that approvers approved.

        Canceling this coroutine does not withdraw the call.

        Args:
            call: The tool call.
            wait_seconds: How long to wait for approvers.
            on_pending: A function that is called when the call has its verdicts and starts to wait for approvers.

        Raises:
            PermitError: The call must not run.
        """
        deadline = asyncio.get_running_loop().time() + wait_seconds
        is_waiting = deadline > asyncio.get_running_loop().time()
        with _failing_closed(call):
            while True:
                stored = None
                if self._may_be_stored(call):
                    self._require_running(call)
                    stored = await self.in_store(self._store.find, call.key)
                    _require_new_step(call, stored)
                if stored is not None and stored.asks_user and not call.can_confirm:
                    # Otherwise a program could confirm an identical call in advance, for a hook or a gateway to use.
                    await self._withdraw_stored(stored)
                    continue
                if stored is not None and stored.confirmed_by:
                    with self.pending.attending(stored.key, is_waiting=False):
                        if (permit := await self._use_confirmation(call, stored)) is not None:
                            return permit
                    continue
                if stored is None or stored.state is CallState.FINISHED:
                    evaluation = await self.evaluate(call, stored.proposal_id if stored else "")
                    permit = self.finish(evaluation)
                    if permit is not None:
                        if stored is not None:
                            await self._end_step(call, stored)
                        return permit
                    if not call.is_resumable:
                        call = structs.replace(call, idempotency_key=secrets.token_hex(16))
                    stored = await self.make_pending(call, evaluation)
                if stored is not None:
                    on_pending()
                    with self.pending.attending(stored.key, is_waiting=is_waiting):
                        if stored.asks_user:
                            await self._await_confirmation(call, stored, deadline)
                        elif (permit := await self._await_approval(call, stored, deadline)) is not None:
                            return permit

    async def withdraw(self, call: ToolCall) -> None:
        """Withdraw a call if it is pending. The call can then never be redeemed, even if no voter is reachable.

        Raises:
            PermitUnavailableError: The store cannot be written.
        """
        with _failing_closed(call):
            stored = await self.in_store(self._store.find, call.key) if call.is_resumable else None
            if stored is not None:
                await self._withdraw_stored(stored)

    async def abandon(self, scope: Scope) -> None:
        """Withdraw the pending call with the ID `scope.request`. If it had reached a human, a resume gets a denial.

        Raises:
            StorageError: The store cannot be written.
        """
        for found in await self.in_store(self._store.open_calls, scope):
            stored = await self.in_store(self._store.find, found.key)
            if stored is not None and stored.request == scope.request:
                await self._withdraw_stored(stored, stored.step, host_time_ms())

    async def confirm(self, scope: Scope, by: str) -> StoredCall | None:
        """Confirm the call with the ID `scope.request` if it still waits for its user. Return the call, or None.

        Raises:
            StorageError: The store cannot be written.
        """
        stored = await self.in_store(self._store.confirm, scope, by)
        if stored is not None:
            self._answers.pop(stored.request, asyncio.Event()).set()
        return stored

    async def refresh(self, key: str, wait_seconds: float) -> bool:
        """Ask the voters about a call in review, store its status, and return whether the call is still undecided."""
        stored = await self.in_store(self._store.find, key)
        if stored is None or stored.permit is None or stored.status != "pending":
            return False
        if stored.asks_user:
            if host_time_ms() < stored.deadline_ms:
                return not await self._await_answer(stored, wait_seconds)
            review = ReviewStatus(Decision.NO_QUORUM)
        elif wait_seconds and stored.proposal_id:
            review = await self._approvals.request(stored.permit, self.gate.voters(), wait_seconds)
        else:
            review = await self._look_up(stored, stored.permit)
        if (status := _STATUSES.get(review.decision)) is not None:
            await self.in_store(self._store.set_status, stored, status)
        return status is None

    # ------------------------------------------------------------------------------------------------------ evaluation

    async def evaluate(self, call: ToolCall, previous: str = "", confirmed_by: str = "") -> CallEvaluation:
        """Send a call to the voters as a new request, collect their verdicts, and have it charged if it is limited.

        Args:
            call: The tool call.
            previous: The proposal ID of an earlier, identical call.
            confirmed_by: The user who has confirmed the call.

        Raises:
            PermitError: The call is invalid, the gate blocks the agent, or the ledger neither charges nor denies it.
        """
        evaluation = self._new_evaluation(call, previous, confirmed_by)
        retries = [0.0] * (MAX_EVALUATIONS - 1)
        epoch_retries = list(EPOCH_PAUSES)
        while True:
            collector = evaluation.collector
            await self.transport.collect(collector)
            review = ReviewStatus(Decision.NO_QUORUM)
            if collector.is_limited:
                review = await self._charging.submit(collector.permit(), self.gate.voters)
                collector.charged = review.permit
            may_pass = collector.is_unopposed or (collector.is_epoch_changing and not collector.is_invalid)
            if not may_pass or collector.outcome in (VerdictValue.ALLOW, VerdictValue.REVIEW, VerdictValue.DENY):
                return evaluation
            if not (pauses := epoch_retries if collector.is_epoch_changing else retries):
                break
            await asyncio.sleep(pauses.pop(0))
            # New verdicts deny a call that has lost a race for a limit. A new request could be charged a second time.
            is_fresh = host_time_ms() < collector.request.requested_ms + collector.voters.rules.max_clock_skew_ms
            if not (is_fresh and review.has_ended):
                break
            self._require_running(call)
            evaluation = evaluation._replace(collector=collector.restarted(self.gate.voters()))
        if collector.is_limited:
            raise _undecided_error(call, review)
        return evaluation

    def finish(self, evaluation: CallEvaluation) -> Permit | None:
        """Return the permit once the verdicts are collected, or None if `admit` must continue with the call.

        Raises:
            PermitError: The call must not run.
        """
        call, collector, _ = evaluation
        permit = collector.permit()
        # This process may have been suspended while it waited.
        if host_time_ms() > permit.request.requested_ms + collector.voters.rules.permit_ttl_ms:
            raise _error(PermitUnavailableError, call, "the verdicts have expired")
        is_current = newest_hold_height(self._require_running(call)) <= collector.newest_hold_height
        return permit if is_current and collector.is_allowed else None

    def _may_be_stored(self, call: ToolCall) -> bool:
        return call.is_resumable and self._store.may_contain(call.key)

    def _new_evaluation(self, call: ToolCall, previous: str, confirmed_by: str = "") -> CallEvaluation:
        status = self._require_running(call)
        if call.tool == CONNECT and not isinstance(call, ConnectionCall):
            raise _error(InvalidToolCallError, call, "this name is reserved for acp run. Rename the tool")
        random = os.urandom(48).hex()
        withdrawal_key = random[32:64]
        review_key = random[64:]
        transcript = None if call.transcript is None else limited(call.transcript)
        try:
            request = PermitRequest(
                self._cluster,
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
                conversation_id(call.conversation),
                self._claim(call),
                withdrawal_hash(review_key),
                confirmed_by,
            )
            # A malformed request would end the streams, which other agents' calls share.
            if structs.astuple(read_envelope(request.line)) != structs.astuple(request):
                raise MalformedError("the arguments, the context and the request must each be one JSON object")
            request = mask_request(request)
            voters = self.gate.voters()
        except (CanonicalJSONError, MalformedError, TypeError, UnicodeError) as error:
            raise _error(InvalidToolCallError, call, error) from error
        except ReplicationError as error:
            raise _error(PermitUnavailableError, call, error) from error
        collector = VerdictCollector(request, voters, newest_hold_height(status), transcript, review_key)
        return CallEvaluation(call, collector, withdrawal_key)

    def _claim(self, call: ToolCall) -> Claim | None:
        if not self._replica or not call.step:
            return None
        # The key outlives the erasure of the evidence, so it must not let anyone test a guess of the arguments.
        key = digest_of((call.agent, call.tool, call.conversation, call.idempotency_key, call.step))
        return Claim(key[:32], self._replica)

    def _require_running(self, call: ToolCall) -> GateResult:
        status = self.gate.check(call.agent)
        if status.allowed:
            return status
        if not is_agent(call.agent):
            raise _error(InvalidToolCallError, call, f"the agent name must be {AGENT_FORM}")
        kind = PermitUnavailableError if status.status is AgentStatus.UNVERIFIABLE else PermitDeniedError
        raise _error(kind, call, status.reason)

    # --------------------------------------------------------------------------------------------------- pending calls

    async def make_pending(self, call: ToolCall, evaluation: CallEvaluation) -> StoredCall | None:
        """Store a call that needs review. Return None if a new hold requires another evaluation instead."""
        collector = evaluation.collector
        if collector.is_allowed or newest_hold_height(self._require_running(call)) > collector.newest_hold_height:
            return None
        request = collector.request
        keep_until_ms = request.requested_ms + _lifetime_ms(collector.voters.rules) + KEEP_FINISHED_MS
        pending = StoredCall(
            call.key,
            request.digest,
            collector.permit(),
            evaluation.withdrawal_key,
            keep_until_ms,
            reasons=collector.reasons,
            conversation=call.conversation,
            idempotency_key=call.idempotency_key,
            step=call.step or call.idempotency_key,
            deadline_ms=request.requested_ms + collector.voters.rules.call_submission_ms,
            asks_user=call.can_confirm and collector.is_confirmable and not request.confirmed_by,
        )
        slots = collector.voters.rules.max_pending_calls_per_account
        try:
            stored = await self.in_store(self._store.add, pending, collector.voters.repaired, call.step, slots)
        except NoSlotError:
            raise _error(ReviewExpiredError, call, _RETRY_LATER) from None
        _require_new_step(call, stored)  # Another resume may have ended the step during this evaluation.
        return stored

    async def _await_confirmation(self, call: ToolCall, stored: StoredCall, deadline: float) -> None:
        """Wait until the store is worth reading again, or raise the error for an unconfirmed call."""
        if stored.status == "expired" or host_time_ms() >= stored.deadline_ms:
            await self.in_store(partial(self._store.finish, stored, step=call.step, ending=StepEnding.EXPIRED))
            raise _error(ReviewExpiredError, call, "the user did not confirm this in time")
        seconds = deadline - asyncio.get_running_loop().time()
        if seconds <= 0 and stored.permit is not None:
            error = _pending_error(call, stored, stored.permit, self.gate.voters().max_faulty)
            error.call = self.pending.describe(stored, stored.permit)
            raise error
        await self._await_answer(stored, min(POLL_SECONDS, seconds))

    async def _await_answer(self, stored: StoredCall, seconds: float) -> bool:
        """Return whether the user answers through this process within some time, and before the call expires."""
        answer = self._answers.setdefault(stored.request, asyncio.Event())
        with suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, (stored.deadline_ms - host_time_ms()) / 1000)):
                await answer.wait()
        return answer.is_set()

    async def _use_confirmation(self, call: ToolCall, stored: StoredCall) -> Permit | None:
        """Repeat the request of a confirmed call. Return None if `admit` must read the store again.

        Any decision of the voters uses the confirmation up. An outage does not, so the user need not answer twice.
        """
        async with self._repeats.setdefault(stored.request, asyncio.Lock()):
            if await self.in_store(self._store.find, stored.key) != stored or stored.permit is None:
                return None
            use = partial(self._store.finish, stored, approved_ms=stored.answered_ms)
            if not 0 <= host_time_ms() - stored.answered_ms <= _redeemable_ms(self.gate.voters().rules):
                await self.in_store(use)
                return None
            # A retry with an `identity` can have other arguments than those that the user saw.
            call = structs.replace(call, arguments=approved_arguments(stored.permit, call.arguments))
            try:
                evaluation = await self.evaluate(call, stored.permit.request.previous, stored.confirmed_by)
                permit = self.finish(evaluation)
            except (PermitDeniedError, InvalidToolCallError):
                await self.in_store(use)
                raise
            if not await self.in_store(partial(use, step=call.step if permit else "")):
                return None
            if permit is None:
                await self.make_pending(call, evaluation)
                return None
            # Check again, because the agent may have been blocked during the write.
            return self.finish(evaluation)

    async def _await_approval(self, call: ToolCall, stored: StoredCall, deadline: float) -> Permit | None:
        """Wait for the approvers' decision. Return None if the stored call is over and a new call must be made."""
        clock = asyncio.get_running_loop().time
        retry_until = 0.0
        while (permit := stored.permit) is not None:
            _require_new_step(call, stored)
            if stored.status == "expired" and not stored.proposal_id and not self._is_overdue(stored):
                await self.in_store(self._store.finish, stored)  # A hold or a quota kept it from being proposed.
                return None
            review = await self._look_up(stored, permit)
            if stored.status != "pending" and review.decision is Decision.PENDING:
                # The store already has a decision that these voters have not seen. Wait for them to catch up, so that
                # the agent's run does not pause a second time.
                review = await self._approvals.request(permit, self.gate.voters(), CATCH_UP_SECONDS)
            stored = structs.replace(
                stored,
                proposal_id=review.proposal_id or stored.proposal_id,
                deadline_ms=review.deadline_ms or stored.deadline_ms,
            )
            if review.permit is not None:
                return await self._use_approval(call, stored, review.permit)
            if review.decision in (Decision.REJECTED, Decision.NO_QUORUM):
                await self._end(call, stored, review)
                return None
            if review.is_unproposed and not stored.proposal_id:  # `_request_review` has withdrawn the call.
                raise _error(ReviewExpiredError, call, _RETRY_LATER)
            is_late = clock() >= deadline
            if is_late and review.decision is None:
                voters = self.gate.voters()
                retry_until = retry_until or clock() + sum(EPOCH_PAUSES)
                if clock() < retry_until and (voters.pending_voters or len(permit.verdicts) < voters.quorum):
                    await asyncio.sleep(POLL_SECONDS)  # The nodes have no quorum until a new voter first responds.
                    continue
                detail = summarize_reasons(review.reasons) or "the voters disagree on its status"
                raise _error(CallStatusUnknownError, call, detail, review.reasons, stored.proposal_id)
            if is_late:
                error = _pending_error(call, stored, permit, self.gate.voters().max_faulty)
                error.call = self.pending.describe(stored, permit)
                raise error
            current = await self._await_change(call, stored, deadline)
            if current is None or current.state is CallState.FINISHED or current.asks_user:
                return None  # An identical call used or withdrew the approval.
            stored = current
        raise _rejection_error(call, stored.proposal_id, stored.reasons, self.gate.voters().max_faulty)

    async def _await_change(self, call: ToolCall, stored: StoredCall, deadline: float) -> StoredCall | None:
        """Wait until another lookup of a call is worthwhile, and return what the store then has under its key."""
        clock = asyncio.get_running_loop().time
        is_in_review = bool(stored.proposal_id) and stored.status == "pending"
        while True:
            seconds = min(POLL_SECONDS, deadline - clock())
            if is_in_review:
                await asyncio.wait([self.pending.watcher(stored.key)], timeout=seconds)
            else:
                await asyncio.sleep(seconds)
            self._require_running(call)
            current = await self.in_store(self._store.find, stored.key)
            if current != stored or not is_in_review or clock() >= deadline:
                return current

    async def _use_approval(self, call: ToolCall, stored: StoredCall, permit: Permit) -> Permit | None:
        """Redeem an approval, or return None if it is used up, has expired or is older than a hold."""
        genesis = self.gate.genesis
        voters = self.gate.voters()
        try:
            approved_ms, _ = check_permit(permit, genesis, voters, self._require_running(call), host_time_ms())
            await _sleep_until(approved_ms)
            if not await self.in_store(partial(self._store.finish, stored, approved_ms=approved_ms, step=call.step)):
                return None
            # Check again, because the permit may have become invalid during the write.
            check_permit(permit, genesis, voters, self._require_running(call), host_time_ms())
        except VerificationError as error:
            logger.warning("the approval in %s can no longer be used: %s", stored.proposal_id, error)
            await self.in_store(self._store.finish, stored)
            return None
        return permit

    async def _end_step(self, call: ToolCall, earlier: StoredCall) -> None:
        """Mark a paused step as used when its call is now allowed without review, so that the call runs only once."""
        if call.step and call.step == earlier.step:
            if not await self.in_store(self._store.use_step, call.key, call.step):
                raise _error(AlreadyResumedError, call, _ALREADY_RESUMED)
            # Check again, because the agent may have been blocked during the write.
            self._require_running(call)

    async def _end(self, call: ToolCall, stored: StoredCall, review: ReviewStatus) -> None:
        """Raise the error for a call that was not approved, unless an identical call has already ended it.

        If an ended grant, a full limit or a new voter is the cause, nothing is raised, and the call gets new verdicts.
        """
        if review.cause in (TallyCause.GRANT_ENDED, TallyCause.LIMIT):
            await self.in_store(self._store.finish, stored)
            return
        if review.decision is Decision.REJECTED:
            await self.in_store(self._store.finish, stored, review.reasons)
            raise _rejection_error(call, stored.proposal_id, review.reasons, self.gate.voters().max_faulty)
        is_overdue = self._is_overdue(stored)
        step = call.step if is_overdue else ""
        if await self.in_store(partial(self._store.finish, stored, step=step, ending=StepEnding.EXPIRED)):
            self._require_running(call)
            if is_overdue:
                raise _error(ReviewExpiredError, call, NOT_APPROVED_IN_TIME, review.reasons, stored.proposal_id)
            if await self._is_outgrown(stored):
                return
            causes = "; ".join(sorted(set(review.reasons.values()))) or "no reason given"
            detail = f"{stored.proposal_id or 'the call'} ended without a decision ({causes}). A repeat is a new call"
            raise _error(PermitUnavailableError, call, detail, review.reasons, stored.proposal_id)

    async def _is_outgrown(self, stored: StoredCall) -> bool:
        """Return whether a call got no proposal because a new voter has raised the quorum above its verdicts."""
        if stored.proposal_id or stored.permit is None:
            return False
        verdicts = len(stored.permit.verdicts)
        for pause in EPOCH_PAUSES:  # The gate learns of that voter later than the ledger.
            if self.gate.voters().quorum <= verdicts < commit_quorum_size(self.gate.voters().n + 1):
                await asyncio.sleep(pause)
        return verdicts < self.gate.voters().quorum

    def _is_overdue(self, stored: StoredCall) -> bool:
        """Return whether a call's review deadline has passed, allowing for clock skew."""
        return host_time_ms() + self.gate.voters().rules.max_clock_skew_ms >= stored.deadline_ms

    async def _look_up(self, stored: StoredCall, permit: Permit) -> ReviewStatus:
        """Submit or look up a pending call. Concurrent callers share one request, which outlives their cancellation."""
        lookup = share(self._lookups, stored.request, partial(self._request_review, stored, permit))
        return await asyncio.shield(lookup)

    async def _request_review(self, stored: StoredCall, permit: Permit) -> ReviewStatus:
        review = await self._approvals.request(permit, self.gate.voters())
        if stored.proposal_id:
            return review
        if review.proposal_id:
            if not await self.in_store(self._store.set_proposal, stored, review.proposal_id, review.deadline_ms):
                await self._withdraw(permit, stored)  # The call was withdrawn while it was submitted.
        elif review.is_unproposed and await self.in_store(self._store.finish, stored):
            await self._withdraw(permit, stored)  # Otherwise a faulty voter could propose the refused call later.
        return review

    async def _withdraw_stored(self, stored: StoredCall, step: str = "", declined_ms: int = 0) -> None:
        """Withdraw a call in a task that continues even if the caller disconnects.

        If the withdrawal stopped halfway, a retry would find the call finished in the store and never tell the voters.
        """
        task = keep(self._withdrawals, asyncio.create_task(self._finish_and_withdraw(stored, step, declined_ms)))
        await asyncio.shield(task)

    async def _finish_and_withdraw(self, stored: StoredCall, step: str, declined_ms: int) -> None:
        if stored.permit is None:
            return
        # The voters cannot withdraw a proposal that is still on its way to them.
        if (lookup := self._lookups.get(stored.request)) is not None:
            await asyncio.wait([lookup])
        finish = partial(self._store.finish, stored, step=step, ending=StepEnding.WITHDRAWN, declined_ms=declined_ms)
        if await self.in_store(finish) and not stored.asks_user:
            await self._withdraw(stored.permit, stored)
        self._answers.pop(stored.request, asyncio.Event()).set()

    async def _withdraw(self, permit: Permit, stored: StoredCall) -> None:
        """Withdraw a call from the approvers. During an outage, keep trying in the background."""
        if not await self._try_withdrawal(permit, stored):
            logger.warning("a withdrawn call of %s stays visible until the voters can be reached", permit.request.agent)
            keep(self._withdrawals, asyncio.create_task(self._retry_withdrawal(permit, stored)))

    async def _retry_withdrawal(self, permit: Permit, stored: StoredCall) -> None:
        delay = POLL_SECONDS
        while host_time_ms() < stored.keep_until_ms - KEEP_FINISHED_MS:
            await asyncio.sleep(delay)
            if await self._try_withdrawal(permit, stored):
                return
            delay = min(2 * delay, MAX_WITHDRAWAL_DELAY_SECONDS)

    async def _try_withdrawal(self, permit: Permit, stored: StoredCall) -> bool:
        try:
            review = await self._approvals.withdraw(permit, stored.withdrawal_key, self.gate.voters())
        except ReplicationError:
            return False
        return review.has_ended

    async def in_store(self, operation: Callable[..., T], *arguments: object) -> T:
        """Run a method of the store on the store's thread."""
        return await asyncio.get_running_loop().run_in_executor(self._store_thread, operation, *arguments)


async def _sleep_until(time_ms: int) -> None:
    """Wait until the host's clock reaches a time. Raise `OperatorError` if that clock is set back meanwhile."""
    started_ms = host_time_ms()
    while (remaining_ms := time_ms - host_time_ms()) > 0:  # A sleep can end slightly early.
        await asyncio.sleep(remaining_ms / 1000)
        if host_time_ms() < started_ms:
            raise OperatorError("this host's clock was set back. Retry the call")


def _lifetime_ms(rules: ClusterRules) -> int:
    """Return the longest time for which a call can be submitted, then pending, and then redeemable."""
    return 2 * (rules.call_submission_ms + rules.max_clock_skew_ms) + _redeemable_ms(rules)


def _redeemable_ms(rules: ClusterRules) -> int:
    return max(rules.approved_permit_ttl_ms, rules.permit_ttl_ms)


@contextmanager
def _failing_closed(call: ToolCall) -> Iterator[None]:
    """Report a failure of the store or the status list as an outage."""
    try:
        yield
    except PermitError:
        raise
    except ReplicationError as error:
        raise _error(PermitUnavailableError, call, error) from error


def _error(
    kind: type[PermitError],
    call: ToolCall,
    detail: object,
    reasons: dict[str, str] | None = None,
    proposal_id: str = "",
) -> PermitError:
    return permit_error(kind, call.agent, call.tool, detail, reasons=reasons, proposal_id=proposal_id)


def _require_new_step(call: ToolCall, stored: StoredCall | None) -> None:
    """Raise `PermitError` if the call's step has finished a review, so that resuming twice starts no new review."""
    if stored is None:
        return
    ending = stored.endings.get(call.step)
    is_declined = stored.state is CallState.FINISHED and stored.answered_ms
    is_recent = 0 <= host_time_ms() - stored.answered_ms < DECLINED_MS
    if is_declined and (ending is StepEnding.WITHDRAWN if call.step else is_recent):
        raise _error(PermitDeniedError, call, "the user did not confirm it")
    if ending is None:
        return
    if ending is StepEnding.REDEEMED:
        raise _error(AlreadyResumedError, call, _ALREADY_RESUMED)
    if ending is StepEnding.EXPIRED:
        raise _error(ReviewExpiredError, call, NOT_APPROVED_IN_TIME)
    raise _error(PermitDeniedError, call, "the call was withdrawn from review")


def _pending_error(call: ToolCall, stored: StoredCall, permit: Permit, max_faulty: int) -> PermitPendingError:
    """Create the error for a pending call. The model reads its message, so no faulty voter may choose the text."""
    detail = "the user must confirm it in the application" if stored.asks_user else f"pending as {stored.proposal_id}"
    if shared := _shared_reasons(stored.reasons, max_faulty):
        detail += f" ({summarize_reasons(shared)})"
    error = permit_error(
        PermitPendingError, call.agent, call.tool, detail, reasons=stored.reasons, proposal_id=stored.proposal_id
    )
    by_excerpt = {excerpt.digest: excerpt.checks for excerpt in permit.excerpts}
    names = (name for proof in permit.verdicts.values() for name in checks_of(proof.verdict, by_excerpt))
    error.checks = shared_checks(names, max_faulty)
    return error


def _undecided_error(call: ToolCall, review: ReviewStatus) -> PermitError:
    causes = summarize_reasons(review.reasons) or "no block was committed in time"
    detail = f"the voters could not count the call toward its limits ({causes}). Try again"
    return _error(PermitUnavailableError, call, detail, review.reasons)


def _rejection_error(call: ToolCall, proposal_id: str, reasons: dict[str, str], max_faulty: int) -> PermitError:
    """Create the error for a call that was denied in review.

    The model reads the message, and behind a gateway it can read `reasons` too. Both therefore have a reason only if an
    approver signed it or f + 1 voters gave it. They omit the attack mark, which is meant for the voters.
    """
    cut = {name: reason.removeprefix(ATTACK_MARK).strip()[:MAX_QUOTED_REASON] for name, reason in reasons.items()}
    texts = {name: text for name, text in cut.items() if text}
    of_approvers = {name: text for name, text in texts.items() if name.startswith(APPROVER)}
    of_voters = _shared_reasons({name: text for name, text in texts.items() if name not in of_approvers}, max_faulty)
    detail = ", ".join([f"{proposal_id} was denied in review", *sorted(set(of_voters.values()))])
    if of_approvers:
        detail += f" ({summarize_reasons(of_approvers)})"
    return _error(PermitDeniedError, call, truncate_text(detail), of_voters | of_approvers, proposal_id)


def _shared_reasons(reasons: dict[str, str], max_faulty: int) -> dict[str, str]:
    """Return the reasons that more than `max_faulty` voters gave, so that a correct voter is among them."""
    counts = Counter(reasons.values())
    return {voter: reason for voter, reason in reasons.items() if counts[reason] > max_faulty}
