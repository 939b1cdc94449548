"""The gRPC streams over which an enforcer requests permits from all voters.

Every tool call waits for this module, so it keeps one stream open to each voter, and sends the requests of concurrent
calls in shared messages. `PermitTransport` gives each request to all streams, and ends the requests that time out.
Each `_VoterStream` writes and reads on its own, so a slow or dead voter does not delay the others. `collector` counts
the verdicts that come back, and `uploads` chooses the parts of transcripts that travel with the requests.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from agent_consensus.formats.transcripts import Transcript
from replication._util.logs import LimitedLog
from replication._util.times import host_time_ms
from replication.api import methods
from replication.api.client.config import Endpoint
from replication.api.client.credentials import Credentials
from replication.api.client.errors import translate
from replication.api.client.transport import Transport
from replication.enforcer.permits.collector import OpenRequests, VerdictCollector
from replication.enforcer.permits.uploads import Uploads
from replication.errors import ReplicationError, ResponseError
from replication.protocol.schema.epochs import Voter
from replication.protocol.schema.tool_calls.permits import MAX_BATCH_BYTES, PermitRequest, VerdictValue
from replication.protocol.schema.voting_rules import ClusterRules
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse

REOPEN_SECONDS: Final = 0.25
"""The delay before a failed stream is reopened.

Until then, the voter counts as unavailable for every call, so that a node that is down adds no latency.
"""

SWEEP_SECONDS: Final = 0.125
"""The interval at which waiting requests are checked for timeouts. One timer for all is cheaper than one for each."""

GRACE_SECONDS: Final = 0.25
"""How long a call that cannot be allowed, or any call in shadow mode, still waits for the slower voters."""

LINGER_SECONDS: Final = 0.02
"""The maximum time for which new requests are buffered while a voter has not responded to the previous message.

This is Nagle's algorithm (RFC 896). One message costs as much as ten requests in it, and without the delay, concurrent
calls that are out of step would never be batched. Any response ends the delay, so a request in a slow policy does not
delay every later request.
"""

GATHER_SECONDS: Final = 0.001
"""The pause between concurrent requests that ends a batch. A batch shares one message and one signature per voter."""

NOTICES_PER_TRANSCRIPT: Final = 2
"""How many *notices*, which are responses other than verdicts, a voter may send for each transcript.

