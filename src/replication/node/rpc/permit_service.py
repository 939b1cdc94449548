"""The node's side of permits: request streams from enforcement points, approval requests, and the verdict log.

`replication.schema.permits` defines the formats. Verdicts bypass the driver, because they read the core's state but
never change it. They use separate policy processes, so that a vote on a quarantine never waits behind the suspect
agent's tool calls. Simple CEL rules run inline and need no process. Nothing is started or written before the first
request.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import count
from typing import Final

from google.protobuf.message import DecodeError
from msgspec import Raw

from replication._util.codec import decode, digest_of, encode
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_INTEGER, parse_proposal_id
from replication._util.ratelimit import RateLimiter
from replication.api import messages as api_messages
from replication.consensus.approval import PERMIT
from replication.consensus.model import EVERY_TARGET, Decision
from replication.crypto.roles import Identity
from replication.errors import VerificationError
from replication.ledger.quotas import DAY_MS, quota_used_until_ms
from replication.ledger.results import Outcome, Reason
from replication.ledger.state import FinishedProposal
from replication.ledger.validate import check_proposal
from replication.node.core import NotSigningError
from replication.node.core.permit_evaluator import PermitEvaluator, hold_reason
from replication.node.directory import CheckedNodeDirectory
from replication.node.driver import Driver
from replication.node.policy_queue import PolicyQueue
from replication.node.quotas import CALLER
from replication.node.rpc.caller import Caller, Context, caller_of
from replication.node.rpc.status import RequestRejectedError, RpcReason, field_error
from replication.ordering.mempool import MempoolFullError
from replication.policy.engine import PolicyInput, PolicyResult, log_evaluation_errors
from replication.policy.worker import InlineRules, PolicyProcess
from replication.schema.permits import (
    MAX_BATCH_BYTES,
    MAX_UNCOMMITTED_VERDICT_MS,
    Permit,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    read_request,
)
from replication.schema.records import MAX_ITEMS, Disclosure, Proposal, VerdictRoot
from replication.storage.database import Store
from replication.storage.proofs import decision_certificate, root_proof
from replication.storage.verdict_log import REJECTED_ENTRY, Segment, VerdictLog, VerdictQuery, search
from replication.v1.api_pb2 import RequestPermitsRequest, RequestPermitsResponse
from replication.verify.permits import LogExcerpt, check_verdicts

LOG_FILE: Final = "verdicts.db"

MAX_UNANSWERED_BYTES: Final = 512 * 1024
"""The total size of unanswered requests above which the node stops reading a stream."""

ENFORCER_CPU_SHARE: Final = 0.25
"""The fraction of the node's time that reading and inline evaluation may take for one enforcement point."""

INLINE_SECONDS: Final = 0.01
"""The CPU time for one message after which its remaining requests are sent to the policy process."""

RETRY_SECONDS: Final = 5.0


@dataclass(eq=False)
class _Stream:
    """The state of one request stream from an enforcement point."""

    enforcer: Identity
    evaluated: list[tuple[PermitRequest, PolicyResult | str | None]] = field(default_factory=list)
    """The requests that are ready for a verdict, each with the policy's result or the reason for a denial."""
    unanswered_bytes: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    has_room: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, request: PermitRequest, evaluation: PolicyResult | str | None) -> None:
        self.evaluated.append((request, evaluation))
        self.changed.set()


