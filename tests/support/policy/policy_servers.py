"""HTTP servers with scripted answers, which stand in for the services that a policy asks."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from tests.support.served_http import ServedHttp

from replication._util.http import connection_of, serve_http


def scripted_server(respond: Callable[[Request], Awaitable[Response]], tls: ssl.SSLContext | None = None) -> ServedHttp:
    """Return a server that passes every request to `respond`."""

    async def application(scope: Any, receive: Any, send: Any) -> None:
        connection_of(scope).mark_used("test")
        response = await respond(Request(scope, receive))
        await response(scope, receive, send)

    async def serve(listener: socket.socket) -> None:
        await serve_http(application, listener, tls=tls)

    return ServedHttp(serve)
