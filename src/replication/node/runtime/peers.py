"""Outgoing connections to the other nodes, each with one stream and a bounded send queue.

A broken stream is reopened with exponential backoff. Queued messages are sent in one write, and a broadcast is encoded
once. A full queue drops its oldest message, which is safe because the protocol retransmits. The queue of a disconnected
peer is kept short, because its contents become stale.

A stream carries messages only after both nodes have proved the keys that the other node's epoch lists. Otherwise the
peer is *unverified*: one of the nodes has missed an epoch change, or the peer is an impostor. The nodes then exchange
only data that carries its own proof, such as committed blocks. The node appends `UNVERIFIED` to such a peer's name, so
that the peer cannot be mistaken for the voter. The receiving side is `rpc.peer_service`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

import grpc
from google.protobuf.message import DecodeError

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.codec import TaggedStruct, decode, encode
from replication._util.limits import MAX_MESSAGE_BYTES
from replication._util.ratelimit import RateLimiter
from replication._util.tasks import keep
from replication.api.channels import channel_options, wait_until_reachable
from replication.api.key_proofs import (
    CHALLENGE_KEY,
    HELLO_KEY,
    SIGNATURE_KEY,
    metadata_value,
    new_challenge,
    response_input,
)
from replication.errors import PeerError
from replication.node.errors import NodeStoppingError, PeerUnreachableError
from replication.node.setup.voter_keys import VoterKeys
from replication.protocol.crypto.keys import verify
from replication.protocol.crypto.revocation import parse_entry
from replication.protocol.ordering.block_sync import UNVERIFIED
from replication.protocol.ordering.limits import PEER_WRITE_BYTES, PROOF_BYTES
from replication.protocol.ordering.messages import MESSAGES, Message
from replication.protocol.schema.blocks import Block, Commit
from replication.protocol.schema.epochs import Voter
from replication.protocol.schema.signatures import QuorumCertificate
from replication.protocol.verify.status_list import HEAD_FILE
from replication.v1 import audit_pb2, peer_pb2

FETCH_SECONDS: Final = 5.0
"""The deadline for fetching one page of blocks."""

HEIGHT_KEY: Final = "acp-height-bin"
"""The key of the response metadata in which a node claims its block height, as a big-endian integer."""

HEIGHT_BYTES: Final = 8

HELLO_SECONDS: Final = 3.0
"""The time limit for a peer to accept a new stream."""

INITIAL_BACKOFF_SECONDS: Final = 0.05
MAX_BACKOFF_SECONDS: Final = 1.0
"""The longest delay before a stream is reopened. The delay starts at `INITIAL_BACKOFF_SECONDS` and doubles."""

LOG_BURST: Final = 10
LOG_INTERVAL_SECONDS: Final = 10.0
"""The time between the log lines about a connection that keeps changing, once it has had `LOG_BURST` lines."""

SILENCE_SECONDS: Final = 30.0
"""The time after which a peer that has never answered gets a warning. Nodes do not all start at the same moment."""

EXCHANGE_PATH: Final = "/replication.v1.PeerService/Exchange"
FETCH_BLOCKS_PATH: Final = "/replication.v1.PeerService/FetchBlocks"
STATUS_LIST_PATH: Final = "/replication.v1.AuditService/GetStatusListFile"

_NO_WELCOME: Final = f"the peer did not accept the stream within {HELLO_SECONDS:g} s"

_log = logging.getLogger(__name__)


CONNECTED_QUEUE_BYTES: Final = 8 * 1024 * 1024
"""The send queue limit for a connected peer, which holds a few full blocks or 4,000 small messages."""

DISCONNECTED_QUEUE_BYTES: Final = 512 * 1024
"""The send queue limit for a disconnected peer, which holds the messages that are sent during a reconnect."""

MESSAGE_OVERHEAD_BYTES: Final = 2 * 1024
"""The overhead that each queued message adds to the size of a send queue."""


class SendQueue:
    """The encoded messages that are waiting to be sent to one peer. `dropped` counts those discarded on overflow.

    `PeerConnections.send` calls `put`. The task of the peer's stream waits for `filled` and then calls `take`, which
    must not be called on an empty queue.
    """

    __slots__ = ("_frames", "_limit", "_size", "dropped", "filled")

    def __init__(self) -> None:
        self._frames: deque[bytes] = deque()
        self._size = 0
        self._limit = DISCONNECTED_QUEUE_BYTES
        self.dropped = 0
        self.filled = asyncio.Event()

    def __len__(self) -> int:
        return len(self._frames)

    def put(self, frame: bytes) -> None:
        """Append a message, and drop the oldest messages if the queue overflows."""
        self._frames.append(frame)
        self._size += len(frame)
        self._trim()
        self.filled.set()

    def limit(self, size_bytes: int) -> None:
        """Set the queue's size limit."""
        self._limit = size_bytes
        self._trim()

    def take(self, size_bytes: int) -> bytes:
        """Remove the oldest messages from the queue, and return them as one encoded `Envelope`.

        The messages total at most `size_bytes`, except that the first message is always included.
        """
        taken = [self._frames.popleft()]
        size = len(taken[0])
        while self._frames and size + len(self._frames[0]) <= size_bytes:
            size += len(self._frames[0])
            taken.append(self._frames.popleft())
        self._size -= size
        if not self._frames:
            self.filled.clear()
        return taken[0] if len(taken) == 1 else b"".join(taken)

    def _trim(self) -> None:
        """Drop the oldest messages until the queue is within its limit. The newest message is always kept."""
        while len(self._frames) > 1 and self._size + len(self._frames) * MESSAGE_OVERHEAD_BYTES > self._limit:
            self._size -= len(self._frames.popleft())
            self.dropped += 1


