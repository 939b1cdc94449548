"""Tests that the link proxy delays, limits, stalls and resets connections without modifying or reordering bytes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from acp_harness.faults.testbed.proxy import Impairment, LinkProxy, combine

pytestmark = pytest.mark.slow

TIMEOUT_SECONDS = 20.0
QUIET_SECONDS = 0.15
"""The time to wait when asserting that no data arrives. A short wait can cause a false pass, but not a false failure.
"""


class Echo:
    """An echo server that counts its connections."""

    def __init__(self) -> None:
        self.received = b""
        self.connections = 0
        self.open = 0
        self.server: asyncio.Server | None = None
        self.port = 0

    async def start(self) -> None:
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self.server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        if self.server is not None:
            self.server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self.open += 1
        try:
            while chunk := await reader.read(65536):
                self.received += chunk
                writer.write(chunk)
                await writer.drain()
        except OSError:
            pass
        finally:
            self.open -= 1
            writer.close()


@asynccontextmanager
async def linked() -> AsyncIterator[tuple[LinkProxy, Echo]]:
    echo = Echo()
    await echo.start()
    proxy = LinkProxy("a", "b", ("127.0.0.1", echo.port))
    await proxy.start()
    try:
        yield proxy, echo
    finally:
        await proxy.stop()
        await echo.stop()


def run(work: Callable[[LinkProxy, Echo], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), linked() as (proxy, echo):
            await work(proxy, echo)

    asyncio.run(main())


async def dial(proxy: LinkProxy) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", proxy.port)


async def ping(connection: tuple[asyncio.StreamReader, asyncio.StreamWriter], data: bytes) -> float:
    """Send data, wait for its echo, and return the round-trip time in seconds."""
    reader, writer = connection
    began = time.monotonic()
    writer.write(data)
    assert await asyncio.wait_for(reader.readexactly(len(data)), TIMEOUT_SECONDS) == data
    return time.monotonic() - began


async def assert_no_echo(connection: tuple[asyncio.StreamReader, asyncio.StreamWriter], data: bytes) -> None:
    """Send data and assert that no echo arrives within `QUIET_SECONDS`."""
    reader, writer = connection
    writer.write(data)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), QUIET_SECONDS)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not condition():
            await asyncio.sleep(0.01)


def test_proxy_without_impairment_forwards_all_bytes() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connection = await dial(proxy)
        data = bytes(range(256)) * 4_000
        await ping(connection, data)
        assert echo.received == data
        assert proxy.counts["bytes"] == 2 * len(data)
        assert proxy.counts["connections"] == 1

    run(work)


def test_proxy_forwards_end_of_stream() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        reader, writer = await dial(proxy)
        writer.write(b"last words")
        writer.write_eof()
        assert await asyncio.wait_for(reader.read(), TIMEOUT_SECONDS) == b"last words"

    run(work)


@pytest.mark.parametrize("forward", [True, False])
def test_stalled_proxy_buffers_bytes_and_delivers_them_when_restored(forward: bool) -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connection = await dial(proxy)
        await ping(connection, b"before")
        proxy.impair("x", Impairment(stall_forward=forward, stall_backward=not forward))
        await assert_no_echo(connection, b"meanwhile")
        await until(lambda: proxy.counts["stalled bytes"] >= len(b"meanwhile"))
        assert (echo.received == b"before") is forward
        assert proxy.waiting_bytes == len(b"meanwhile")
        proxy.restore("x")
        assert await asyncio.wait_for(connection[0].readexactly(9), TIMEOUT_SECONDS) == b"meanwhile"
        assert echo.received == b"beforemeanwhile"

    run(work)


def test_stalled_proxy_limits_its_buffer() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        reader, writer = await dial(proxy)
        proxy.impair("x", Impairment(stall_forward=True))
        writer.write(bytes(20_000_000))
        await until(lambda: proxy.waiting_bytes > 100_000)
        await asyncio.sleep(QUIET_SECONDS)
        assert proxy.waiting_bytes < 1_000_000
        proxy.restore("x")
        await until(lambda: len(echo.received) > 1_000_000)
        writer.transport.abort()
        assert reader is not None

    run(work)


def test_stalled_proxy_with_clog_option_buffers_megabytes() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        _, writer = await dial(proxy)
        proxy.impair("x", Impairment(stall_forward=True, clog=True))
        writer.write(bytes(3_000_000))
        await until(lambda: proxy.waiting_bytes == 3_000_000)
        assert echo.received == b""
        writer.transport.abort()

    run(work)


def test_proxy_with_jitter_preserves_byte_order() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connection = await dial(proxy)
        proxy.impair("x", Impairment(delay_ms=60, jitter_ms=40))
        assert await ping(connection, b"x") >= 0.12  # both ways
        for number in range(50):
            connection[1].write(b"%03d" % number)
            await asyncio.sleep(0)
        expected = b"".join(b"%03d" % number for number in range(50))
        assert await asyncio.wait_for(connection[0].readexactly(150), TIMEOUT_SECONDS) == expected
        assert proxy.counts["late chunks"] >= 2

    run(work)


def test_proxy_with_bandwidth_limit_delays_transfer() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connection = await dial(proxy)
        proxy.impair("x", Impairment(bytes_per_second=100_000))
        assert await ping(connection, bytes(20_000)) >= 0.38  # 0.2 s each way

    run(work)


def test_proxy_with_packet_loss_delays_bytes_without_dropping_them() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connection = await dial(proxy)
        proxy.impair("x", Impairment(loss_fraction=1.0, retransmit_ms=50))
        assert await ping(connection, b"hello") >= 0.1
        assert proxy.counts["lost chunks"] == 2

    run(work)


def test_refusing_proxy_resets_existing_and_new_connections() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connection = await dial(proxy)
        await ping(connection, b"x")
        proxy.impair("x", Impairment(refuse=True))
        with pytest.raises(ConnectionResetError):
            await asyncio.wait_for(connection[0].readexactly(1), TIMEOUT_SECONDS)
        reader, _ = await dial(proxy)
        with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
            await asyncio.wait_for(reader.readexactly(1), TIMEOUT_SECONDS)
        assert (proxy.counts["broken"], proxy.counts["refused"], echo.connections) == (1, 1, 1)
        proxy.restore("x")
        await ping(await dial(proxy), b"again")

    run(work)


def test_proxy_reset_aborts_open_connections_and_accepts_new_connections() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connections = [await dial(proxy) for _ in range(3)]
        for connection in connections:
            await ping(connection, b"x")
        proxy.reset()
        assert proxy.counts["broken"] == 3
        for reader, _ in connections:
            with pytest.raises(ConnectionResetError):
                await asyncio.wait_for(reader.readexactly(1), TIMEOUT_SECONDS)
        await ping(await dial(proxy), b"again")

    run(work)


def test_proxy_silently_discards_bytes_on_connections_marked_stale() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        old = await dial(proxy)
        older = await dial(proxy)
        for connection in (old, older):
            await ping(connection, b"x")
        proxy.make_stale()
        await assert_no_echo(old, b"anybody there?")
        older[1].transport.abort()
        await ping(await dial(proxy), b"again")
        assert (proxy.counts["forgotten"], proxy.counts["swallowed bytes"]) == (2, len(b"anybody there?"))
        assert echo.open == 3, "the server must not see the reset"

    run(work)


def test_proxy_with_unreachable_target_resets_connection() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        proxy.upstream = ("127.0.0.1", 1)
        reader, _ = await dial(proxy)
        with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
            await asyncio.wait_for(reader.readexactly(1), TIMEOUT_SECONDS)
        assert proxy.counts["unreachable"] == 1

    run(work)


def test_stalled_proxy_delays_connection_reset_until_restored() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connection = await dial(proxy)
        await ping(connection, b"x")
        proxy.impair("x", Impairment(stall_forward=True, stall_backward=True))
        proxy.upstream = ("127.0.0.1", 1)
        late = await dial(proxy)  # The target refuses, but the stall hides the reset.
        await assert_no_echo(late, b"anybody there?")
        proxy.restore("x")
        with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
            await asyncio.wait_for(late[0].readexactly(1), TIMEOUT_SECONDS)
        await ping(connection, b"still open")

    run(work)


def test_combining_network_impairments_sums_delays_and_keeps_worst_limits() -> None:
    both = combine(
        [
            Impairment(delay_ms=10, jitter_ms=1, bytes_per_second=500, stall_forward=True),
            Impairment(delay_ms=20, bytes_per_second=300, loss_fraction=0.5, retransmit_ms=9, clog=True),
        ]
    )
    assert both == Impairment(
        delay_ms=30,
        jitter_ms=1,
        bytes_per_second=300,
        stall_forward=True,
        loss_fraction=0.5,
        retransmit_ms=9,
        clog=True,
    )
    assert combine([]) == Impairment()


def test_removing_one_impairment_keeps_other_impairment() -> None:
    async def work(proxy: LinkProxy, echo: Echo) -> None:
        connection = await dial(proxy)
        proxy.impair("one", Impairment(stall_forward=True))
        proxy.impair("two", Impairment(stall_forward=True))
        proxy.restore("one")
        await assert_no_echo(connection, b"x")
        proxy.restore("two")
        assert await asyncio.wait_for(connection[0].readexactly(1), TIMEOUT_SECONDS) == b"x"

    run(work)
