"""The server side of peer connections, which receives protocol messages and serves blocks.

The interceptor has already checked that the caller has the `node` role in this cluster. A stream's Hello message must
match the caller's TLS certificate. The caller does not have to be a current voter, because former and future voters
must be able to learn of epoch changes.

Messages reach the driver in order. A stream that exceeds its quota is slowed by back-pressure.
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
from replication.node.rpc.status import RequestRejectedError, RpcReason
from replication.v1 import peer_pb2

if TYPE_CHECKING:
    from replication.node.driver import Driver
    from replication.storage.database import Store


HELLO_SECONDS: Final = 5.0
"""The time limit for a new stream to send its Hello message."""

MESSAGES_PER_YIELD: Final = 64
"""The number of messages that are read from one stream before yielding to the event loop."""

MESSAGES_PER_SECOND: Final = 5_000
"""The message rate limit per peer, which holds a flood to about a fifth of the node's time. Further messages wait."""
MESSAGE_BURST: Final = 10_000
MAX_MESSAGE_DELAY_SECONDS: Final = 1.0

ENVELOPE_COST: Final = 2
"""The number of messages that each envelope counts toward the rate limit, in addition to its contents."""
BYTES_PER_MESSAGE: Final = 4096
"""The envelope size that counts as one additional message toward the rate limit."""

PAGES_PER_SECOND: Final = 20
"""The rate limit for pages of blocks per peer. It allows 40 MiB/s, which is more than a peer can verify."""
PAGE_BURST: Final = 40
MAX_PAGE_DELAY_SECONDS: Final = 2.0


class PeerService:
    """The gRPC service that other nodes call to send messages and fetch blocks."""

    def __init__(self, voter: str, cluster: str, driver: Driver) -> None:
        self._voter = voter
        self._cluster = cluster
        self._driver = driver
        self._streams: dict[str, asyncio.Task[Any]] = {}
        self._pages = RateLimiter(PAGES_PER_SECOND, PAGE_BURST, MAX_PAGE_DELAY_SECONDS)
        self._messages = RateLimiter(MESSAGES_PER_SECOND, MESSAGE_BURST, MAX_MESSAGE_DELAY_SECONDS)

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service. Streamed requests arrive as bytes, so that they are charged before parsing."""
        handlers = {
            "Exchange": grpc.stream_unary_rpc_method_handler(
                self.exchange, None, peer_pb2.ExchangeResponse.SerializeToString
            ),
            "FetchBlocks": grpc.unary_unary_rpc_method_handler(
                self.fetch_blocks, peer_pb2.FetchBlocksRequest.FromString, peer_pb2.BlockPage.SerializeToString
            ),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("replication.v1.PeerService", handlers),))

    async def stop(self) -> None:
        """Cancel all incoming peer streams, which would otherwise stay open indefinitely."""
        streams = list(self._streams.values())
        for stream in streams:
            stream.cancel()
        await asyncio.gather(*streams, return_exceptions=True)

    async def exchange(self, envelopes: AsyncIterator[bytes], context: Context) -> peer_pb2.ExchangeResponse:
        """Receive a peer's messages until its stream ends or the same peer opens a new stream."""
        sender = caller_of(context).identity.name
        if sender == self._voter:
            raise RequestRejectedError(
                RpcReason.SELF_CONNECTION,
                f"{sender} has connected to itself. Check the voters' addresses and [peers] in config.toml.",
            )
        envelopes = aiter(envelopes)
        await self._check_hello(envelopes, sender)
        task = asyncio.current_task()
        if task is None:
            raise InvariantError("The gRPC handler is not running in an asyncio task")
        previous = self._streams.get(sender)
        if previous is not None:
            previous.cancel()
        self._streams[sender] = task
        try:
            await context.send_initial_metadata((WELCOME,))
            async for envelope in envelopes:
                await self._receive_envelope(sender, envelope)
        finally:
            if self._streams.get(sender) is task:
                del self._streams[sender]
        return peer_pb2.ExchangeResponse()

    async def fetch_blocks(self, request: peer_pb2.FetchBlocksRequest, context: Context) -> peer_pb2.BlockPage:
        """Return a page of committed blocks with their commit certificates. Any node of the cluster may call this."""
        first = min(request.from_height, MAX_INTEGER)  # Above any real height, and within SQLite's integer range.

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

    async def _receive_envelope(self, sender: str, envelope: bytes) -> None:
        """Pass each peer message in a protobuf `Envelope` to the driver."""
        number = 0
        for number, raw in enumerate(await self._open(sender, envelope), start=1):
            if number % MESSAGES_PER_YIELD == 0:
                await asyncio.sleep(self._messages.reserve(sender, time.monotonic(), MESSAGES_PER_YIELD))
            await self._driver.receive(sender, raw)
        seconds = self._messages.reserve(sender, time.monotonic(), number % MESSAGES_PER_YIELD)
        if seconds:
            await asyncio.sleep(seconds)

    async def _open(self, sender: str, envelope: bytes) -> Sequence[bytes]:
        """Apply the sender's rate limit, then parse a protobuf `Envelope` and return its messages.

        Raises:
            PeerError: The data is not an envelope. This ends the stream, because an honest node sends only envelopes.
        """
        # Charge before parsing. An envelope can be empty, and a peer could cancel a later delay by opening a new
        # stream.
        count = ENVELOPE_COST + len(envelope) // BYTES_PER_MESSAGE
        if seconds := self._messages.reserve(sender, time.monotonic(), count):
            await asyncio.sleep(seconds)
        try:
            return peer_pb2.Envelope.FromString(envelope).messages
        except DecodeError as error:
            raise PeerError(f"The peer sent data that is not an Envelope message: {error}") from error

    async def _check_hello(self, envelopes: AsyncIterator[bytes], sender: str) -> None:
        """Check the Hello message at the start of a peer's stream."""
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                first = await anext(envelopes, b"")
            (raw,) = await self._open(sender, first)
            hello = decode(raw, Hello)
        except (TimeoutError, ValueError, PeerError):
            raise RequestRejectedError(
                RpcReason.HELLO_MISSING, "A peer stream must start with an envelope that contains only a Hello message"
            ) from None
        if abs(hello.version - PROTOCOL_VERSION) > 1:  # Adjacent releases both support the cluster's active version.
            raise RequestRejectedError(
                RpcReason.WRONG_PROTOCOL_VERSION,
                (
                    f"{sender} uses protocol version {hello.version}, but this node uses version "
                    f"{PROTOCOL_VERSION}. Upgrade all nodes to one release before you upgrade any node to the "
                    "next."
                ),
            )
        if hello.cluster != self._cluster:
            raise RequestRejectedError(
                RpcReason.WRONG_CLUSTER,
                (
                    f"{sender} belongs to cluster {hello.cluster}, but this node belongs to {self._cluster}. "
                    "Install the same genesis file on both nodes."
                ),
            )
        if hello.voter != sender:
            raise RequestRejectedError(
                RpcReason.WRONG_VOTER,
                f"The TLS certificate is for {sender}, but the Hello message is from {hello.voter}",
            )
