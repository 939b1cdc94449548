"""Tests of peer connections over real mutual TLS: ordering, queue limits, the Hello handshake and reconnection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, cast

import grpc
import pytest
from msgspec import Raw
from tests.support.auth_server import MemoryPins, trust_files
from tests.support.certificates import issue
from tests.support.small_world import SmallWorld

from replication._util.codec import encode
from replication._util.limits import PROTOCOL_VERSION
from replication.crypto.pki import create_ca
from replication.crypto.roles import Role, server_name
from replication.errors import PeerError, ReplicationError
from replication.node.counters import RpcMetrics
from replication.node.driver import Driver
from replication.node.peers import (
    CONNECTED_QUEUE_BYTES,
    DISCONNECTED_QUEUE_BYTES,
    MESSAGE_OVERHEAD_BYTES,
    Hello,
    PeerConnections,
    PeerUnreachableError,
    SendQueue,
    frame_of,
    read_page,
)
from replication.node.rpc import peer_service
from replication.node.rpc.interceptor import AuthInterceptor
from replication.node.rpc.peer_service import PeerService
from replication.ordering.messages import BlockRequest, CommandOffer, Message, read_message
from replication.v1 import peer_pb2

CLUSTER = "2a" * 32
WAIT_SECONDS = 30.0


def command(number: int, size: int = 0) -> Message:
    return CommandOffer(Raw(encode({"n": number, "x": "x" * size})))


def frames(count: int, size: int = 10) -> list[bytes]:
    return [frame_of(command(n % 10, size)) for n in range(count)]


def test_concatenated_frames_form_one_valid_envelope() -> None:
    """The sizes cover each length of the varint that precedes a frame."""
    messages = [command(0, size) for size in (1, 60, 80, 90, 16_300, 16_350, 70_000)]
    joined = b"".join(frame_of(message) for message in messages)
    assert joined == peer_pb2.Envelope(messages=[encode(message) for message in messages]).SerializeToString()


def test_send_queue_returns_messages_in_order_and_in_bounded_batches() -> None:
    queue = SendQueue()
    sent = frames(10, 1000)
    for frame in sent:
        queue.put(frame)
    taken = []
    while len(queue):
        assert queue.filled.is_set()
        piece = queue.take(2500)
        assert len(piece) <= 2500
        taken.append(piece)
    assert b"".join(taken) == b"".join(sent)
    assert not queue.filled.is_set()


def test_send_queue_returns_an_oversized_message_alone() -> None:
    queue = SendQueue()
    for frame in frames(3, 5000):
        queue.put(frame)
    assert [len(queue.take(100)) > 5000 for _ in range(3)] == [True] * 3


@pytest.mark.parametrize("size", [10, 10_000])
def test_send_queue_when_full_drops_the_oldest_messages(size: int) -> None:
    queue = SendQueue()
    sent = frames(20, size)
    queue.limit(5 * (len(sent[0]) + MESSAGE_OVERHEAD_BYTES))
    for frame in sent:
        queue.put(frame)
    assert len(queue) == 5
    assert queue.dropped == 15
    assert queue.take(10**9) == b"".join(sent[-5:])


def test_send_queue_keeps_the_newest_message_even_if_oversized() -> None:
    queue = SendQueue()
    queue.limit(100)
    big = frames(1, 5000)[0]
    queue.put(frames(1)[0])
    queue.put(big)
    assert queue.take(1) == big


def test_send_queue_drops_messages_when_its_size_limit_is_lowered() -> None:
    queue = SendQueue()
    queue.limit(CONNECTED_QUEUE_BYTES)
    for frame in frames(2000, 1000):
        queue.put(frame)
    assert len(queue) == 2000
    queue.limit(DISCONNECTED_QUEUE_BYTES)
    assert len(queue.take(10**9)) <= DISCONNECTED_QUEUE_BYTES


class Peer:
    """A fake node with a peer service and outgoing connections, which records the messages that it receives."""

    def __init__(self, net: Net, name: str) -> None:
        self.net = net
        self.name = name
        self.received: list[tuple[str, Message]] = []
        self.refused: list[str] = []
        self.connected: list[str] = []
        self.disconnected: list[str] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.address = ""
        self.service = PeerService(name, CLUSTER, cast("Driver", self))
        certificate, key = issue(*net.authority, CLUSTER, Role.NODE, name)
        self.server_credentials = grpc.ssl_server_credentials(
            [(key, certificate)], net.authority[0], require_client_auth=True
        )
        self.links = PeerConnections(
            hello=lambda: net.hello(name),
            credentials=grpc.ssl_channel_credentials(net.authority[0], key, certificate),
        )
        self.links.driver = cast("Driver", self)
        self.server: grpc.aio.Server | None = None

    async def receive(self, sender: str, raw: bytes) -> None:
        await self.gate.wait()
        self.received.append((sender, read_message(raw)))

    def refuse(self, sender: str, error: ReplicationError) -> None:
        self.refused.append(sender)

    async def read(self, function: Callable[[Any], Any]) -> Any:
        raise NotImplementedError

    def peer_connected(self, peer: str) -> None:
        self.connected.append(peer)

    def peer_disconnected(self, peer: str) -> None:
        self.disconnected.append(peer)

    async def serve(self) -> None:
        self.server = grpc.aio.server(
            interceptors=[
                AuthInterceptor(CLUSTER, lambda: trust_files(self.net.authority[0]), RpcMetrics(), MemoryPins())
            ],
            options=[("grpc.so_reuseport", 0)],
        )
        self.service.add_to(self.server)
        port = self.server.add_secure_port(self.address or "127.0.0.1:0", self.server_credentials)
        self.address = f"127.0.0.1:{port}"
        await self.server.start()

    async def stop(self) -> None:
        await self.links.stop()
        if self.server is not None:
            await self.server.stop(None)

    def connect(self, *others: Peer) -> None:
        self.links.set_peers({other.name: other.address for other in others})


class Net:
    """A local cluster of the voters a, b and c."""

    def __init__(self) -> None:
        self.authority: tuple[bytes, bytes] = create_ca("test")
        self.peers = {name: Peer(self, name) for name in ("a", "b", "c")}
        self.cluster = CLUSTER
        self.version = PROTOCOL_VERSION

    def hello(self, name: str) -> Hello:
        return Hello(self.cluster, 0, name, self.version)


@asynccontextmanager
async def running(net: Net) -> AsyncIterator[tuple[Peer, Peer, Peer]]:
    for peer in net.peers.values():
        await peer.serve()
    try:
        yield net.peers["a"], net.peers["b"], net.peers["c"]
    finally:
        for peer in net.peers.values():
            await peer.stop()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_SECONDS):
        while not condition():
            await asyncio.sleep(0.005)


def test_peer_messages_arrive_in_order_with_the_senders_name() -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, c):
            a.connect(b, c)
            b.connect(a, c)
            await until(lambda: a.connected == ["b", "c"] or a.connected == ["c", "b"])
            for number in range(500):
                a.links.send("b" if number % 2 else None, command(number))
            b.links.send("c", BlockRequest("ab" * 32))
            await until(lambda: len(b.received) == 500 and len(c.received) == 251)
            assert b.received == [("a", command(number)) for number in range(500)]
            from_a = [message for sender, message in c.received if sender == "a"]
            assert from_a == [command(number) for number in range(0, 500, 2)]
            assert ("b", BlockRequest("ab" * 32)) in c.received

    asyncio.run(work())


def test_message_queued_before_the_stream_opens_is_delivered() -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, _):
            a.connect(b)
            a.links.send("b", command(1))
            await until(lambda: b.received == [("a", command(1))])

    asyncio.run(work())


def test_peer_connection_is_reopened_after_the_peer_restarts() -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, _):
            a.connect(b)
            await until(lambda: a.connected == ["b"])
            assert b.server is not None
            await b.server.stop(None)
            await until(lambda: a.disconnected == ["b"])
            await b.serve()
            await until(lambda: a.connected == ["b", "b"])
            a.links.send("b", command(7))
            await until(lambda: ("a", command(7)) in b.received)

    asyncio.run(work())


def test_slow_peer_fills_only_its_own_bounded_send_queue() -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, c):
            a.connect(b, c)
            await until(lambda: len(a.connected) == 2)
            b.gate.clear()
            body = command(0, 200_000)
            for number in range(100):
                a.links.send(None, body)
                await asyncio.sleep(0)
                if number % 10 == 0:
                    await until(lambda sent=number: len(c.received) > sent)  # type: ignore[misc]
            await until(lambda: len(c.received) == 100)
            assert sum(queue.dropped for queue in a.links.queues.values()) > 0, "20 MB do not fit in the queue for b"
            queue = vars(a.links)["_streams"]["b"].queue
            assert sum(len(frame) for frame in queue._frames) <= CONNECTED_QUEUE_BYTES
            b.gate.set()
            await until(lambda: len(b.received) + queue.dropped == 100)

    asyncio.run(work())


@pytest.mark.parametrize("wrong", ["cluster", "version", "voter"])
def test_peer_stream_with_mismatched_handshake_is_rejected(wrong: str, caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        net = Net()
        if wrong == "cluster":
            net.cluster = "00" * 32
        elif wrong == "version":
            net.version = PROTOCOL_VERSION + 2
        else:
            net.hello = lambda name: Hello(CLUSTER, 0, "c", PROTOCOL_VERSION)  # type: ignore[method-assign]
        async with running(net) as (a, b, _):
            a.connect(b)
            a.links.send("b", command(1))
            words = {"cluster": "genesis file", "version": "release", "voter": "certificate"}[wrong]
            await until(lambda: "no connection to peer" in caplog.text and words in caplog.text)
            assert (a.connected, b.received) == ([], [])

    asyncio.run(work())


def test_peer_stream_without_handshake_is_rejected() -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, _):
            channel = a.links.credentials
            options = [("grpc.ssl_target_name_override", server_name("b"))]
            async with grpc.aio.secure_channel(b.address, channel, options=options) as raw:
                exchange: Any = raw.stream_unary("/replication.v1.PeerService/Exchange")
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await exchange(iter([frame_of(command(1))]), timeout=WAIT_SECONDS)
            assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert b.received == []

    asyncio.run(work())


def test_messages_from_non_voting_node_are_delivered() -> None:
    """Such a node must be able to learn about epoch changes."""

    async def work() -> None:
        net = Net()
        newcomer = Peer(net, "d")
        async with running(net) as (_, b, __):
            newcomer.connect(b)
            newcomer.links.send("b", command(1))
            await until(lambda: b.received == [("d", command(1))])
            await newcomer.stop()

    asyncio.run(work())


def test_server_with_another_voters_tls_certificate_receives_no_messages() -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, c):
            a.links.set_peers({"b": c.address})
            a.links.send("b", command(1))
            with pytest.raises(asyncio.TimeoutError):
                async with asyncio.timeout(0.5):
                    await until(lambda: bool(a.connected or c.received))
            a.links.set_peers({"b": b.address})
            a.links.send("b", command(2))
            await until(lambda: b.received[-1:] == [("a", command(2))])

    asyncio.run(work())


def test_fetch_blocks_from_unknown_or_stopped_peer_raises() -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, c):
            a.connect(b, c)
            await until(lambda: len(a.connected) == 2)
            with pytest.raises(PeerUnreachableError, match="not a voter"):
                await a.links.fetch_blocks("z", 1)
            assert b.server is not None
            await b.server.stop(None)
            with pytest.raises(PeerUnreachableError, match="fetch blocks from b:"):
                await a.links.fetch_blocks("b", 1)

    asyncio.run(work())


@pytest.mark.usefixtures("fast_signatures")
def test_block_sync_rejects_response_with_unrequested_block() -> None:
    world = SmallWorld()
    world.decide()
    world.pass_ms(100)
    block, certificate = world.host(0).store.blocks(1, 1)[0]
    item = peer_pb2.CommittedBlock(block=block, certificate=certificate)
    assert len(read_page(peer_pb2.BlockPage(blocks=[item]), 1)) == 1
    for page in (None, peer_pb2.BlockPage(blocks=[item, item])):
        with pytest.raises(PeerError):
            read_page(page, 1)


def test_empty_envelopes_count_toward_the_senders_rate_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_service, "MESSAGES_PER_SECOND", 0.001)
    monkeypatch.setattr(peer_service, "MESSAGE_BURST", 10)
    service = PeerService("a", CLUSTER, cast("Driver", None))

    async def work() -> None:
        async with asyncio.timeout(0):  # Cancels the first call that is throttled.
            for _ in range(10):
                await service._receive_envelope("b", b"")

    with pytest.raises(TimeoutError):
        asyncio.run(work())