def frame_of(message: TaggedStruct) -> bytes:
    """Encode one peer message as a protobuf `Envelope`.

    Concatenated frames are a valid Envelope, so batching needs no re-encoding.
    """
    return peer_pb2.Envelope(messages=[encode(message)]).SerializeToString()


def fetching(channel: Any) -> Any:
    """Return the gRPC stub for the FetchBlocks method on a channel."""
    return channel.unary_unary(
        FETCH_BLOCKS_PATH,
        request_serializer=peer_pb2.FetchBlocksRequest.SerializeToString,
        response_deserializer=peer_pb2.BlockPage.FromString,
    )


def read_page(page: peer_pb2.BlockPage | None, from_height: int) -> list[tuple[Block, QuorumCertificate]]:
    """Decode a page of blocks, and check that they are the requested blocks.

    The height check matters because the replica skips known heights without validation. A peer could otherwise make
    this node decode thousands of blocks at no cost to itself.

    Args:
        page: The response, or None if gRPC could not parse it.
        from_height: The height of the first requested block.

    Raises:
        PeerError: The page is malformed, or a block is too large or has the wrong height.
    """
    if page is None or page.ByteSize() > MAX_MESSAGE_BYTES:  # Only a page of a state can be larger.
        raise PeerError("The peer's response is not a page of blocks")
    blocks = []
    for height, item in enumerate(page.blocks, from_height):
        if len(item.block) > MESSAGES[Block].max_bytes or len(item.certificate) > PROOF_BYTES:
            raise PeerError(f"Fetched block {height} or its commit certificate is too large")
        block = decode(item.block, Block)
        if block.height != height:
            raise PeerError(f"The peer returned block {block.height} instead of block {height}")
        blocks.append((block, decode(item.certificate, QuorumCertificate)))
    return blocks


class PeerListener(Protocol):
    """The interface that is notified when a peer connects or disconnects.

    The node's driver implements this interface.
    """

    def peer_connected(self, peer: str) -> None: ...
    def peer_unverified(self, source: str, height: int) -> None: ...
    def peer_disconnected(self, peer: str) -> None: ...
    async def newest_commit(self) -> QuorumCertificate[Commit] | None: ...


@dataclass(frozen=True, slots=True)
class PeerCredentials:
    """The credentials for outgoing connections, and the TLS certificate that they present, in PEM format."""

    channel: grpc.ChannelCredentials
    certificate: bytes


