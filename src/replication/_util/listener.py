"""Listening sockets and connection limits, shared by gRPC (`connections`) and all HTTP servers.

Each connection takes a file descriptor. Near the limit, the holder with the most connections loses its oldest ones. All
unidentified connections count as one holder and are closed after `REQUEST_SECONDS`, so idle connections cannot lock
anybody out.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import resource
import socket
import ssl
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Hashable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Final, TypeVar

from replication._util.addresses import split_address
from replication._util.ratelimit import RateLimiter
from replication.errors import OperatorError

MAX_CONNECTIONS: Final = 2048
"""Limit of incoming connections. An unauthenticated one takes about 20 KiB: 40 MiB in the worst case."""

RESERVED_FILES: Final = 192
"""Descriptors kept for the store, temporary files, metrics, and connections to up to 99 peers."""

LEAST_CONNECTIONS: Final = 16

REQUEST_SECONDS: Final = 5.0
"""Time allowed for a new connection to authenticate or send a request."""

MAX_REQUEST_BYTES: Final = 8 * 1024
MAX_REQUEST_PIECES: Final = 32
"""Limits of `OneRequest`: the size of a request, and the number of its packets, and of the headers that are read."""

BACKLOG: Final = 1024
"""Connections that may wait to be accepted: all followers of a node come at once when its list changes."""

SCARCE: Final = 3 / 4
"""Fraction of the limit above which eviction starts."""

ENOUGH: Final = 5 / 8
"""Fraction of the limit down to which connections are evicted."""

TIDY_SECONDS: Final = 0.5
"""Interval for closing silent connections."""

RETRY_SECONDS: Final = 0.1
"""Pause after accept(2) failed for lack of descriptors or memory."""

COMPLAIN_SECONDS: Final = 60.0

STRANGERS: Final = ""
"""The holder of all unidentified connections."""

_REASONS: Final = {
    errno.EADDRINUSE: "another process listens there; ss -ltnp shows which",
    errno.EADDRNOTAVAIL: "it is no address of this host",
    errno.EACCES: "this user may only use ports above 1023",
}

T = TypeVar("T", bound=Hashable)
_log = logging.getLogger(__name__)


class ListenError(OperatorError, reason="CANNOT_LISTEN"):
    """The address cannot be bound."""


def listen_at(address: str, setting: str) -> socket.socket:
    """A socket listening at HOST:PORT. Raises ListenError, which names `setting` as the place to change it."""
    try:
        host, port = split_address(address)
        family, *_, place = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        is_both = host == "::" and socket.has_dualstack_ipv6()
        listener = socket.create_server(place, family=family, backlog=BACKLOG, dualstack_ipv6=is_both)
    except (OSError, ValueError) as error:
        why = _REASONS.get(getattr(error, "errno", None) or 0) or getattr(error, "strerror", None) or str(error)
        raise ListenError(f"Nobody can listen at {address}: {why}. Another address is set with {setting}.") from error
    # Accepted connections inherit this. With Nagle's algorithm, a response in two writes waits 40 ms for an ACK.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def room_for_connections() -> int:
    """Raise this process's limit on open files as far as it is needed and allowed; returns how many incoming
    connections it may take.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_CONNECTIONS + RESERVED_FILES
    if soft != resource.RLIM_INFINITY and soft < wanted:
        soft = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return MAX_CONNECTIONS
    room = max(soft - RESERVED_FILES, LEAST_CONNECTIONS)
    _log.warning(
        "only %d files may be open, so at most %d connections are taken. Raise the hard limit to %d "
        "(ulimit -Hn, LimitNOFILE=).",
        soft,
        room,
        wanted,
    )
    return room


