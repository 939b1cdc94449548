"""Checks what a single node says about one proposal, after a write or when no other node may be asked."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast

from msgspec.structs import replace

from agent_consensus.formats.canonical import canonical_json, parse_canonical
from replication._util.codec import encode
from replication._util.limits import PROTOCOL_VERSION
from replication._util.tasks import cancel_all
from replication._util.times import host_time_ms
from replication.api.client.failover import blame, first_accepted, within_patience
from replication.api.client.proofs import proven_proposal
from replication.api.client.reads import Reader, ReadSeries, doubted, time_left
from replication.api.client.replies import CallTurn, NodeReply
from replication.api.client.salts import retry_id
from replication.api.client.shared_calls import SharedCalls
from replication.api.client.transport import Transport, require_timeout
from replication.api.descriptions import ProposalProof
from replication.api.heights import HEIGHTS_VERSION, PROOF_ALONE, PROOF_BESIDE
from replication.api.incidents import answers, is_outdated, is_superseded_report
from replication.api.messages.audit import ListEntriesRequest
from replication.api.messages.voting import GetCertificateRequest, GetProposalRequest, ProposalInfo, ProposeRequest
from replication.consensus.holds import HOLD_ACTIONS, RELEASE
from replication.errors import (
    ConflictError,
    DeadlineExceededError,
    NotFoundError,
    RemoteError,
    ResponseError,
    UnavailableError,
    UndecidedError,
    UsageError,
    VerificationError,
)
from replication.protocol.errors import OutgrownError
from replication.protocol.schema.incidents import key_hash
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tally import TallyCause
from replication.protocol.verify.certificate import CertificateReport, DecisionCertificate
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.errors import read, require

FINAL_QUERY_SECONDS: Final = 1.0
"""The time limit of the last query that is made after a wait has timed out."""

GRACE_MS: Final = 10_000
"""The time to wait for a decision after a proposal's deadline, to allow for clock skew and a view change."""

RETRY_SECONDS: Final = 0.2

SKEW_MS: Final = 1_000
"""How much older than a write its decision may seem, and still count as the newest state of the proposal."""

Check = Callable[[ProposalInfo], bool]


class _Start(NamedTuple):
    """The newest block that the client knew when a write began, and the time then."""

    height: int
    time_ms: int


