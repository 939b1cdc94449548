"""The list as a node serves it: to clients by `GetStatusListFile`, and to anybody in plain HTTP if `status_list.listen` is set.

A request for the head may name the one that the follower has, and is then answered as soon as there is another: in
HTTP by `If-None-Match` with `Prefer: wait=SECONDS` (RFC 7240). The ETag of a file is its SHA-256.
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

from replication._util.listener import Answer, Connection, Listener, OneRequest
from replication._util.ratelimit import RateLimiter
from replication.node.driver import Driver, NodeStoppingError
from replication.node.quotas import CALLER, Account
from replication.storage.status_list_files import StatusListFiles
from replication.verify.status_list import HEAD_FILE

MAX_WAIT_SECONDS: Final = 30

REQUESTS_PER_SECOND: Final = 100
REQUESTS_BURST: Final = 1000
"""For each address. A new follower fetches some 260 files; beyond its share, an address is hung up on."""

REQUESTS_PER_SECOND_IN_ALL: Final = 500
"""For all addresses together, and as many at once: about a third of a core. Further ones wait to be accepted."""

BYTES_A_REQUEST: Final = 64 * 1024
REFUSAL: Final = 0.1
"""An answer counts as one more request for so many bytes, and hanging up as this part of one."""


class StatusListService:
    """The list of one node."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._files = StatusListFiles()
        self._each = RateLimiter(REQUESTS_PER_SECOND, REQUESTS_BURST)
        self._all = RateLimiter(REQUESTS_PER_SECOND_IN_ALL, REQUESTS_PER_SECOND_IN_ALL, MAX_WAIT_SECONDS)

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
        CALLER.set(Account("followers"))  # all of them together have the turns of one client at reading
        with place:
            listener = Listener(lambda visit: OneRequest(partial(self._answer, visit)), connections, None, self._admits)
            await listener.serve(place)

    async def _admits(self, address: str) -> bool:
        is_served = self._each.try_acquire(address, time.monotonic())
        await asyncio.sleep(self._all.reserve("", time.monotonic(), 1 if is_served else REFUSAL))
        return is_served

    async def _answer(self, visit: Connection, method: str, path: str, headers: Mapping[str, str]) -> Answer:
        if method not in ("GET", "HEAD"):
            return HTTPStatus.NOT_IMPLEMENTED, {}, b""
        with suppress(OSError):  # it may be gone
            visit.used_by(visit.connection.getpeername()[0])
        unless = headers.get("if-none-match", "").strip('"')
        wait = re.search(r"\bwait=([0-9]{1,9})", headers.get("prefer", ""))
        try:
            raw = await self.file(path.partition("?")[0].removeprefix("/"), unless, int(wait[1]) if wait else 0)
        except NodeStoppingError:
            return HTTPStatus.SERVICE_UNAVAILABLE, {}, b""
        about = {"Cache-Control": "no-cache", "Content-Type": "application/json"}
        if raw is None:
            return HTTPStatus.NOT_FOUND, about, b'{"error":"there is only /head.json, and what it names"}\n'
        self._all.reserve("", time.monotonic(), len(raw) / BYTES_A_REQUEST)
        etag = sha256(raw).hexdigest()
        return HTTPStatus.NOT_MODIFIED if etag == unless else HTTPStatus.OK, {**about, "ETag": f'"{etag}"'}, raw
