"""Listening sockets and connection limits, shared by the gRPC server and all HTTP servers.

Each connection uses a file descriptor. Near the limit, the client with the most connections loses its oldest
connections. All unidentified connections count as one client and are closed after `REQUEST_SECONDS`, so idle
connections cannot lock other clients out.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import os
import resource
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from replication._util.addresses import UNIX, split_address, unix_socket_path
from replication._util.errors import ListenError
from replication._util.host.descriptors import opened
from replication._util.host.linux import O_PATH
from replication._util.logs import LimitedLog, describe
from replication._util.paths import require_exclusive
from replication._util.ratelimit import RateLimiter
from replication._util.turns import in_turns

MAX_CONNECTIONS: Final = 2048
"""The maximum number of incoming connections. Each unauthenticated connection takes about 20 KiB, 40 MiB in total."""

MAX_FLEET_CONNECTIONS: Final = 8192
"""The maximum for a node or a mirror, to which every sidecar connects.

Eviction leaves 5,120 connections, which fits 5,000 sidecars beside the voters and the other clients.
"""

RESERVED_FILES: Final = 192
"""The file descriptors reserved for the database, temporary files, metrics, and connections to up to 99 peers."""

MIN_CONNECTIONS: Final = 16

REQUEST_SECONDS: Final = 5.0
"""The time within which a new connection has to authenticate or send a request."""

BACKLOG: Final = 1024
"""The length of the accept queue. All subscribers of a node reconnect at once when its status list changes."""

ACCEPT_BATCH: Final = 16
"""The most connections that a listener accepts before it lets other tasks run."""

HIGH_WATERMARK: Final = 3 / 4
"""The fraction of the connection limit above which eviction starts."""

LOW_WATERMARK: Final = 5 / 8
"""The fraction of the connection limit at which eviction stops."""

SWEEP_SECONDS: Final = 0.5
"""The interval between checks for unidentified connections that have timed out."""

RETRY_SECONDS: Final = 0.1
"""The pause after accept(2) fails for lack of file descriptors or memory."""

PROBE_SECONDS: Final = 2.0
"""The time for which `is_listening` waits for a connection."""

MAX_SOCKET_PATH_BYTES: Final = 107
"""The longest path that Linux accepts as the address of a Unix socket."""

WARNING_INTERVAL_SECONDS: Final = 60.0

ANONYMOUS: Final = ""
"""The client name under which all unidentified connections are counted."""

_REASONS: Final = {
    errno.EADDRINUSE: "another process listens there (find it with `ss -ltnp`)",
    errno.EADDRNOTAVAIL: "the address does not belong to this host",
    errno.EACCES: "this user may only use ports above 1023",
}

T = TypeVar("T", bound=Hashable)
_log = logging.getLogger(__name__)
_failures = LimitedLog(_log, WARNING_INTERVAL_SECONDS)


def listen_at(address: str, setting: str) -> socket.socket:
    """Return a socket that listens on a ``host:port`` address.

    Raises:
        ListenError: The address cannot be bound. The message names `setting` as the way to change the address.
    """
    try:
        host, port = split_address(address)
        family, *_, socket_address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        is_dual_stack = host == "::" and socket.has_dualstack_ipv6()
        listener = socket.create_server(socket_address, family=family, backlog=BACKLOG, dualstack_ipv6=is_dual_stack)
    except (OSError, ValueError) as error:
        reason = _REASONS.get(getattr(error, "errno", None) or 0) or getattr(error, "strerror", None) or str(error)
        raise ListenError(f"Cannot listen on {address}: {reason}. Choose another address with {setting}.") from error
    # Accepted connections inherit this. With Nagle's algorithm, a response in two writes waits 40 ms for an ACK.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


@contextmanager
def listening(address: str, setting: str, mode: int = 0o666) -> Iterator[socket.socket]:
    """Listen on ``host:port`` or ``unix:PATH`` within a `with` statement. A socket file gets the permissions `mode`.

    Raises:
        ListenError: The address cannot be bound. The message names `setting` as the way to change the address.
    """
    if not address.startswith(UNIX):
        with listen_at(address, setting) as listener:
            yield listener
        return
    path = Path(unix_socket_path(address))
    with socket.socket(socket.AF_UNIX) as listener:
        try:
            require_exclusive(path.parent)
            _remove_stale_socket(path)
            with _socket_address(path) as short_path:
                listener.bind(short_path)
            path.chmod(mode)
            listener.listen(BACKLOG)
        except OSError as error:
            raise ListenError(
                f"Cannot listen on {path}: {error.strerror or error}. Choose another address with {setting}."
            ) from error
        inode = path.stat().st_ino
        try:
            yield listener
        finally:
            with suppress(OSError):
                if path.stat().st_ino == inode:
                    path.unlink()


def is_listening(address: str) -> bool:
    """Return whether a process accepts connections at ``host:port`` or ``unix:PATH``."""
    try:
        if address.startswith(UNIX):
            with socket.socket(socket.AF_UNIX) as probe, _socket_address(Path(unix_socket_path(address))) as path:
                probe.settimeout(PROBE_SECONDS)
                probe.connect(path)
        else:
            socket.create_connection(split_address(address), PROBE_SECONDS).close()
    except OSError:
        return False
    return True


@contextmanager
def _socket_address(path: Path) -> Iterator[str]:
    """Yield a name for a socket file that fits into a socket address, however long the path of its directory is."""
    if len(bytes(path)) <= MAX_SOCKET_PATH_BYTES:
        yield str(path)
        return
    with opened(path.parent, O_PATH | os.O_DIRECTORY) as descriptor:
        yield f"/proc/self/fd/{descriptor}/{path.name}"


def _remove_stale_socket(path: Path) -> None:
    """Remove a socket file that a killed process left behind."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            with _socket_address(path) as short_path:
                probe.connect(short_path)
        except ConnectionRefusedError:
            if path.is_socket():
                path.unlink()
        except (FileNotFoundError, BlockingIOError):
            return