class Capacity:
    """A connection limit and its eviction policy."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._complaints = RateLimiter(1 / COMPLAIN_SECONDS, 1)

    def is_scarce(self, taken: int) -> bool:
        """Whether eviction is needed with `taken` connections open."""
        return taken > SCARCE * self._size

    def surplus(self, holders: Mapping[T, str], taken: int) -> list[T]:
        """The connections to evict with `taken` open. `holders` maps candidates to their holders, oldest first."""
        if not self.is_scarce(taken):
            return []
        evicted = surplus(holders, taken - int(ENOUGH * self._size))
        if self._complaints.try_acquire("", time.monotonic()):
            counts = Counter(holders[connection] or "strangers" for connection in evicted)
            named = ", ".join(f"{count} of {name}" for name, count in counts.most_common(5))
            _log.warning("connections get scarce; the oldest of those who have most are closed: %s", named)
        return evicted


def surplus(holders: Mapping[T, str], count: int) -> list[T]:
    """Choose `count` connections, each time the oldest of the holder with the most. `holders` is oldest first."""
    held: defaultdict[str, list[T]] = defaultdict(list)
    for connection, holder in holders.items():
        held[holder].append(connection)
    return [max(held.values(), key=len).pop(0) for _ in range(min(count, len(holders)))]


@dataclass(slots=True, eq=False)
class Connection:
    """An accepted connection, its holder, and the monotonic time of its last use in seconds."""

    connection: socket.socket
    holder: str = STRANGERS
    since: float = field(default_factory=time.monotonic)
    transport: asyncio.Transport | None = None

    def used_by(self, holder: str) -> None:
        """Attribute the connection to `holder` and reset its age."""
        self.holder, self.since = holder, time.monotonic()

    def end(self) -> None:
        """Shut the connection down."""
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)
        if self.transport is not None:  # one that does not read would not notice, and keep its descriptor
            self.transport.abort()


class Listener:
    """Accepts up to `room` connections and gives each a `protocol`, after a handshake if `tls` is set.

    `admits` says by its address whether a connection is served. None is accepted while it takes its time.
    """

    def __init__(
        self,
        protocol: Callable[[Connection], asyncio.Protocol],
        room: int,
        tls: ssl.SSLContext | None = None,
        admits: Callable[[str], Awaitable[bool]] | None = None,
    ) -> None:
        self._admits = admits
        self._protocol = protocol
        self._room = Capacity(room)
        self._tls = tls
        self._visits: set[Connection] = set()
        self._complaints = RateLimiter(1 / COMPLAIN_SECONDS, 1)

    async def serve(self, *places: socket.socket) -> None:
        """Accept connections on listening sockets until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for place in places:
                place.setblocking(False)
                tasks.create_task(self._accept(place, tasks))
            while True:
                await asyncio.sleep(TIDY_SECONDS)
                self._tidy()

    async def _accept(self, place: socket.socket, tasks: asyncio.TaskGroup) -> None:
        while True:
            try:
                connection, address = await asyncio.get_running_loop().sock_accept(place)
            except OSError as error:  # asyncio's own servers write up to a hundred tracebacks for each
                if self._complaints.try_acquire("", time.monotonic()):
                    _log.warning("no connection can be taken: %s", error.strerror)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if self._admits is not None and not await self._admits(address[0]):
                connection.close()
                continue
            visit = Connection(connection)
            self._visits.add(visit)
            if self._room.is_scarce(len(self._visits)):
                self._tidy()
            tasks.create_task(self._welcome(visit))
            await asyncio.sleep(0)  # yield after each accept, so that a flood cannot starve other tasks

    async def _welcome(self, visit: Connection) -> None:
        seconds = None if self._tls is None else REQUEST_SECONDS
        with suppress(Exception):  # a disconnect or failed handshake must not end the listener
            visit.transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                lambda: self._protocol(visit), visit.connection, ssl=self._tls, ssl_handshake_timeout=seconds
            )
        if visit not in self._visits:  # evicted before it had a transport
            visit.end()

    def _tidy(self) -> None:
        """Forget closed connections; evict silent and surplus ones."""
        now = time.monotonic()
        left = sorted((visit for visit in self._visits if visit.connection.fileno() >= 0), key=lambda one: one.since)
        ending = {visit for visit in left if not visit.holder and now - visit.since > REQUEST_SECONDS}
        ending.update(self._room.surplus({visit: visit.holder for visit in left}, len(left)))
        for visit in ending:
            visit.end()
        self._visits = {*left} - ending


Answer = tuple[HTTPStatus, Mapping[str, str], bytes]
"""Status, headers and body."""


class OneRequest(asyncio.Protocol):
    """HTTP for the ports of a node that anybody may call: one short request a connection, whose body is never read.
    So a connection costs a bounded time, which with a full server it does not. `answer` gets method, path and headers.
    """

    def __init__(self, answer: Callable[[str, str, Mapping[str, str]], Awaitable[Answer]]) -> None:
        self._answer = answer
        self._pieces: list[bytes] = []
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See `asyncio.Protocol`."""
        self._transport: Any = transport

    def data_received(self, data: bytes) -> None:
        """Answer when the head of the request is complete."""
        self._pieces.append(data[:MAX_REQUEST_BYTES])
        said = b"".join(self._pieces)
        head, end, _ = said[:MAX_REQUEST_BYTES].partition(b"\r\n\r\n")
        if end:
            self._transport.pause_reading()
            self._task = asyncio.ensure_future(self._respond(head.decode("latin-1").split("\r\n", MAX_REQUEST_PIECES)))
        elif len(said) >= MAX_REQUEST_BYTES or len(self._pieces) >= MAX_REQUEST_PIECES:
            self._transport.abort()

    def connection_lost(self, _error: Exception | None) -> None:
        """Nobody waits for the answer any more."""
        if self._task is not None:
            self._task.cancel()

    async def _respond(self, lines: list[str]) -> None:
        asked = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines[1:])}
        method, path, *_ = *lines[0].split(maxsplit=2), "", ""
        with closing(self._transport):
            status, headers, body = await self._answer(method, path, asked)
            head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            text = f"HTTP/1.1 {status.value} {status.phrase}\r\n{head}Connection: close\r\nContent-Length: {len(body)}"
            has_body = method != "HEAD" and status != HTTPStatus.NOT_MODIFIED
            self._transport.write(f"{text}\r\n\r\n".encode() + (body if has_body else b""))
