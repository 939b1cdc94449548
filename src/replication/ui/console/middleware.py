"""Request checks and security headers for the console.

Every request must have the console's own Host header, which prevents DNS rebinding. A request that changes state must
also have the console's Origin header, which prevents cross-site request forgery. Forms additionally include a CSRF
token or a signature.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.routing import Route, Router
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from replication._util.limits import MAX_TEXT

MAX_BODY_BYTES: Final = 16 * MAX_TEXT
"""The maximum size of a request body. It fits the longest reason at 12 URL-encoded bytes per character."""

HEADERS: Final = {
    # Same-origin resources only, and no inline scripts or styles.
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "x-frame-options": "DENY",
    "x-content-type-options": "nosniff",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    # With no-referrer, browsers would submit the console's own forms with the Origin "null".
    "referrer-policy": "same-origin",
    "cache-control": "no-store",
}


class SecurityMiddleware:
    """ASGI middleware that adds security headers and rejects requests for other URLs or from other origins.

    The routes in `public` are served outside `url`, to anyone. They must not reveal its path or change state.
    """

    def __init__(self, app: ASGIApp, url: str, public: Sequence[Route] = ()) -> None:
        self._public = public
        self._app = app
        self._url = url

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a valid request to the application, or respond with 403."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        responder = self._app
        problem = self._problem(scope)
        if problem:
            responder = Router(self._public, redirect_slashes=False, default=PlainTextResponse(f"{problem}\n", 403))
        await responder(scope, _limit_body(receive), _with_headers(send))

    def _problem(self, scope: Scope) -> str:
        headers = Headers(scope=scope)
        # Use the configured scheme, because a proxy on a Unix socket connects with plain HTTP.
        origin = f"{self._url.partition(':')[0]}://{headers.get('host', '')}"
        if not f"{origin}{scope['path']}".startswith(f"{self._url}/"):
            return "The console is not served at this URL. Use the URL that acp console printed."
        if scope["method"] not in ("GET", "HEAD") and headers.get("origin") != origin:
            return "Cross-origin request rejected. Use the console's own forms."
        return ""


def _limit_body(receive: Receive) -> Receive:
    """Limit the request body to `MAX_BODY_BYTES`. The application sees a larger body as a client disconnect."""
    size = 0

    async def read() -> Message:
        nonlocal size
        message = await receive()
        size += len(message.get("body", b""))
        return message if size <= MAX_BODY_BYTES else {"type": "http.disconnect"}

    return read


def _with_headers(send: Send) -> Send:
    async def write(message: Message) -> None:
        if message["type"] == "http.response.start":
            MutableHeaders(scope=message).update(HEADERS)
        await send(message)

    return write