def connection_limit(connections: int = MAX_CONNECTIONS) -> int:
    """Return the number of connections that this process can keep open, which is at most `connections`.

    The function first raises the process's open-file limit as far as needed, up to the hard limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = connections + RESERVED_FILES
    if soft != resource.RLIM_INFINITY and soft < wanted:
        soft = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return connections
    limit = max(soft - RESERVED_FILES, MIN_CONNECTIONS)
    _log.warning(
        (
            "the open-file limit is %d, which allows only %d connections. Raise the hard limit to %d (ulimit "
            "-Hn, LimitNOFILE=)."
        ),
        soft,
        limit,
        wanted,
    )
    return limit


class Capacity:
    """A limit on open connections, which selects the connections to close when the limit is nearly reached."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._warning_limiter = RateLimiter(1 / WARNING_INTERVAL_SECONDS, 1)

    def is_near_limit(self, open_count: int) -> bool:
        """Return whether `open_count` is so close to the limit that some connections must be closed."""
        return open_count > HIGH_WATERMARK * self._size

    def select_evictions(self, holders: Mapping[T, str], open_count: int) -> list[T]:
        """Return the connections to evict when `open_count` connections are open.

        `holders` maps the candidate connections, oldest first, to the names of their clients.
        """
        if not self.is_near_limit(open_count):
            return []
        evicted = select_evictions(holders, open_count - int(LOW_WATERMARK * self._size))
        if self._warning_limiter.try_acquire("", time.monotonic()):
            counts = Counter(holders[connection] or "unidentified clients" for connection in evicted)
            summary = ", ".join(f"{count} from {name}" for name, count in counts.most_common(5))
            _log.warning(
                "near the connection limit of %d; closing the oldest connections of the clients that have the most: %s",
                self._size,
                summary,
            )
        return evicted


def select_evictions(holders: Mapping[T, str], count: int) -> list[T]:
    """Select `count` connections to close, starting with the clients that have the most connections.

    Each step selects the oldest connection of the client with the most remaining connections.

    `holders` maps the connections, oldest first, to the names of their clients.
    """
    # The clients take turns to keep their newest connections, and the connections that come last are closed first.
    kept_first = in_turns(reversed(list(holders)), holders.__getitem__)
    return kept_first[::-1][:count]


@contextmanager
def isolating_connection() -> Iterator[None]:
    """Log an exception in the code of one connection, instead of letting it end the server.

    asyncio does this for the callbacks of a protocol. Use it wherever a server's own task calls a protocol or a
    transport, because a stranger controls the state that those are in.
    """
    try:
        yield
    except Exception as error:
        _failures.warning("failed to close a connection: %s", describe(error))


