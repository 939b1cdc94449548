"""The gRPC streams over which an enforcer requests permits from all voters."""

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
from replication.client.errors import translate
from replication.client.transport import Transport, hedged
from replication.errors import (
    DeadlineExceededError,
    PermitPendingError,
    ReplicationError,
    ResponseError,
    UnavailableError,
)
from replication.permits.collector import PendingCalls, VerdictCollector
from replication.schema.epochs import Epoch, Voter
from replication.schema.genesis import Genesis
from replication.schema.permits import MAX_BATCH_BYTES, Permit, PermitRequest, permit_denied, summarize_reasons
from replication.v1.api_pb2 import RequestPermitsRequest, RequestPermitsResponse
from replication.verify.certificate import DecisionCertificate
from replication.verify.permits import verify_permit

REOPEN_SECONDS: Final = 0.25
"""The delay before a failed stream is reopened.

Until then, the voter counts as denying every call, so that a node that is down adds no latency.
"""

APPROVAL_REQUEST_SECONDS: Final = 5.0
"""The time limit of one voter's RequestApproval call."""

MAX_HEDGE_SECONDS: Final = 2.0
"""The total delay that f unresponsive voters can add to an approval request. Verdicts expire during this delay."""

LINGER_SECONDS: Final = 0.02
"""The maximum time for which new requests are buffered while a voter has outstanding verdicts.

This is Nagle's algorithm (RFC 896). One message costs as much as ten requests in it, and without the delay, concurrent
calls that are out of step would never be batched.
"""


class _VoterStream:
    """The permit stream to one voter, opened on first use. `outbox` holds the unsent requests by digest."""

    def __init__(
        self,
        channel: grpc.aio.Channel,
        endpoint: Endpoint,
        on_verdicts: Callable[[bytes], int],
        on_failure: Callable[[str], None],
    ) -> None:
        self.outbox: dict[str, bytes] = {}
        self.failure = ""
        """The error that currently keeps the stream closed, or an empty string."""
        self._outstanding = 0
        self._should_send = asyncio.Event()
        self._lingering: asyncio.TimerHandle | None = None
        self._open: Any = channel.stream_stream(methods.REQUEST_PERMITS_PATH)
        self._endpoint = endpoint
        self._on_verdicts = on_verdicts
        self._on_failure = on_failure
        self.task = asyncio.create_task(self._run())

    def send(self, request: PermitRequest) -> None:
        """Queue a permit request. Requests from the same iteration of the event loop are sent in one batch."""
        self.outbox[request.digest] = request.line
        if not self._outstanding:
            self._should_send.set()
        elif self._lingering is None:
            self._lingering = asyncio.get_running_loop().call_later(LINGER_SECONDS, self._flush)

    def _flush(self) -> None:
        if self._lingering is not None:
            self._lingering.cancel()
            self._lingering = None
        if self.outbox:
            self._should_send.set()

    async def _run(self) -> None:
        while await self._should_send.wait():
            call = self._open()
            writing = asyncio.create_task(self._write(call))
            try:
                await self._read(call)
                self.failure = "the node closed the stream"
            except grpc.aio.AioRpcError as error:
                self.failure = str(translate(error, self._endpoint, True)) or "the node closed the stream"
            except (ReplicationError, DecodeError) as error:
                self.failure = f"the node sent an invalid verdict: {error}"
            finally:
                writing.cancel()
                call.cancel()
            self.outbox.clear()
            self._should_send.clear()
            self._outstanding = 0
            self._on_failure(self.failure)
            await asyncio.sleep(REOPEN_SECONDS)
            self.failure = ""

    async def _write(self, call: Any) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # The reader reports the error.
            while await self._should_send.wait():
                requests = self._take_batch()
                if not self.outbox:
                    self._should_send.clear()
                if requests:
                    self._outstanding += len(requests)
                    await call.write(RequestPermitsRequest(requests=requests).SerializeToString())

    def _take_batch(self) -> list[bytes]:
        digests = []
        size = 0
        for digest, line in self.outbox.items():
            if (size := size + len(line) + 4) > MAX_BATCH_BYTES:  # 4 bytes for protobuf's tag and length.
                break
            digests.append(digest)
        return [self.outbox.pop(digest) for digest in digests]

    async def _read(self, call: Any) -> None:
        async for message in call:
            self._outstanding -= self._on_verdicts(RequestPermitsResponse.FromString(message).verdicts)
            if self._outstanding < 0:  # Otherwise one voter could flood the enforcer.
                raise ResponseError("the voter sent more verdicts than were requested")
            if not self._outstanding:
                self._flush()