MAX_REPORTED_REVOCATIONS: Final = 250_000
"""The number of entries that a node reads from a peer's revocation list. A full list of digests has no more."""


class RevocationReport(NamedTuple):
    """A voter's height and revocation list. `entries` is None if its release does not report the list."""

    height: int
    entries: frozenset[str] | None


class PeerConnections:
    """A node's outgoing connections to all of its peers.

    The node creates this object, and first sets `driver`, which is notified when a stream opens or closes. It then
    calls `set_peers` at startup and in each new epoch, `renew` when its TLS credentials change, and `stop` at shutdown.

    The driver calls `send` and `fetch_blocks` on the same event loop. `send` does not guarantee delivery, and the
    caller must verify the blocks that it fetches.
    """

    driver: PeerListener
    proofs_for: Callable[[str], Awaitable[list[bytes]]] | None = None
    """Returns the epoch proofs to show to a peer whenever it answers, in case it was restored from an old copy."""

    def __init__(self, keys: VoterKeys, credentials: PeerCredentials) -> None:
        self.keys = keys
        self.credentials = credentials
        self.may_fetch_blocks = True
        """False while the node must not trust one voter's blocks. See `later_epochs`."""
        self._streams: dict[str, _PeerStream] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def set_peers(self, peers: Mapping[str, str]) -> None:
        """Connect to the given peers, a mapping from voter ID to address, and close all other connections.

        This must be called on a running event loop, and again in each new epoch, which can change a peer's key.
        """
        for peer, stream in list(self._streams.items()):
            if (peers.get(peer), self.keys.key_of(peer)) != (stream.address, stream.key):
                keep(self._closing, asyncio.ensure_future(self._streams.pop(peer).close()))
        for peer, address in peers.items():
            if peer not in self._streams:
                self._streams[peer] = _PeerStream(peer, address, self)

    async def renew(self, credentials: PeerCredentials) -> None:
        """Reconnect with new credentials, one peer at a time. Queued messages are lost; the protocol retransmits."""
        self.credentials = credentials
        for peer, stream in list(self._streams.items()):
            await stream.close()
            if self._streams.get(peer) is stream:
                self._streams[peer] = _PeerStream(peer, stream.address, self)

    async def stop(self) -> None:
        """Close all connections, discarding queued messages."""
        streams = list(self._streams.values())
        self._streams = {}
        await asyncio.gather(*(stream.close() for stream in streams), *self._closing)

    def send(self, to: str | None, message: Message) -> None:
        """Queue a message for one voter, or for all others when `to` is None. Never blocks."""
        if to is None:
            frame = frame_of(message)
            for stream in self._streams.values():
                stream.queue.put(frame)
        elif to in self._streams:
            self._streams[to].queue.put(frame_of(message))

    async def fetch_blocks(self, peer: str, from_height: int) -> tuple[list[tuple[Block, QuorumCertificate]], int, int]:
        """Fetch a page of blocks from `from_height` on, and return it with the peer's height and checkpoint height.

        `peer` is a voter ID, or the name of an unverified peer.

        Raises:
            PeerUnreachableError: The peer did not respond in time.
            PeerError: The response cannot be decoded, or lacks the voter's signature.
        """
        if not self.may_fetch_blocks:
            raise PeerUnreachableError("The node fetches no blocks until the voters have reported the newest epoch")
        page = await self._fetch(peer, peer_pb2.FetchBlocksRequest(from_height=from_height))
        return read_page(page, from_height), page.height, page.checkpoint

    async def fetch_state(self, peer: str, height: int, position: int) -> tuple[list[bytes], int]:
        """Fetch unverified lines of the state at `height`, and the next position. Errors are as in `fetch_blocks`."""
        page = await self._fetch(peer, peer_pb2.FetchBlocksRequest(from_height=height, state_position=position))
        return list(page.state), page.state_position

    async def fetch_epoch_proofs(self, peer: str, from_epoch: int) -> list[bytes]:
        """Fetch unverified proofs of the ends of epochs, from `from_epoch` on. Errors are as in `fetch_blocks`."""
        query = peer_pb2.FetchBlocksRequest(from_height=MAX_INTEGER, from_epoch=from_epoch)
        return list((await self._fetch(peer + UNVERIFIED, query)).epoch_proofs)

    async def fetch_revocations(self, voter: Voter) -> RevocationReport:
        """Fetch a voter's revocation list, signed with its key. Errors are as in `fetch_blocks`."""
        if voter.id in self._streams and self._streams[voter.id].key != voter.public_key:
            raise PeerUnreachableError(f"The connection to {voter.id} is for another key")
        # No block is that high, so a release that ignores the request for the list sends only its height.
        page = await self._fetch(voter.id, peer_pb2.FetchBlocksRequest(from_height=MAX_INTEGER, wants_revocations=True))
        lines = page.revocations.split(maxsplit=MAX_REPORTED_REVOCATIONS)[:MAX_REPORTED_REVOCATIONS]
        entries = await asyncio.to_thread(frozenset, filter(None, map(parse_entry, lines)))
        return RevocationReport(page.height, entries if page.HasField("revocations") else None)

    async def _fetch(self, peer: str, query: peer_pb2.FetchBlocksRequest) -> peer_pb2.BlockPage:
        stream = self._streams.get(peer.removesuffix(UNVERIFIED))
        if stream is None:
            raise PeerUnreachableError(f"Cannot fetch blocks from {peer}, which is not a voter in the current epoch")
        try:
            return await stream.fetch(query, must_be_signed=peer == stream.peer)
        except grpc.aio.AioRpcError as error:
            raise PeerUnreachableError(f"Failed to fetch blocks from {peer}: {_format_rpc_error(error)}") from error

    @property
    def queues(self) -> dict[str, SendQueue]:
        """The send queue of each peer."""
        return {peer: stream.queue for peer, stream in self._streams.items()}


