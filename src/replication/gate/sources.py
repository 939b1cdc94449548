"""Where a follower gets the files of the list: a web server, a node, or its own directory. None of them is trusted."""

from __future__ import annotations

import asyncio
import math
import ssl
import time
from hashlib import sha256
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

import h11

from replication.errors import CallerError, PeerError
from replication.gate.cache import StatusListCache
from replication.schema.epochs import Epoch
from replication.verify.status_list import HEAD_FILE, max_bytes

if TYPE_CHECKING:
    from replication.client import AsyncClient

WAIT_SECONDS: Final = 15
"""How long a node is asked to hold back a head that has not changed. Other web servers answer at once."""

REQUEST_SECONDS: Final = 10
"""How long any request may take beyond that."""

ETAG_SECONDS: Final = 1.0
"""Web servers make ETags of a file's size and its time in whole seconds, so two heads of one second may share one."""

_Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter, h11.Connection]


class SourceError(PeerError, reason="LIST_SOURCE_FAILED"):
    """A source did not give a file."""


class StatusListSource:
    """Gives files by name, unverified. `waits`: it answers a request for the head when that has changed."""

    name: str
    waits = False

    async def get(self, name: str) -> bytes:
        """A file. Raises a ReplicationError."""
        raise NotImplementedError

    def reset(self) -> None:
        """Close connections, and make the next request an unconditional one."""


class DirectorySource(StatusListSource):
    """What an earlier run has left."""

    def __init__(self, directory: StatusListCache) -> None:
        self.name = str(directory.path)
        self._directory = directory

    async def get(self, name: str) -> bytes:
        return self._directory.read(name)


class NodeSource(StatusListSource):
    """One voter, asked with a client certificate."""

    waits = True

    def __init__(self, client: AsyncClient, voter: str) -> None:
        self.name = voter
        self._client = client
        self._head = b""

    async def get(self, name: str) -> bytes:
        unless = sha256(self._head).hexdigest() if name == HEAD_FILE else ""
        raw = await self._client.list_file(
            name, unless, 1000 * WAIT_SECONDS, node=self.name or None, timeout_seconds=WAIT_SECONDS + REQUEST_SECONDS
        )
        if len(raw) > max_bytes(name):
            raise SourceError(f"{name} is larger than {max_bytes(name)} bytes")
        if name == HEAD_FILE:
            self._head = raw
        return raw

    def reset(self) -> None:
        self._head = b""


def nodes_of(client: AsyncClient, epoch: Epoch) -> list[StatusListSource]:
    """The nodes that a client was given, and the voters of an epoch unless it is the client of one node."""
    given = [endpoint.voter_id for endpoint in client.handle.endpoints]
    voters = epoch.ids if client.handle.may_learn else ()
    return [NodeSource(client, voter) for voter in dict.fromkeys((*given, *voters))]


class WebSource(StatusListSource):
    """A directory at an http or https address, asked by conditional requests over connections that are kept.

    Redirects are not followed: a mirror must not be able to aim a fleet at somebody else. Raises CallerError.
    """

    def __init__(self, url: str) -> None:
        try:
            self._url = parts = urlsplit(url.removesuffix(HEAD_FILE).rstrip("/"))
            self._port = parts.port or {"http": 80, "https": 443}.get(parts.scheme)
            if (
                parts.scheme not in ("http", "https")
                or not parts.hostname
                or set(url) & set("@?# ")
                or not url.isascii()
            ):
                raise ValueError(url)
        except ValueError:
            example = "such as https://lists.example/acp, without a user or a query"
            raise CallerError(f"{url!r:.200} is no address of a list. Give that of its directory, {example}.") from None
        self.name = parts.geturl()
        self._tls = ssl.create_default_context() if parts.scheme == "https" else None
        self._idle: list[_Connection] = []
        self.reset()

    def reset(self) -> None:
        self._head = self._etag = b""
        self._etag_since = math.inf
        self._is_settled = False
        while self._idle:
            self._idle.pop()[1].transport.abort()

    async def get(self, name: str) -> bytes:
        asked = time.monotonic()
        is_conditional = name == HEAD_FILE and self._is_settled
        conditions = [(b"If-None-Match", self._etag), (b"Prefer", b"wait=%d" % WAIT_SECONDS)] if is_conditional else []
        try:
            async with asyncio.timeout(REQUEST_SECONDS + WAIT_SECONDS * (is_conditional and self.waits)):
                response, body = await self._request(name, conditions)
        except (OSError, UnicodeError, h11.ProtocolError) as error:
            raise SourceError(f"{name}: {str(error) or 'no answer in time':.200}") from error
        if is_conditional and response.status_code == HTTPStatus.NOT_MODIFIED:
            return self._head
        if response.status_code != HTTPStatus.OK:
            raise SourceError(f"{name}: HTTP {response.status_code}")
        if name == HEAD_FILE:
            self._remember(body, dict(response.headers).get(b"etag", b""), asked)
        return body

    def _remember(self, head: bytes, etag: bytes, asked: float) -> None:
        if etag != self._etag:
            self._etag_since = time.monotonic()
        self._head = head
        self._etag = etag
        self.waits = etag == b'"%b"' % sha256(head).hexdigest().encode()  # as nodes make it
        # Any other ETag is relied on only for a head that was fetched after the second in which that tag appeared.
        self._is_settled = self.waits or (bool(etag) and asked - self._etag_since >= ETAG_SECONDS)

    async def _request(self, name: str, headers: list[tuple[bytes, bytes]]) -> tuple[h11.Response, bytes]:
        headers = [(b"Host", self._url.netloc.encode()), (b"User-Agent", b"acp"), *headers]
        request = h11.Request(method="GET", target=f"{self._url.path}/{name}", headers=headers)
        while name == HEAD_FILE and len(self._idle) > 1:  # between two lists a host holds one connection
            self._idle.pop()[1].transport.abort()
        if self._idle:
            try:
                return await self._exchange(self._idle.pop(), request, max_bytes(name))
            except (OSError, h11.ProtocolError):
                pass  # the server may have closed a connection that was idle
        streams = await asyncio.open_connection(self._url.hostname, self._port, ssl=self._tls)
        return await self._exchange((*streams, h11.Connection(h11.CLIENT)), request, max_bytes(name))

    async def _exchange(self, connection: _Connection, request: h11.Request, limit: int) -> tuple[h11.Response, bytes]:
        reader, writer, http = connection
        response = None
        body = bytearray()
        try:
            writer.write(http.send(request) + http.send(h11.EndOfMessage()))
            while not isinstance(event := http.next_event(), h11.EndOfMessage) or response is None:
                if event is h11.NEED_DATA:
                    await asyncio.sleep(0)  # a server that floods tiny chunks must leave other sources their turn
                    http.receive_data(await reader.read(8192))
                elif isinstance(event, h11.Response):
                    response = event
                elif isinstance(event, h11.Data) and len(body) + len(event.data) <= limit:
                    body += event.data
                else:
                    raise SourceError(f"{request.target.decode()}: the answer is no file of at most {limit} bytes")
        finally:
            if http.our_state is http.their_state is h11.DONE:
                http.start_next_cycle()
                self._idle.append(connection)
            else:
                writer.transport.abort()
        return response, bytes(body)
