"""A voter's side of permits (see `replication.schema.permits`): streams of enforcers, calls that go to approvers, and the log.

Verdicts bypass the driver: they read the core's state and change none of it. They have policy processes of their own, so
a vote on a quarantine never waits behind the suspect's calls; simple rules need none (`InlineRules`). Nothing is
started or written before the first request.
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
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_INTEGER, number_of
from replication._util.ratelimit import RateLimiter
from replication.api import messages as api_messages
from replication.consensus.approval import PERMIT
from replication.consensus.model import EVERY_TARGET, Decision
from replication.crypto.roles import Identity
from replication.ledger.quotas import DAY_MS, quota_used_until_ms
from replication.ledger.results import Outcome
from replication.ledger.state import Finished
from replication.ledger.validate import rule_proposal
from replication.node.core import Core, NotSigningError
from replication.node.directory import CheckedNodeDirectory
from replication.node.driver import Driver
from replication.node.permit_evaluator import PermitEvaluator
from replication.node.policy_queue import PolicyQueue
from replication.node.quotas import CALLER
from replication.node.rpc.caller import Caller, Context, caller_of
from replication.node.rpc.status import RefusedError, bad_field
from replication.ordering.mempool import PoolFullError
from replication.policy.engine import PolicyInput, PolicyResult, report
from replication.policy.worker import InlineRules, PolicyProcess
from replication.schema.permits import (
    MAX_BATCH_BYTES,
    MAX_UNRECORDED_MS,
    Permit,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    read_request,
)
from replication.schema.records import MAX_ITEMS, Disclosure, Proposal, VerdictRoot
from replication.storage.database import Store
from replication.storage.proofs import decision_certificate, root_proof
from replication.storage.verdict_log import NEVER, Segment, VerdictLog, VerdictQuery, search
from replication.v1.api_pb2 import AskRequest, AskResponse
from replication.verify import VerificationError
from replication.verify.permits import LogExcerpt, check_verdicts

LOG_FILE: Final = "verdicts.db"

UNANSWERED_BYTES: Final = 512 * 1024
"""Of requests on one stream. With more, it is not read on."""

READING_SHARE: Final = 0.25
"""Of the node's time, for reading the requests of one enforcer, and judging them inline."""

INLINE_SECONDS: Final = 0.01
"""When one message has taken so long, the rest of its requests go to the policy's process."""

RETRY_SECONDS: Final = 5.0


@dataclass(eq=False)
class _Stream:
    """One stream of an enforcer. `judged` are requests with their policy's choice, or with an objection to them."""

    enforcer: Identity
    judged: list[tuple[PermitRequest, PolicyResult | str | None]] = field(default_factory=list)
    unanswered_bytes: int = 0
    has_news: asyncio.Event = field(default_factory=asyncio.Event)
    has_room: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, request: PermitRequest, judgment: PolicyResult | str | None) -> None:
        self.judged.append((request, judgment))
        self.has_news.set()