@dataclass(slots=True)
class _PeerConnection:
    """A channel to a peer, with the Hello for the channel's TLS certificate and the unfinished block requests."""

    channel: grpc.aio.Channel
    hello: bytes
    fetches: set[Any] = field(default_factory=set)

    def metadata(self, challenge: bytes) -> tuple[tuple[str, bytes], ...]:
        return (HELLO_KEY, self.hello), (CHALLENGE_KEY, challenge)

    async def close_when_idle(self) -> None:
        """Close the channel after its block requests, which have a deadline."""
        try:
            await asyncio.gather(*(call.code() for call in self.fetches))
        finally:
            await self.channel.close()


class _PeerStream:
    """The stream to one peer, which a dedicated task keeps open. `key` is the key that the peer must prove."""

    def __init__(self, peer: str, address: str, owner: PeerConnections) -> None:
        self.peer = peer
        self.address = address
        self.key = owner.keys.key_of(peer)
        self.queue = SendQueue()
        self._owner = owner
        self._driver = owner.driver
        self._connection = self._connect()
        self._log = _ConnectionLog(f"peer {peer} at {address}")
        self._backoff = INITIAL_BACKOFF_SECONDS
        self._task = asyncio.ensure_future(self._run())

    async def close(self) -> None:
        """End the stream and the connection."""
        self._task.cancel()
        self._log.close()
        self._driver.peer_disconnected(self.peer + UNVERIFIED)
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        await self._connection.channel.close()

    async def fetch(self, query: peer_pb2.FetchBlocksRequest, *, must_be_signed: bool) -> peer_pb2.BlockPage:
        """Request a page of blocks from the peer.

        With `must_be_signed`, the response needs the voter's signature. The proof at the start of the stream is not
        enough, because gRPC may have reconnected to another host since then.
        """
        connection = self._connection
        request = query.SerializeToString()
        challenge = new_challenge()
        method: Any = connection.channel.unary_unary(FETCH_BLOCKS_PATH)
        call = method(request, timeout=FETCH_SECONDS, metadata=connection.metadata(challenge))
        connection.fetches.add(call)
        try:
            response = await call
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            raise PeerUnreachableError(f"The connection to {self.peer} was closed") from None
        finally:
            connection.fetches.discard(call)
        signature = metadata_value(await call.trailing_metadata(), SIGNATURE_KEY)
        if must_be_signed and not self._has_signed(signature, FETCH_BLOCKS_PATH, challenge, request, response):
            raise PeerError(f"The node at {self.address} did not prove the voter key of {self.peer}")
        try:
            return peer_pb2.BlockPage.FromString(response)
        except DecodeError as error:
            raise PeerError("The peer's response is not a page of blocks") from error

    def _connect(self) -> _PeerConnection:
        credentials = self._owner.credentials
        channel = grpc.aio.secure_channel(self.address, credentials.channel, options=channel_options(self.peer))
        return _PeerConnection(channel, self._owner.keys.hello(self.peer, credentials.certificate))

    def _has_signed(self, signature: bytes, method: str, challenge: bytes, request: bytes, response: bytes) -> bool:
        message = response_input(self._owner.keys.cluster, self.peer, method, challenge, request, response)
        return verify(self.key, signature, message)

    async def _run(self) -> None:
        while True:
            if await wait_until_reachable(self._connection.channel, lambda: self._connect().channel):
                await self._exchange()
            await asyncio.sleep(self._backoff)
            self._backoff = min(2 * self._backoff, MAX_BACKOFF_SECONDS)
            self._driver.peer_disconnected(self.peer + UNVERIFIED)
            # A new channel resolves the address again. Otherwise an impostor could keep a connection that it once got.
            previous = self._connection
            self._connection = self._connect()
            await previous.close_when_idle()

    async def _exchange(self) -> None:
        """Open a stream, and use it until it ends."""
        connection = self._connection
        challenge = new_challenge()
        method: Any = connection.channel.stream_unary(EXCHANGE_PATH)  # Frames are encoded already.
        call = method(metadata=connection.metadata(challenge))
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                height, signature = await _read_welcome(call)
            await self._show_epochs(connection)
            # A node signs a Hello only on the connection that the Hello is bound to, so a relay cannot get a signature.
            if self._has_signed(signature, EXCHANGE_PATH, challenge, connection.hello, b""):
                await self._use_verified(call)
            else:
                await self._use_unverified(call, height, was_accepted=bool(signature))
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError) as error:
            self._log.record(await _describe_failure(call, error))
        finally:
            call.cancel()

    async def _show_epochs(self, connection: _PeerConnection) -> None:
        with contextlib.suppress(grpc.aio.AioRpcError, NodeStoppingError):
            if self._owner.proofs_for is not None and (proofs := await self._owner.proofs_for(self.peer)):
                request = audit_pb2.GetStatusListFileRequest(name=HEAD_FILE, epoch_proofs=proofs)
                method: Any = connection.channel.unary_unary(STATUS_LIST_PATH)
                await method(request.SerializeToString(), timeout=HELLO_SECONDS)

    async def _use_verified(self, call: Any) -> None:
        self._log.record("")
        self._backoff = INITIAL_BACKOFF_SECONDS
        self.queue.limit(CONNECTED_QUEUE_BYTES)
        self._driver.peer_connected(self.peer)
        try:
            await self._write_queued(call)
        finally:
            self.queue.limit(DISCONNECTED_QUEUE_BYTES)
            self._driver.peer_disconnected(self.peer)

    async def _use_unverified(self, call: Any, height: int, *, was_accepted: bool) -> None:
        """Help the node that is behind to catch up: note the peer's height, and send the newest commit certificate."""
        self._log.record(
            f"it did not prove the voter key of {self.peer}. Either a key change has not reached both nodes, or it is "
            "an impostor."
            if was_accepted
            else "it does not accept this node's voter key. Either the voters have not approved the key, or a change "
            "of the voters has not reached both nodes."
        )
        self._driver.peer_unverified(self.peer + UNVERIFIED, height)
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError):
            async with asyncio.timeout(HELLO_SECONDS):
                certificate = await self._driver.newest_commit()
                if certificate is not None and certificate.record.height > height:
                    await call.write(frame_of(certificate))
                await call.done_writing()
                await call.code()

    async def _write_queued(self, call: Any) -> None:
        """Write queued messages to the stream, and raise an exception when the stream ends."""
        queue = self.queue
        call.add_done_callback(lambda _: queue.filled.set())
        while True:
            await queue.filled.wait()
            if call.done():
                raise asyncio.InvalidStateError("ended")
            if len(queue):
                await call.write(queue.take(PEER_WRITE_BYTES))
            else:
                queue.filled.clear()  # The event was set by the end of a previous stream.