class PermitService:
    """The gRPC service that answers permit requests.

    The server must run `maintain_log` as a background task, and call `stop` at shutdown.
    """

    def __init__(self, checked: CheckedNodeDirectory, driver: Driver) -> None:
        config = checked.config
        self._settings = config.permits
        self._path = checked.node_dir.data / LOG_FILE
        self._key = checked.signing_key
        self._driver = driver
        self._core = driver.core
        self._cluster = checked.genesis.cluster
        self._hold_reason = cache(partial(hold_reason, driver.core))  # Cleared by `_begin_turn`.
        self._evaluator = PermitEvaluator(config.id, self._cluster, self._hold_reason)
        self._policies = [
            PolicyProcess(config.policy, checked.node_dir.path, timeout_seconds=config.permits.timeout_seconds)
            for _ in range(config.permits.workers if config.policy.runs_in_worker else 0)
        ]
        self._load = Counter(
            {PolicyQueue(policy, self._should_evaluate, self._on_evaluated): 0 for policy in self._policies}
        )
        self._evaluating: dict[str, tuple[_Stream, PermitRequest, PolicyQueue]] = {}
        self._keys = map(str, count())
        self._readers: dict[_Stream, asyncio.Task[None]] = {}
        self._reading_ms = RateLimiter(1000 * ENFORCER_CPU_SHARE, 250, RETRY_SECONDS)
        self._verdict_logged = asyncio.Event()
        self._searching = asyncio.Lock()
        self._approval_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._growth = RateLimiter(1 / 8, DAY_MS // 8000)
        """Each enforcement point's use of this voter's daily audit log quota, in seconds of quota. Each may use an
        eighth.
        """

    @cached_property
    def _log(self) -> VerdictLog:
        return VerdictLog(self._path)

    async def stop(self) -> None:
        """End all streams and policy processes, and close the verdict log."""
        for reader in self._readers.values():
            reader.cancel()
        for queue in self._load:
            queue.close()
        for policy in self._policies:
            await policy.end()
        if "_log" in vars(self):
            self._log.close()

    # -------------------------------------------------------------------------------------------------------- answering

    async def request_permits(self, messages: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        """Stream verdicts on permit requests as they complete, so that a slow request does not delay others."""
        stream = _Stream(caller_of(context).identity)
        reader = asyncio.create_task(self._read(stream, messages))
        self._readers[stream] = reader
        reader.add_done_callback(lambda _: stream.changed.set())
        try:
            while not reader.cancelled():
                if stream.evaluated:
                    yield RequestPermitsResponse(verdicts=encode(self._sign(stream))).SerializeToString()
                elif reader.done() and (reader.exception() or not stream.unanswered_bytes):
                    await reader
                    return
                else:
                    stream.changed.clear()
                    await stream.changed.wait()
        finally:
            self._readers.pop(stream).cancel()

    async def _read(self, stream: _Stream, messages: AsyncIterator[bytes]) -> None:
        inline = await asyncio.to_thread(lambda: self._policies[0].inline) if self._policies else None
        async for message in messages:
            started = time.thread_time()
            try:
                self._submit(stream, message, inline)
            finally:
                spent_ms = 1000 * (time.thread_time() - started) + 0.1  # Plus gRPC's overhead per message.
                if pause := self._reading_ms.reserve(stream.enforcer.name, time.monotonic(), spent_ms):
                    await asyncio.sleep(pause)
            while stream.unanswered_bytes > MAX_UNANSWERED_BYTES:
                stream.has_room.clear()
                await stream.has_room.wait()

    def _submit(self, stream: _Stream, message: bytes, inline: InlineRules | None) -> None:
        """Start the evaluation of the permit requests in one message."""
        now_ms = self._begin_turn(stream.enforcer.name)
        bound_ms = self._core.application.epoch.rules.max_clock_skew_ms
        inline_until = time.thread_time() + INLINE_SECONDS
        for request in _requests_in(message):
            _check_enforcer(request, stream.enforcer)
            stream.unanswered_bytes += len(request.line)
            denial = self._evaluator.precheck(request, stream.enforcer.agents, now_ms, bound_ms)
            if denial or not self._policies:
                stream.add(request, denial or None)
                continue
            policy_input = self._evaluator.policy_input(request)
            if inline and time.thread_time() < inline_until and (evaluation := inline.evaluate(policy_input)):
                log_evaluation_errors(self._policies[0].name, policy_input, evaluation)
                stream.add(request, evaluation.result)
            else:
                self._queue(stream, request, policy_input)

    def _queue(self, stream: _Stream, request: PermitRequest, policy_input: PolicyInput) -> None:
        key = next(self._keys)
        queue = min(self._load, key=self._load.__getitem__)
        self._evaluating[key] = stream, request, queue
        self._load[queue] += 1
        queue.ask(key, policy_input)

    def _should_evaluate(self, key: str) -> bool:
        """Return whether to evaluate a queued request. Deny the request if it expired or its stream closed."""
        stream, request, _ = self._evaluating[key]
        if stream in self._readers and not self._has_expired(request):
            return True
        self._on_evaluated(key, "the policy is overloaded")
        return False

    def _on_evaluated(self, key: str, evaluation: PolicyResult | str | None) -> None:
        stream, request, queue = self._evaluating.pop(key)
        self._load[queue] -= 1
        stream.add(request, evaluation)

    def _sign(self, stream: _Stream) -> SignedVerdicts:
        """Return the signed verdicts for a stream's evaluated permit requests.

        Each verdict is numbered and written to the verdict log before it is signed.

        This method must not yield to the event loop, so that no COMMIT is signed between the check for holds and the
        signature.
        """
        now_ms = self._begin_turn(stream.enforcer.name)
        verdicts = []
        recorded_end, _ = self._core.application.state.verdict_log_ends.get(self._core.voter, (0, 0))
        batch = stream.evaluated[:MAX_ITEMS]
        stream.evaluated = stream.evaluated[MAX_ITEMS:]
        for number, (request, evaluation) in enumerate(batch, self._log.next_number(now_ms, recorded_end)):
            if isinstance(evaluation, str):
                verdicts.append(PermitVerdict.to(request, number, VerdictValue.DENY, evaluation))
            else:
                verdicts.append(
                    PermitVerdict.to(request, number, *self._evaluator.verdict(request, evaluation, now_ms))
                )
            stream.unanswered_bytes -= len(request.line)
        self._log.append(stream.enforcer.name, verdicts, now_ms)
        self._verdict_logged.set()
        stream.has_room.set()
        return SignedVerdicts.by(self._key, self._cluster, tuple(verdicts))

    def _begin_turn(self, enforcer: str) -> int:
        """Check that this node may sign verdicts for an enforcement point, and return the current time.

        The result is valid only until the caller yields to the event loop.

        Raises:
            NotSigningError: The node is not signing, or its verdicts have been uncommitted for too long.
            RequestRejectedError: The enforcement point has used up its share of the verdict log.
        """
        now_ms = self._driver.clock()
        self._hold_reason.cache_clear()
        if self._log.is_overdue(now_ms):
            minutes = MAX_UNCOMMITTED_VERDICT_MS // 60_000
            raise NotSigningError(
                f"The node has been unable to commit its verdicts for {minutes} minutes. Run `acp doctor` to find "
                "the cause."
            )
        if reason := self._core.replica.signing_disabled_reason:  # The node may have lost its COMMIT for a quarantine.
            raise NotSigningError(f"The node is not signing: {reason}")
        if not self._log.has_room(enforcer, self._settings.max_log_mib * 2**20):
            message = (
                f"{enforcer} has used up its share of the verdict log. Increase permits.max_log_mib or reduce "
                "permits.retention_days in the node's config.toml."
            )
            raise RequestRejectedError(Reason.AUDIT_LOG_QUOTA_EXCEEDED, message)
        return now_ms

    def _has_expired(self, request: PermitRequest) -> bool:
        return self._driver.clock() > request.requested_ms + self._core.application.epoch.rules.permit_ttl_ms

    # ------------------------------------------------------------------------------------------------------- approvers

    async def request_approval(
        self, rpc_request: api_messages.RequestApprovalRequest, caller: Caller
    ) -> api_messages.ApprovalStatus:
        """Create a proposal that asks human approvers to permit a tool call, and return its status.

        If any voter has already proposed the tool call, return the status of that proposal instead.
        """
        permit = decode(rpc_request.permit, Permit)
        request = read_request(permit.request.line)
        _check_enforcer(request, caller.identity)
        proposal, disclosure = self._proposal_for(request)

        async def order() -> Outcome:
            known = await self._driver.read(lambda _: self._admit(permit, proposal))
            return known or await self._driver.ask(lambda ticket, _: self._core.propose(ticket, proposal, disclosure))

        # One proposal at a time, even if the enforcement point disconnects. A submitted proposal cannot be taken back,
        # and many of them would fill this voter's share of the mempool.
        turn = self._approval_locks[request.enforcer]
        await turn.acquire()
        ordering = asyncio.create_task(order())
        ordering.add_done_callback(lambda _: turn.release())
        outcome = await asyncio.shield(ordering)
        if not outcome.accepted:
            raise RequestRejectedError(outcome.reason, outcome.message)
        return await self._driver.read(lambda store: _approval_request(store, proposal.request_id, outcome.proposal_id))

    def vote_on_proposal(self, agent: str, evidence: bytes, now_ms: int) -> PolicyResult | None:
        """Return this voter's vote on a proposal to permit a tool call.

        None leaves the vote to human approvers.

        The result is also None while the node cannot determine which agents are blocked.
        """
        self._hold_reason.cache_clear()
        with suppress(NotSigningError):
            return self._evaluator.vote(agent, evidence, now_ms)
        return None

    def _proposal_for(self, request: PermitRequest) -> tuple[Proposal, Disclosure]:
        """Build the proposal that asks human approvers to permit a tool call, and its evidence.

        The request ID and the salt are derived from the tool call, so that every voter finds the same proposal, even
        after a restart.
        """
        rules = self._core.application.epoch.rules
        call = request.call
        disclosure = Disclosure(Raw(encode(request.evidence)), digest_of(("salt", call))[:32])
        proposal = Proposal(
            proposer=self._core.voter,
            request_id=digest_of(("id", call))[:60],
            action=PERMIT,
            target=request.agent,
            evidence=disclosure.salted,
            window_ms=rules.window_ms(PERMIT),
            expiry_ms=rules.expiry_ms(PERMIT),
            created_ms=self._driver.clock(),
            requested_by=request.enforcer,
        )
        return proposal, disclosure

    def _admit(self, permit: Permit, proposal: Proposal) -> Outcome | None:
        """Check whether a request for human approval must be submitted as a new proposal.

        Return None if it must be submitted. Otherwise return the outcome that is already known for the proposal.

        Raises:
            RequestRejectedError: The permit is invalid or expired, or the enforcement point has exceeded its quota.
        """
        state = self._core.application.state.at(proposal.created_ms)
        enforcer = permit.request.enforcer
        if (outcome := check_proposal(state, proposal).outcome) is not None:
            return outcome
        try:
            check_verdicts(permit, self._cluster, state.epoch, (VerdictValue.ALLOW, VerdictValue.REVIEW))
        except VerificationError as error:
            raise field_error("permit", f"does not qualify for review by approvers: {error}") from error
        if self._has_expired(permit.request):
            raise field_error("permit", "has expired. Request a new permit.")
        used_ms = quota_used_until_ms(state, proposal) - max(
            state.time_ms, state.quota_used_until_ms.get(self._core.voter, 0)
        )
        if not self._growth.try_acquire(enforcer, time.monotonic(), used_ms / 1000):
            raise RequestRejectedError(
                Reason.AUDIT_LOG_QUOTA_EXCEEDED,
                f"{enforcer} has exceeded its daily quota of approval requests. Retry later.",
            )
        return None

    # ---------------------------------------------------------------------------------------------------------- the log

    async def maintain_log(self) -> None:
        """Run the background maintenance of the verdict log until canceled.

        This task commits the Merkle root of each segment to the audit log, and deletes expired segments.

        Raises:
            StorageError: The verdict log cannot be read or written.
        """
        if not self._path.exists():
            await self._verdict_logged.wait()
        log = self._log
        clock = self._driver.clock
        while True:
            self._verdict_logged.clear()
            oldest = log.oldest_recorded()
            since_ms = log.unrecorded_since_ms
            drop_ms = MAX_INTEGER if oldest is None else oldest.ended_ms + self._settings.retention_days * DAY_MS
            if log.unrecorded:
                await self._commit_segment(log.unrecorded[0])
            elif since_ms is not None and clock() >= since_ms + 1000 * self._settings.commit_interval_seconds:
                log.seal()
            elif oldest is not None and clock() >= drop_ms:
                log.drop_oldest(oldest)
                await asyncio.sleep(0.01)  # Let other tasks run.
            elif since_ms is not None:
                await asyncio.sleep(self._settings.commit_interval_seconds - (clock() - since_ms) / 1000)
            else:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._verdict_logged.wait(), (drop_ms - clock()) / 1000)

    async def _commit_segment(self, segment: Segment) -> None:
        def root(epoch: int) -> VerdictRoot:
            return VerdictRoot(
                self._cluster, epoch, segment.first, segment.size, segment.root, bool(segment.interrupted)
            )

        with suppress(NotSigningError, MempoolFullError):
            outcome = await self._driver.ask(
                lambda ticket, now: self._core.submit_record(ticket, root, now), needs_quorum=False
            )
            if outcome.accepted or outcome.reason == Reason.VERDICTS_OUT_OF_ORDER:
                return self._log.mark_recorded(outcome.entry if outcome.accepted else REJECTED_ENTRY)
        return await asyncio.sleep(RETRY_SECONDS)

    async def list_verdicts(
        self, rpc_request: api_messages.ListVerdictsRequest, _caller: Caller
    ) -> api_messages.VerdictPage:
        """Return a page of this voter's verdicts on permit requests, newest first.

        A verdict comes with an inclusion proof once the Merkle root of its segment is in the audit log.
        """
        if not self._path.exists():
            return api_messages.VerdictPage((), 0)
        limit = min(rpc_request.page_size or DEFAULT_PAGE_SIZE, DEFAULT_PAGE_SIZE)
        ends = rpc_request.until_ms or MAX_INTEGER
        query = VerdictQuery(
            limit,
            rpc_request.before or MAX_INTEGER,
            rpc_request.since_ms,
            ends,
            rpc_request.agent or EVERY_TARGET,
            rpc_request.tool,
        )
        async with CALLER.get().computing, self._searching:
            searching = asyncio.ensure_future(asyncio.to_thread(search, self._path, query))
            try:
                page, before = await asyncio.shield(searching)
            finally:
                await asyncio.wait({searching})  # A canceled call must not let a second search thread start.
        excerpts = []
        for entry, verdicts in page:
            root = await self._driver.read(partial(root_proof, sequence=entry)) if entry else None
            excerpts.append(encode(LogExcerpt(self._core.voter, verdicts, root)))
        return api_messages.VerdictPage(tuple(excerpts), before)


def _requests_in(message: bytes) -> list[PermitRequest]:
    with suppress(DecodeError):
        if len(message) <= MAX_BATCH_BYTES:
            return [read_request(raw) for raw in RequestPermitsRequest.FromString(message).requests]
    raise field_error("requests", f"must be sent in a RequestPermitsRequest of at most {MAX_BATCH_BYTES} bytes")


def _check_enforcer(request: PermitRequest, enforcer: Identity) -> None:
    if request.enforcer != enforcer.name:
        raise RequestRejectedError(
            RpcReason.ROLE_NOT_ALLOWED,
            f"The TLS certificate of {enforcer.name} cannot request permits as {request.enforcer}",
        )


def _approval_request(store: Store, request_id: str, proposal_id: str) -> api_messages.ApprovalStatus:
    known = next((candidate for candidate in store.state.requested(request_id) if candidate.id == proposal_id), None)
    if not isinstance(known, FinishedProposal):
        return api_messages.ApprovalStatus(proposal_id, Decision.PENDING, "")
    certificate = decision_certificate(store, parse_proposal_id(proposal_id)) or b""
    return api_messages.ApprovalStatus(proposal_id, known.decision, certificate.decode())
