"""The node's side of permits: request streams from enforcement points, probes, and the verdict log.

`replication.protocol.schema.permits` defines the formats, and `node.permits.permit_quotas` the limits. Verdicts bypass
the driver, because they read the core's state but never change it. They use separate policy processes, so that a vote
on a quarantine never waits behind the suspect agent's tool calls. Ordinary calls under a policy file need no process.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from itertools import chain, islice, repeat
from typing import Any, Final

from google.protobuf.message import DecodeError
from msgspec import structs

from agent_consensus.formats.names import AGENT_FORM, EVERY_TARGET, covers, is_agent
from agent_consensus.formats.transcripts import Transcript
from replication._util.codec import MalformedError, encode
from replication._util.ratelimit import RateLimiter
from replication._util.times import host_time_ms
from replication.api import messages as api_messages
from replication.api.messages import QuotaUsage
from replication.node.core import NotSigningError
from replication.node.core.dry_run import MAX_PARTIES, audit_log_usage, refusals
from replication.node.permits import permit_quotas
from replication.node.permits.core.limits import Limits
from replication.node.permits.core.permit_evaluator import (
    Judgment,
    PermitEvaluator,
    Problem,
    hold_reason,
    is_due_to_policy,
    manual_evaluation,
    probe_judgment,
)
from replication.node.permits.core.restrictions import RestrictionLookup
from replication.node.permits.permit_quotas import (
    REQUEST_OVERHEAD_BYTES,
    EnforcerQuota,
    InlineQuota,
    ProblemCounter,
    RequestPool,
    Stopwatch,
)
from replication.node.permits.transcript_intake import TranscriptIntake
from replication.node.permits.verdicts.recorder import MAX_RECORDING_BYTES, Recorder, RecordingFiles
from replication.node.permits.verdicts.verdict_counts import VerdictCounts
from replication.node.permits.verdicts.verdict_keeper import VerdictKeeper
from replication.node.runtime.caller import Caller, Context, caller_of
from replication.node.runtime.driver import Driver
from replication.node.runtime.policy_budget import PolicyBudget
from replication.node.runtime.policy_queue import PolicyQueue
from replication.node.runtime.quotas import CALLER
from replication.node.runtime.status import RequestRejectedError, RpcReason, field_error
from replication.node.setup.active_policy import ActivePolicy
from replication.node.setup.directory import CheckedNodeDirectory
from replication.node.setup.memory import MemorySizes
from replication.node.storage.database import Section
from replication.node.storage.volume import Volume
from replication.policy.checks.explanations import explain
from replication.policy.engine import EncodedCall
from replication.policy.evaluation import Evaluation
from replication.policy.settings import PolicyKind
from replication.protocol.crypto.roles import Identity
from replication.protocol.ledger.calls import account_slots, claim_error
from replication.protocol.ledger.state import State
from replication.protocol.ledger.totals import Totals
from replication.protocol.schema.call_details import MAX_LOGGED_BYTES
from replication.protocol.schema.connections import CONNECT
from replication.protocol.schema.permits import (
    CARRIED_VALUES,
    MAX_BATCH_BYTES,
    PROBE_NAME,
    PROBES,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    check_contents,
    excerpt_of,
    keep_arguments,
    probe_request,
    read_envelope,
    unmask_request,
)
from replication.protocol.schema.records import MAX_ITEMS, Excerpt, VerdictCode
from replication.protocol.schema.transcript_cache import TranscriptPool
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse, TranscriptPart

INLINE_MS: Final = 20
"""The CPU time for one message after which its remaining requests are sent to the policy process.

The node abandons a single evaluation once its `Stopwatch.delay_ms` is twice as long.
"""

MESSAGE_MS: Final = 0.1
"""The CPU time that gRPC spends on one message."""

STREAM_MS: Final = 2.0
"""The CPU time that is charged for opening and closing a stream."""

BURST_MS: Final = 250
"""The CPU time that an enforcement point may use at once."""

MAX_PAUSE_SECONDS: Final = 5.0

MAX_CACHED_AGENTS: Final = 4096

PROBE_RETRY_SECONDS: Final = 1.0
DRAIN_CHECK_SECONDS: Final = 0.02

TRANSCRIPT_WAIT_FRACTION: Final = 1 / 6
"""The fraction of a permit's lifetime for which a request waits for its transcript."""

_OBJECTIONS: Final = (VerdictValue.REVIEW, VerdictValue.DENY)
_INVALID: Final = Judgment.error(
    VerdictCode.INVALID_REQUEST, "the call is not in canonical JSON, or its secrets are not masked"
)
_QUEUE_FULL: Final = Judgment.error(
    VerdictCode.QUEUE_QUOTA, "too many of the agent's requests wait for the policy; retry later"
)
_OVERLOADED: Final = Judgment.error(VerdictCode.POLICY_OVERLOADED, "the request expired while it waited for the policy")
_TOO_SLOW: Final = Judgment.error(
    VerdictCode.POLICY_OVERLOADED, "the policy did not answer within half of the permit's lifetime"
)


