"""gRPC channels on bad networks: dead connections are replaced quickly, and slow connections survive."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
import pytest
from tests.support.node.auth_server import CLUSTER, AuthServer
from tests.support.protocol.certificates import issue

from acp_harness.faults.testbed.proxy import Impairment, LinkProxy
from replication.api.channels import KEEPALIVE_MS, KEEPALIVE_TIMEOUT_MS, SERVER_KEEPALIVE, channel_options
from replication.protocol.crypto.roles import Role

pytestmark = pytest.mark.slow

METHOD = "/replication.v1.VotingService/GetSummary"
RESPONSE = bytes(500_000)
WAIT_SECONDS = 60.0

Call = Callable[[bytes], Awaitable[bytes]]


@asynccontextmanager
async def impaired_connection(state: Impairment) -> AsyncIterator[tuple[LinkProxy, Call]]:
    """Start a server behind a proxy with the given impairment, and yield the proxy and a function that calls it."""

    async def respond(request: bytes, _context: Any) -> bytes:
        return RESPONSE if request else b""

    node = AuthServer()
    service, _, method = METHOD[1:].partition("/")
    handler = grpc.method_handlers_generic_handler(service, {method: grpc.unary_unary_rpc_method_handler(respond)})
    async with node.serving(handler, SERVER_KEEPALIVE):
        proxy = LinkProxy("client", "node-1", ("127.0.0.1", node.port))
        await proxy.start()
        proxy.impair("state", state)
        certificate, key = issue(*node.ca, CLUSTER, Role.VIEWER, "me")
        credentials = grpc.ssl_channel_credentials(node.ca[0], key, certificate)
        options = channel_options("node-1")
        async with grpc.aio.secure_channel(f"127.0.0.1:{proxy.port}", credentials, options) as channel:
            call: Any = channel.unary_unary(METHOD)
            yield proxy, lambda request: call(request, timeout=WAIT_SECONDS, wait_for_ready=True)
        await proxy.stop()


def test_channel_with_dead_connection_reconnects() -> None:
    assert KEEPALIVE_MS + KEEPALIVE_TIMEOUT_MS < 10_000

    async def work() -> None:
        async with impaired_connection(Impairment()) as (proxy, call):
            await call(b"")
            proxy.make_stale()
            async with asyncio.timeout(20):  # Twice the expected time, for busy machines.
                while proxy.counts["connections"] == 1:
                    with suppress(grpc.aio.AioRpcError):
                        await call(b"")

    asyncio.run(work())


def test_channel_delivers_large_response_over_slow_link_without_reconnecting() -> None:
    async def work() -> None:
        async with impaired_connection(Impairment(bytes_per_second=65_000, delay_ms=20)) as (proxy, call):
            assert await call(b"x") == RESPONSE
            assert proxy.counts["connections"] == 1

    asyncio.run(work())


def test_channel_with_high_latency_connects_on_first_attempt() -> None:
    async def work() -> None:
        async with impaired_connection(Impairment(delay_ms=450)) as (proxy, call):
            await call(b"")
            assert proxy.counts["connections"] == 1

    asyncio.run(work())
