"""The server side of peer connections, which receives protocol messages and serves blocks.

The interceptor has already checked that the caller has the `node` role in this cluster. That role proves little,
because the certificate authority can certify a TLS key for any name. A caller therefore also sends a signed `Hello` in
the call's metadata, and acts as a voter only if that proves the key which this node's epoch lists for the name.

Any other caller is *unverified*. It may be an impostor, but also a former or future voter, or a voter with a key that
this node has not learned yet. It can therefore fetch blocks and deliver a commit certificate, which both verify
themselves. All unverified callers share one name and one set of quotas.

Messages reach the driver in order. A stream that exceeds its quota is slowed by back-pressure.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.codec import decode
from replication._util.errors import MalformedError
from replication._util.limits import PROTOCOL_VERSION
from replication._util.logs import LimitedLog
from replication._util.ratelimit import RateLimiter
from replication._util.tasks import cancel_all
from replication.api.key_proofs import CHALLENGE_KEY, HELLO_KEY, SIGNATURE_KEY, Hello, metadata_value
from replication.errors import InvariantError, PeerError
from replication.node.errors import RequestRejectedError
from replication.node.runtime.caller import Caller, Context, caller_of
from replication.node.runtime.driver import Driver
from replication.node.runtime.peers import EXCHANGE_PATH, HEIGHT_BYTES, HEIGHT_KEY
from replication.node.runtime.status import RpcReason
from replication.node.setup.voter_keys import VoterKeys
from replication.node.storage.state_transfer import state_page
from replication.node.storage.store import Store
from replication.protocol.ordering.limits import FETCH_BYTES, PROOF_BYTES
from replication.v1 import peer_pb2

UNVERIFIED_PEERS: Final = "unverified peers"
"""The one name under which all unverified callers are charged and logged. No voter ID contains a space."""

UNVERIFIED_SECONDS: Final = 5.0
"""The time limit for an unverified caller to send its commit certificate."""

WARNING_INTERVAL_SECONDS: Final = 60.0
"""The minimum interval between log lines about unverified callers."""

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

PROOFS_PER_PAGE: Final = 64

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _IncomingStream:
    """A voter's incoming stream, with the key that the voter proved."""

    task: asyncio.Task[Any]
    key: bytes
    is_outdated: bool = False


