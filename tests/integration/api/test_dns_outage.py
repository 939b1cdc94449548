"""Peers and clients reconnect after a DNS outage, and follow a name to a new address.

An outage ends after `LOOKUPS` failed lookups. With its own backoff, gRPC would need over ten minutes to make that many.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import grpc
import pytest
from tests.integration.node.test_peers import CLUSTER, Net, running
from tests.support.mock_dns import MockDns, mock_dns
from tests.support.protocol.certificates import issue
from tests.support.waiting import eventually

from acp_harness.faults.testbed.proxy import Impairment, LinkProxy
from replication.api import channels
from replication.api.client.config import ClientConfig, Endpoint
from replication.api.client.transport import Transport
from replication.protocol.crypto.roles import Role

LOOKUPS = 40
WAIT_SECONDS = 30.0
READY, SHUTDOWN = grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.SHUTDOWN


@pytest.fixture
def opened() -> list[grpc.aio.Channel]:
    return []


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch, opened: list[grpc.aio.Channel]) -> Iterator[MockDns]:
    """Make every channel ask a mock server, and record the channels in `opened`."""
    secure_channel = grpc.aio.secure_channel

    def connect(address: str, *arguments: Any, **options: Any) -> grpc.aio.Channel:
        opened.append(secure_channel(f"dns://127.0.0.1:{server.server_address[1]}/{address}", *arguments, **options))
        return opened[-1]

    with mock_dns() as server:
        monkeypatch.setattr(grpc.aio, "secure_channel", connect)
        monkeypatch.setattr(channels, "POLL_SECONDS", 0.005)
        monkeypatch.setattr(channels, "POLLS_PER_PROBE", 2)
        yield server


def count_open(opened: list[grpc.aio.Channel]) -> int:
    return sum(channel.get_state() is not SHUTDOWN for channel in opened)


def by_name(address: str) -> str:
    return address.replace("127.0.0.1", "node.test")


@asynccontextmanager
async def client_of(net: Net, address: str) -> AsyncIterator[Any]:
    """Yield a function that returns whether a client's call reaches the node b."""
    certificate, key = issue(*net.authority, CLUSTER, Role.VIEWER, "me")
    endpoint = Endpoint(by_name(address), "b")
    transport = Transport(ClientConfig((endpoint,), certificate, key, net.authority[0], discover_voters=False))

    async def reaches() -> bool:
        with transport.channel(endpoint) as channel, pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary("/no.Such/Method")(b"")
        return caught.value.code() is not grpc.StatusCode.UNAVAILABLE

    try:
        yield reaches
    finally:
        await transport.close()


@pytest.mark.parametrize("old_address", [None, "127.0.0.2"])
def test_peer_connects_when_its_name_leads_to_it(dns: MockDns, opened: list[Any], old_address: str | None) -> None:
    async def work() -> None:
        async with running(Net()) as (a, b, _):
            dns.address = old_address
            a.links.set_peers({"b": by_name(b.address)})
            await eventually(lambda: dns.lookups > LOOKUPS, WAIT_SECONDS)
            assert (a.connected, count_open(opened) <= 2) == ([], True)
            dns.address = "127.0.0.1"
            await eventually(lambda: a.connected == ["b"], WAIT_SECONDS)
            assert count_open(opened) == 1
        assert count_open(opened) == 0

    asyncio.run(work())


@pytest.mark.parametrize("old_address", [None, "127.0.0.2"])
def test_idle_client_is_ready_for_its_first_call_after_an_outage(
    dns: MockDns, opened: list[Any], old_address: str | None
) -> None:
    async def work() -> None:
        net = Net()
        async with running(net) as (_, b, _), client_of(net, b.address) as reaches:
            dns.address = old_address
            assert not await reaches()
            dns.address = None
            await eventually(lambda: dns.lookups > LOOKUPS, WAIT_SECONDS)
            assert count_open(opened) <= 2
            dns.address = "127.0.0.1"
            await eventually(lambda: opened[0].get_state() in (READY, SHUTDOWN), WAIT_SECONDS)
            assert await reaches()
            await eventually(lambda: count_open(opened) == 1, WAIT_SECONDS)

    asyncio.run(work())


def test_client_keeps_the_last_address_during_an_outage(dns: MockDns, opened: list[Any]) -> None:
    async def work() -> None:
        net = Net()
        async with running(net) as (_, b, _), client_of(net, b.address) as reaches, asyncio.timeout(WAIT_SECONDS):
            dns.address = "127.0.0.1"
            assert await reaches()
            assert len(opened) == 1, "a healthy channel needs no probe"
            dns.address = None
            await b.server.stop(None)
            while dns.lookups < LOOKUPS:
                assert not await reaches()
                await asyncio.sleep(0.01)
            await b.serve()
            while not await reaches():
                await asyncio.sleep(0.01)

    asyncio.run(work())


def test_closed_client_leaves_no_probe(dns: MockDns, opened: list[Any]) -> None:
    async def work() -> None:
        async with client_of(Net(), "127.0.0.1:1") as reaches:
            assert not await reaches()
            await eventually(lambda: len(opened) > 2, WAIT_SECONDS)
        assert (count_open(opened), len(asyncio.all_tasks())) == (0, 1)

    asyncio.run(work())


def test_probe_finishes_a_handshake_that_outlasts_many_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels, "POLL_SECONDS", 0.005)
    monkeypatch.setattr(channels, "POLLS_PER_PROBE", 2)

    async def work(dns_port: int) -> None:
        async with running(Net()) as (a, b, _), asyncio.timeout(WAIT_SECONDS):
            proxy = LinkProxy("a", "b", ("127.0.0.1", int(b.address.rpartition(":")[2])))
            await proxy.start()
            proxy.impair("slow", Impairment(delay_ms=100))
            settings = a.links.credentials.channel, channels.channel_options("b")
            async with grpc.aio.secure_channel(
                f"dns://127.0.0.1:{dns_port}/node.test:{proxy.port}", *settings
            ) as stuck:
                connect = partial(grpc.aio.secure_channel, f"127.0.0.1:{proxy.port}", *settings)
                assert not await channels.wait_until_reachable(stuck, connect)
            assert proxy.counts["connections"] == 1
            await proxy.stop()

    with mock_dns() as server:
        asyncio.run(work(server.server_address[1]))
