"""An HTTP server that runs an ASGI application on a `Listener`, for the console and the sidecar."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

from uvicorn.config import Config
from uvicorn.server import ServerState

from replication._util.listener import Connection, Listener, connection_limit

STOP_SECONDS: Final = 1.0
"""The grace period for running requests at shutdown. It is limited because event streams never end by themselves."""

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


def connection_of(scope: Message) -> Connection:
    """Return the connection on which an ASGI request arrived.

    The server soon closes the connection unless the application calls `Connection.mark_used`.
    """
    connection: Connection = scope["state"]["connection"]
    return connection


async def serve_http(
    application: Any,
    *sockets: socket.socket,
    tls: ssl.SSLContext | None = None,
    keep_alive_seconds: int = 5,
    connections: int = 0,
) -> None:
    """Serve an ASGI application until the task is cancelled.

    Args:
        application: The ASGI application.
        *sockets: The listening sockets.
        tls: The TLS context, or None for plain HTTP.
        keep_alive_seconds: The time that a connection may stay idle between requests.
        connections: The maximum number of connections, for a process that needs file descriptors for other work. The
            default of 0 uses `connection_limit`.
    """
    state = ServerState()
    config = Config(
        application,
        http="h11",
        ws="none",
        lifespan="off",
        proxy_headers=False,
        timeout_keep_alive=keep_alive_seconds,
        log_config=None,
        log_level="error",
        access_log=False,
    )
    config.load()

    def protocol(connection: Connection) -> asyncio.Protocol:
        protocol_class: Any = config.http_protocol_class  # Uvicorn's own server instantiates it the same way.
        instance: asyncio.Protocol = protocol_class(
            config=config, server_state=state, app_state={"connection": connection}
        )
        return instance

    try:
        await Listener(protocol, connections or connection_limit(), tls).serve(*sockets)
    finally:
        for _ in range(2):
            if state.tasks:
                await asyncio.wait({*state.tasks}, timeout=STOP_SECONDS)
            for open_connection in [*state.connections]:
                open_connection.transport.close()
