"""Asking all members for permits, and reading their logs of answers. Agents use `agents.permits`."""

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
from replication.client.config import ClusterHandle, Endpoint
from replication.client.errors import DeadlineExceededError, ResponseError, UnavailableError, translate
from replication.client.transport import Transport, hedged
from replication.errors import ReplicationError
from replication.permits.collector import AnswerCount, OpenCalls
from replication.schema.epochs import Epoch, Member
from replication.schema.genesis import Genesis
from replication.schema.permits import MAX_BATCH_BYTES, Permit, PermitPendingError, PermitRequest, reasons_of, refusal
from replication.v1.api_pb2 import AskRequest, AskResponse
from replication.verify import DecisionCertificate
from replication.verify.permits import verify_permit

REOPEN_SECONDS: Final = 0.25
"""After a stream has failed, its member counts as against all calls for so long: one that is down costs nothing."""

REFER_SECONDS: Final = 5.0
"""How long one member may take to bring a call before people."""

SILENCE_SECONDS: Final = 2.0
"""The most that silent members delay that, all f together: the answers expire while the guard waits for them."""

LINGER_SECONDS: Final = 0.02
"""While a member owes answers, new requests wait for them, but no longer than this (Nagle's algorithm, RFC 896). A
message costs as much as ten requests in it; without the wait, calls that were once apart would never travel together.
"""


class _MemberStream:
    """The stream to one member, opened when there is something to ask. `outbox` has requests by digest."""

    def __init__(
        self,
        channel: grpc.aio.Channel,
        endpoint: Endpoint,
        answered: Callable[[bytes], int],
        failed: Callable[[str], None],
    ) -> None:
        self.outbox: dict[str, bytes] = {}
        self.failure = ""
        """Why the member is not asked at the moment."""
        self._unanswered = 0
        self._is_due = asyncio.Event()
        self._lingering: asyncio.TimerHandle | None = None
        self._open: Any = channel.stream_stream(methods.ASK_PATH)
        self._endpoint, self._answered, self._failed = endpoint, answered, failed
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
                self.failure = f"its answer is invalid: {error}"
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
        digests, size = [], 0
        for digest, line in self.outbox.items():
            if (size := size + len(line) + 4) > MAX_BATCH_BYTES:  # with protobuf's tag and length
                break
            digests.append(digest)
        return [self.outbox.pop(digest) for digest in digests]

    async def _read(self, call: Any) -> None:
        async for message in call:
            self._unanswered -= self._answered(AskResponse.FromString(message).answers)
            if self._unanswered < 0:  # or one member could keep the guard busy
                raise ResponseError("nobody has asked for it")
            if not self._unanswered:
                self._flush()


class PermitClient:
    """A guard's connections to all members, for one event loop. `handle` has the guard's certificate."""

    def __init__(self, handle: ClusterHandle, genesis: Genesis) -> None:
        self._genesis = genesis
        self._transport = Transport(replace(handle, may_learn=False))  # members come from the signed list
        self._members: tuple[Member, ...] = ()
        self._streams: dict[Member, _MemberStream] = {}
        self._calls = OpenCalls(genesis.cluster)

    async def close(self) -> None:
        """End all streams. Calls under way are refused."""
        self._follow(())
        await self._transport.close()

    async def ask(self, request: PermitRequest, members: Epoch, seconds: float) -> AnswerCount:
        """Ask all `members` at once; their answers, as soon as they allow or refuse, within `seconds` at most."""
        if members.members is not self._members:
            self._follow(members.members)
        loop = asyncio.get_running_loop()
        settled = loop.create_future()
        count = self._calls.open(request, members, lambda: None if settled.done() else settled.set_result(None))
        timer = loop.call_later(seconds, self._calls.refuse, members.ids, "no answer in time", [request.digest])
        try:
            for member, stream in self._streams.items():
                if stream.failure:
                    self._calls.refuse([member.id], stream.failure, [request.digest])
                else:
                    stream.send(request)
            await settled
            return count
        finally:
            timer.cancel()
            self._calls.close(count)
            for stream in self._streams.values():  # nothing piles up for a member that does not read
                stream.outbox.pop(request.digest, None)

    def _follow(self, members: tuple[Member, ...]) -> None:
        for gone in self._streams.keys() - set(members):
            self._streams.pop(gone).task.cancel()
            self._calls.refuse([gone.id], "it is not asked any more")
        for new in set(members) - self._streams.keys():
            endpoint = Endpoint(new.address, new.id)
            answered, failed = partial(self._calls.hear, new), partial(self._calls.refuse, [new.id])
            self._streams[new] = _MemberStream(self._transport.channel(endpoint), endpoint, answered, failed)
        self._members = members

    async def refer(self, permit: Permit, members: Epoch) -> Permit | None:
        """Bring a call before people, or look what they have decided; the permit with their approval. None if it is not
        before them, and its answers are too old to bring it there: the member that proposed it may have withdrawn it.

        Members are asked in turn. An approval proves itself; anything else takes the word of f + 1, since one could
        pretend to have proposed the call, or show the end of a proposal that it gave no time. Raises
        PermitPendingError, PermitRefusedError.
        """
        request, pending, ended, errors = permit.request, list[str](), dict[str, str](), dict[str, str]()

        async def ask(member: Member) -> messages.Referral | Permit:
            endpoint, referring = Endpoint(member.address, member.id), messages.ReferRequest(encode(permit))
            said: messages.Referral = await self._transport.ask_once(endpoint, referring, REFER_SECONDS)
            if said.decision is not messages.Decision.APPROVED:
                return said
            approved = structs.replace(permit, certificate=said.certificate)
            verify_permit(approved, self._genesis, members)
            return approved

        in_turn = sorted(members.members, key=lambda member: member.id not in permit.answers)
        async with aclosing(hedged(ask, in_turn, SILENCE_SECONDS / (members.max_faulty + 1))) as attempts:
            async for member, attempt, _ in attempts:
                try:
                    if isinstance(said := attempt.result(), Permit):
                        return said
                    if said.decision is messages.Decision.PENDING:
                        pending.append(said.proposal_id)
                    else:
                        ended[member.id] = _why_not_approved(said)
                except (UnavailableError, DeadlineExceededError):
                    continue  # a call that waits for hours outlasts a change of the coordinator
                except ReplicationError as error:
                    errors[member.id] = str(error)  # the next may have room for it
                if max(len(ended), *map(pending.count, pending), 0) > members.max_faulty:
                    break
                if len(ended | errors) >= members.n - members.max_faulty:  # the others may never answer
                    break
        if len(pending) <= members.max_faulty < len(ended | errors):
            life_ms = members.rules.permit_life_ms  # by the members' clocks, which may be ahead
            is_expired = time.time() * 1000 > request.asked_ms + life_ms - min(
                members.rules.clock_bound_ms, life_ms / 2
            )
            if is_expired and len(ended) <= members.max_faulty:
                return None
            raise refusal(request.agent, request.tool, reasons_of(ended | errors))
        proposal_id = max(pending, key=pending.count, default="")
        raise PermitPendingError(f"the call of {request.tool} waits for people: {proposal_id or 'soon'}", proposal_id)


def _why_not_approved(said: messages.Referral) -> str:
    if said.decision is not messages.Decision.REJECTED:
        return f"nobody has decided {said.proposal_id} in time"
    votes = (vote.item for vote in decode(said.certificate.strip().encode(), DecisionCertificate).votes)
    reasons = sorted({vote.reason for vote in votes if vote.value == "reject" and vote.reason})
    return ", ".join([f"{said.proposal_id} was rejected", *reasons])