A correct voter needs one to say that it wants transcripts, and one to ask for this transcript again.
"""

_SKEW_BYTES: Final = 16
"""The room for `clock_skew_ms` in a message."""

_CLOSED: Final = "the client is closed"

_logged_failures = LimitedLog(logging.getLogger(__name__), 60)


class _VoterStream:
    """The permit stream to one voter. It opens on first use, and again after a failure.

    `PermitTransport` creates one for each voter, queues requests with `send`, and cancels `task` to close the stream.
    The stream reports back through `on_verdicts` and `on_failure`. `outbox` holds the unsent requests by digest.
    """

    def __init__(
        self,
        transport: Transport,
        endpoint: Endpoint,
        on_verdicts: Callable[[bytes, int], int],
        on_failure: Callable[[str | ReplicationError], None],
        uploads: Uploads,
    ) -> None:
        self.outbox: dict[str, PermitRequest] = {}
        self.failure: str | ReplicationError = ""
        """The error that currently keeps the stream closed, or an empty string."""
        self.refused_until = 0.0
        """The monotonic time at which the voter's last refusal to sign ended, or infinity while it lasts.

        A voter refuses at the start of a new epoch, for example, so a call that failed meanwhile is worth repeating.
        """
        self._outstanding = 0
        """The number of sent requests whose verdicts have not arrived."""
        self._skew_ms = 0
        """A lower bound on how far the voter's clock is ahead of ours. A slow network cannot inflate it."""
        self._uploads = uploads
        self._allowed_notices = 0
        """How many more times the voter may ask for a transcript, or respond without a verdict."""
        self._awaits_response = False
        self._should_send = asyncio.Event()
        self._lingering: asyncio.TimerHandle | None = None
        self._transport = transport
        self._endpoint = endpoint
        self._on_verdicts = on_verdicts
        self._on_failure = on_failure
        self.task = asyncio.create_task(self._run())

    def send(self, request: PermitRequest, transcript: Transcript | None) -> None:
        """Queue a permit request. Requests from the same iteration of the event loop are sent in one batch."""
        self.outbox[request.digest] = request
        if transcript is not None:
            self._uploads.offer(request, transcript, time.monotonic())
            self._allowed_notices += NOTICES_PER_TRANSCRIPT
        if not self._awaits_response:
            self._should_send.set()
        elif self._lingering is None:
            self._lingering = asyncio.get_running_loop().call_later(LINGER_SECONDS, self._flush)

    def successor(self, pending: list[str], calls: OpenRequests) -> _VoterStream:
        """Return a new stream for later requests. From now on, this stream can fail only the `pending` requests."""
        stream = _VoterStream(
            self._transport, self._endpoint, self._on_verdicts, self._on_failure, self._uploads.successor()
        )
        self._on_failure = partial(calls.fail, [self._endpoint.voter_id], digests=pending)
        return stream

    def _flush(self) -> None:
        self._awaits_response = False
        if self._lingering is not None:
            self._lingering.cancel()
            self._lingering = None
        if self.outbox or self._uploads.has_parts:
            self._should_send.set()

    async def _run(self) -> None:
        while await self._should_send.wait():
            try:
                with self._transport.channel(self._endpoint) as channel:
                    self.failure = await self._exchange(channel)
            except ReplicationError as error:  # The TLS credentials are unusable.
                self.failure = str(error)
            self.outbox.clear()
            self._uploads.reset()
            self._allowed_notices = 0
            self._should_send.clear()
            self._outstanding = 0
            self._awaits_response = False
            self._on_failure(self.failure)
            await asyncio.sleep(REOPEN_SECONDS)
            self.failure = ""
            self.refused_until = min(self.refused_until, time.monotonic())

    async def _exchange(self, channel: Any) -> str | ReplicationError:
        """Send requests and receive verdicts until the stream ends, and return why it ended."""
        call = channel.stream_stream(methods.REQUEST_PERMITS_PATH)()
        writing = asyncio.create_task(self._write(call))
        failure: ReplicationError
        try:
            await self._read(call)
            return "the node closed the stream"
        except grpc.aio.AioRpcError as error:
            failure = translate(error, self._endpoint, True)
            self._transport.report_failure(failure)
            if failure.reason == "NOT_SIGNING":
                self.refused_until = math.inf
        except (ReplicationError, DecodeError) as error:
            failure = ResponseError(f"the node sent an invalid verdict: {error}")
        finally:
            writing.cancel()
            call.cancel()
        voter = self._endpoint.voter_id
        topic = f"{voter} {type(failure).__name__}"
        _logged_failures.warning("cannot get verdicts from %s: %.1000r", voter, str(failure), topic=topic)
        return failure

    async def _write(self, call: Any) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # The reader reports the error.
            while await self._should_send.wait():
                await self._gather()
                requests = self._take_batch()
                parts = []
                if self._uploads.has_parts and not self.outbox:  # An upload must not overtake its request.
                    room = MAX_BATCH_BYTES - _SKEW_BYTES - sum(map(_wire_bytes, requests))
                    parts = self._uploads.take(room, time.monotonic())
                if parts and self._uploads.has_parts:
                    # A request travels with the start of its upload, because waiting costs more in the voter than here.
                    self.outbox = {item.digest: item for item in requests if self._uploads.is_due(item.digest)}
                    requests = [item for item in requests if item.digest not in self.outbox]
                message = RequestPermitsRequest(
                    requests=[request.line for request in requests], clock_skew_ms=self._skew_ms, transcripts=parts
                )
                if any(request.secrets for request in requests):
                    message.secrets.extend(request.secrets for request in requests)
                if not self.outbox and not self._uploads.has_parts:
                    self._should_send.clear()
                if requests:
                    self._outstanding += len(requests)
                    self._awaits_response = True
                if requests or parts:
                    await call.write(message.SerializeToString())

    async def _gather(self) -> None:
        """Wait for up to `LINGER_SECONDS` while further requests keep arriving. A lone request never waits."""
        gathered = 1
        clock = asyncio.get_running_loop().time
        deadline = clock() + LINGER_SECONDS
        while gathered < len(self.outbox) and clock() < deadline:
            gathered = len(self.outbox)
            await asyncio.sleep(GATHER_SECONDS)

    def _take_batch(self) -> list[PermitRequest]:
        digests = []
        size = _SKEW_BYTES
        for digest, request in self.outbox.items():
            size += _wire_bytes(request)
            if size > MAX_BATCH_BYTES:
                break
            digests.append(digest)
        return [self.outbox.pop(digest) for digest in digests]

    async def _read(self, call: Any) -> None:
        async for message in call:
            response = RequestPermitsResponse.FromString(message)
            verdicts = response.verdicts
            self._skew_ms = max(0, response.clock_ms - host_time_ms())
            self._outstanding -= self._on_verdicts(verdicts, self._skew_ms) if verdicts else 0
            # Count each request for a transcript. A response with neither such a request nor a verdict counts once.
            self._allowed_notices -= max(len(response.missing_transcripts), 0 if verdicts else 1)
            if self._outstanding < 0 or self._allowed_notices < 0:  # Otherwise one voter could flood the enforcer.
                raise ResponseError("the voter sent more verdicts than were requested")
            now = time.monotonic()
            self._uploads.set_wanted(response.wants_transcripts, now)
            for digest in response.missing_transcripts:
                self._uploads.resend(digest, now)
            self._flush()


def _wire_bytes(request: PermitRequest) -> int:
    return len(request.line) + len(request.secrets.encode()) + 8  # Protobuf adds a tag and a length to both.