class Proposals:
    """The calls whose response is one proposal. Each returns what a proof or f + 1 voters show, where that is possible.

    Args:
        seconds: The client's time limit, after which a long wait is sent again.
    """

    def __init__(self, transport: Transport, reader: Reader, epochs: EpochChain | None, seconds: float) -> None:
        self._transport = transport
        self._reader = reader
        self._epochs = epochs
        self._seconds = seconds
        self._shared = SharedCalls(transport)

    async def get(
        self, request: GetProposalRequest, seconds: float, node: str | None, series: ReadSeries | None = None
    ) -> ProposalInfo:
        """Return a proposal. A decision always rests on f + 1 voters or on its certificate."""
        deadline = time.monotonic() + seconds

        async def accept(reply: NodeReply) -> ProposalInfo:
            _require(reply.value, lambda claimed: claimed.id == request.proposal_id)
            return await self._proven(reply, deadline)

        if self._reader.can_confirm(node):
            proposal: ProposalInfo = await self._reader.read(request, seconds, node, series)
            if proposal.verified or not proposal.decided:
                return _require(proposal, lambda claimed: claimed.id == request.proposal_id)
            seconds = max(time_left(deadline), FINAL_QUERY_SECONDS)
        try:
            proposal = await first_accepted(self._transport, request, seconds, node, accept)
        except NotFoundError as error:
            self._reader.warn(node)
            doubted(error)
            raise
        if not proposal.verified:
            self._reader.warn(node)
        return proposal

    async def write(self, request: Any, seconds: float, node: str | None, is_done: Check) -> ProposalInfo:
        """Send a write, and return its proposal. `is_done` says whether a proposal shows the effect of the write."""
        deadline = time.monotonic() + seconds
        accept = partial(self._confirmed, is_done=is_done, deadline=deadline, start=self._start())
        try:
            return await first_accepted(self._transport, request, seconds, node, accept)
        except NotFoundError as error:
            name = getattr(request, "proposal_id", "")
            if not name or error.reason != "UNKNOWN_PROPOSAL" or not self._reader.can_confirm():
                raise
        # The node may lag without knowing it. This read shows the block for which the node then waits.
        proposal = await self._reader.read(GetProposalRequest(name), time_left(deadline))
        try:
            return await first_accepted(self._transport, request, time_left(deadline), node, accept)
        except NotFoundError as error:
            is_meant = getattr(request, "digest", "") in ("", proposal.digest)  # A restore reuses IDs.
            if error.reason != "UNKNOWN_PROPOSAL" or not proposal.verified or not is_meant:
                raise
            raise ResponseError(f"{node or 'a node'} denies that {name} exists, which the voters confirm") from error

    async def propose(
        self,
        request: ProposeRequest,
        seconds: float,
        node: str | None,
        on_open: Callable[[ProposalInfo], object] | None = None,
        *,
        is_timed: bool,
    ) -> ProposalInfo:
        """Propose, and wait for the decision if the request says so. Unless `is_timed`, that wait ends with the voting.

        Raises:
            UndecidedError: The wait has ended without a verified decision.
        """
        start = self._start()
        if request.wait_for_decision and self._epochs is None:
            raise UsageError("Waiting for a decision requires the genesis file. Set genesis in the ClientConfig.")
        require_timeout(seconds)
        began = time.monotonic()
        # A shared release is never decided at once. If it were rejected between two calls, the second would repeat it.
        is_quick = not (on_open or (request.action == RELEASE and request.cooldown_ms is not None))
        shared = await self._shared.send(request, seconds, node) if is_quick and self._reads_proofs else None
        if (
            shared
            and shared.reply
            and (proposal := await self._from_shared(shared.reply, request, node, start, began + seconds))
        ):
            return proposal
        if not request.wait_for_decision or self._epochs is None:
            turn = CallTurn(voter=shared.voter, share=0.1 if shared.is_stalled else 1.0) if shared else CallTurn()
            return (await self._submit(request, seconds, node, start, turn, spent=time.monotonic() - began))[0]
        deadline = began + seconds if is_timed else math.inf
        # A node that waits for votes is as silent as a frozen one. It gets half of the usual patience for a call that
        # waits, which mostly suffices, and the other half for one that it can answer at once.
        voter = (shared and shared.voter) or node or (await self._transport.voters_by_preference(0))[0]
        turn = CallTurn(voter=voter, share=0.5)
        if is_quick and not shared:
            waiting = self._submit(request, seconds, node, start, turn, waits=True)
            with suppress(DeadlineExceededError, UnavailableError):
                if decided := await within_patience(self._transport, waiting, turn, seconds / 2):
                    return decided[0]
        retries = 0 if node else self._epochs.latest.max_faulty
        turn = CallTurn(voter=turn.voter, share=0.5)
        while True:
            proposal, voter = await self._submit(request, seconds, node, start, turn, spent=time.monotonic() - began)
            if proposal.decided:
                return proposal
            try:
                if on_open and not proposal.verified:
                    proposal = await self._current(proposal, voter, request, start)
                if on_open and not proposal.decided:
                    on_open(proposal)
                return await self._wait(proposal, voter, request, node, deadline, start)
            except ResponseError:  # The node has made up the proposal, so the next attempt goes to another one.
                if (retries := retries - 1) < 0:
                    raise
                turn, began = CallTurn(), began if is_timed else time.monotonic()

    async def _from_shared(
        self, reply: NodeReply, request: ProposeRequest, node: str | None, start: _Start, deadline: float
    ) -> ProposalInfo | None:
        """Return the proposal in a reply from a shared call, or None if the request must be sent again."""
        try:
            return (await self._accepted(request, node, start, deadline, reply, waits=request.wait_for_decision))[0]
        except (ResponseError, VerificationError) as error:
            blame(self._transport, reply.voter, error)
        except RemoteError:
            pass
        return None

    @property
    def _reads_proofs(self) -> bool:
        """Whether this release can parse the cluster's proofs. Otherwise a decision needs f + 1 equal answers."""
        return self._epochs is not None and self._epochs.latest.rules.protocol_version <= PROTOCOL_VERSION

    def _start(self) -> _Start:
        return _Start(self._transport.height, host_time_ms())

    def _is_same(self, request: ProposeRequest, proposal: ProposalInfo, start: _Start) -> bool:
        """Return whether a proposal is what a request asked for, or else an answer to the request's report."""
        if request.cooldown_ms:
            if self._epochs is not None and not answers(request, proposal, start.time_ms, self._epochs.latest.rules):
                return False
            request = replace(request, request_id=proposal.request_id)
            if proposal.approved:
                proposal = replace(proposal, evidence=None)  # An approval answers whatever evidence.
        wanted = content(replace(request, evidence=_evidence_of(request)))
        return content(_with_evidence(proposal, request)) == wanted and request.seen in (None, proposal.seen)

    async def _wait(
        self,
        proposal: ProposalInfo,
        voter: str,
        request: ProposeRequest,
        node: str | None,
        deadline: float,
        start: _Start,
    ) -> ProposalInfo:
        """Wait at a node for a decision, through outages. The other voters are asked whenever that node is silent.

        The request itself goes to no second node meanwhile, which would propose it again if the proposer closed it.
        """
        if proposal.kind is ProposalKind.RELEASE:  # Send the committed `seen`, which a lagging node could not look up.
            request = replace(request, seen=proposal.seen, default_seen=None)
        while True:
            if request.cooldown_ms and proposal.verified:  # A repeated report could get a new vote, so name this one.
                request = replace(request, awaited_id=proposal.id)
            seconds = min(self._seconds, time_left(deadline))
            waiting = asyncio.create_task(
                self._submit(request, seconds, node, start, CallTurn(voter=voter), waits=True)
            )
            try:
                turn = CallTurn(voter=voter)
                while not (await asyncio.wait([waiting], timeout=self._transport.patience(turn, math.inf)))[0]:
                    if self._transport.patience(turn, math.inf) <= 0:
                        proposal = await self._current(proposal, voter, request, start)
                        # A node that did not make the closed proposal is about to propose the request itself.
                        is_ended = proposal.tally and proposal.tally.cause != TallyCause.CLOSED
                        if proposal.verified and is_ended and not is_superseded_report(proposal):
                            return proposal
                        turn = CallTurn(voter=voter)
                return waiting.result()[0]
            except (DeadlineExceededError, UnavailableError) as error:
                proposal = await self._current(proposal, voter, request, start)
                if proposal.decided and not is_superseded_report(proposal):
                    return proposal
                if time.monotonic() >= deadline or proposal.ends_ms < time.time() * 1000 - GRACE_MS:
                    raise UndecidedError(proposal.id, proposal.ends_ms) from error
                await asyncio.sleep(RETRY_SECONDS)
            finally:
                await cancel_all([waiting])

    async def _current(self, claimed: ProposalInfo, voter: str, request: ProposeRequest, start: _Start) -> ProposalInfo:
        """Return a proposal as the voters confirm it, or unchanged if they cannot at the moment."""
        if self._reader.can_confirm():
            with suppress(DeadlineExceededError, UnavailableError):
                is_same = partial(self._is_same, request, start=start)
                confirmed = await self._lookup(claimed, voter, is_same, FINAL_QUERY_SECONDS)
                return _with_evidence(
                    confirmed if confirmed and not is_outdated(request, confirmed) else claimed, request
                )
        return claimed

    async def _submit(
        self,
        request: ProposeRequest,
        seconds: float,
        node: str | None,
        start: _Start,
        first: CallTurn,
        *,
        waits: bool = False,
        spent: float = 0.0,
        is_repeat: bool = False,
    ) -> tuple[ProposalInfo, str]:
        """Send a proposal, and return it with the voter that answered. An error explains how to retry.

        The node waits for the decision only with `waits`. Otherwise, an open proposal is not confirmed if the caller
        goes on to wait, unless it is a report. `spent` is the part of the time limit that earlier calls have used.
        A report is sent once more, with `is_repeat`, if an approval or a release has overtaken the node's answer.
        """
        require_timeout(seconds)
        deadline = time.monotonic() + seconds - spent
        accept = partial(self._accepted, request, node, start, deadline, waits=waits, is_repeat=is_repeat)

        async def is_proven(refusal: RemoteError) -> bool:
            """Check a conflict with an earlier proposal of the same voter, which the next voter would not have.

            A faulty voter could make that proposal when it sees the request, so it must be older than the call.
            """
            name = refusal.metadata.get("proposal_id", "")
            if not isinstance(refusal, ConflictError) or not name or not self._reader.can_confirm():
                return False
            with suppress(RemoteError):
                other = await self._reader.read(GetProposalRequest(name), time_left(deadline))
                is_reused = other.request_id == request.request_id and not self._is_same(request, other, start)
                is_locked = refusal.reason == "TARGET_LOCKED" and other.target == request.target and not other.decided
                rules = self._transport.epoch and self._transport.epoch.rules
                if rules and (is_reused or (is_locked and rules.approval.lock_targets)):
                    page = await self._reader.read(ListEntriesRequest(other.entry, 1), time_left(deadline))
                    is_seen = any(entry.height <= start.height for entry in page.items)
                    return is_seen or other.created_ms < start.time_ms - 2 * rules.max_clock_skew_ms
            return False

        try:
            sent = replace(request, wait_for_decision=waits)
            proof = PROOF_ALONE if self._reads_proofs else PROOF_BESIDE
            return await first_accepted(
                self._transport,
                sent,
                time_left(deadline),
                node,
                accept,
                is_proven=is_proven,
                first=first,
                waits=waits,
                proof=proof,
            )
        except (DeadlineExceededError, UnavailableError, ResponseError) as error:
            is_timeout = type(error) is DeadlineExceededError
            text = f"The call timed out after {seconds:.3g} s" if is_timeout else str(error).rstrip(".")
            retry = {} if request.cooldown_ms else {"request_id": retry_id(request)}
            options = "the same incident" if request.cooldown_ms else f"request ID {retry_id(request)} (--request-id)"
            if (newest := request.default_seen if request.seen is None else request.seen) is not None:
                options = f"{'the same options' if request.cooldown_ms else options} and seen {newest} (--seen)"
                retry["seen"] = str(newest)
            error.args = (f"{text}. The proposal may still have been committed. You can safely retry with {options}.",)
            if isinstance(error, RemoteError):
                error.metadata |= retry
            raise

    async def _accepted(
        self,
        request: ProposeRequest,
        node: str | None,
        start: _Start,
        deadline: float,
        reply: NodeReply,
        *,
        waits: bool,
        is_repeat: bool = False,
    ) -> tuple[ProposalInfo, str]:
        """Return what `_submit` returns for a reply, or raise `ResponseError` or `VerificationError`."""

        def is_done(proposal: ProposalInfo) -> bool:
            return self._is_same(request, proposal, start) and (proposal.decided or not waits)

        if request.wait_for_decision and not (reply.is_proof_alone or reply.value.decided or request.cooldown_ms):
            return _require(reply.value, is_done), reply.voter
        proposal = await self._confirmed(reply, is_done, deadline, start)
        if request.wait_for_decision and proposal.decided and not proposal.verified:
            raise ResponseError(
                f"{reply.voter} reports {proposal.id} as decided, but cannot prove that to this client. "
                "Let the client contact all voters"
            )
        if is_outdated(request, proposal) or (request.cooldown_ms and is_superseded_report(proposal)):
            if is_repeat:
                raise ResponseError(f"{reply.voter} returned {proposal.id}, which no longer answers the report")
            turn = CallTurn(voter=reply.voter)
            return await self._submit(request, time_left(deadline), node, start, turn, waits=waits, is_repeat=True)
        return _with_evidence(proposal, request), reply.voter

    async def _confirmed(self, reply: NodeReply, is_done: Check, deadline: float, start: _Start) -> ProposalInfo:
        """Return the proposal in the reply to a write, or raise `ResponseError` unless the write took effect."""
        proof = reply.proof if self._reads_proofs else None
        is_alone = proof is not None and reply.is_proof_alone
        claimed = _require(self._shown_by(proof) if proof and is_alone else reply.value, is_done)
        require(claimed.entry > 0 or not is_alone, f"the proof of {claimed.id} lacks its audit entry")
        proven = None
        if proof:
            proven = claimed if is_alone else _require(await self._proven(reply, deadline), is_done)
            # A proof shows neither erased evidence, nor that a change was skipped, nor that nothing has happened since.
            is_whole = proven.evidence is not None and not proven.kind.is_change and not claimed.is_superseded
            header = proof.certificate.commit.record.header
            is_new = header.height > start.height and header.time_ms > start.time_ms - SKEW_MS
            if proven.verified and is_whole and is_new and not _may_be_released(proven, start):
                return proven
        if self._reader.can_confirm():
            with suppress(DeadlineExceededError, UnavailableError):  # The write may well have succeeded.
                seconds = max(time_left(deadline), FINAL_QUERY_SECONDS)
                if confirmed := await self._lookup(claimed, reply.voter, is_done, seconds):
                    return confirmed
        elif self._epochs is None and reply.heights is not None:
            self._transport.has_seen(reply.heights.last)
        proven = proven or _require(await self._proven(reply, deadline, drops_rest=True), is_done)
        # Erased evidence could differ from the caller's.
        if proven.evidence is None or _may_be_released(proven, start):
            proven = replace(proven, verified=False)
        if not proven.verified:
            self._reader.warn()
        return proven

    async def _lookup(self, claimed: ProposalInfo, voter: str, is_done: Check, seconds: float) -> ProposalInfo | None:
        """Return a proposal as f + 1 voters have it, or None without a quorum. Raise an error if a node made it up."""
        answer, is_verified = await self._reader.answer(GetProposalRequest(claimed.id), seconds)
        if not is_verified or (claimed.decided and getattr(answer, "reason", "") == "ARCHIVED"):
            return None
        if isinstance(answer, RemoteError) or not is_done(answer):
            problem = f"the other voters do not confirm what {voter} reports about {claimed.id}"
            self._transport.avoid(voter, problem)
            raise ResponseError(problem)
        proposal: ProposalInfo = replace(answer, verified=True)
        return proposal

    async def _proven(self, reply: NodeReply, deadline: float, *, drops_rest: bool = False) -> ProposalInfo:
        """Return the proposal in a reply as its proof shows it, or unverified if it can have no proof.

        A node of release 0.5 proves only the decision. If it reports more, `drops_rest` leaves that out.
        """
        claimed: ProposalInfo = reply.value
        if self._epochs is None or not claimed.decided or not self._reads_proofs:
            return claimed
        if (proof := reply.proof) is None:
            require(self._epochs.latest.rules.protocol_version < HEIGHTS_VERSION, f"{claimed.id} came without a proof")
            fetched = await self._transport.unary(GetCertificateRequest(claimed.id), time_left(deadline), reply.voter)
            proof = ProposalProof(read(fetched.text.encode(), DecisionCertificate))
        try:
            proven = self._shown_by(proof)
        except OutgrownError:
            return claimed
        require(proven.id == claimed.id, f"the proof of {claimed.id} is about {proven.id}")
        if (proven.decision, proven.digest) != (claimed.decision, claimed.digest):
            self._transport.avoid(reply.voter, f"its answer contradicts the decision certificate of {claimed.id}")
        elif not reply.proof:
            proven = replace(proven, entry=claimed.entry)
            return proven if drops_rest or replace(proven, verified=False) == claimed else claimed
        require(proven.entry > 0 or not reply.proof, f"the proof of {claimed.id} lacks its audit entry")
        return proven

    def _shown_by(self, proof: ProposalProof) -> ProposalInfo:
        proven = proven_proposal(proof, cast("EpochChain", self._epochs))
        self._transport.has_seen(proof.certificate.commit.record.height)
        return proven


