"""Tests of peer connections over real mutual TLS: ordering, queue limits, the Hello handshake and reconnection."""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from msgspec import Raw
from tests.support.node.auth_server import MemoryPins, epoch_of, trust_files
from tests.support.node.small_world import SmallWorld
from tests.support.protocol.certificates import issue

from acp_harness.faults.testbed.nodes import CONNECTED_LOG_MARKER
from replication._util.codec import encode
from replication._util.limits import PROTOCOL_VERSION
from replication.api.key_proofs import CHALLENGE_KEY, HELLO_KEY, SIGNATURE_KEY, metadata_value
from replication.errors import PeerError, ReplicationError
from replication.node.errors import PeerUnreachableError
from replication.node.rpc import peer_service
from replication.node.rpc.interceptor import AuthInterceptor
from replication.node.rpc.peer_service import UNVERIFIED_PEERS, PeerService
from replication.node.runtime import peers
from replication.node.runtime.counters import RpcMetrics
from replication.node.runtime.driver import Driver
from replication.node.runtime.peers import (
    CONNECTED_QUEUE_BYTES,
    DISCONNECTED_QUEUE_BYTES,
    EXCHANGE_PATH,
    FETCH_BLOCKS_PATH,
    HEIGHT_BYTES,
    HEIGHT_KEY,
    MESSAGE_OVERHEAD_BYTES,
    PeerConnections,
    PeerCredentials,
    SendQueue,
    frame_of,
    read_page,
)
from replication.node.setup import voter_keys
from replication.node.setup.voter_keys import VoterKeys
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import create_ca
from replication.protocol.crypto.roles import Role, server_name
from replication.protocol.ordering.messages import BlockRequest, CommandOffer, Message, read_message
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

    def __init__(self, net: Net, name: str, key: SigningKey | None = None) -> None:
        """Create a node that has a valid TLS certificate, and by default a key that no epoch lists."""
        self.net = net
        self.name = name
        self.received: list[tuple[str, Message]] = []
        self.refused: list[str] = []
        self.connected: list[str] = []
        self.disconnected: list[str] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.address = ""
        self.epoch = epoch_of(net.keys)
        self.height = 0
        self.commit: Any = None
        self.core = SimpleNamespace(greeted=lambda _peer, _version: None)
        self.unverified: dict[str, int] = {}
        self.keys = VoterKeys(CLUSTER, name, key or SigningKey.generate(), lambda: self.epoch)
        self.service = PeerService(self.keys, cast("Driver", self))
        certificate, tls_key = issue(*net.authority, CLUSTER, Role.NODE, name)
        self.server_credentials = grpc.ssl_server_credentials(
            [(tls_key, certificate)], net.authority[0], require_client_auth=True
        )
        credentials = grpc.ssl_channel_credentials(net.authority[0], tls_key, certificate)
        self.links = PeerConnections(self.keys, PeerCredentials(credentials, certificate))
        self.links.driver = cast("Driver", self)
        self.server: grpc.aio.Server | None = None

    async def receive(self, sender: str, raw: bytes) -> None:
        await self.gate.wait()
        self.received.append((sender, read_message(raw)))

    def refuse(self, sender: str, error: ReplicationError) -> None:
        self.refused.append(sender)

    async def read(self, function: Callable[[Any], Any]) -> Any:
        chain = SimpleNamespace(blocks=lambda *_: [], base=SimpleNamespace(height=0))
        return function(SimpleNamespace(chain=chain, state=self))

    async def newest_commit(self) -> Any:
        return self.commit

    def peer_unverified(self, source: str, height: int) -> None:
        self.unverified[source] = height

    def peer_connected(self, peer: str) -> None:
        self.connected.append(peer)

    def peer_disconnected(self, peer: str) -> None:
        if peer in self.epoch:
            self.disconnected.append(peer)

    async def serve(self) -> None:
        self.server = grpc.aio.server(
            interceptors=[
                AuthInterceptor(self.keys, lambda: trust_files(self.net.authority[0]), RpcMetrics(), MemoryPins())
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

    def channel(self, other: Peer) -> Any:
        """Open a raw channel with this node's TLS certificate."""
        options = [("grpc.ssl_target_name_override", server_name(other.name)), ("grpc.use_local_subchannel_pool", 1)]
        return grpc.aio.secure_channel(other.address, self.links.credentials.channel, options=options)

    def hello(self, recipient: str) -> bytes:
        return self.keys.hello(recipient, self.links.credentials.certificate)


class Net:
    """A local cluster of the voters a, b and c."""

    def __init__(self) -> None:
        self.authority: tuple[bytes, bytes] = create_ca("test")
        self.keys = {name: SigningKey.generate() for name in ("a", "b", "c")}
        self.peers = {name: Peer(self, name, key) for name, key in self.keys.items()}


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


def connection_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the lines about connections that a node logs by default, without addresses and gRPC's errors."""
    return [record.getMessage().partition(" at ")[0] for record in caplog.records if record.name == peers.__name__]


def test_connection_log_has_one_line_for_a_lost_peer_and_one_for_its_return(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, _):
            a.connect(b)
            await until(lambda: len(connection_lines(caplog)) == 1)
            assert b.server is not None
            await b.server.stop(None)
            await until(lambda: len(connection_lines(caplog)) == 2)
            for failure in ("UNAVAILABLE: Connection refused", "UNAVAILABLE: Socket closed", "CANCELLED: stopping"):
                vars(a.links)["_streams"]["b"]._log.record(failure)
            await b.serve()
            await until(lambda: a.connected == ["b", "b"])
            await a.links.stop()

    caplog.set_level(logging.INFO, peers.__name__)
    asyncio.run(work())
    assert connection_lines(caplog) == ["connected to peer b", "lost the connection to peer b", "reconnected to peer b"]
    assert CONNECTED_LOG_MARKER.decode() in caplog.text


def test_connection_log_warns_only_of_the_peer_that_never_answers(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        present, closed, _absent = map(peers._ConnectionLog, ("present", "closed", "absent"))
        present.record("")
        closed.close()
        await until(lambda: "no connection to absent" in caplog.text)

    monkeypatch.setattr(peers, "SILENCE_SECONDS", 0.01)
    caplog.set_level(logging.WARNING)
    asyncio.run(work())
    assert caplog.messages == ["no connection to absent: no answer in 0.01 s"]


def test_connection_log_of_flapping_peer_is_bounded_and_counts_every_change(caplog: pytest.LogCaptureFixture) -> None:
    async def work() -> None:
        log = peers._ConnectionLog("b")
        for number in range(1000):
            log.record("UNAVAILABLE" * (number % 2))
            await asyncio.sleep(0)
        log.close()

    caplog.set_level(logging.INFO, peers.__name__)
    asyncio.run(work())
    merged = [re.match(r"the connection changed (\d+) times", line) for line in caplog.messages]
    assert len(merged) < 2 * peers.LOG_BURST
    assert sum(int(match[1]) if match else 1 for match in merged) == 1000
    assert "lost the connection to b" in caplog.messages[-1]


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


@pytest.mark.parametrize("wrong", ["cluster", "newer version", "older version", "voter"])
def test_peer_stream_with_mismatched_handshake_is_rejected(
    wrong: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, _):
            if wrong.endswith("version"):
                distance = 2 if wrong == "newer version" else -2
                monkeypatch.setattr(voter_keys, "PROTOCOL_VERSION", PROTOCOL_VERSION + distance)
            else:
                a.links.keys = replace(a.keys, cluster="00" * 32) if wrong == "cluster" else replace(a.keys, voter="c")
            a.connect(b)
            a.links.send("b", command(1))
            words = {"cluster": "genesis file", "voter": "certificate"}.get(wrong, "release")
            await until(lambda: "no connection to peer" in caplog.text and words in caplog.text)
            assert (a.connected, b.received) == ([], [])

    asyncio.run(work())


def test_peer_stream_without_handshake_is_rejected() -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, _):
            async with a.channel(b) as raw:
                exchange: Any = raw.stream_unary(EXCHANGE_PATH)
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await exchange(iter([]), timeout=WAIT_SECONDS)
            assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert b.received == []

    asyncio.run(work())


async def deliver(sender: Peer, recipient: Peer, hello: bytes, *messages: Message) -> bytes:
    """Send messages on a stream with any Hello, and return the recipient's signature if it accepted the key."""
    async with sender.channel(recipient) as raw:
        call = raw.stream_unary(EXCHANGE_PATH)(metadata=((HELLO_KEY, hello),), timeout=WAIT_SECONDS)
        signature = metadata_value(await call.initial_metadata(), SIGNATURE_KEY)
        await call.write(b"".join(map(frame_of, messages)))
        await call.code()
    return signature


@pytest.mark.parametrize("proof", ["own key", "replayed", "other recipient", "other voter's key"])
def test_impostor_with_voters_name_neither_displaces_it_nor_speaks_for_it(proof: str) -> None:
    async def work() -> None:
        net = Net()
        impostor = Peer(net, "a")
        certificate = impostor.links.credentials.certificate
        async with running(net) as (a, b, c):
            a.connect(b)
            await until(lambda: a.connected == ["b"])
            hello = {
                "own key": impostor.hello("b"),
                "replayed": a.hello("b"),
                "other recipient": a.keys.hello("c", certificate),
                "other voter's key": replace(c.keys, voter="a").hello("b", certificate),
            }[proof]
            assert not await deliver(impostor, b, hello, command(1), command(2))
            a.links.send("b", command(3))
            await until(lambda: len(b.received) == 2)
            assert b.received == [(UNVERIFIED_PEERS, command(1)), ("a", command(3))]
            assert a.disconnected == []

    asyncio.run(work())


def test_unverified_nodes_exchange_heights_blocks_and_the_newest_commit_certificate(fast_signatures: None) -> None:
    """The voter "a" has a new key, and is the only node that has the block with that change."""
    world = SmallWorld()
    world.decide()
    certificate = world.core(0).replica.certificate
    assert certificate is not None

    async def work() -> None:
        net = Net()
        net.peers["a"] = Peer(net, "a")
        async with running(net) as (a, b, _):
            a.height = certificate.record.height
            a.commit = certificate
            a.connect(b)
            b.connect(a)
            b.links.send("a", command(1))
            await until(lambda: bool(b.received and b.unverified))
            assert b.received[0] == (UNVERIFIED_PEERS, certificate)
            assert (a.unverified, b.unverified) == ({"b (unverified)": 0}, {"a (unverified)": a.height})
            assert await b.links.fetch_blocks("a (unverified)", 1) == ([], a.height, 0)
            assert await a.links.fetch_blocks("b (unverified)", 1) == ([], 0, 0)
            with pytest.raises(PeerError, match="did not prove"):
                await b.links.fetch_blocks("a", 1)
            assert (a.connected, b.connected, a.received) == ([], [], [])
            b.epoch = epoch_of({**net.keys, "a": cast("SigningKey", a.keys.key)})
            b.connect(a)
            await until(lambda: (a.connected, b.connected) == (["b"], ["a"]))
            assert await b.links.fetch_blocks("a", 1) == ([], a.height, 0)

    asyncio.run(work())


def test_streams_of_replaced_key_end_in_both_directions() -> None:
    async def work() -> None:
        net = Net()
        async with running(net) as (a, b, c):
            a.connect(b)
            b.connect(a, c)
            c.connect(b)
            await until(lambda: len(a.connected + b.connected + c.connected) == 4)
            b.epoch = epoch_of({**net.keys, "a": SigningKey.generate()})
            b.service.end_outdated_streams()
            b.connect(a, c)
            await until(lambda: bool(a.unverified and b.unverified))
            assert (a.disconnected, b.disconnected, c.disconnected) == (["b"], ["a"], [])

    asyncio.run(work())


@pytest.mark.parametrize("replayed", [False, True])
def test_false_node_that_relays_the_handshake_receives_no_messages(replayed: bool) -> None:
    """It passes the Hello on to the real peer, or returns the signature that the real peer gave for that Hello."""

    async def work() -> None:
        net = Net()
        false_a, false_b = Peer(net, "a"), Peer(net, "b")
        stolen: list[bytes] = []
        async with running(net) as (a, b, _):

            async def signature_from_b(caller: Peer, metadata: Any) -> bytes:
                async with caller.channel(b) as raw:
                    call = raw.stream_unary(EXCHANGE_PATH)(metadata=metadata)
                    return metadata_value(await call.initial_metadata(), SIGNATURE_KEY)

            earlier = await signature_from_b(a, ((HELLO_KEY, a.hello("b")), (CHALLENGE_KEY, bytes(32))))
            assert earlier

            async def exchange(envelopes: AsyncIterator[bytes], context: Any) -> bytes:
                metadata = [item for item in context.invocation_metadata() if item[0].startswith("acp-")]
                signature = earlier if replayed else await signature_from_b(false_a, metadata)
                await context.send_initial_metadata(((HEIGHT_KEY, bytes(HEIGHT_BYTES)), (SIGNATURE_KEY, signature)))
                stolen.extend([envelope async for envelope in envelopes])
                return b""

            handler: Any = {"Exchange": grpc.stream_unary_rpc_method_handler(exchange)}
            server = grpc.aio.server(
                handlers=[grpc.method_handlers_generic_handler(EXCHANGE_PATH.split("/")[1], handler)]
            )
            false_b.address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', false_b.server_credentials)}"
            await server.start()
            a.connect(false_b)
            a.links.send("b", command(1))
            await until(lambda: bool(a.unverified or a.connected))
            await server.stop(None)
            assert (a.connected, stolen) == ([], [])

    asyncio.run(work())


def test_unverified_nodes_share_one_page_quota_that_is_not_the_voters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_service, "PAGES_PER_SECOND", 0.001)
    monkeypatch.setattr(peer_service, "PAGE_BURST", 2)

    async def work() -> None:
        net = Net()
        async with running(net) as (a, b, _):
            for name in ("a", "minted"):
                impostor = Peer(net, name)
                async with impostor.channel(b) as raw:
                    hello = ((HELLO_KEY, impostor.hello("b")),)
                    await raw.unary_unary(FETCH_BLOCKS_PATH)(b"", timeout=WAIT_SECONDS, metadata=hello)
            pages = vars(b.service)["_pages"]
            assert not pages.try_acquire(UNVERIFIED_PEERS, time.monotonic())
            a.connect(b)
            await a.links.fetch_blocks("b", 1)
            assert [pages.try_acquire("a", time.monotonic()) for _ in range(2)] == [True, False]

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
    block, certificate = world.host(0).store.chain.blocks(1, 1)[0]
    item = peer_pb2.CommittedBlock(block=block, certificate=certificate)
    assert len(read_page(peer_pb2.BlockPage(blocks=[item]), 1)) == 1
    for page in (None, peer_pb2.BlockPage(blocks=[item, item])):
        with pytest.raises(PeerError):
            read_page(page, 1)


def test_empty_envelopes_count_toward_the_senders_rate_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_service, "MESSAGES_PER_SECOND", 0.001)
    monkeypatch.setattr(peer_service, "MESSAGE_BURST", 10)
    service = PeerService(cast("VoterKeys", None), cast("Driver", None))

    async def work() -> None:
        async with asyncio.timeout(0):  # Cancels the first call that is throttled.
            for _ in range(10):
                await service._receive_envelope("b", b"")

    with pytest.raises(TimeoutError):
        asyncio.run(work())