@dataclass(eq=False, slots=True)
class _Stream:
    """The state of one request stream.

    Attributes:
        owner: The name that the stream is charged to: its enforcement point, or `PROBES`.
        agents: The agents that the TLS certificate names.
        transcripts: The uploads of transcripts, and the requests that wait for them.
        prober: The caller, if the stream carries a probe.
        ready: The requests that are ready for a verdict, each with its account and its evaluation or judgment.
        queued: The requests that are waiting for a transcript or for the policy, or are being evaluated.
        is_uploading: Whether the latest response told the enforcement point to upload transcripts.
        must_respond: Whether a response is due even without a verdict, because a transcript is needed.
        skew_ms: How far the node's clock is ahead, according to the latest message.
        message_stopwatch: The stopwatch that started with the latest message.
    """

    owner: str
    agents: Collection[str]
    quota: EnforcerQuota[_QueuedRequest]
    transcripts: TranscriptIntake[_QueuedRequest]
    prober: str = ""
    ready: list[tuple[PermitRequest, str, Evaluation | Judgment]] = field(default_factory=list)
    queued: dict[_QueuedRequest, None] = field(default_factory=dict)
    is_uploading: bool = False
    must_respond: bool = False
    skew_ms: int = 0
    message_stopwatch: Stopwatch = field(default_factory=Stopwatch)
    unanswered_bytes: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(eq=False, slots=True)
class _QueuedRequest:
    stream: _Stream
    request: PermitRequest
    account: str
    shadow_deadline: asyncio.TimerHandle | None = field(default=None, kw_only=True)
    is_answered: bool = field(default=False, kw_only=True)


