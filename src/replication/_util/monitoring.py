"""The port on which a process offers its metrics and health checks, over plain HTTP and without authentication."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Final

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.registry import Collector

MAX_CONNECTIONS: Final = 16
"""The maximum number of concurrent connections. A monitoring system needs one or two."""

READ_BYTES: Final = 1024
"""The most that is parsed before the process returns to its real work. A scrape or a health check is shorter."""

HttpResponse = tuple[HTTPStatus, str, bytes]
"""The status, the content type and the body of a response."""

Handler = Callable[[str, Mapping[bytes, bytes]], Awaitable[HttpResponse]]
"""A function that answers a request, given its path and its headers by lowercase name."""


async def serve_monitoring(listener: socket.socket, handler: Handler) -> None:
    """Answer one request on each connection until the task is canceled."""
    # Only a process that has a monitoring address pays for importing uvicorn.
    from replication._util.http import Message, Receive, Send, connection_of, send_response, serve_http

    async def application(scope: Message, _receive: Receive, send: Send) -> None:
        # A request ends with its connection. Otherwise, a flood would pile up requests behind a slow handler.
        if (task := asyncio.current_task()) is not None:
            connection_of(scope).on_lost = task.cancel
        with suppress(asyncio.CancelledError):
            status, content_type, body = await handler(scope["path"], dict(scope["headers"]))
            headers = {"Content-Type": content_type, "Content-Length": str(len(body)), "Connection": "close"}
            await send_response(send, status, headers, body)

    # The server normally queues the connections of one client behind each other. Here no client is identified, so all
    # would share one queue, and a flood would evict a health check while it waits there.
    await serve_http(application, listener, connections=MAX_CONNECTIONS, read_bytes=READ_BYTES, shares_turns=False)


def metrics_and_checks(
    metrics: Collector, checks: Mapping[str, Callable[[], str | None]], paths: Collection[str] = ("/metrics",)
) -> Handler:
    """Return a handler for the metrics of a service, and for health checks that answer with a line of text.

    Args:
        metrics: The collector or the registry of the metrics.
        checks: For each path of a health check, a function that returns the problem if there is one. An unknown path
            gets the status 404, so that a probe with a misspelled path fails.
        paths: The paths of the metrics.
    """

    async def handler(path: str, _headers: Mapping[bytes, bytes]) -> HttpResponse:
        if path in paths:
            return HTTPStatus.OK, CONTENT_TYPE_LATEST, generate_latest(metrics)
        if path not in checks:
            return text_response(HTTPStatus.NOT_FOUND, "unknown path")
        problem = checks[path]()
        return text_response(HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK, problem or "ok")

    return handler


def text_response(status: HTTPStatus, line: str) -> HttpResponse:
    """Return a response with one line of text."""
    return status, "text/plain; charset=utf-8", f"{line}\n".encode()