def verdict_seconds(rules: ClusterRules) -> float:
    """Return how long an enforcer waits for verdicts, which leaves a third of a permit's lifetime for using it."""
    return rules.permit_ttl_ms / 1500  # Two thirds of the lifetime, in seconds.


class PermitTransport:
    """An enforcer's permit streams to all voters. Use it on one event loop.

    `PermitEnforcer` creates and closes one, and `PermitRequester` awaits `collect` for each permit request. All
    requests share one stream to each voter. The transport replaces streams when the voters or the TLS credentials
    change.

    Args:
        transport: The connections, with a TLS certificate that has the `enforcer` role.
        cluster: The cluster's ID.
    """

    def __init__(self, transport: Transport, cluster: str) -> None:
        self._transport = transport
        self._voters: tuple[Voter, ...] = ()
        self._streams: dict[Voter, _VoterStream] = {}
        self._credentials: Credentials | None = None
        self._draining: set[asyncio.Task[None]] = set()
        """The tasks of the streams with previous credentials, which still receive verdicts on earlier requests."""
        self._calls = OpenRequests(cluster)
        self.outvoted = self._calls.outvoted
        """The objections to calls that a quorum allowed."""
        self._deadlines: dict[str, float] = {}
        self._sweeping: asyncio.TimerHandle | None = None
        self._is_closed = False

    def close(self) -> None:
        """Close all streams, and end the waiting requests without a verdict."""
        self._is_closed = True
        for task in self._draining:
            task.cancel()
        self._set_voters(())

    async def collect(self, collector: VerdictCollector) -> None:
        """Send a permit request to all voters, and wait until its outcome is known or the request times out."""
        settled = asyncio.Event()
        request = collector.request
        voters = collector.voters
        if not self._is_closed and (credentials := self._transport.credentials()) is not self._credentials:
            self._credentials = credentials
            self._replace_streams()
        self._calls.open(collector, settled.set)
        if self._is_closed:
            self._calls.fail(voters.ids, _CLOSED)
            return
        if voters.voters is not self._voters:
            self._set_voters(voters.voters)
        if self._sweeping is None:
            self._sweeping = asyncio.get_running_loop().call_later(SWEEP_SECONDS, self._sweep)
        for voter, stream in self._streams.items():
            if stream.failure:
                self._calls.fail([voter.id], stream.failure, [request.digest])
            else:
                stream.send(request, collector.transcript)
        sent_at = time.monotonic()
        await settled.wait()
        if collector.outcome is VerdictValue.ERROR:
            collector.in_other_epoch.update(
                voter.id for voter, stream in self._streams.items() if stream.refused_until >= sent_at
            )

    def _replace_streams(self) -> None:
        """Send later requests over new streams, and close each old stream once it has no waiting request."""
        pending = [collector.request.digest for collector in self._calls.collectors()]
        old_tasks = [stream.task for stream in self._streams.values()]
        self._streams = {voter: stream.successor(pending, self._calls) for voter, stream in self._streams.items()}
        self._draining.update(old_tasks)
        loop = asyncio.get_running_loop()

        def close_if_drained() -> None:
            if any(digest in self._calls for digest in pending):
                loop.call_later(GRACE_SECONDS, close_if_drained)
                return
            self._draining.difference_update(old_tasks)
            for task in old_tasks:
                task.cancel()

        if old_tasks:
            loop.call_later(GRACE_SECONDS, close_if_drained)

    def _sweep(self) -> None:
        """End the requests that have timed out, and keep finished requests from piling up for a stalled voter."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        deadlines = {}
        for collector in self._calls.collectors():
            digest = collector.request.digest
            deadline = self._deadlines.get(digest, now + verdict_seconds(collector.voters.rules) - SWEEP_SECONDS)
            if now >= deadline:
                self._calls.fail(collector.voters.ids, "no verdict arrived in time", [digest])
            else:
                deadlines[digest] = deadline if collector.outcome is None else min(deadline, now + GRACE_SECONDS)
        self._deadlines = deadlines
        for stream in self._streams.values():
            stream.outbox = {digest: request for digest, request in stream.outbox.items() if digest in self._calls}
        self._sweeping = loop.call_later(SWEEP_SECONDS, self._sweep) if deadlines else None

    def _set_voters(self, voters: tuple[Voter, ...]) -> None:
        for removed in self._streams.keys() - set(voters):
            self._streams.pop(removed).task.cancel()
            self._calls.fail([removed.id], "the stream to the voter was closed")
        for added in [voter for voter in voters if voter not in self._streams]:
            endpoint = Endpoint(added.address, added.id)
            on_verdicts = partial(self._calls.receive, added)
            on_failure = partial(self._calls.fail, [added.id])
            self._streams[added] = _VoterStream(self._transport, endpoint, on_verdicts, on_failure, Uploads())
        self._voters = voters
