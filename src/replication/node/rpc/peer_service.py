"""The server side of peer connections: incoming messages, and requests for blocks.

`access` has checked that the caller has the role node in this cluster; a stream's Hello must match its certificate.
Membership is not required, because former and future voters must be able to learn of epoch changes. Messages reach the
driver in order, with back-pressure on a stream that exceeds its quota.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import grpc
from google.protobuf.message import DecodeError

from replication._util.codec import decode
from replication._util.limits import MAX_INTEGER, PROTOCOL_VERSION
from replication._util.ratelimit import RateLimiter
from replication.errors import InvariantError, PeerError
from replication.node.peers import FETCH_BYTES, WELCOME, Hello
from replication.node.rpc.caller import Context, caller_of
from replication.node.rpc.status import RefusedError
from replication.v1 import peer_pb2

if TYPE_CHECKING:
    from replication.node.driver import Driver
    from replication.storage.database import Store


HELLO_SECONDS: Final = 5.0
"""Time allowed for a new stream to send its Hello."""

FRAMES_AT_ONCE: Final = 64
"""Messages taken from one stream before yielding to the event loop."""

MESSAGES_PER_SECOND: Final = 5_000
MESSAGE_BURST: Final = 10_000
LONGEST_MESSAGE_SECONDS: Final = 1.0
"""Message rate per voter, which limits a flood to about a fifth of the node's time. Further messages wait."""

ENVELOPE_MESSAGES: Final = 2
BYTES_A_MESSAGE: Final = 4096
"""An envelope counts for so many messages by itself, and for one more for so many bytes, whatever it holds."""

PAGES_PER_SECOND: Final = 20
PAGE_BURST: Final = 40
LONGEST_PAGE_SECONDS: Final = 2.0
"""Rate of block pages per voter: 40 MiB a second, more than it can verify. Further requests wait."""


class PeerService:
    """The peer service of `voter`."""

    def __init__(self, voter: str, cluster: str, driver: Driver) -> None:
        self._voter = voter
        self._cluster = cluster
        self._driver = driver
        self._streams: dict[str, asyncio.Task[Any]] = {}
        self._pages = RateLimiter(PAGES_PER_SECOND, PAGE_BURST, LONGEST_PAGE_SECONDS)
        self._messages = RateLimiter(MESSAGES_PER_SECOND, MESSAGE_BURST, LONGEST_MESSAGE_SECONDS)

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the handlers. Streamed requests arrive as bytes, so that each is checked before it is parsed."""
        handlers = {
            "Exchange": grpc.stream_unary_rpc_method_handler(self.exchange, None, peer_pb2.Goodbye.SerializeToString),
            "FetchBlocks": grpc.unary_unary_rpc_method_handler(
                self.fetch_blocks, peer_pb2.FetchBlocksRequest.FromString, peer_pb2.BlockPage.SerializeToString
            ),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("replication.v1.PeerService", handlers),))

    async def stop(self) -> None:
        """Cancel all incoming streams, which never end by themselves."""
        streams = list(self._streams.values())
        for stream in streams:
            stream.cancel()
        await asyncio.gather(*streams, return_exceptions=True)

    async def exchange(self, envelopes: AsyncIterator[bytes], context: Context) -> peer_pb2.Goodbye:
        """Take in the messages of one node until its stream ends. A new stream ends the one before."""
        sender = caller_of(context).identity.name
        if sender == self._voter:
            raise RefusedError(
                "SELF_CONNECTION", f"the caller is {sender}, and so is this node. Look at the addresses."
            )
        envelopes = aiter(envelopes)
        await self._meet(envelopes, sender)
        own = asyncio.current_task()
        if own is None:
            raise InvariantError("a call that no task carries out")
        before = self._streams.get(sender)
        if before is not None:
            before.cancel()
        self._streams[sender] = own
        try:
            await context.send_initial_metadata((WELCOME,))
            async for envelope in envelopes:
                await self._take_in(sender, envelope)
        finally:
            if self._streams.get(sender) is own:
                del self._streams[sender]
        return peer_pb2.Goodbye()

    async def fetch_blocks(self, request: peer_pb2.FetchBlocksRequest, context: Context) -> peer_pb2.BlockPage:
        """A page of committed blocks with their commit certificates, for any node of the cluster."""
        first = min(request.from_height, MAX_INTEGER)  # above any height, and what SQLite can hold

        def page(store: Store) -> peer_pb2.BlockPage:
            blocks = [
                peer_pb2.CommittedBlock(block=block, certificate=proof)
                for block, proof in store.blocks(first, FETCH_BYTES)
            ]
            return peer_pb2.BlockPage(blocks=blocks, height=store.state.height)

        seconds = self._pages.reserve(caller_of(context).identity.name, time.monotonic())
        if seconds:
            await asyncio.sleep(seconds)
        return await self._driver.read(page)

    async def _take_in(self, sender: str, envelope: bytes) -> None:
        """Hand over the messages of one envelope."""
        number = 0
        for number, raw in enumerate(await self._open(sender, envelope), start=1):
            if number % FRAMES_AT_ONCE == 0:
                await asyncio.sleep(self._messages.reserve(sender, time.monotonic(), FRAMES_AT_ONCE))
            await self._driver.receive(sender, raw)
        seconds = self._messages.reserve(sender, time.monotonic(), number % FRAMES_AT_ONCE)
        if seconds:
            await asyncio.sleep(seconds)

    async def _open(self, sender: str, envelope: bytes) -> Sequence[bytes]:
        """The messages in an envelope. Raises PeerError, which ends the stream: no node sends anything else."""
        # Paid for first: an envelope may hold no message, and a new stream would cancel a wait that came afterwards.
        count = ENVELOPE_MESSAGES + len(envelope) // BYTES_A_MESSAGE
        if seconds := self._messages.reserve(sender, time.monotonic(), count):
            await asyncio.sleep(seconds)
        try:
            return peer_pb2.Envelope.FromString(envelope).messages
        except DecodeError as error:
            raise PeerError(f"this is no envelope: {error}") from error

    async def _meet(self, envelopes: AsyncIterator[bytes], sender: str) -> None:
        """Check the Hello that a stream begins with."""
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                first = await anext(envelopes, b"")
            (raw,) = await self._open(sender, first)
            hello = decode(raw, Hello)
        except (TimeoutError, ValueError, PeerError):
            raise RefusedError(
                "HELLO_MISSING", "a stream must begin with one message, and that must be a Hello"
            ) from None
        if abs(hello.version - PROTOCOL_VERSION) > 1:  # neighbors both speak the version that the rules name
            raise RefusedError(
                "WRONG_PROTOCOL_VERSION",
                f"{sender} speaks version {hello.version}, this node version {PROTOCOL_VERSION}. "
                "Upgrade all nodes to one release before any goes on to the next.",
            )
        if hello.cluster != self._cluster:
            raise RefusedError(
                "WRONG_CLUSTER",
                f"{sender} is of the cluster {hello.cluster}, this node of {self._cluster}. "
                "Give both the same genesis file.",
            )
        if hello.voter != sender:
            raise RefusedError("WRONG_VOTER", f"the certificate is that of {sender}, but the Hello says {hello.voter}")