class PermitService:
    """The calls of the gRPC service of this name. Whoever runs the node runs `keep_log`, and calls `stop`."""

    def __init__(self, checked: CheckedNodeDirectory, driver: Driver) -> None:
        config = checked.config
        self._settings = config.permits
        self._path = checked.node_dir.data / LOG_FILE
        self._key = checked.signing_key
        self._driver = driver
        self._core = driver.core
        self._cluster = checked.genesis.cluster
        self._why_closed = cache(partial(why_closed, driver.core))  # for one turn: see `_begin_turn`
        self._judge = PermitEvaluator(config.id, self._cluster, self._why_closed)
        driver.permit_vote = self._vote
        self._policies = [
            PolicyProcess(config.policy, checked.node_dir.path, timeout_seconds=config.permits.timeout_seconds)
            for _ in range(config.permits.judges if config.policy.is_program else 0)
        ]
        self._load = Counter({PolicyQueue(policy, self._keep_asking, self._chosen): 0 for policy in self._policies})
        self._judging: dict[str, tuple[_Stream, PermitRequest, PolicyQueue]] = {}
        self._keys = map(str, count())
        self._readers: dict[_Stream, asyncio.Task[None]] = {}
        self._reading_ms = RateLimiter(1000 * READING_SHARE, 250, RETRY_SECONDS)
        self._has_answered = asyncio.Event()
        self._searching = asyncio.Lock()
        self._referring = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._growth = RateLimiter(1 / 8, DAY_MS // 8000)
        """Seconds of a day's growth of the record that enforcers have used: each may have an eighth of this voter's."""

    @cached_property
    def _log(self) -> VerdictLog:
        return VerdictLog(self._path)

    async def stop(self) -> None:
        """End all streams and policy processes, and seal the log."""
        for reader in self._readers.values():
            reader.cancel()
        for queue in self._load:
            queue.close()
        for policy in self._policies:
            await policy.end()
        if "_log" in vars(self):
            self._log.close()

    # -------------------------------------------------------------------------------------------------------- answering

    async def ask(self, messages: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        """Verdict an enforcer's requests as they are judged, so that a slow one keeps no others waiting."""
        stream = _Stream(caller_of(context).identity)
        reader = self._readers[stream] = asyncio.create_task(self._read(stream, messages))
        reader.add_done_callback(lambda _: stream.has_news.set())
        try:
            while not reader.cancelled():
                if stream.judged:
                    yield AskResponse(verdicts=encode(self._sign(stream))).SerializeToString()
                elif reader.done() and (reader.exception() or not stream.unanswered_bytes):
                    await reader
                    return
                else:
                    stream.has_news.clear()
                    await stream.has_news.wait()
        finally:
            self._readers.pop(stream).cancel()

    async def _read(self, stream: _Stream, messages: AsyncIterator[bytes]) -> None:
        inline = await asyncio.to_thread(lambda: self._policies[0].inline) if self._policies else None
        async for message in messages:
            began = time.thread_time()
            try:
                self._submit(stream, message, inline)
            finally:
                spent_ms = 1000 * (time.thread_time() - began) + 0.1  # and what gRPC takes for any message
                if rest := self._reading_ms.reserve(stream.enforcer.name, time.monotonic(), spent_ms):
                    await asyncio.sleep(rest)
            while stream.unanswered_bytes > UNANSWERED_BYTES:
                stream.has_room.clear()
                await stream.has_room.wait()

    def _submit(self, stream: _Stream, message: bytes, inline: InlineRules | None) -> None:
        """Have the requests in a message judged."""
        now_ms = self._begin_turn(stream.enforcer.name)
        bound_ms = self._core.application.epoch.rules.clock_bound_ms
        inline_until = time.thread_time() + INLINE_SECONDS
        for request in _requests_in(message):
            _require_own(request, stream.enforcer)
            stream.unanswered_bytes += len(request.line)
            objection = self._judge.objection(request, stream.enforcer.agents, now_ms, bound_ms)
            if objection or not self._policies:
                stream.add(request, objection or None)
                continue
            incident = self._judge.incident(request)
            if inline and time.thread_time() < inline_until and (judgment := inline.judge(incident)):
                report(self._policies[0].name, incident, judgment)
                stream.add(request, judgment.choice)
            else:
                self._queue(stream, request, incident)

    def _queue(self, stream: _Stream, request: PermitRequest, incident: PolicyInput) -> None:
        key = next(self._keys)
        queue = min(self._load, key=self._load.__getitem__)
        self._judging[key] = stream, request, queue
        self._load[queue] += 1
        queue.ask(key, incident)

    def _keep_asking(self, key: str) -> bool:
        """It is a request's turn at the policy. Refuse it instead, and return False, if a yes would be of no use."""
        stream, request, _ = self._judging[key]
        if stream in self._readers and not self._has_expired(request):
            return True
        self._chosen(key, "its policy has too much to do")
        return False

    def _chosen(self, key: str, judgment: PolicyResult | str | None) -> None:
        stream, request, queue = self._judging.pop(key)
        self._load[queue] -= 1
        stream.add(request, judgment)

    def _sign(self, stream: _Stream) -> SignedVerdicts:
        """Number, log and sign what is judged, without a break: no COMMIT comes between the check and the signature."""
        now_ms = self._begin_turn(stream.enforcer.name)
        verdicts = []
        recorded_end, _ = self._core.application.state.answered.get(self._core.voter, (0, 0))
        batch = stream.judged[:MAX_ITEMS]
        stream.judged = stream.judged[MAX_ITEMS:]
        for number, (request, judgment) in enumerate(batch, self._log.next_number(now_ms, recorded_end)):
            if isinstance(judgment, str):
                verdicts.append(PermitVerdict.to(request, number, "deny", judgment))
            else:
                verdicts.append(PermitVerdict.to(request, number, *self._judge.verdict(request, judgment, now_ms)))
            stream.unanswered_bytes -= len(request.line)
        self._log.append(stream.enforcer.name, verdicts, now_ms)
        self._has_answered.set()
        stream.has_room.set()
        return SignedVerdicts.by(self._key, self._cluster, tuple(verdicts))

    def _begin_turn(self, enforcer: str) -> int:
        """Begin work for an enforcer that goes on without a break; the time. Raises what keeps this voter from signing."""
        now_ms = self._driver.clock()
        self._why_closed.cache_clear()
        if self._log.is_overdue(now_ms):
            minutes = MAX_UNRECORDED_MS // 60_000
            raise NotSigningError(f"it could not put its verdicts on record for {minutes} minutes; acp doctor says why")
        if why := self._core.replica.signing_disabled_reason:  # it may have forgotten its COMMIT of a quarantine
            raise NotSigningError(f"it signs nothing now: {why}")
        if not self._log.has_room(enforcer, self._settings.max_mib * 2**20):
            message = (
                f"{enforcer} has used up its share of the log of verdicts; see [permits] in the node's config.toml"
            )
            raise RefusedError("RECORD_GROWS_TOO_FAST", message)
        return now_ms

    def _has_expired(self, request: PermitRequest) -> bool:
        return self._driver.clock() > request.requested_ms + self._core.application.epoch.rules.permit_life_ms

    # ----------------------------------------------------------------------------------------------------------- approvers

    async def refer(self, ask: api_messages.ReferRequest, caller: Caller) -> api_messages.ApprovalRequest:
        """Propose a call to approvers, unless some voter has; and say what has become of it."""
        permit = decode(ask.permit, Permit)
        request = read_request(permit.request.line)
        _require_own(request, caller.identity)
        proposal, disclosure = self._proposal_for(request)

        async def order() -> Outcome:
            known = await self._driver.read(lambda _: self._admit(permit, proposal))
            return known or await self._driver.ask(lambda ticket, _: self._core.propose(ticket, proposal, disclosure))

        # One at a time, also if the enforcer hangs up: a proposal that is under way cannot be taken back, and many of
        # them would fill this voter's share of the pool.
        turn = self._referring[request.enforcer]
        await turn.acquire()
        ordering = asyncio.create_task(order())
        ordering.add_done_callback(lambda _: turn.release())
        outcome = await asyncio.shield(ordering)
        if not outcome.accepted:
            raise RefusedError(outcome.reason, outcome.message)
        return await self._driver.read(lambda store: _referral(store, proposal.request_id, outcome.proposal_id))

    def _vote(self, agent: str, evidence: bytes, now_ms: int) -> PolicyResult | None:
        """`PermitEvaluator.vote`; left to approvers while this voter cannot tell which agents are closed."""
        self._why_closed.cache_clear()
        with suppress(NotSigningError):
            return self._judge.vote(agent, evidence, now_ms)
        return None

    def _proposal_for(self, request: PermitRequest) -> tuple[Proposal, Disclosure]:
        """Id and salt follow from the call, so that every voter finds the proposal again, also after any restart."""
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
        """What the record says to the proposal already; None if it is to be ordered. Raises RefusedError."""
        state = self._core.application.state.at(proposal.created_ms)
        enforcer = permit.request.enforcer
        if (outcome := rule_proposal(state, proposal).outcome) is not None:
            return outcome
        try:
            check_verdicts(permit, self._cluster, state.epoch, ("allow", "review"))
        except VerificationError as error:
            raise bad_field("permit", f"does not send the call to approvers: {error}") from error
        if self._has_expired(permit.request):
            raise bad_field("permit", "has expired; ask the voters again")
        used_ms = quota_used_until_ms(state, proposal) - max(
            state.time_ms, state.quota_used_until_ms.get(self._core.voter, 0)
        )
        if not self._growth.try_acquire(enforcer, time.monotonic(), used_ms / 1000):
            raise RefusedError("RECORD_GROWS_TOO_FAST", f"{enforcer} has sent approvers as much as it may within a day")
        return None

    # ---------------------------------------------------------------------------------------------------------- the log

    async def keep_log(self) -> None:
        """Put the log on record segment by segment, and drop what is old. Raises StorageError."""
        if not self._path.exists():
            await self._has_answered.wait()
        log = self._log
        clock = self._driver.clock
        while True:
            self._has_answered.clear()
            oldest = log.oldest_recorded()
            since_ms = log.unrecorded_since_ms
            drop_ms = MAX_INTEGER if oldest is None else oldest.ended_ms + self._settings.keep_days * DAY_MS
            if log.unrecorded:
                await self._record(log.unrecorded[0])
            elif since_ms is not None and clock() >= since_ms + 1000 * self._settings.record_seconds:
                log.seal()
            elif oldest is not None and clock() >= drop_ms:
                log.drop_oldest(oldest)
                await asyncio.sleep(0.01)  # others have their turn
            elif since_ms is not None:
                await asyncio.sleep(self._settings.record_seconds - (clock() - since_ms) / 1000)
            else:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._has_answered.wait(), (drop_ms - clock()) / 1000)

    async def _record(self, segment: Segment) -> None:
        def root(epoch: int) -> VerdictRoot:
            return VerdictRoot(
                self._cluster, epoch, segment.first, segment.size, segment.root, bool(segment.interrupted)
            )

        with suppress(NotSigningError, PoolFullError):
            outcome = await self._driver.ask(lambda ticket, now: self._core.say(ticket, root, now), needs_quorum=False)
            if outcome.accepted or outcome.reason == "VERDICTS_OUT_OF_ORDER":
                return self._log.mark_recorded(outcome.entry if outcome.accepted else NEVER)
        return await asyncio.sleep(RETRY_SECONDS)

    async def list_verdicts(self, ask: api_messages.ListVerdictsRequest, _caller: Caller) -> api_messages.VerdictPage:
        """A page of this voter's log, newest first, with proof of what is on record."""
        if not self._path.exists():
            return api_messages.VerdictPage((), 0)
        limit = min(ask.page_size or DEFAULT_PAGE_SIZE, DEFAULT_PAGE_SIZE)
        ends = ask.until_ms or MAX_INTEGER
        query = VerdictQuery(limit, ask.before or MAX_INTEGER, ask.since_ms, ends, ask.agent or EVERY_TARGET, ask.tool)
        async with CALLER.get().computing, self._searching:
            searching = asyncio.ensure_future(asyncio.to_thread(search, self._path, query))
            try:
                page, before = await asyncio.shield(searching)
            finally:
                await asyncio.wait({searching})  # a caller who leaves must not start another thread beside it
        excerpts = []
        for entry, verdicts in page:
            root = await self._driver.read(partial(root_proof, sequence=entry)) if entry else None
            excerpts.append(encode(LogExcerpt(self._core.voter, verdicts, root)))
        return api_messages.VerdictPage(tuple(excerpts), before)


def why_closed(core: Core, agent: str) -> str:
    """Why an agent gets no permit, or nothing. Raises NotSigningError.

    A block counts from this voter's COMMIT on. So a coordinator that keeps the certificate of a quarantine to itself
    gains nothing: its signers and those of any permit have a correct voter in common.
    """
    hold = core.blocking_hold(agent)
    return "" if hold is None else f"{hold.proposal_id} decided to {hold.action} {hold.target}"


def _requests_in(message: bytes) -> list[PermitRequest]:
    with suppress(DecodeError):
        if len(message) <= MAX_BATCH_BYTES:
            return [read_request(raw) for raw in AskRequest.FromString(message).requests]
    raise bad_field("requests", f"must come in an AskRequest of at most {MAX_BATCH_BYTES} bytes")


def _require_own(request: PermitRequest, enforcer: Identity) -> None:
    if request.enforcer != enforcer.name:
        raise RefusedError("ROLE_NOT_ALLOWED", f"the certificate of {enforcer.name} cannot ask as {request.enforcer}")


def _referral(store: Store, request_id: str, proposal_id: str) -> api_messages.ApprovalRequest:
    known = next((one for one in store.state.requested(request_id) if one.id == proposal_id), None)
    if not isinstance(known, Finished):
        return api_messages.ApprovalRequest(proposal_id, Decision.PENDING, "")
    certificate = decision_certificate(store, number_of(proposal_id)) or b""
    return api_messages.ApprovalRequest(proposal_id, known.decision, certificate.decode())
