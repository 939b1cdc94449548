"""The list as a node serves it: to clients by `GetListFile`, and to anybody in plain HTTP if `latches.listen` is set.

A request for the head may name the one that the follower has, and is then answered as soon as there is another: in
HTTP by `If-None-Match` with `Prefer: wait=SECONDS` (RFC 7240). The ETag of a file is its SHA-256.
"""

from __future__ import annotations

import asyncio
import re
import socket
import time
from contextlib import suppress
from hashlib import sha256
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from replication.ledger.list_files import ListFiles
from replication.node.driver import Driver, NodeStoppingError
from replication.node.fairness import CALLER, Account, RateLimiter
from replication.verify.listing import HEAD_FILE

if TYPE_CHECKING:
    from replication.node.http_server import Message, Receive, Send

MAX_WAIT_SECONDS: Final = 30

REQUESTS_PER_SECOND: Final = 100
REQUESTS_BURST: Final = 1000
"""For each address. A new follower fetches some 260 files; beyond its share, an address waits."""


class ListService:
    """The list of one node."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._files = ListFiles()
        self._pacer = RateLimiter(REQUESTS_PER_SECOND, REQUESTS_BURST, 5.0)

    async def file(self, name: str, unless: str = "", wait_seconds: float = 0) -> bytes | None:
        """A file, if there is one of this name. A head with the SHA-256 `unless`, or one that no quorum has signed yet,
        is held back until it changes, for `wait_seconds` at most. Raises NodeStoppingError.
        """
        changed, replica = self._driver.list_changed, self._driver.core.replica  # taken first, so no change is missed
        raw = await self._driver.read(lambda store: self._files.read(store, replica.fresh, name))
        if name != HEAD_FILE or raw is None or not wait_seconds:
            return raw
        if sha256(raw).hexdigest() != unless and (replica.certificate or replica.fresh):
            return raw
        with suppress(TimeoutError):
            async with asyncio.timeout(min(wait_seconds, MAX_WAIT_SECONDS)):
                await changed.wait()
        return await self.file(name)

    async def serve(self, place: socket.socket, connections: int) -> None:
        """Serve HTTP until cancelled."""
        from replication.node.http_server import serve_http, visit_of  # most nodes never load a web server

        account = Account("followers")  # all of them together have the turns of one client at reading

        async def application(scope: Message, _receive: Receive, send: Send) -> None:
            address = (scope["client"] or ("gone",))[0]
            CALLER.set(account)
            visit_of(scope).used_by(address)
            await asyncio.sleep(self._pacer.reserve(address, time.monotonic()))
            status, etag, body = await self._answer(scope["method"], scope["path"], dict(scope["headers"]))
            headers = [(b"Cache-Control", b"no-cache"), (b"ETag", b'"%b"' % etag.encode())]
            if status != HTTPStatus.NOT_MODIFIED:
                headers += [(b"Content-Type", b"application/json"), (b"Content-Length", b"%d" % len(body))]
            await send({"type": "http.response.start", "status": status, "headers": headers})
            await send({"type": "http.response.body", "body": body})

        with place:
            await serve_http(application, place, connections=connections)

    async def _answer(self, method: str, path: str, headers: dict[bytes, bytes]) -> tuple[int, str, bytes]:
        if method not in ("GET", "HEAD"):
            return HTTPStatus.NOT_IMPLEMENTED, "", b""
        unless = headers.get(b"if-none-match", b"").decode("latin-1").strip('"')
        wait = re.search(rb"\bwait=([0-9]{1,9})", headers.get(b"prefer", b""))
        try:
            raw = await self.file(path.removeprefix("/"), unless, int(wait[1]) if wait else 0)
        except NodeStoppingError:
            return HTTPStatus.SERVICE_UNAVAILABLE, "", b""
        if raw is None:
            return HTTPStatus.NOT_FOUND, "", b'{"error":"there is only /head.json, and what it names"}\n'
        etag = sha256(raw).hexdigest()
        return (HTTPStatus.NOT_MODIFIED, etag, b"") if etag == unless else (HTTPStatus.OK, etag, raw)
