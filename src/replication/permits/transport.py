"""Asking all voters for permits, and reading their logs of verdicts. Agents use `agents.permits`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError
from msgspec import structs

from replication._util.codec import decode, encode
from replication.api import messages, methods
from replication.client.config import ClientConfig, Endpoint
from replication.client.errors import DeadlineExceededError, ResponseError, UnavailableError, translate
from replication.client.transport import Transport, hedged
from replication.errors import ReplicationError
from replication.permits.collector import OpenCalls, VerdictCount
from replication.schema.epochs import Epoch, Voter
from replication.schema.genesis import Genesis
from replication.schema.permits import MAX_BATCH_BYTES, Permit, PermitPendingError, PermitRequest, reasons_of, refusal
from replication.v1.api_pb2 import AskRequest, AskResponse
from replication.verify import DecisionCertificate
from replication.verify.permits import verify_permit

REOPEN_SECONDS: Final = 0.25
"""After a stream has failed, its voter counts as against all calls for so long: one that is down costs nothing."""

REFER_SECONDS: Final = 5.0
"""How long one voter may take to bring a call before approvers."""

SILENCE_SECONDS: Final = 2.0
"""The most that silent voters delay that, all f together: the verdicts expire while the enforcer waits for them."""

LINGER_SECONDS: Final = 0.02
"""While a voter owes verdicts, new requests wait for them, but no longer than this (Nagle's algorithm, RFC 896). A
message costs as much as ten requests in it; without the wait, calls that were once apart would never travel together.
"""


class _VoterStream:
    """The stream to one voter, opened when there is something to ask. `outbox` has requests by digest."""

    def __init__(
        self,
        channel: grpc.aio.Channel,
        endpoint: Endpoint,
        answered: Callable[[bytes], int],
        failed: Callable[[str], None],
    ) -> None:
        self.outbox: dict[str, bytes] = {}
        self.failure = ""
        """Why the voter is not asked at the moment."""
        self._unanswered = 0
        self._is_due = asyncio.Event()
        self._lingering: asyncio.TimerHandle | None = None
        self._open: Any = channel.stream_stream(methods.ASK_PATH)
        self._endpoint = endpoint
        self._answered = answered
        self._failed = failed
        self.task = asyncio.create_task(self._run())

    def send(self, request: PermitRequest) -> None:
        """What is sent within one turn of the loop travels together."""
        self.outbox[request.digest] = request.line
        if not self._unanswered:
            self._is_due.set()
        elif self._lingering is None:
            self._lingering = asyncio.get_running_loop().call_later(LINGER_SECONDS, self._flush)

    def _flush(self) -> None:
        if self._lingering is not None:
            self._lingering.cancel()
            self._lingering = None
        if self.outbox:
            self._is_due.set()

    async def _run(self) -> None:
        while await self._is_due.wait():
            call = self._open()
            writing = asyncio.create_task(self._write(call))
            try:
                await self._read(call)
                self.failure = "it has ended the stream"
            except grpc.aio.AioRpcError as error:
                self.failure = str(translate(error, self._endpoint, True)) or "it has ended the stream"
            except (ReplicationError, DecodeError) as error:
                self.failure = f"its verdict is invalid: {error}"
            finally:
                writing.cancel()
                call.cancel()
            self.outbox.clear()
            self._is_due.clear()
            self._unanswered = 0
            self._failed(self.failure)
            await asyncio.sleep(REOPEN_SECONDS)
            self.failure = ""

    async def _write(self, call: Any) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the reader hears why
            while await self._is_due.wait():
                requests = self._take_batch()
                if not self.outbox:
                    self._is_due.clear()
                if requests:
                    self._unanswered += len(requests)
                    await call.write(AskRequest(requests=requests).SerializeToString())

    def _take_batch(self) -> list[bytes]:
        digests = []
        size = 0
        for digest, line in self.outbox.items():
            if (size := size + len(line) + 4) > MAX_BATCH_BYTES:  # with protobuf's tag and length
                break
            digests.append(digest)
        return [self.outbox.pop(digest) for digest in digests]

    async def _read(self, call: Any) -> None:
        async for message in call:
            self._unanswered -= self._answered(AskResponse.FromString(message).verdicts)
            if self._unanswered < 0:  # or one voter could keep the enforcer busy
                raise ResponseError("nobody has asked for it")
            if not self._unanswered:
                self._flush()


class PermitTransport:
    """An enforcer's connections to all voters, for one event loop. `handle` has the enforcer's certificate."""

    def __init__(self, handle: ClientConfig, genesis: Genesis) -> None:
        self._genesis = genesis
        self._transport = Transport(replace(handle, may_learn=False))  # voters come from the signed list
        self._voters: tuple[Voter, ...] = ()
        self._streams: dict[Voter, _VoterStream] = {}
        self._calls = OpenCalls(genesis.cluster)

    async def close(self) -> None:
        """End all streams. Calls under way are refused."""
        self._follow(())
        await self._transport.close()

    async def ask(self, request: PermitRequest, voters: Epoch, seconds: float) -> VerdictCount:
        """Ask all `voters` at once; their verdicts, as soon as they allow or refuse, within `seconds` at most."""
        if voters.voters is not self._voters:
            self._follow(voters.voters)
        loop = asyncio.get_running_loop()
        settled = loop.create_future()
        count = self._calls.open(request, voters, lambda: None if settled.done() else settled.set_result(None))
        timer = loop.call_later(seconds, self._calls.refuse, voters.ids, "no verdict in time", [request.digest])
        try:
            for voter, stream in self._streams.items():
                if stream.failure:
                    self._calls.refuse([voter.id], stream.failure, [request.digest])
                else:
                    stream.send(request)
            await settled
            return count
        finally:
            timer.cancel()
            self._calls.close(count)
            for stream in self._streams.values():  # nothing piles up for a voter that does not read
                stream.outbox.pop(request.digest, None)

    def _follow(self, voters: tuple[Voter, ...]) -> None:
        for gone in self._streams.keys() - set(voters):
            self._streams.pop(gone).task.cancel()
            self._calls.refuse([gone.id], "it is not asked any more")
        for new in set(voters) - self._streams.keys():
            endpoint = Endpoint(new.address, new.id)
            answered = partial(self._calls.hear, new)
            failed = partial(self._calls.refuse, [new.id])
            self._streams[new] = _VoterStream(self._transport.channel(endpoint), endpoint, answered, failed)
        self._voters = voters

    async def refer(self, permit: Permit, voters: Epoch) -> Permit | None:
        """Bring a call before approvers, or look what they have decided; the permit with their approval. None if it is not
        before them, and its verdicts are too old to bring it there: the voter that proposed it may have withdrawn it.

        Voters are asked in turn. An approval proves itself; anything else takes the word of f + 1, since one could
        pretend to have proposed the call, or show the end of a proposal that it gave no time. Raises
        PermitPendingError, PermitDeniedError.
        """
        request = permit.request
        pending = list[str]()
        ended = dict[str, str]()
        errors = dict[str, str]()

        async def ask(voter: Voter) -> messages.ApprovalRequest | Permit:
            endpoint = Endpoint(voter.address, voter.id)
            referring = messages.ReferRequest(encode(permit))
            said: messages.ApprovalRequest = await self._transport.ask_once(endpoint, referring, REFER_SECONDS)
            if said.decision is not messages.Decision.APPROVED:
                return said
            approved = structs.replace(permit, certificate=said.certificate)
            verify_permit(approved, self._genesis, voters)
            return approved

        in_turn = sorted(voters.voters, key=lambda voter: voter.id not in permit.verdicts)
        async with aclosing(hedged(ask, in_turn, SILENCE_SECONDS / (voters.max_faulty + 1))) as attempts:
            async for voter, attempt, _ in attempts:
                try:
                    if isinstance(said := attempt.result(), Permit):
                        return said
                    if said.decision is messages.Decision.PENDING:
                        pending.append(said.proposal_id)
                    else:
                        ended[voter.id] = _why_not_approved(said)
                except (UnavailableError, DeadlineExceededError):
                    continue  # a call that waits for hours outlasts a change of the coordinator
                except ReplicationError as error:
                    errors[voter.id] = str(error)  # the next may have room for it
                if max(len(ended), *map(pending.count, pending), 0) > voters.max_faulty:
                    break
                if len(ended | errors) >= voters.n - voters.max_faulty:  # the others may never verdict
                    break
        if len(pending) <= voters.max_faulty < len(ended | errors):
            life_ms = voters.rules.permit_life_ms  # by the voters' clocks, which may be ahead
            is_expired = time.time() * 1000 > request.requested_ms + life_ms - min(
                voters.rules.clock_bound_ms, life_ms / 2
            )
            if is_expired and len(ended) <= voters.max_faulty:
                return None
            raise refusal(request.agent, request.tool, reasons_of(ended | errors))
        proposal_id = max(pending, key=pending.count, default="")
        raise PermitPendingError(
            f"the call of {request.tool} waits for approvers: {proposal_id or 'soon'}", proposal_id
        )


def _why_not_approved(said: messages.ApprovalRequest) -> str:
    if said.decision is not messages.Decision.REJECTED:
        return f"nobody has decided {said.proposal_id} in time"
    votes = (vote.item for vote in decode(said.certificate.strip().encode(), DecisionCertificate).votes)
    reasons = sorted({vote.reason for vote in votes if vote.value == "reject" and vote.reason})
    return ", ".join([f"{said.proposal_id} was rejected", *reasons])
