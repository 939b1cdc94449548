"""Tests of which connections a node closes when it nears its connection limit or a TLS certificate becomes invalid."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.node.auth_server import CLUSTER, AuthServer, trust_files
from tests.support.node.http2 import Connection, tls_context
from tests.support.protocol.certificates import issue

from replication._util.listener import select_evictions
from replication.node.rpc import eviction
from replication.node.rpc.eviction import ConnectionEvictor
from replication.node.runtime import quotas
from replication.node.runtime.peers import EXCHANGE_PATH
from replication.node.setup.config import NodeConfig
from replication.node.setup.memory import MemorySizes
from replication.protocol.crypto.pki import create_ca
from replication.protocol.crypto.roles import Role

pytestmark = pytest.mark.slow

MAX_CONNECTIONS = 40
MEMORY = MemorySizes.of(NodeConfig("node-1", "localhost:1"))
WATCH = "/replication.v1.VotingService/Watch"


@given(st.lists(st.integers(0, 5), max_size=60), st.integers(0, 60))
def test_connection_eviction_targets_caller_with_most_connections(holders: list[int], count: int) -> None:
    """The remaining connections are distributed as evenly as possible."""
    held = {f"c{number}": f"h{holder}" for number, holder in enumerate(holders)}
    closed = select_evictions(held, count)
    assert len(closed) == len(set(closed)) == min(count, len(held))
    left = Counter(held.values())
    lost = Counter(held[name] for name in closed)
    left.subtract(lost)
    if lost:
        assert max(left.values()) <= min(left[holder] for holder in lost) + 1
    for holder in lost:
        own = [name for name in held if held[name] == holder]
        assert set(own[: lost[holder]]) <= set(closed), "the oldest first"


class Node(AuthServer):
    """A gRPC server with the interceptor and a running `ConnectionEvictor`."""

    async def watch(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield b"here"
        await asyncio.Event().wait()

    async def summary(self, request: bytes, context: Any) -> bytes:
        return b"all is well"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Node]:
        handlers: Any = {
            "Watch": grpc.unary_stream_rpc_method_handler(self.watch),
            "GetSummary": grpc.unary_unary_rpc_method_handler(self.summary),
        }
        service = grpc.method_handlers_generic_handler("replication.v1.VotingService", handlers)
        exchange: Any = grpc.unary_stream_rpc_method_handler(self.watch)
        vars(self.interceptor)["_handlers"][EXCHANGE_PATH] = self.interceptor._wrap(EXCHANGE_PATH, exchange)
        async with self.serving(service, [("grpc.max_allowed_incoming_connections", MAX_CONNECTIONS)]):
            evictor = ConnectionEvictor(self.port, MAX_CONNECTIONS, self.interceptor, MEMORY)
            watching = asyncio.gather(evictor.watch(), evictor.check_certificates())
            try:
                yield self
                assert not watching.done()
            finally:
                watching.cancel()

    async def stream(self, role: Role, name: str) -> Any:
        """Open a stream on a new connection."""
        call = self.channel(role, name).unary_stream(WATCH)(b"", wait_for_ready=True)
        assert await call.read() == b"here"
        return call

    async def voter_stream(self, voter: str) -> Any:
        """Open a peer stream on a new connection, with the proof of the voter's key."""
        channel, hello = self.voter_channel(voter)
        call = channel.unary_stream(EXCHANGE_PATH)(b"", metadata=hello, wait_for_ready=True)
        assert await call.read() == b"here"
        return call


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


async def has_ended(call: Any) -> bool:
    """Return whether the node has ended a stream."""
    with suppress(TimeoutError, grpc.aio.AioRpcError):
        await asyncio.wait_for(asyncio.shield(call.read()), 0.01)
    return bool(call.done())


def test_connections_with_node_certificates_alone_are_evicted_before_those_of_voters() -> None:
    """The impostors use the voter's name and many others, and all have newer connections than the voter."""

    async def work() -> None:
        async with Node().running() as node:
            voter = [await node.voter_stream("node-2") for _ in range(2)]
            impostors = []
            for name in ["node-2"] * 8 + [f"minted-{number}" for number in range(MAX_CONNECTIONS)]:
                with suppress(grpc.aio.AioRpcError):
                    impostors.append(await node.stream(Role.NODE, name))
            await node.voter_stream("node-3")
            assert any([await has_ended(call) for call in impostors[:8]])
            assert not any([await has_ended(call) for call in voter])

    asyncio.run(asyncio.wait_for(work(), 60))


