"""Helpers for HTTP requests to servers that are not trusted.

Callers send requests directly through an `httpx2.AsyncHTTPTransport` rather than an `httpx2.AsyncClient`. A transport
does not follow redirects, store cookies, log URLs, or take proxies and credentials from the environment. It has no
timeout either: each caller wraps the whole exchange in `asyncio.timeout`, which also stops a server that sends slowly.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import httpx2

REQUEST_HEADERS: Final = {"User-Agent": "acp", "Accept-Encoding": "identity"}
"""The headers of every request. Responses are never decompressed."""


def tls_context(*, uses_tls: bool) -> ssl.SSLContext:
    """Return a TLS context that verifies servers against the system's certificate authorities.

    A transport needs a context even for plain HTTP. In that case the context trusts no server, which saves the time to
    load the certificate authorities.
    """
    return ssl.create_default_context() if uses_tls else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


async def fetch(
    transport: httpx2.AsyncHTTPTransport, request: httpx2.Request, max_bytes: int
) -> tuple[httpx2.Response, bytes]:
    """Send an HTTP request, and return the closed response with at most `max_bytes` of its raw body.

    A longer body is truncated, and its connection is closed. To detect a body that is too long, request one byte more
    than the limit.

    Raises:
        httpx2.TransportError: The connection failed, or the server violated the protocol.
    """
    body = bytearray()
    async with aclosing(await transport.handle_async_request(request)) as response:
        async with aclosing(response.aiter_raw()) as chunks:
            async for chunk in chunks:
                body += chunk[: max_bytes - len(body)]
                if len(body) == max_bytes:
                    break
                await asyncio.sleep(0)  # A server that sends many tiny chunks must not starve other tasks.
        return response, bytes(body)
