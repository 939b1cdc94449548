"""Whose connections are closed when room gets scarce, or when a certificate is good no more."""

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
from tests.support.certificates import issue
from tests.support.gated import CLUSTER, Gated, trusting
from tests.support.http2 import Connection, tls_context

from replication._util.listener import surplus
from replication.crypto.pki import create_authority
from replication.crypto.roles import Role
from replication.node import quotas
from replication.node.rpc import eviction
from replication.node.rpc.eviction import Connections

ROOM = 40
WATCH = "/replication.v1.VotingService/Watch"


@given(st.lists(st.integers(0, 5), max_size=60), st.integers(0, 60))
def test_who_has_most_loses_the_oldest(holders: list[int], count: int) -> None:
    """What is left is shared as equally as can be."""
    held = {f"c{number}": f"h{holder}" for number, holder in enumerate(holders)}
    closed = surplus(held, count)
    assert len(closed) == len(set(closed)) == min(count, len(held))
    left = Counter(held.values())
    lost = Counter(held[name] for name in closed)
    left.subtract(lost)
    if lost:
        assert max(left.values()) <= min(left[holder] for holder in lost) + 1
    for holder in lost:
        own = [name for name in held if held[name] == holder]
        assert set(own[: lost[holder]]) <= set(closed), "the oldest first"


class Node(Gated):
    """A server behind a gate, whose connections are watched."""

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
        async with self.serving(service, [("grpc.max_allowed_incoming_connections", ROOM)]):
            watching = asyncio.ensure_future(Connections(self.port, ROOM, self.gate).watch())
            try:
                yield self
                assert not watching.done()
            finally:
                watching.cancel()

    async def stream(self, role: Role, name: str) -> Any:
        """An open stream on a connection of its own."""
        call = self.channel(role, name).unary_stream(WATCH)(b"", wait_for_ready=True)
        assert await call.read() == b"here"
        return call


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


async def has_ended(call: Any) -> bool:
    """Whether the node has ended a stream by now."""
    with suppress(TimeoutError, grpc.aio.AioRpcError):
        await asyncio.wait_for(asyncio.shield(call.read()), 0.01)
    return bool(call.done())


def test_strangers_lose_their_places_to_who_has_few() -> None:
    async def work() -> None:
        async with Node().running() as node:
            voters = [await node.stream(Role.NODE, f"node-{number}") for number in (2, 3, 4)]
            silent = [socket.create_connection(("127.0.0.1", node.port)) for _ in range(ROOM)]
            admin = await asyncio.wait_for(node.stream(Role.ADMIN, "admin"), 60)
            more = [socket.create_connection(("127.0.0.1", node.port)) for _ in range(ROOM)]
            others = [await asyncio.wait_for(node.stream(Role.VIEWER, f"v{n}"), 60) for n in range(10)]
            assert not any([await has_ended(call) for call in (*voters, admin, *others)])
            for connection in (*silent, *more):
                connection.close()

    asyncio.run(work())


def test_one_caller_keeps_its_share_and_no_more() -> None:
    """One viewer makes a call on each of many connections, and stays."""

    async def work() -> None:
        async with Node().running() as node:
            others = [await node.stream(Role.VIEWER, f"v{number}") for number in range(10)]
            context = tls_context(*issue(*node.authority, CLUSTER, Role.VIEWER, "greedy"))
            lasting = []
            for _ in range(2 * ROOM):
                greedy = await Connection.open(f"127.0.0.1:{node.port}", context)
                greedy.call("/replication.v1.VotingService/GetSummary", b"")
                lasting.append(asyncio.ensure_future(greedy.run()))
                await until(lambda: greedy.ended or lasting[-1].done())  # noqa: B023  # it is called here
            assert not any([await has_ended(call) for call in others])
            assert sum(not task.done() for task in lasting) < ROOM
            assert not lasting[-1].done(), "the newest are left"
            for task in lasting:
                task.cancel()

    asyncio.run(asyncio.wait_for(work(), 60))


@pytest.mark.parametrize("method", ["VotingService/GetSummary", "VotingService/CastVote", "NoService/Nothing"])
def test_who_begins_calls_and_waits_for_none_loses_its_connections(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC alone takes more time for each than its caller does. Who waits for answers may make as many as it likes."""
    monkeypatch.setattr(quotas, "DROPPED_PER_SECOND", 0.001)
    monkeypatch.setattr(quotas, "DROPPED_BURST", 10)

    async def work() -> None:
        async with Node().running() as node:
            polite = node.channel(Role.VIEWER, "polite").unary_unary("/replication.v1.VotingService/GetSummary")
            context = tls_context(*issue(*node.authority, CLUSTER, Role.VIEWER, "rude"))
            for _ in range(3):  # coming back does not help
                rude = await Connection.open(f"127.0.0.1:{node.port}", context)
                lasting = asyncio.ensure_future(rude.run())
                while not lasting.done():
                    rude.give_up(rude.call(f"/replication.v1.{method}", b""))
                    await asyncio.sleep(0.001)
            for _ in range(30):
                assert await polite(b"", timeout=60) == b"all is well"

    asyncio.run(asyncio.wait_for(work(), 60))


def test_streams_end_with_the_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    """A watcher is sent nothing for hours; it must not stay until then."""
    monkeypatch.setattr(eviction, "JUDGE_SECONDS", 0.01)

    async def work() -> None:
        async with Node().running() as node:
            thief = await node.stream(Role.OPERATOR, "a")
            other = await node.stream(Role.VIEWER, "b")
            (stolen,) = (item for item in node.gate.callers.values() if item.identity.name == "a")
            node.trusted = trusting(node.authority[0], stolen.fingerprint)
            await until(thief.done)
            assert not other.done()
            node.trusted = trusting(create_authority("next")[0])
            await until(other.done)

    asyncio.run(asyncio.wait_for(work(), 60))
