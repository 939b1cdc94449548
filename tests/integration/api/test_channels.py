"""Connections on bad lines: what is dead is replaced in time, and what is only slow is not broken."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
from tests.support.certificates import issue
from tests.support.gated import CLUSTER, Gated

from acp_harness.faults.proxy import Impairment, LinkProxy
from replication.api.channels import KEEPALIVE_MS, KEEPALIVE_TIMEOUT_MS, SERVER_KEEPALIVE, channel_options
from replication.crypto.roles import Role

METHOD = "/replication.v1.VotingService/GetSummary"
ANSWER = bytes(500_000)
WAIT_SECONDS = 60.0

Call = Callable[[bytes], Awaitable[bytes]]


@asynccontextmanager
async def called(state: Impairment) -> AsyncIterator[tuple[LinkProxy, Call]]:
    """A server behind a line in that state, and a call to it."""

    async def answer(request: bytes, _context: Any) -> bytes:
        return ANSWER if request else b""

    node = Gated()
    service, _, method = METHOD[1:].partition("/")
    handler = grpc.method_handlers_generic_handler(service, {method: grpc.unary_unary_rpc_method_handler(answer)})
    async with node.serving(handler, SERVER_KEEPALIVE):
        line = LinkProxy("client", "node-1", ("127.0.0.1", node.port))
        await line.start()
        line.impose("state", state)
        certificate, key = issue(*node.authority, CLUSTER, Role.VIEWER, "me")
        credentials = grpc.ssl_channel_credentials(node.authority[0], key, certificate)
        options = channel_options("node-1")
        async with grpc.aio.secure_channel(f"127.0.0.1:{line.port}", credentials, options) as channel:
            ask: Any = channel.unary_unary(METHOD)
            yield line, lambda request: ask(request, timeout=WAIT_SECONDS, wait_for_ready=True)
        await line.stop()


def test_a_connection_that_leads_nowhere_is_replaced() -> None:
    assert KEEPALIVE_MS + KEEPALIVE_TIMEOUT_MS < 10_000

    async def work() -> None:
        async with called(Impairment()) as (line, ask):
            await ask(b"")
            line.forget()
            async with asyncio.timeout(20):  # a busy machine may need more than its share of ten
                while line.counts["connections"] == 1:
                    with suppress(grpc.aio.AioRpcError):
                        await ask(b"")

    asyncio.run(work())


def test_a_long_answer_comes_through_a_narrow_line() -> None:
    async def work() -> None:
        async with called(Impairment(bytes_per_second=65_000, delay_ms=20)) as (line, ask):
            assert await ask(b"x") == ANSWER
            assert line.counts["connections"] == 1

    asyncio.run(work())


def test_a_connection_can_be_made_to_the_other_end_of_the_world() -> None:
    async def work() -> None:
        async with called(Impairment(delay_ms=450)) as (line, ask):
            await ask(b"")
            assert line.counts["connections"] == 1

    asyncio.run(work())
