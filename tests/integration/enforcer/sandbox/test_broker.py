"""Tests that the broker obeys the keeper, even while the broker's own gate still allows the agent."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from replication.enforcer.sandbox.broker import RESUME, SUSPEND
from replication.enforcer.sandbox.broker_main import _Services
from replication.enforcer.sandbox.egress.proxy import Listeners
from replication.testing._node import InProcessNode
from replication.testing._sidecar import _InProcessEnforcer
from replication.testing._thread import LoopThread


def test_broker_closes_connections_while_suspended_and_when_the_launcher_dies(tmp_path: Path) -> None:
    async def scenario(stack: AsyncExitStack) -> None:
        host, proxy, sidecar = (stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3))
        keeper, control = (stack.enter_context(end) for end in socket.socketpair(type=socket.SOCK_SEQPACKET))
        destination = f"127.0.0.1:{host.getsockname()[1]}"
        (tmp_path / "policy.toml").write_text(f'hosts = ["{destination}"]')
        node = InProcessNode(tmp_path, stack)
        await node.start()
        enforcer = _InProcessEnforcer(node)
        stack.push_async_callback(enforcer.close)
        listeners = Listeners(proxy, (), (), stack.enter_context(socket.socket()))
        serving = asyncio.create_task(_Services(enforcer, "coder").serve(sidecar, listeners, control))

        async def connect(status: bytes) -> asyncio.StreamReader:
            reader, writer = await asyncio.open_connection(*proxy.getsockname())
            stack.callback(writer.close)
            writer.write(f"CONNECT {destination} HTTP/1.1\r\nHost: {destination}\r\n\r\n".encode())
            assert (await reader.readuntil(b"\r\n\r\n")).split()[1] == status
            return reader

        tunnel = await connect(b"200")
        keeper.send(SUSPEND)
        with pytest.raises(ConnectionResetError):
            await tunnel.read()
        await connect(b"503")
        keeper.send(RESUME)
        tunnel = await connect(b"200")
        keeper.close()
        with pytest.raises(ConnectionResetError):
            await tunnel.read()
        await serving

    with closing(LoopThread()) as thread:
        thread.run(asyncio.wait_for(scenario(thread.cleanup), 30))