class PeerService:
    """The gRPC service that other nodes call to send messages and fetch blocks.

    The node registers the service with `add_to`, and gRPC then calls `exchange` and `fetch_blocks`. The node must call
    `end_outdated_streams` in each new epoch, so that the holder of a retired key cannot keep sending as a voter. It
    awaits `stop` at shutdown.
    """

    def __init__(self, keys: VoterKeys, driver: Driver, revoked: Callable[[], frozenset[str]] = frozenset) -> None:
        self._revoked = revoked
        self._keys = keys
        self._driver = driver
        self._streams: dict[str, _IncomingStream] = {}
        self._unverified_turn = asyncio.Lock()
        self._warnings = LimitedLog(_log, WARNING_INTERVAL_SECONDS)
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
        await cancel_all([stream.task for stream in self._streams.values()])

    def end_outdated_streams(self) -> None:
        """End the streams whose keys the new epoch has replaced or removed."""
        for sender, stream in self._streams.items():
            if stream.key != self._keys.key_of(sender) and not stream.is_outdated:
                stream.is_outdated = True
                stream.task.cancel()

    async def exchange(self, envelopes: AsyncIterator[bytes], context: Context) -> peer_pb2.ExchangeResponse:
        """Receive a voter's messages until its stream ends, it opens a new stream, or its key is no longer current."""
        caller = caller_of(context)
        sender = caller.identity.name
        hello = metadata_value(context.invocation_metadata(), HELLO_KEY)
        self._check_hello(hello, sender)
        key = self._proven_key(caller, context)
        if not key:
            await self._receive_unverified(sender, aiter(envelopes), context)
            return peer_pb2.ExchangeResponse()
        self._driver.core.greeted(sender, decode(hello, Hello).version)
        task = asyncio.current_task()
        if task is None:
            raise InvariantError("The gRPC handler is not running in an asyncio task")
        previous = self._streams.get(sender)
        if previous is not None:
            previous.task.cancel()
        stream = _IncomingStream(task, key)
        self._streams[sender] = stream
        try:
            challenge = metadata_value(context.invocation_metadata(), CHALLENGE_KEY)
            signature = self._keys.sign_response(EXCHANGE_PATH, challenge, hello, b"")
            await context.send_initial_metadata((self._height(), (SIGNATURE_KEY, signature)))
            async for envelope in envelopes:
                await self._receive_envelope(sender, envelope)
        except asyncio.CancelledError:
            # gRPC sends no status for a canceled handler, so the peer would not notice that its stream has ended.
            if not stream.is_outdated or task.uncancel():
                raise
        finally:
            if self._streams.get(sender) is stream:
                del self._streams[sender]
        return peer_pb2.ExchangeResponse()

    async def fetch_blocks(self, request: peer_pb2.FetchBlocksRequest, context: Context) -> peer_pb2.BlockPage:
        """Return a page of blocks, of a checkpoint's state or of epoch proofs, or the revocation list, to any node."""
        first = min(request.from_height, MAX_INTEGER)  # Above any real height, and within SQLite's integer range.

        def page(store: Store) -> peer_pb2.BlockPage:
            if request.wants_revocations:
                return peer_pb2.BlockPage(revocations="\n".join(self._revoked()), height=store.state.height)
            if request.HasField("from_epoch"):
                proofs = store.chain.epoch_proofs(min(request.from_epoch, MAX_INTEGER), store.state.epoch.number)
                return peer_pb2.BlockPage(epoch_proofs=proofs[:PROOFS_PER_PAGE])
            if request.HasField("state_position"):
                lines, position = state_page(store, first, min(request.state_position, MAX_INTEGER))
                return peer_pb2.BlockPage(state=lines, state_position=position)
            blocks = [
                peer_pb2.CommittedBlock(block=block, certificate=proof)
                for block, proof in store.chain.blocks(first, FETCH_BYTES)
            ]
            return peer_pb2.BlockPage(blocks=blocks, height=store.state.height, checkpoint=store.chain.base.height)

        caller = caller_of(context)
        has_own_quota = caller.is_local or bool(self._proven_key(caller, context))
        name = caller.identity.name if has_own_quota else UNVERIFIED_PEERS
        # The delay of a rate limit has a maximum, so only the lock bounds the rate of many concurrent callers.
        async with contextlib.nullcontext() if has_own_quota else self._unverified_turn:
            if seconds := self._pages.reserve(name, time.monotonic()):
                await asyncio.sleep(seconds)
        return await self._driver.read(page)

    def _proven_key(self, caller: Caller, context: Context) -> bytes:
        hello = metadata_value(context.invocation_metadata(), HELLO_KEY)
        return self._keys.proven_key(caller.identity.name, caller.fingerprint, hello)

    def _height(self) -> tuple[str, bytes]:
        return HEIGHT_KEY, self._driver.height.to_bytes(HEIGHT_BYTES)

    async def _receive_unverified(self, name: str, envelopes: AsyncIterator[bytes], context: Context) -> None:
        """Send this node's height to an unverified caller, and accept one small message from it."""
        self._warnings.warning(
            "the node at %s has a TLS certificate for %s, but did not prove the current key of such a voter. It "
            "is a future or former voter, a voter whose new key this node has not learned yet, or an impostor.",
            context.peer(),
            name,
        )
        await context.send_initial_metadata((self._height(),))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(UNVERIFIED_SECONDS):
                envelope = await anext(envelopes, b"")
                if 0 < len(envelope) <= PROOF_BYTES:
                    for raw in (await self._open(UNVERIFIED_PEERS, envelope))[:1]:
                        await self._driver.receive(UNVERIFIED_PEERS, raw)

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

    def _check_hello(self, raw: bytes, sender: str) -> None:
        """Reject a stream whose Hello shows a mistake in the configuration. This does not check the signature."""
        if sender == self._keys.voter:
            raise RequestRejectedError(
                RpcReason.WRONG_VOTER,
                f"{sender} has connected to itself. Check the voters' addresses and [peers] in config.toml.",
            )
        try:
            hello = decode(raw, Hello)
        except MalformedError:
            raise RequestRejectedError(
                RpcReason.MALFORMED_MESSAGE, f"A peer stream must have a Hello message in its metadata {HELLO_KEY}"
            ) from None
        # Adjacent releases both support the cluster's active version.
        if abs(hello.version - PROTOCOL_VERSION) > 1:
            raise RequestRejectedError(
                RpcReason.WRONG_PROTOCOL_VERSION,
                (
                    f"{sender} uses protocol version {hello.version}, but this node uses version "
                    f"{PROTOCOL_VERSION}. Run the same release on both nodes."
                ),
            )
        if hello.cluster != self._keys.cluster:
            raise RequestRejectedError(
                RpcReason.WRONG_CLUSTER,
                (
                    f"{sender} belongs to cluster {hello.cluster}, but this node belongs to {self._keys.cluster}. "
                    "Install the same genesis file on both nodes."
                ),
            )
        if hello.voter != sender:
            raise RequestRejectedError(
                RpcReason.WRONG_VOTER,
                f"The TLS certificate is for {sender}, but the Hello message is from {hello.voter}",
            )
