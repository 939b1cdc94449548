"""HTTP for the console and the gate as a service: an ASGI application at a `listening.Listener`."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

from uvicorn.config import Config
from uvicorn.server import ServerState

from replication._util.listener import Connection, Listener, room_for_connections

STOP_SECONDS: Final = 1.0
"""Grace period for running requests at shutdown. Event streams of open pages never end by themselves."""

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


def visit_of(scope: Message) -> Connection:
    """The connection of a request. It is closed soon unless the application calls `Connection.used_by`."""
    visit: Connection = scope["state"]["visit"]
    return visit


async def serve_http(
    application: Any,
    *places: socket.socket,
    tls: ssl.SSLContext | None = None,
    rest_seconds: int = 5,
    connections: int = 0,
) -> None:
    """Serve at these sockets, which listen, until this is cancelled. Connections may rest for `rest_seconds` between
    requests. `connections` limits their number, where the process needs its open files for more than this.
    """
    config, state = Config(
        application, http="h11", ws="none", lifespan="off", proxy_headers=False, timeout_keep_alive=rest_seconds,
        log_config=None, log_level="error", access_log=False,
    ), ServerState()  # fmt: skip
    config.load()

    def protocol(visit: Connection) -> asyncio.Protocol:
        make: Any = config.http_protocol_class  # used as uvicorn's own server does it
        made: asyncio.Protocol = make(config=config, server_state=state, app_state={"visit": visit})
        return made

    try:
        await Listener(protocol, connections or room_for_connections(), tls).serve(*places)
    finally:
        for _ in range(2):
            if state.tasks:
                await asyncio.wait({*state.tasks}, timeout=STOP_SECONDS)
            for connection in [*state.connections]:
                connection.transport.close()
