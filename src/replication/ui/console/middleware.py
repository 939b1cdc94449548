"""Request checks and security headers of the console.

A request must name the console's own host, against DNS rebinding. One that changes state must also come from the
console's origin, against cross-site request forgery; forms also carry a token or a signature.
"""

from __future__ import annotations

from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

MAX_BODY_BYTES: Final = 16 * 1024
"""A reason of 1,024 characters takes up to 12 bytes each in a form."""

HEADERS: Final = {
    # Same-origin resources only, and no inline scripts or styles.
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "x-frame-options": "DENY",
    "x-content-type-options": "nosniff",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    # Not no-referrer: browsers would then send our own forms with the Origin "null".
    "referrer-policy": "same-origin",
    "cache-control": "no-store",
}


class Guard:
    """ASGI middleware that passes requests for addresses below `url` to `site`, and refuses others with 403."""

    def __init__(self, site: ASGIApp, url: str) -> None:
        self._site = site
        self._url = url

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        if scope["type"] != "http":
            await self._site(scope, receive, send)
            return
        answer = self._site
        problem = self._problem(scope)
        if problem:
            answer = PlainTextResponse(f"{problem}\n", 403)
        await answer(scope, _limited(receive), _with_headers(send))

    def _problem(self, scope: Scope) -> str:
        headers = Headers(scope=scope)
        # The scheme is that of the browser, which a proxy on a Unix socket does not speak.
        origin = f"{self._url.partition(':')[0]}://{headers.get('host', '')}"
        if not f"{origin}{scope['path']}".startswith(f"{self._url}/"):
            return "This console is not at that address. Use the one that acp console printed."
        if scope["method"] not in ("GET", "HEAD") and headers.get("origin") != origin:
            return "Another page has sent this. Use the forms of the console."
        return ""


def _limited(receive: Receive) -> Receive:
    """Limit the request body to `MAX_BODY_BYTES`; a longer one looks like a disconnect."""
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