class PermitTransport:
    """An enforcer's connections to all voters, for use on one event loop.

    `config` must contain a TLS certificate with the `enforcer` role.
    """

    def __init__(self, config: ClientConfig, genesis: Genesis) -> None:
        self._genesis = genesis
        self._transport = Transport(replace(config, discover_voters=False))  # The status list provides the voters.
        self._voters: tuple[Voter, ...] = ()
        self._streams: dict[Voter, _VoterStream] = {}
        self._calls = PendingCalls(genesis.cluster)

    async def close(self) -> None:
        """Close all streams, and deny the pending tool calls."""
        self._set_voters(())
        await self._transport.close()

    async def collect_verdicts(self, request: PermitRequest, voters: Epoch, seconds: float) -> VerdictCollector:
        """Send a permit request to all voters, and collect their verdicts.

        This method waits until the verdicts determine the outcome, but for at most `seconds`.
        """
        if voters.voters is not self._voters:
            self._set_voters(voters.voters)
        loop = asyncio.get_running_loop()
        settled = loop.create_future()
        collector = self._calls.open(request, voters, lambda: None if settled.done() else settled.set_result(None))
        timer = loop.call_later(seconds, self._calls.deny, voters.ids, "no verdict arrived in time", [request.digest])
        try:
            for voter, stream in self._streams.items():
                if stream.failure:
                    self._calls.deny([voter.id], stream.failure, [request.digest])
                else:
                    stream.send(request)
            await settled
            return collector
        finally:
            timer.cancel()
            self._calls.close(collector)
            for stream in self._streams.values():  # Keep requests from piling up for a stalled voter.
                stream.outbox.pop(request.digest, None)

    def _set_voters(self, voters: tuple[Voter, ...]) -> None:
        for removed in self._streams.keys() - set(voters):
            self._streams.pop(removed).task.cancel()
            self._calls.deny([removed.id], "the stream to the voter was closed")
        for added in set(voters) - self._streams.keys():
            endpoint = Endpoint(added.address, added.id)
            on_verdicts = partial(self._calls.receive, added)
            on_failure = partial(self._calls.deny, [added.id])
            self._streams[added] = _VoterStream(self._transport.channel(endpoint), endpoint, on_verdicts, on_failure)
        self._voters = voters

    async def request_approval(self, permit: Permit, voters: Epoch) -> Permit | None:
        """Request human approval of a tool call, or check the status of an earlier request.

        Voters are called in turn. An approval is proven by its decision certificate. Any other status must be reported
        by f + 1 voters, because a Byzantine voter could pretend to have proposed the call, or could report the end of a
        proposal to which it gave no time.

        Returns:
            The permit with the approvers' decision certificate. None if no proposal is open and the verdicts are too
            old to create one, which happens when the proposer has closed its proposal.

        Raises:
            PermitPendingError: The approvers have not decided yet.
            PermitDeniedError: The proposal was rejected or has ended without a decision.
        """
        request = permit.request
        pending = list[str]()
        ended = dict[str, str]()
        errors = dict[str, str]()

        async def call_voter(voter: Voter) -> messages.ApprovalStatus | Permit:
            endpoint = Endpoint(voter.address, voter.id)
            approval_request = messages.RequestApprovalRequest(encode(permit))
            response: messages.ApprovalStatus = await self._transport.call_once(
                endpoint, approval_request, APPROVAL_REQUEST_SECONDS
            )
            if response.decision is not messages.Decision.APPROVED:
                return response
            approved = structs.replace(permit, certificate=response.certificate)
            verify_permit(approved, self._genesis, voters)
            return approved

        ordered_voters = sorted(voters.voters, key=lambda voter: voter.id not in permit.verdicts)
        async with aclosing(
            hedged(call_voter, ordered_voters, MAX_HEDGE_SECONDS / (voters.max_faulty + 1))
        ) as attempts:
            async for voter, attempt, _ in attempts:
                try:
                    if isinstance(response := attempt.result(), Permit):
                        return response
                    if response.decision is messages.Decision.PENDING:
                        pending.append(response.proposal_id)
                    else:
                        ended[voter.id] = _denial_reason(response)
                except (UnavailableError, DeadlineExceededError):
                    continue  # A call that waits for hours must survive a view change.
                except ReplicationError as error:
                    errors[voter.id] = str(error)  # The next voter may have capacity for the proposal.
                if max(len(ended), *map(pending.count, pending), 0) > voters.max_faulty:
                    break
                if len(ended | errors) >= voters.n - voters.max_faulty:  # The remaining voters may never respond.
                    break
        if len(pending) <= voters.max_faulty < len(ended | errors):
            life_ms = voters.rules.permit_ttl_ms  # Measured by the voters' clocks, which may be ahead.
            is_expired = time.time() * 1000 > request.requested_ms + life_ms - min(
                voters.rules.max_clock_skew_ms, life_ms / 2
            )
            if is_expired and len(ended) <= voters.max_faulty:
                return None
            raise permit_denied(request.agent, request.tool, summarize_reasons(ended | errors))
        proposal_id = max(pending, key=pending.count, default="")
        raise PermitPendingError(
            f"the call to {request.tool} is waiting for human approval: {proposal_id or 'no proposal ID yet'}",
            proposal_id,
        )


def _denial_reason(response: messages.ApprovalStatus) -> str:
    if response.decision is not messages.Decision.REJECTED:
        return f"{response.proposal_id} was not decided in time"
    votes = (vote.item for vote in decode(response.certificate.strip().encode(), DecisionCertificate).votes)
    reasons = sorted({vote.reason for vote in votes if vote.value == "reject" and vote.reason})
    return ", ".join([f"{response.proposal_id} was rejected", *reasons])