def content(proposal: ProposeRequest | ProposalInfo | CertificateReport) -> tuple[str, ...]:
    """Return the fields that identify a proposal: its request ID, action, target, restriction and evidence.

    The result is the same for a proposal's request, response and decision certificate, so they can be compared.
    """
    evidence = encode(proposal.evidence).decode()
    return proposal.request_id, proposal.action, proposal.target, repr(proposal.restriction), evidence


def _evidence_of(request: ProposeRequest) -> Any:
    """Return a request's evidence, normalized as in the audit log."""
    return parse_canonical(canonical_json(request.evidence or {}))


def _with_evidence(proposal: ProposalInfo, request: ProposeRequest) -> ProposalInfo:
    """Add the evidence that the voters have erased since the first attempt of a request."""
    is_own = proposal.evidence is None and proposal.request_id == request.request_id
    return replace(proposal, evidence=_evidence_of(request)) if is_own else proposal


def _may_be_released(proven: ProposalInfo, start: _Start) -> bool:
    """Return whether a report's hold may be older than a write, so that its proof could hide a later release.

    A hold from before a clock repair is dated in the future.
    """
    is_report_of_hold = bool(key_hash(proven.request_id)) and proven.action in HOLD_ACTIONS
    return is_report_of_hold and proven.approved and not start.time_ms <= proven.created_ms <= host_time_ms() + SKEW_MS


def _require(proposal: ProposalInfo, is_done: Check) -> ProposalInfo:
    if not is_done(proposal):
        raise ResponseError(f"the node returned {proposal.id}, which differs from what was requested")
    return proposal