@dataclass(slots=True, eq=False)
class AcceptedConnection:
    """An accepted connection, with the name of its client and the monotonic time of its last use in seconds."""

    connection: socket.socket
    listener: socket.socket
    holder: str = ANONYMOUS
    since: float = field(default_factory=time.monotonic)
    transport: asyncio.Transport | None = None
    before_end: Callable[[], object] = lambda: None
    """A function that `end` calls first, with which the protocol can still tell the client."""
    on_lost: Callable[[], object] = lambda: None
    """A function that an HTTP server calls when either side has closed the connection."""

    def mark_used(self, holder: str) -> None:
        """Record that the client named `holder` has just used this connection."""
        self.holder = holder
        self.since = time.monotonic()

    def end(self) -> None:
        """Shut the connection down, whatever state its protocol and its transport are in."""
        with isolating_connection():
            self.before_end()
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)
        # A transport that is not reading would miss the shutdown and keep its file descriptor.
        if self.transport is not None:
            with isolating_connection():
                self.transport.abort()


class Listener:
    """A server that accepts up to `limit` connections and runs a `protocol` on each, over TLS if `tls` is set."""

    def __init__(
        self,
        protocol: Callable[[AcceptedConnection], asyncio.Protocol],
        limit: int,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._protocol = protocol
        self._capacity = Capacity(limit)
        # Answering takes several iterations of the event loop. With a small limit, large batches would let a flood
        # evict every connection before that.
        self._batch = min(ACCEPT_BATCH, 1 + limit // 32)
        self._tls = tls
        self._connections: set[AcceptedConnection] = set()
        self._has_connections = asyncio.Event()
        self._warnings = LimitedLog(_log, WARNING_INTERVAL_SECONDS)

    async def serve(self, *sockets: socket.socket) -> None:
        """Accept connections on listening sockets until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for listener in sockets:
                    listener.setblocking(False)
                    tasks.create_task(self._accept(listener, tasks))
                while True:
                    await self._has_connections.wait()
                    await asyncio.sleep(SWEEP_SECONDS)
                    self._sweep()
                    if not self._connections:
                        self._has_connections.clear()
        finally:
            for connection in self._connections:
                if connection.transport is None:  # No protocol will answer this client, so it must not keep waiting.
                    connection.end()

    async def _accept(self, listener: socket.socket, tasks: asyncio.TaskGroup) -> None:
        for attempt in itertools.count(1):
            if attempt % self._batch == 0:  # A flood would otherwise starve the other tasks.
                await asyncio.sleep(0)
            try:
                accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
            except OSError as error:  # Log one line. The servers of asyncio log up to a hundred tracebacks per failure.
                self._warnings.warning("cannot accept connections: %s", error.strerror)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            connection = AcceptedConnection(accepted, listener)
            self._connections.add(connection)
            self._has_connections.set()
            if self._capacity.is_near_limit(len(self._connections)):
                self._sweep()
            tasks.create_task(self._start_protocol(connection))

    async def _start_protocol(self, connection: AcceptedConnection) -> None:
        seconds = None if self._tls is None else REQUEST_SECONDS
        with suppress(Exception):  # A disconnect or a failed handshake must not stop the listener.
            connection.transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                lambda: self._protocol(connection), connection.connection, ssl=self._tls, ssl_handshake_timeout=seconds
            )
        if connection not in self._connections:  # The connection was evicted before it had a transport.
            connection.end()

    def _sweep(self) -> None:
        """Close idle and surplus connections, and stop tracking the connections that are already closed.

        A connection counts as idle if its client is unidentified and `REQUEST_SECONDS` have passed since its last use.
        """
        now = time.monotonic()
        still_open = sorted(
            (connection for connection in self._connections if connection.connection.fileno() >= 0),
            key=lambda connection: connection.since,
        )
        evicted = {
            connection
            for connection in still_open
            if not connection.holder and now - connection.since > REQUEST_SECONDS
        }
        evicted.update(
            self._capacity.select_evictions(
                {connection: connection.holder for connection in still_open}, len(still_open)
            )
        )
        for connection in evicted:
            connection.end()
        self._connections = {*still_open} - evicted