def test_idle_unauthenticated_connections_are_evicted_before_authenticated_callers() -> None:
    async def work() -> None:
        async with Node().running() as node:
            voters = [await node.voter_stream(f"node-{number}") for number in (2, 3, 4)]
            silent = [socket.create_connection(("127.0.0.1", node.port)) for _ in range(MAX_CONNECTIONS)]
            admin = await asyncio.wait_for(node.stream(Role.ADMIN, "admin"), 60)
            more = [socket.create_connection(("127.0.0.1", node.port)) for _ in range(MAX_CONNECTIONS)]
            others = [await asyncio.wait_for(node.stream(Role.VIEWER, f"v{n}"), 60) for n in range(10)]
            assert not any([await has_ended(call) for call in (*voters, admin, *others)])
            for connection in (*silent, *more):
                connection.close()

    asyncio.run(work())


def test_caller_over_connection_limit_loses_its_oldest_connection() -> None:
    """One viewer makes a call on each of many connections, and keeps them open."""

    async def work() -> None:
        async with Node().running() as node:
            others = [await node.stream(Role.VIEWER, f"v{number}") for number in range(10)]
            context = tls_context(*issue(*node.ca, CLUSTER, Role.VIEWER, "greedy"))
            running = []
            for _ in range(2 * MAX_CONNECTIONS):
                greedy = await Connection.open(f"127.0.0.1:{node.port}", context)
                greedy.call("/replication.v1.VotingService/GetSummary", b"")
                running.append(asyncio.ensure_future(greedy.run()))
                await until(lambda: greedy.ended or running[-1].done())  # noqa: B023  # Called within this iteration.
            assert not any([await has_ended(call) for call in others])
            assert sum(not task.done() for task in running) < MAX_CONNECTIONS
            assert not running[-1].done(), "the newest connections remain"
            for task in running:
                task.cancel()

    asyncio.run(asyncio.wait_for(work(), 60))


@pytest.mark.parametrize("method", ["VotingService/GetSummary", "VotingService/CastVote", "NoService/Nothing"])
def test_caller_that_abandons_many_calls_loses_its_connections(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """An abandoned call costs gRPC more than it costs the caller. Callers that wait for responses are not limited."""
    monkeypatch.setattr(quotas, "ABANDONED_PER_SECOND", 0.001)
    monkeypatch.setattr(quotas, "ABANDONED_BURST", 10)

    async def work() -> None:
        async with Node().running() as node:
            honest = node.channel(Role.VIEWER, "honest").unary_unary("/replication.v1.VotingService/GetSummary")
            context = tls_context(*issue(*node.ca, CLUSTER, Role.VIEWER, "attacker"))
            for _ in range(3):  # Reconnecting does not reset the limit.
                attacker = await Connection.open(f"127.0.0.1:{node.port}", context)
                running = asyncio.ensure_future(attacker.run())
                while not running.done():
                    attacker.cancel(attacker.call(f"/replication.v1.{method}", b""))
                    await asyncio.sleep(0.001)
            for _ in range(30):
                assert await honest(b"", timeout=60) == b"all is well"

    asyncio.run(asyncio.wait_for(work(), 60))


def test_idle_stream_is_closed_when_its_tls_certificate_becomes_invalid(monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch stream can be idle for hours, so the check cannot wait for its next message."""
    monkeypatch.setattr(eviction, "CERTIFICATE_CHECK_SECONDS", 0.01)

    async def work() -> None:
        async with Node().running() as node:
            thief = await node.stream(Role.OPERATOR, "a")
            other = await node.stream(Role.VIEWER, "b")
            (stolen,) = (item for item in node.interceptor.callers.values() if item.identity.name == "a")
            node.trusted = trust_files(node.ca[0], stolen.fingerprint)
            await until(thief.done)
            assert not other.done()
            node.trusted = trust_files(create_ca("next")[0])
            await until(other.done)

    asyncio.run(asyncio.wait_for(work(), 60))