class _ConnectionLog:
    """The log lines about the connection to one peer: one when it is lost, and one when it is back.

    A faulty peer can open and close streams at will. Beyond the rate limit, lines are delayed and merged rather than
    dropped, so that the last line always tells the current state.
    """

    def __init__(self, peer: str) -> None:
        self._peer = peer
        self._problem: str | None = None
        """Why there is no connection. It is empty while there is one, and None before the first result."""
        self._has_connected = False
        self._message = ""
        self._changes = 0
        self._limiter = RateLimiter(1 / LOG_INTERVAL_SECONDS, LOG_BURST, LOG_INTERVAL_SECONDS)
        self._loop = asyncio.get_running_loop()
        self._silence = self._loop.call_later(SILENCE_SECONDS, self.record, f"no answer in {SILENCE_SECONDS:g} s")

    def record(self, problem: str) -> None:
        """Record that a stream has opened, if `problem` is empty, or why it has failed."""
        # A peer that is down or starting fails in varying ways. Only a refusal, as of a wrong key, is news then.
        if problem == self._problem or (
            self._problem != "" and problem.startswith(("UNAVAILABLE", "CANCELLED", _NO_WELCOME))
        ):
            _log.debug("still no connection to %s: %s", self._peer, problem)
            return
        if problem:
            self._message = f"{'lost the' if self._problem == '' else 'no'} connection to {self._peer}: {problem}"
        else:
            self._message = f"{'reconnected' if self._has_connected else 'connected'} to {self._peer}"
            self._has_connected = True
        self._silence.cancel()
        self._problem = problem
        self._changes += 1
        if self._changes == 1:
            self._loop.call_later(self._limiter.reserve("", time.monotonic()), self._flush)

    def close(self) -> None:
        """Log any delayed line, and stop waiting for the peer's first answer."""
        self._silence.cancel()
        self._flush()

    def _flush(self) -> None:
        if self._changes:
            merged = f"the connection changed {self._changes} times; now: " if self._changes > 1 else ""
            _log.log(logging.WARNING if self._problem else logging.INFO, "%s%s", merged, self._message)
            self._changes = 0


async def _read_welcome(call: Any) -> tuple[int, bytes]:
    """Return the height that a peer claims, and its signature if it has accepted this node's key.

    A rejection also has initial metadata, so the arrival of metadata alone does not mean that the peer responded.
    """
    metadata = await call.initial_metadata()
    height = metadata_value(metadata, HEIGHT_KEY)
    if len(height) != HEIGHT_BYTES:
        await call.code()
        raise asyncio.InvalidStateError("refused")
    return int.from_bytes(height), metadata_value(metadata, SIGNATURE_KEY)


async def _describe_failure(call: Any, error: BaseException) -> str:
    """Return a description of why a stream ended, using the peer's error message if there is one."""
    if isinstance(error, TimeoutError):
        return _NO_WELCOME
    if isinstance(error, grpc.aio.AioRpcError):
        return _format_rpc_error(error)
    if call.done():
        details = await call.details()
        return f"{(await call.code()).name}: {details or 'the peer closed the stream'}"[:300]
    return str(error) or type(error).__name__


def _format_rpc_error(error: grpc.aio.AioRpcError) -> str:
    return f"{error.code().name}: {error.details() or 'no details'}"[:300]
