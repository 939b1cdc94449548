"""Serving of the status list: over gRPC to clients, and over plain HTTP if `status_list.listen` is set.

A request for the head can name the version that the client already has. The node then responds as soon as there is a
newer version. Over HTTP, the client sends `If-None-Match` with `Prefer: wait=SECONDS` (RFC 7240). The ETag of a file is
its SHA-256 hash.
"""

from __future__ import annotations

import asyncio
import re
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import Final

from replication._util.limits import MAX_HEAD_WAIT_SECONDS
from replication._util.listener import AcceptedConnection, HttpResponse, Listener, SingleRequestProtocol
from replication._util.ratelimit import RateLimiter
from replication._util.tasks import wait_at_most
from replication.node.errors import NodeStoppingError
from replication.node.runtime.driver import Driver
from replication.node.runtime.quotas import CALLER, CallerUsage
from replication.node.storage.status_list_files import StatusListFiles
from replication.protocol.verify.status_list import HEAD_FILE

REQUESTS_PER_SECOND: Final = 100
"""The HTTP request rate limit per IP address. Connections beyond the limit are closed."""
REQUESTS_BURST: Final = 1000
"""The burst size of HTTP requests per IP address. A new client fetches about 260 files."""

TOTAL_REQUESTS_PER_SECOND: Final = 500
"""The rate limit and burst size for all HTTP requests together, which is about a third of one core.

Further connections wait to be accepted.
"""

BYTES_PER_REQUEST: Final = 64 * 1024
"""The response size that counts as one additional request toward the total rate limit."""
REJECTION_COST: Final = 0.1
"""The fraction of a request that a rejected connection counts toward the total rate limit."""


class StatusListService:
    """The service that returns the files of a node's status list.

    `ClientService` calls `file` to answer gRPC requests. If `status_list.listen` is set, the node creates a second
    instance, and runs its `serve` as a task to answer HTTP requests.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._files = StatusListFiles()
        self._address_limiter = RateLimiter(REQUESTS_PER_SECOND, REQUESTS_BURST)
        self._total_limiter = RateLimiter(TOTAL_REQUESTS_PER_SECOND, TOTAL_REQUESTS_PER_SECOND, MAX_HEAD_WAIT_SECONDS)

    async def file(self, name: str, unless: str = "", wait_seconds: float = 0) -> bytes | None:
        """Return a file of the status list, or None if no file has that name.

        If the head has the SHA-256 hash `unless`, or no quorum has signed it yet, wait up to `wait_seconds` for a new
        head.

        Raises:
            NodeStoppingError: The node is shutting down.
        """
        changed = self._driver.status_list_changed  # Get the event before the read, so that no change is missed.
        replica = self._driver.core.replica
        raw = await self._driver.read(lambda store: self._files.read(store, replica.fresh, name))
        if name != HEAD_FILE or raw is None or not wait_seconds:
            return raw
        if sha256(raw).hexdigest() != unless and (replica.certificate or replica.fresh):
            return raw
        await wait_at_most(min(wait_seconds, MAX_HEAD_WAIT_SECONDS), changed.wait())
        return await self.file(name)

    async def serve(self, listening_socket: socket.socket, max_connections: int) -> None:
        """Serve the status list over HTTP until canceled."""
        CALLER.set(CallerUsage("followers"))  # All HTTP clients share the read quota of one caller.
        with listening_socket:
            listener = Listener(
                lambda connection: SingleRequestProtocol(partial(self._handle, connection)),
                max_connections,
                None,
                self._admits,
            )
            await listener.serve(listening_socket)

    async def _admits(self, address: str) -> bool:
        is_served = self._address_limiter.try_acquire(address, time.monotonic())
        await asyncio.sleep(self._total_limiter.reserve("", time.monotonic(), 1 if is_served else REJECTION_COST))
        return is_served

    async def _handle(
        self, connection: AcceptedConnection, method: str, path: str, headers: Mapping[str, str]
    ) -> HttpResponse:
        if method not in ("GET", "HEAD"):
            return HTTPStatus.NOT_IMPLEMENTED, {}, b""
        with suppress(OSError):  # The client may have disconnected.
            connection.mark_used(connection.connection.getpeername()[0])
        unless = headers.get("if-none-match", "").strip('"')
        wait = re.search(r"\bwait=([0-9]{1,9})", headers.get("prefer", ""))
        try:
            raw = await self.file(path.partition("?")[0].removeprefix("/"), unless, int(wait[1]) if wait else 0)
        except NodeStoppingError:
            return HTTPStatus.SERVICE_UNAVAILABLE, {}, b""
        response_headers = {"Cache-Control": "no-cache", "Content-Type": "application/json"}
        if raw is None:
            return (
                HTTPStatus.NOT_FOUND,
                response_headers,
                b'{"error":"Not found. Request /head.json or a file that it lists."}\n',
            )
        self._total_limiter.reserve("", time.monotonic(), len(raw) / BYTES_PER_REQUEST)
        etag = sha256(raw).hexdigest()
        return (
            HTTPStatus.NOT_MODIFIED if etag == unless else HTTPStatus.OK,
            {**response_headers, "ETag": f'"{etag}"'},
            raw,
        )
