"""The streams on which enforcement points request permits: reading, responding, flow control and shutdown.

An *enforcement point* is a sidecar, or all sidecars that share one name. Each sidecar keeps one gRPC stream open to
each node, and sends the tool calls of its agents on it. This module reads the messages, passes them to `pipeline`,
which decides the verdicts, and sends the verdicts back as they become ready.

Verdicts share the event loop with the ordering protocol. The service therefore measures the CPU time that each
enforcement point causes, and stops reading its streams while it is over a quota (see `permit_quotas`).
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterator
from contextlib import aclosing, contextmanager
from typing import Any, Final

from replication._util.ratelimit import RateLimiter
from replication._util.times import host_time_ms
from replication.node.runtime.caller import Context, caller_of
from replication.node.runtime.driver import Driver
from replication.node.runtime.status import field_error
from replication.node.setup.active_policy import ActivePolicy
from replication.node.setup.directory import CheckedNodeDirectory
from replication.node.setup.memory import MemorySizes
from replication.node.storage.volume import Volume
from replication.node.tool_calls import permit_quotas
from replication.node.tool_calls.permit_quotas import INLINE_MS, REDUCED_STEPS, RequestPool, Stopwatch
from replication.node.tool_calls.pipeline import PermitPipeline
from replication.node.tool_calls.request_stream import QueuedRequest, RequestStream
from replication.node.tool_calls.transcript_intake import TranscriptIntake
from replication.protocol.crypto.roles import Identity
from replication.protocol.schema.tool_calls.permits import MAX_BATCH_BYTES, PROBE_NAME, PROBES
from replication.protocol.schema.tool_calls.transcript_cache import TranscriptPool
from replication.v1.permit_pb2 import RequestPermitsResponse

MESSAGE_MS: Final = 0.1
"""The CPU time that gRPC spends on one message."""

STREAM_MS: Final = 2.0
"""The CPU time that is charged for opening and closing a stream."""

BURST_MS: Final = 250
"""The CPU time that an enforcement point may use at once."""

MAX_PAUSE_SECONDS: Final = 5.0

DRAIN_CHECK_SECONDS: Final = 0.02


@contextmanager
def _without_collection() -> Iterator[None]:
    """Defer garbage collection, which takes tens of milliseconds and would make an ordinary call count as slow."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class PermitService:
    """The handler of `RequestPermits`, which passes each message to the pipeline and sends the verdicts back.

    The server creates one service, and registers `request_permits` with gRPC. At shutdown, it calls `drain` and then
    `stop`. While an enforcement point is over its quota of CPU time or memory, the service reads none of its streams.

    Attributes:
        pipeline: The component that turns requests into signed verdicts.
        requests: The memory that the requests of each enforcement point take.
    """

    def __init__(
        self, checked: CheckedNodeDirectory, driver: Driver, policy: ActivePolicy, volume: Callable[[], Volume]
    ) -> None:
        memory = MemorySizes.of(checked.config)
        self._handlers: dict[RequestStream, asyncio.Task[Any] | None] = {}
        """The open streams, each with the task that serves it."""
        self.pipeline = PermitPipeline(checked, driver, policy, volume, self._handlers.keys())
        self.requests = RequestPool[QueuedRequest](memory.request_bytes)
        self._transcripts = TranscriptPool(memory.transcript_bytes)
        self._is_stopping = False
        self._enforcer_ms = RateLimiter(1000 * permit_quotas.ENFORCER_CPU_SHARE, BURST_MS, MAX_PAUSE_SECONDS)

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

    async def answer_probe(self, messages: AsyncIterator[bytes], prober: str) -> bytes:
        """Serve a stream with one probe (a test call) from the caller `prober`. Return the encoded `SignedVerdicts`."""
        stream = self._new_stream(PROBES, (PROBE_NAME,), prober)
        return b"".join([batch async for batch in self._serve(stream, messages)])

    def _new_stream(self, owner: str, agents: Collection[str], prober: str = "") -> RequestStream:
        transcripts = TranscriptIntake(self._transcripts.cache_of(owner), self.pipeline.backlog.on_transcript)
        return RequestStream(owner, agents, self.requests.quota_of(owner), transcripts, prober)

    async def _serve(self, stream: RequestStream, messages: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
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

    async def _receive(self, stream: RequestStream, messages: AsyncIterator[bytes]) -> bool:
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
            stopwatch = Stopwatch()
            try:
                self.pipeline.submit(stream, message)
            finally:
                self._charge(stream, stopwatch.cpu_ms() + MESSAGE_MS)
            await self._take_turns(stream)
        return True

    async def _take_turns(self, stream: RequestStream) -> None:
        """Have the pipeline start the requests of a message, and let the node do its other work in between."""
        message_ms = 0.0
        while stream.unstarted:
            with _without_collection():
                stopwatch = Stopwatch()
                self.pipeline.take_turn(stream, REDUCED_STEPS if message_ms > INLINE_MS else 1.0)
                turn_ms = stopwatch.cpu_ms()
            message_ms += turn_ms
            pause = self._charge(stream, turn_ms)
            if stream.unstarted:
                await asyncio.sleep(pause)

    async def _wait_for_quotas(self, stream: RequestStream) -> None:
        if pause := self._charge(stream, 0):
            await asyncio.sleep(pause)
        await stream.quota.wait_for_room()

    def _sign(self, stream: RequestStream) -> bytes:
        """Have the pipeline sign a stream's verdicts, at the expense of the stream's owner."""
        stopwatch = Stopwatch()
        signed = self.pipeline.sign(stream)
        self._charge(stream, stopwatch.cpu_ms())
        return signed

    def _response(self, stream: RequestStream, verdicts: bytes) -> bytes:
        stream.is_uploading = self.pipeline.wants_transcripts
        stream.must_respond = False
        response = RequestPermitsResponse(
            verdicts=verdicts,
            wants_transcripts=stream.is_uploading,
            missing_transcripts=stream.transcripts.missing,
            clock_ms=host_time_ms(),
        )
        stream.transcripts.missing.clear()
        return response.SerializeToString()

    def _release(self, stream: RequestStream) -> None:
        """Free everything that an ended stream holds."""
        del self._handlers[stream]
        self.pipeline.backlog.abandon(stream)
        stream.unstarted.clear()
        stream.ready.clear()
        stream.transcripts.close()
        stream.quota.answered(stream.unanswered_bytes)
        self._charge(stream, STREAM_MS)

    def _charge(self, stream: RequestStream, cpu_ms: float) -> float:
        """Charge a stream's owner for CPU time, and return the seconds for which the owner must pause."""
        return self._enforcer_ms.reserve(stream.owner, time.monotonic(), cpu_ms)

    async def drain(self) -> None:
        """Wait until the requests that the node has received so far are answered. The caller limits the time."""
        unstarted = [stream.unstarted for stream in self._handlers]
        while any(unstarted):
            await asyncio.sleep(DRAIN_CHECK_SECONDS)
        waiting = [queued for stream in self._handlers for queued in stream.queued]
        while waiting:
            waiting = [queued for queued in waiting if queued in queued.stream.queued]
            await asyncio.sleep(DRAIN_CHECK_SECONDS)  # The last pause lets the streams send their verdicts.

    async def stop(self) -> None:
        """End all streams and evaluations, and close the verdict log."""
        self._is_stopping = True
        for handler in filter(None, self._handlers.values()):
            handler.cancel()
        await self.pipeline.close()