class PermitService:
    """The gRPC service that answers permit requests.

    The server must run `log.maintain` as a background task, and call `stop` at shutdown.

    Attributes:
        log: The verdict log.
        problems: The counts of errors, policy failures and dropped verdicts.
        verdict_counts: The numbers of verdicts since the process started. Probes are not counted.
    """

    def __init__(
        self, checked: CheckedNodeDirectory, driver: Driver, policy: ActivePolicy, volume: Callable[[], Volume]
    ) -> None:
        config = checked.config
        memory = MemorySizes.of(config)
        self._settings = config.permits
        self._first_probe: asyncio.Task[object] | None = None
        self.archives: Callable[[], api_messages.ArchiveHealth | None] = lambda: None
        """The source of the state of the archive directory, which `health` includes."""
        self.problems = ProblemCounter()
        self.verdict_counts = VerdictCounts()
        self.log = VerdictKeeper(checked, driver, self.problems, volume)
        self._key = checked.signing_key
        self._driver = driver
        self._core = driver.core
        self._cluster = checked.genesis.cluster
        self._states: list[State] = []
        """The states whose holds are cached. `_begin_turn` clears the cache when they change."""
        self._hold_reason = lru_cache(MAX_CACHED_AGENTS)(partial(hold_reason, driver.core))
        self._restriction_on = lru_cache(MAX_CACHED_AGENTS)(RestrictionLookup(driver.core))
        self._is_shadow = lru_cache(MAX_CACHED_AGENTS)(lambda account: self._policy.is_shadow(account))
        self._evaluator = PermitEvaluator(
            config.id,
            self._cluster,
            self._hold_reason,
            self._restriction_on,
            self._count_denial,
            memory.records,
            self._is_shadow,
        )
        self._policy = policy
        self._limits = Limits(policy.policy_set)
        self._reads_transcripts = policy.settings.reads_transcripts
        self._queue = self._new_queue()
        self._old_queue = self._queue
        """The queue of the previous policy, until it has evaluated its last request."""
        self._requests = RequestPool[_QueuedRequest](memory.request_bytes)
        self._transcripts = TranscriptPool(memory.transcript_bytes)
        self._recorder: Recorder | None = None
        if config.permits.record:
            files = RecordingFiles(checked.node_dir.recordings, MAX_RECORDING_BYTES, lambda: volume().spare_bytes)
            self._recorder = Recorder(files, self.problems, memory.recorder_bytes)
        self._handlers: dict[_Stream, asyncio.Task[Any] | None] = {}
        self._is_stopping = False
        self._enforcer_ms = RateLimiter(1000 * permit_quotas.ENFORCER_CPU_SHARE, BURST_MS, MAX_PAUSE_SECONDS)
        self._inline = InlineQuota()
        self._probes = RateLimiter(1, 20, MAX_PAUSE_SECONDS)
        driver.on_hold = self._clear_family

    def start(self) -> None:
        """Start probing the policy server, which may be down."""
        if self._policy.settings.kind == PolicyKind.HTTP:
            self._first_probe = asyncio.create_task(self._probe_until_answered())

    async def _probe_until_answered(self) -> None:
        while True:
            [evaluation] = await self._policy.permit_workers[0].evaluate([self.probe_input()])
            if not evaluation.is_lost:
                return
            await asyncio.sleep(PROBE_RETRY_SECONDS)

    @property
    def awaits_policy_server(self) -> bool:
        """Whether the policy server has not answered since the node started."""
        return self._first_probe is not None and not self._first_probe.done()

    async def drain(self) -> None:
        """Wait until the requests that the node has received so far are answered. The caller limits the time."""
        waiting = [queued for stream in self._handlers for queued in stream.queued]
        while waiting:
            waiting = [queued for queued in waiting if queued in queued.stream.queued]
            await asyncio.sleep(DRAIN_CHECK_SECONDS)  # The last pause lets the streams send their verdicts.

    def probe_input(self) -> EncodedCall:
        """Return a tool call with which the node can test a policy."""
        return self._evaluator.policy_input(probe_request(self._cluster, "start", host_time_ms()), host_time_ms())

    def change_policy(self, policy: ActivePolicy) -> None:
        """Pass all further requests to a new policy. The caller must then await `finish_old_requests`.

        Queued requests stay with the old policy, because they may lack the transcripts that the new policy reads.
        No denial of the old policy stays cached, even if the digests are equal: a digest covers neither data files nor
        a policy server.
        """
        if self._first_probe is not None:  # A reload has probed the new policy's server.
            self._first_probe.cancel()
        self._policy = policy
        self._limits.configure(policy.policy_set)
        self._reads_transcripts = policy.settings.reads_transcripts
        self._queue = self._new_queue()
        self._is_shadow.cache_clear()
        self._evaluator.denials.forget_cached()
        for stream in self._handlers:
            stream.ready[:] = [(request, account, _uncached(outcome)) for request, account, outcome in stream.ready]
        if not self._wants_transcripts():
            for queued in [queued for stream in self._handlers for queued in stream.queued]:
                if queued.stream.transcripts.cancel(queued, queued.request):
                    self._resume(queued, None)

    async def finish_old_requests(self) -> None:
        """Wait until the previous policy has evaluated the requests that it received."""
        await self._old_queue.drain()
        self._old_queue = self._queue

    def _new_queue(self) -> PolicyQueue[_QueuedRequest]:
        policy = self._policy

        def on_evaluation(queued: _QueuedRequest, evaluation: Evaluation) -> None:
            self._on_evaluation(queued, evaluation if policy is self._policy else _uncached(evaluation))

        # A new policy starts with a full budget, because the old policy's costs say nothing about it.
        budget = PolicyBudget(
            self._settings.policy_cpu_percent / 100, self._settings.timeout_seconds * self._settings.workers
        )
        return PolicyQueue(
            policy.permit_workers,
            self._should_evaluate,
            on_evaluation,
            self._settings.concurrency,
            policy.errors,
            budget,
        )

    async def stop(self) -> None:
        """End all streams and evaluations, and close the verdict log."""
        self._is_stopping = True
        for handler in filter(None, self._handlers.values()):
            handler.cancel()
        self._queue.close()
        self._old_queue.close()
        if self._first_probe is not None:
            self._first_probe.cancel()
        if self._recorder is not None:
            await self._recorder.close()
        self.log.close()

    # ---------------------------------------------------------------------------------------------------------- streams

    async def request_permits(self, messages: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        """Serve the permit stream of a gRPC caller."""
        async with aclosing(self.answer_stream(messages, caller_of(context).identity)) as responses:
            async for response in responses:
                yield response

    async def answer_stream(self, messages: AsyncIterator[bytes], identity: Identity) -> AsyncGenerator[bytes]:
        """Stream verdicts on permit requests as they complete, so that a slow request does not delay others."""
        stream = self._new_stream(identity.name, identity.agents)
        try:
            async with aclosing(self._serve(stream, messages)) as batches:
                async for verdicts in batches:
                    yield self._response(stream, verdicts)
        except asyncio.CancelledError:
            if not self._is_stopping:  # At shutdown, the stream ends normally.
                raise

    def _new_stream(self, owner: str, agents: Collection[str], prober: str = "") -> _Stream:
        transcripts = TranscriptIntake(self._transcripts.cache_of(owner), self._on_transcript)
        return _Stream(owner, agents, self._requests.quota_of(owner), transcripts, prober)

    def _response(self, stream: _Stream, verdicts: bytes) -> bytes:
        stream.is_uploading = self._wants_transcripts()
        stream.must_respond = False
        response = RequestPermitsResponse(
            verdicts=verdicts,
            wants_transcripts=stream.is_uploading,
            missing_transcripts=stream.transcripts.missing,
            clock_ms=host_time_ms(),
        )
        stream.transcripts.missing.clear()
        return response.SerializeToString()

    async def _serve(self, stream: _Stream, messages: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Yield the encoded `SignedVerdicts` for the requests in `messages`, or no bytes to ask for transcripts.

        While no request waits for a policy process, one task reads, evaluates, signs and responds.
        """
        receiving: asyncio.Task[bool] | None = None
        is_open = not self._is_stopping
        self._handlers[stream] = asyncio.current_task()
        try:
            while is_open or stream.ready or stream.queued:
                if stream.ready:
                    yield self._sign(stream)
                elif stream.must_respond:
                    yield b""
                elif receiving is None and not stream.queued:
                    is_open = await self._receive(stream, messages)
                elif receiving is None and is_open:
                    receiving = asyncio.create_task(self._receive(stream, messages))
                    receiving.add_done_callback(lambda _: stream.changed.set())
                elif receiving is not None and receiving.done():
                    is_open = receiving.result()
                    receiving = None
                else:
                    stream.changed.clear()
                    await stream.changed.wait()
        finally:
            if receiving is not None and not receiving.cancel() and not receiving.cancelled():
                receiving.exception()  # The stream has ended, so the error has no recipient.
            self._release(stream)

    def _release(self, stream: _Stream) -> None:
        """Free everything that an ended stream holds. A running evaluation stays charged until it finishes."""
        del self._handlers[stream]
        for queued in list(stream.queued):
            self._withdraw(queued, _OVERLOADED)
        stream.ready.clear()
        stream.transcripts.close()
        stream.quota.answered(stream.unanswered_bytes)
        self._charge(stream, STREAM_MS)

    async def _receive(self, stream: _Stream, messages: AsyncIterator[bytes]) -> bool:
        """Read one message once the stream's owner is within its quotas. Return False if the stream has ended."""
        await self._wait_for_quotas(stream)
        message = await anext(messages, None)
        if message is None:
            return False
        if len(message) > MAX_BATCH_BYTES:
            raise field_error("requests", f"must be sent in a RequestPermitsRequest of at most {MAX_BATCH_BYTES} bytes")
        # The streams of many replicas can all have passed the first check, and then receive their messages together.
        async with stream.quota.turn:
            await asyncio.sleep(0)  # Otherwise all of those messages would run before the next heartbeat.
            await self._wait_for_quotas(stream)
            stream.message_stopwatch = Stopwatch()
            try:
                self._submit(stream, message)
            finally:
                self._charge(stream, stream.message_stopwatch.cpu_ms() + MESSAGE_MS)
        return True

    async def _wait_for_quotas(self, stream: _Stream) -> None:
        if pause := self._charge(stream, 0):
            await asyncio.sleep(pause)
        await stream.quota.wait_for_room()

    def _charge(self, stream: _Stream, cpu_ms: float) -> float:
        """Charge a stream's owner for CPU time, and return the seconds for which the owner must pause."""
        return self._enforcer_ms.reserve(stream.owner, time.monotonic(), cpu_ms)

    # ------------------------------------------------------------------------------------------------------- evaluation

    def _submit(self, stream: _Stream, message: bytes) -> None:
        """Start the evaluation of the permit requests in one message."""
        now_ms = self._begin_turn()
        requests, parts, stream.skew_ms = _read_message(message, PROBE_NAME if stream.prober else stream.owner)
        endings = [(part.request, stream.transcripts.receive(part)) for part in parts if self._wants_transcripts()]
        size = sum(map(_size_of, requests))
        stream.unanswered_bytes += size
        stream.quota.received(size)
        for request in requests:
            account = stream.prober or request.account
            if judgment := self._check(stream, request, now_ms):
                stream.ready.append((request, account, judgment))
            else:
                self._start(_QueuedRequest(stream, request, account), now_ms)
        for digest, ending in endings:
            if ending is not None:
                stream.transcripts.settle(digest, ending)
        stream.must_respond |= bool(stream.transcripts.missing)

    def _wants_transcripts(self) -> bool:
        return self._reads_transcripts or self._recorder is not None

    def _check(self, stream: _Stream, request: PermitRequest, now_ms: int) -> Judgment | None:
        """Return the verdict on a request that the policy must not evaluate, or None."""
        check = self._evaluator.check_origin if stream.prober else self._evaluator.precheck
        max_skew_ms = self._core.application.epoch.rules.max_clock_skew_ms
        judgment = check(request, stream.agents, now_ms, max_skew_ms, stream.skew_ms)
        if judgment is not None and not self._settings.log_arguments:
            return judgment
        # Even a refused request is checked before its arguments are logged, because it may have unmasked secrets.
        invalid = _check_contents(request)
        if invalid is None and self._settings.log_arguments:
            keep_arguments(request)
        return judgment or invalid

    def _start(self, queued: _QueuedRequest, now_ms: int) -> None:
        """Evaluate a valid request at once, or let it wait for its transcript or for a policy process."""
        stream, request = queued.stream, queued.request
        transcript = stream.transcripts.find(request) if self._wants_transcripts() else None
        if self._wants_transcripts() and request.transcript and transcript is None:
            self._enqueue(queued, None)
        elif isinstance(outcome := self._evaluate(queued, transcript, now_ms), EncodedCall):
            self._enqueue(queued, outcome)
        else:
            stream.ready.append((request, queued.account, outcome))

    def _evaluate(
        self, queued: _QueuedRequest, transcript: Transcript | None, now_ms: int
    ) -> Evaluation | Judgment | EncodedCall:
        """Return the outcome of a request if the node can find it in its own process, or else the worker's input."""
        stream, request = queued.stream, queued.request
        if request.tool == CONNECT:
            return self._policy.evaluate_connection(request)
        # A confirmed request repeats a call that is already recorded.
        if self._recorder is not None and not stream.prober and not request.confirmed_by:
            self._recorder.add(request, transcript)
        if not self._policy.permit_workers:
            return manual_evaluation(request)
        if transcript is not None and (denial := self._evaluator.remembered(request, now_ms, transcript)):
            return denial
        call = self._evaluator.policy_input(request, now_ms, transcript)
        fraction = self._inline.fraction_of_steps(stream.owner, time.monotonic())
        # A probe must test the worker too.
        if stream.prober or not fraction or stream.message_stopwatch.cpu_ms() > INLINE_MS:
            return call
        stopwatch = Stopwatch()
        evaluation = self._policy.evaluate_inline(call, lambda: stopwatch.delay_ms() > 2 * INLINE_MS, fraction)
        self._inline.charge(stream.owner, time.monotonic(), stopwatch.delay_ms())
        if evaluation is None:
            return call
        self._queue.errors.add(call, evaluation)
        return evaluation

    def _enqueue(self, queued: _QueuedRequest, policy_input: EncodedCall | None) -> None:
        """Queue a request for the policy. Without a policy input, the request first waits for its transcript."""
        stream = queued.stream
        if not stream.quota.enqueue(queued.account, queued, _size_of(queued.request)):
            stream.ready.append((queued.request, queued.account, _QUEUE_FULL))
            return
        stream.queued[queued] = None
        self._limit_wait(queued)
        if policy_input is None:
            seconds = TRANSCRIPT_WAIT_FRACTION * self._core.application.epoch.rules.permit_ttl_ms / 1000
            stream.transcripts.wait(queued, queued.request, seconds)
            stream.must_respond |= not stream.is_uploading
        else:
            self._queue.ask(queued, policy_input, stream.owner, queued.account)
        self._enforce_queue_quota(queued)

    def _on_transcript(self, queued: _QueuedRequest, transcript: Transcript | None) -> None:
        if transcript is None:
            self.problems.add(Problem.TRANSCRIPT_MISSING, queued.stream.owner, queued.account)
        self._resume(queued, transcript)

    def _resume(self, queued: _QueuedRequest, transcript: Transcript | None) -> None:
        """Pass a request that no longer waits for its transcript to the policy."""
        outcome = self._evaluate(queued, transcript, host_time_ms())
        if isinstance(outcome, EncodedCall):
            self._queue.ask(queued, outcome, queued.stream.owner, queued.account)
        else:
            self._on_evaluation(queued, outcome)

    def _limit_wait(self, queued: _QueuedRequest) -> None:
        """In shadow mode, answer a request before its enforcement point gives up, however slow the policy is."""
        if self._is_shadow(queued.account) and not queued.stream.prober:
            seconds = self._core.application.epoch.rules.permit_ttl_ms / 2000
            queued.shadow_deadline = asyncio.get_running_loop().call_later(seconds, self._give_up, queued)

    def _give_up(self, queued: _QueuedRequest) -> None:
        if not self._withdraw(queued, _TOO_SLOW) and queued.stream in self._handlers:
            self._answer(queued, _TOO_SLOW)  # The running evaluation stays charged until it finishes.

    def _enforce_queue_quota(self, newest: _QueuedRequest) -> None:
        """Make room for a new request at the expense of the largest account, which may be the request's own."""
        while (excess := newest.stream.quota.excess()) is not None:
            if not self._withdraw(excess, _QUEUE_FULL) and not self._withdraw(newest, _QUEUE_FULL):
                return

    def _withdraw(self, queued: _QueuedRequest, judgment: Judgment) -> bool:
        """Answer a request without the policy. Return False if its evaluation has already started."""
        is_queued = self._queue.discard(queued) or self._old_queue.discard(queued)
        is_waiting = is_queued or queued.stream.transcripts.cancel(queued, queued.request)
        if is_waiting:
            self._on_evaluation(queued, judgment)
        return is_waiting

    def _should_evaluate(self, queued: _QueuedRequest) -> bool:
        """Return whether to evaluate a queued request. If not, answer the request with an error."""
        expires_ms = queued.request.requested_ms + self._core.application.epoch.rules.permit_ttl_ms
        if queued.stream not in self._handlers or host_time_ms() > expires_ms:
            self._on_evaluation(queued, _OVERLOADED)
            return False
        return True

    def _on_evaluation(self, queued: _QueuedRequest, outcome: Evaluation | Judgment) -> None:
        stream = queued.stream
        del stream.queued[queued]
        stream.quota.dequeue(queued.account, queued)
        if queued.shadow_deadline is not None:
            queued.shadow_deadline.cancel()
        if not queued.is_answered:
            self._answer(queued, outcome)
        stream.changed.set()

    def _answer(self, queued: _QueuedRequest, outcome: Evaluation | Judgment) -> None:
        stream = queued.stream
        queued.is_answered = True
        stream.ready.append((queued.request, queued.account, outcome))
        stream.changed.set()

    def _clear_family(self, family: str) -> None:
        """Release the quotas that a family of agents uses, after a hold has blocked the family."""
        self._evaluator.denials.clear(family)
        state = self._core.application.state
        for queued in [queued for stream in self._handlers if not stream.prober for queued in stream.queued]:
            agent = queued.request.agent
            if covers(family, agent) and (hold := state.blocking_hold(agent)):
                self._withdraw(queued, Judgment.held(hold))

    # ---------------------------------------------------------------------------------------------------------- signing

    def _sign(self, stream: _Stream) -> bytes:
        """Return the encoded `SignedVerdicts` for a stream's evaluated permit requests.

        Each verdict is numbered and written to the verdict log before it is signed.

        This method must not yield to the event loop, so that no COMMIT is signed between the check for holds and the
        signature.
        """
        stopwatch = Stopwatch()
        now_ms = self._begin_turn()
        # The epoch is the committed one, because a clock repair for which this voter signed COMMIT may still fail.
        position = self._states[0].epoch.number, self._states[-1].height
        batch = [
            (request, account, outcome if stream.prober else self._with_state(request, outcome, now_ms))
            for request, account, outcome in stream.ready[:MAX_ITEMS]
        ]
        del stream.ready[:MAX_ITEMS]
        excerpts: dict[str, Excerpt] = {}
        verdicts = tuple([
            PermitVerdict.to(request, number, *self._judge_probe(request, outcome), position=position)
            if stream.prober
            else self._verdict(request, number, outcome, now_ms, position, excerpts)
            for number, (request, _, outcome) in enumerate(batch, self.log.next_number(now_ms))
        ])  # fmt: skip
        details = [request.details for request, _, _ in batch] if self._settings.log_arguments else []
        accounts = [account for _, account, _ in batch]
        self.log.append(stream.owner, accounts, verdicts, now_ms, excerpts.values(), details)
        size = 0
        for (request, _, outcome), verdict in zip(batch, verdicts, strict=True):
            size += _size_of(request)
            if not stream.prober:
                self._core.local_voter.verdicts.record(request, verdict)
                findings = outcome.findings if isinstance(outcome, Evaluation) else ()
                self.verdict_counts.add(verdict, [finding.check for finding in findings])
        stream.unanswered_bytes -= size
        stream.quota.answered(size)
        message = SignedVerdicts.by(self._key, self._cluster, verdicts, _for_approvers(verdicts, excerpts))
        denied = (item.excerpt for item in verdicts if item.excerpt and item.value is VerdictValue.DENY)
        signed = encode(structs.replace(message, checks={digest: excerpts[digest].checks for digest in denied}))
        self._charge(stream, stopwatch.cpu_ms())
        return signed

    def _with_state(self, request: PermitRequest, outcome: Evaluation | Judgment, now_ms: int) -> Evaluation | Judgment:
        """Apply what the policy cannot know to its evaluation: the claims, the grants, and the limits' totals."""
        if request.claim is not None and is_due_to_policy(outcome):
            claim = request.claim.within(request.enforcer)
            for state in reversed(self._states):
                if conflict := claim_error(state, claim):
                    return Judgment(VerdictValue.DENY, *conflict)
        if not isinstance(outcome, Evaluation):
            return outcome
        outcome = self._core.grants.apply(self._states, request, outcome, now_ms)
        newest = self._states[-1]
        is_charged = request.digest in newest.charged_calls
        limited = self._limits.apply(request, outcome, Totals.of(newest, now_ms), is_charged=is_charged)
        if limited.diagnostics and limited.diagnostics is not outcome.diagnostics:
            self._queue.errors.add(self._evaluator.policy_input(request, now_ms), limited)
        return limited

    def _verdict(
        self,
        request: PermitRequest,
        number: int,
        outcome: Evaluation | Judgment,
        now_ms: int,
        position: tuple[int, int],
        excerpts: dict[str, Excerpt],
    ) -> PermitVerdict:
        """Return the verdict on a tool call, and add the excerpt that it signs to `excerpts`."""
        judgment = self._judge(request, outcome, now_ms)
        shadow = None
        if self._is_shadow(request.account) and is_due_to_policy(outcome) and request.tool != CONNECT:
            judgment, shadow = self._evaluator.in_shadow_mode(request, judgment)
        excerpt = None
        if isinstance(outcome, Evaluation) and outcome.findings and (shadow or judgment.value) in _OBJECTIONS:
            # Tool results are stored only if an approver needs them, which rules out shadow mode.
            for_approvers = outcome.passages, outcome.omitted_passages, outcome.first_user_message
            quoted = for_approvers if judgment.value is VerdictValue.REVIEW else ((), 0, "")
            excerpt = excerpt_of(request, explain(outcome.findings, outcome.user_message, *quoted))
            excerpts[excerpt.digest] = excerpt
        verdict = PermitVerdict.to(request, number, *judgment, position=position, excerpt=excerpt, shadow=shadow)
        if not isinstance(outcome, Evaluation) or not (outcome.grants or outcome.charges):
            return verdict
        if shadow is None and judgment.value in CARRIED_VALUES:
            verdict = structs.replace(verdict, charges=outcome.charges, excess=outcome.excess)
        return structs.replace(verdict, grants=outcome.grants)

    def _judge(self, request: PermitRequest, outcome: Evaluation | Judgment, now_ms: int) -> Judgment:
        if isinstance(outcome, Evaluation):
            outcome = self._evaluator.verdict(request, outcome, now_ms)
        if outcome.value is VerdictValue.ERROR:
            self.problems.add(outcome.code, request.enforcer, request.account)
        return outcome

    def _count_denial(self, request: PermitRequest, evaluation: Evaluation) -> None:
        if checks := tuple(dict.fromkeys(item.check for item in evaluation.findings if item.deny and item.is_attack)):
            self._core.quarantine.denied(self._core.application.state, request, checks, host_time_ms())
            self._driver.wake()

    def _judge_probe(self, request: PermitRequest, outcome: Evaluation | Judgment) -> Judgment:
        """Return the verdict on a probe, which is never `allow` or `review`, whatever the policy returned.

        An exception in the policy does not fail the probe, because the policy may work for the agents' tools.
        """
        if not isinstance(outcome, Evaluation):
            return outcome
        if outcome.is_lost:
            return Judgment.error(VerdictCode.POLICY_FAILED, outcome.reason)
        if reason := self._hold_reason(EVERY_TARGET):
            return Judgment(VerdictValue.DENY, f"all agents are blocked: {reason}", VerdictCode.HOLD)
        restricted = self._restriction_on(EVERY_TARGET, request.tool)
        if restricted is not None and restricted[0] is VerdictValue.DENY:
            return Judgment(*restricted, VerdictCode.HOLD)
        return probe_judgment(outcome)

    def _begin_turn(self) -> int:
        """Check that this node may sign verdicts, and return the current time.

        The result is valid only until the caller yields to the event loop.

        Raises:
            NotSigningError: The node is not signing.
        """
        now_ms = host_time_ms()
        try:
            states = self._core.possible_states()
        except NotSigningError as error:  # The node may have lost its COMMIT for a quarantine.
            reason = self._core.replica.signing_disabled_reason or error
            raise NotSigningError(f"The node is not signing: {reason}") from error
        if not self._states or states[0] is not self._states[0] or states[-1] is not self._states[-1]:
            if self._states and states[0].epoch.repaired > self._states[0].epoch.repaired:
                # After a clock repair, cached denials could otherwise expire far in the future.
                self._evaluator.denials.clear(EVERY_TARGET)
            self._states = states
            self._hold_reason.cache_clear()
            self._restriction_on.cache_clear()
        return now_ms

    # ------------------------------------------------------------------------------------------------------ diagnostics

    async def get_agent_policy(
        self, request: api_messages.GetAgentPolicyRequest, caller: Caller
    ) -> api_messages.AgentPolicy:
        """Return the policy of one of the caller's own agents."""
        if not is_agent(request.agent):
            raise field_error("agent", f"must be {AGENT_FORM}")
        if not any(covers(family, request.agent) for family in caller.identity.agents):
            message = f"The TLS certificate of {caller.identity.name} does not name this agent."
            raise RequestRejectedError(RpcReason.ROLE_NOT_ALLOWED, message)
        return self._policy.of_agent(request.agent)

    async def probe_permit(
        self, rpc_request: api_messages.ProbePermitRequest, caller: Caller
    ) -> api_messages.PermitProbe:
        """Pass a probe through the path of a permit request, and test proposals through the ledger's checks."""
        request = probe_request(self._cluster, rpc_request.nonce, rpc_request.requested_ms)

        async def one_message() -> AsyncIterator[bytes]:
            yield RequestPermitsRequest(
                requests=[request.line], clock_skew_ms=rpc_request.clock_skew_ms
            ).SerializeToString()

        if not self._probes.try_acquire(caller.identity.uri, time.monotonic()):
            raise RequestRejectedError(RpcReason.TOO_MANY_CALLS, "A caller may request one probe per second.")
        async with CALLER.get().computing:
            stream = self._new_stream(PROBES, (PROBE_NAME,), caller.identity.name)
            verdicts = [batch async for batch in self._serve(stream, one_message())]
        refused = await self._driver.read(lambda store: refusals(store.state, self._core.voter, host_time_ms()))
        refused += tuple(islice(self._limits.refusals(self._totals()), MAX_PARTIES))
        return api_messages.PermitProbe(b"".join(verdicts), self.health(), refused)

    def health(self) -> api_messages.PermitHealth:
        """Return the fullest instance of each quota, and the recent problems."""
        usage = [*self._queue_usage(), *self._pending_usage(), self.log.usage()]
        usage += audit_log_usage(self._core.application.state, self._core.voter)
        if archives := self.archives():
            # A directory that takes no archive counts as full, and one that never fills up as empty.
            used = 0 if archives.days_left is None else archives.used_bytes
            sizes = (1, 1) if archives.problem else (used, max(1, used + archives.room_bytes))
            usage.append(QuotaUsage("audit_log_archives", *sizes))
        fullest = {item.quota: item for item in sorted(usage, key=lambda item: item.used / item.limit)}
        return api_messages.PermitHealth(
            quotas=tuple(fullest[quota] for quota in sorted(fullest)),
            problems=(*self.problems.recent(), *self.log.damage()),
            archives=archives,
        )

    def _queue_usage(self) -> list[QuotaUsage]:
        usage = []
        for enforcer, quota in {"": EnforcerQuota(self._requests), **self._requests.quotas}.items():
            account, used = quota.largest_account()
            usage.append(QuotaUsage("enforcer_queue", quota.queued_bytes, permit_quotas.MAX_ENFORCER_BYTES, enforcer))
            usage.append(QuotaUsage("account_queue", used, permit_quotas.MAX_ACCOUNT_BYTES, enforcer, account))
        return usage

    def _pending_usage(self) -> list[QuotaUsage]:
        state = self._core.application.state
        rules = state.epoch.rules
        levels = (
            ("cluster_pending_calls", rules.max_pending_calls),
            ("enforcer_pending_calls", rules.max_pending_calls_per_enforcer),
            ("account_pending_calls", rules.max_pending_calls_per_account),
        )
        usage = [QuotaUsage(quota, 0, limit) for quota, limit in levels]
        for owner, used in state.pending_calls.items():
            quota, limit = levels[len(owner)]
            if quota == "account_pending_calls":  # Other accounts can leave it fewer slots than it already has.
                limit = max(used, account_slots(state, *owner))
            usage.append(QuotaUsage(quota, used, limit, *owner))
        return usage

    async def list_limits(self, _: api_messages.ListLimitsRequest, _caller: Caller) -> api_messages.LimitList:
        """Return what is used and left of each limit."""
        return api_messages.LimitList(self._core.voter, await self._driver.read(lambda _: self.limit_usage()))

    def limit_usage(self) -> tuple[api_messages.LimitUsage, ...]:
        """Return the use of each limit that the active policy enforces."""
        return tuple(self._limits.usage(self._totals()))

    def _totals(self) -> Totals:
        return Totals.of(self._core.application.state, host_time_ms())

    async def list_verdicts(
        self, rpc_request: api_messages.ListVerdictsRequest, _caller: Caller
    ) -> api_messages.VerdictPage:
        """Return a page of this voter's verdicts on permit requests."""
        return await self.log.page(rpc_request)

    async def find_calls(self, rpc_request: api_messages.FindCallsRequest, _caller: Caller) -> api_messages.FoundCalls:
        """Return this voter's verdicts on tool calls, and the proposals of those calls."""
        return await self.log.find(rpc_request.calls)

    async def count_verdicts(
        self, rpc_request: api_messages.CountVerdictsRequest, _caller: Caller
    ) -> api_messages.VerdictHistogram:
        """Return the numbers of this voter's verdicts over time."""
        return await self.log.count(rpc_request)

    async def prove_verdicts(
        self, rpc_request: api_messages.ProveVerdictsRequest, _caller: Caller
    ) -> api_messages.VerdictProofs:
        """Return verdicts of this voter with their inclusion proofs."""
        proofs = await self.log.prove(rpc_request.numbers)
        checkpoint = await self._driver.read(lambda store: store.state_line(Section.DECISION))
        return api_messages.VerdictProofs(proofs.excerpts, checkpoint or b"")


def _for_approvers(verdicts: tuple[PermitVerdict, ...], excerpts: dict[str, Excerpt]) -> tuple[Excerpt, ...]:
    """Return the excerpts of the `review` verdicts, which the enforcement point passes on to approvers.

    The excerpts of other verdicts are not sent to the enforcement point.
    """
    if not excerpts:
        return ()
    return tuple(excerpts[item.excerpt] for item in verdicts if item.excerpt and item.value is VerdictValue.REVIEW)


def _uncached(outcome: Evaluation | Judgment) -> Evaluation | Judgment:
    """Return an outcome with denial caching turned off, so that a replaced policy does not decide retries."""
    if isinstance(outcome, Evaluation):
        return replace(outcome, deny_cache_seconds=0)
    return outcome


def _size_of(request: PermitRequest) -> int:
    logged_bytes = min(len(request.arguments), MAX_LOGGED_BYTES)
    return len(request.line) + len(request.secrets) + logged_bytes + REQUEST_OVERHEAD_BYTES


def _read_message(message: bytes, enforcer: str) -> tuple[list[PermitRequest], Sequence[TranscriptPart], int]:
    """Decode a message from an enforcement point, without parsing arguments or transcript entries."""
    try:
        decoded = RequestPermitsRequest.FromString(message)
    except DecodeError:
        raise field_error("requests", "must be sent in a RequestPermitsRequest") from None
    requests = list(map(read_envelope, decoded.requests, chain(decoded.secrets, repeat(""))))
    for request in requests:
        if request.enforcer != enforcer:
            raise RequestRejectedError(
                RpcReason.ROLE_NOT_ALLOWED,
                f"The TLS certificate of {enforcer} cannot request permits as {request.enforcer}",
            )
    parts = decoded.transcripts
    if len(parts) > MAX_ITEMS or any(len(part.account) > 256 or len(part.request) > 64 for part in parts):
        raise field_error("transcripts", f"must have at most {MAX_ITEMS} parts, each with a valid request and account")
    return requests, parts, decoded.clock_skew_ms


def _check_contents(request: PermitRequest) -> Judgment | None:
    """Return an error for invalid arguments, which must not end a stream that other agents share."""
    try:
        check_contents(request)
        unmask_request(request)
    except MalformedError:  # Its text can quote an argument.
        return _INVALID
    return None
