"""Eviction of incoming gRPC connections, so that an attacker cannot lock others out by opening many.

gRPC accepts connections itself, and does not report a connection before its first call. However, the sockets are open
files of this process, and gRPC treats a socket that was shut down as a client that disconnected.

Connections are closed in three cases:

* Near the limit, the oldest connections of the caller with the most connections are closed. All connections without a
  call count as one caller, so voters, administrators and health checks keep their few connections.
* At any time, a connection is closed if its TLS certificate is no longer valid, or if its caller abandons many calls.
* If the node exceeds its memory, the callers with the most buffered bytes lose their connections. gRPC for Python can
  neither limit nor report its buffers, so the node compares what each socket has received with what handlers have read.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import struct
import time
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import quote

from replication._util.host.memory import resident_bytes
from replication._util.listener import ANONYMOUS, Capacity
from replication._util.tasks import wait_at_most
from replication.node.rpc.interceptor import AuthInterceptor
from replication.node.runtime.caller import Caller
from replication.node.setup.memory import MemorySizes
from replication.protocol.errors import CertificateError

COUNT_SECONDS: Final = 0.1
"""The interval between counts of open files.

Eviction starts at three quarters of the limit. With a limit of 2,048, an attacker who opens 5,000 connections per
second needs this long to fill the last quarter.
"""

QUIET_COUNT_SECONDS: Final = 0.5
"""The interval between counts after `QUIET_SECONDS` in which the process used at most `QUIET_FRACTION` of the limit."""
QUIET_SECONDS: Final = 10.0
QUIET_FRACTION: Final = 1 / 16

PAUSE_FACTOR: Final = 9
"""The pause after a scan, as a multiple of its duration. Scans use at most a tenth of the event loop's time."""

CERTIFICATE_CHECK_SECONDS: Final = 1.0
"""The interval between checks of the TLS certificates of connected callers."""

CERTIFICATE_BATCH_SIZE: Final = 64
"""The number of checks after which other work runs. After a change of the CAs, each check verifies a chain again."""

RESERVED_PER_VOTER: Final = 8
"""The number of connections per voter that are never evicted to make room. They must have proved the voter's key."""

RESPONSE_COPIES: Final = 3
"""The number of copies that the node and gRPC hold of an unread response."""

_BYTES_RECEIVED: Final = struct.Struct("128xQ")
"""The field `tcpi_bytes_received` of Linux's `struct tcp_info`."""

_log = logging.getLogger(__name__)


class ConnectionEvictor:
    """The task that keeps the incoming connections on one port below `max_connections`.

    The node creates the evictor once it is listening, and runs `watch` and `check_certificates` as two tasks. The
    interceptor supplies the caller of each connection.
    """

    def __init__(self, port: int, max_connections: int, interceptor: AuthInterceptor, memory: MemorySizes) -> None:
        self._memory = memory
        self._measured_at_bytes = resident_bytes()
        """The lowest size of the process since the buffers were last measured."""
        self._port = port
        self._capacity = Capacity(max_connections)
        self._quiet_files = QUIET_FRACTION * max_connections
        self._callers = interceptor.callers
        self._interceptor = interceptor
        self._other_files = 0
        """The number of open files that were not incoming connections at the last scan."""
        self._first_seen: dict[str, float] = {}
        """The monotonic time at which a scan first found each connection, by peer address."""

    async def check_certificates(self) -> None:
        """Have `watch` close the connections whose TLS certificates have become invalid, until canceled."""
        while True:
            await asyncio.sleep(CERTIFICATE_CHECK_SECONDS)
            for number, (peer, caller) in enumerate(list(self._callers.items()), 1):
                # The port may have a new connection by now.
                if not self._has_valid_certificate(caller) and self._callers.get(peer) == caller:
                    self._interceptor.to_evict.add(peer)
                if not number % CERTIFICATE_BATCH_SIZE:
                    await asyncio.sleep(0)

    async def watch(self) -> None:
        """Scan the incoming connections and evict excess or invalid connections until canceled."""
        busy_until = time.monotonic() + QUIET_SECONDS
        while True:
            await wait_at_most(
                COUNT_SECONDS if time.monotonic() < busy_until else QUIET_COUNT_SECONDS,
                self._interceptor.eviction_requested.wait(),
            )
            started = time.perf_counter()
            to_close = self._interceptor.to_evict.copy()
            with contextlib.suppress(OSError):  # Out of file descriptors. Retry in the next round.
                files = _count_open_files()
                is_growing = self._has_grown()
                if is_growing:
                    to_close |= self._largest_buffers()
                if is_growing or files > self._quiet_files:
                    busy_until = time.monotonic() + QUIET_SECONDS
                count = files - self._other_files
                if to_close or self._capacity.is_near_limit(max(count, len(self._callers))):
                    self._evict(to_close)
            self._interceptor.to_evict.clear()
            self._interceptor.eviction_requested.clear()
            pause = PAUSE_FACTOR * (time.perf_counter() - started)
            # Otherwise the wait above is enough, and an idle node wakes only once per round.
            if to_close or pause > COUNT_SECONDS:
                await asyncio.sleep(pause)

    def _has_grown(self) -> bool:
        """Return whether the process is too large, or has grown enough to measure the buffers again."""
        size = resident_bytes()
        has_grown = size > min(self._measured_at_bytes + self._memory.buffer_bytes // 4, self._memory.node_bytes)
        self._measured_at_bytes = size if has_grown else min(size, self._measured_at_bytes)
        return has_grown

    def _largest_buffers(self) -> set[str]:
        """Return the connections to close so that the buffers fit, if the process is too large."""
        incoming, _ = _incoming(self._port)
        holders = {peer: self._callers[peer].account if peer in self._callers else ANONYMOUS for peer in incoming}
        sizes = self._buffered_bytes(incoming, holders)
        if self._measured_at_bytes <= self._memory.node_bytes:
            return set()
        excess = sizes.total() - self._memory.buffer_bytes
        largest = set()
        for holder, size in sizes.most_common():
            if excess > 0:
                largest.add(holder)
                excess -= size
        if largest:
            _log.warning("memory_mib is nearly used up: disconnecting %.500s", ", ".join(sorted(largest)))
        return {peer for peer, holder in holders.items() if holder in largest}

    def _buffered_bytes(self, incoming: Mapping[str, int], holders: Mapping[str, str]) -> Counter[str]:
        """Return an upper bound on each caller's buffers. It includes all framing that the connections have carried."""
        unread = self._interceptor.unread_bytes()
        consumed = self._interceptor.consumed_bytes
        sizes = Counter({holder: RESPONSE_COPIES * unread.get(holder, 0) for holder in holders.values()})
        for peer, file in incoming.items():
            received = _received_bytes(file)
            if consumed[peer] > received:  # The count is that of an earlier connection from the same port.
                del consumed[peer]
            sizes[holders[peer]] += received - consumed[peer]
        return sizes

    def _has_valid_certificate(self, caller: Caller) -> bool:
        try:
            self._interceptor.check_certificate_of(caller)
        except CertificateError:
            return False
        return True

    def _evict(self, to_close: Collection[str]) -> None:
        """Close the given connections, and close more if the port is near its connection limit.

        The work for each connection is so short that a thread would be slower, because it would wait for the GIL each
        time.
        """
        incoming, self._other_files = _incoming(self._port)
        for closed_peer in self._callers.keys() - incoming.keys():
            del self._callers[closed_peer]
            del self._interceptor.consumed_bytes[closed_peer]
        now = time.monotonic()
        self._first_seen = {peer: self._first_seen.get(peer, now) for peer in incoming}
        closing = [peer for peer in to_close if peer in incoming]
        for peer in closing + self._capacity.select_evictions(self._holders(), len(incoming)):
            _shut_down(incoming[peer], peer)

    def _holders(self) -> dict[str, str]:
        """Return a mapping from each evictable connection to its caller, oldest connection first."""
        holders: dict[str, str] = {}
        per_voter: Counter[str] = Counter()
        for peer in sorted(self._first_seen, key=self._first_seen.__getitem__, reverse=True):
            caller = self._callers.get(peer)
            holder = ANONYMOUS if caller is None else caller.account
            if caller is not None and self._interceptor.is_voter(caller):
                per_voter[holder] += 1
                if per_voter[holder] <= RESERVED_PER_VOTER:
                    continue
            holders[peer] = holder
        return dict(reversed(holders.items()))


def _open_files() -> list[str]:
    return os.listdir("/dev/fd")  # noqa: PTH208  # Faster than pathlib, and runs up to ten times per second.


def _count_open_files() -> int:
    """Return the number of open files. Linux 6.2 reports it as a size, which saves listing thousands of them."""
    return Path("/dev/fd").stat().st_size or len(_open_files())


def _incoming(port: int) -> tuple[dict[str, int], int]:
    """Find this process's incoming connections on `port`.

    Returns:
        The file descriptor of each connection by gRPC peer address, and the number of other open files.
    """
    descriptors: dict[str, int] = {}
    files = sorted(map(int, _open_files()))
    for file in files:
        try:
            connection = socket.socket(fileno=file)
        except OSError:  # Not a socket, or already closed.
            continue
        try:
            if connection.getsockname()[1] == port:
                descriptors[_name(connection.getpeername())] = file
        except (OSError, IndexError):  # a listening or non-IP socket
            continue
        finally:
            connection.detach()  # gRPC owns the descriptor.
    return descriptors, len(files) - len(descriptors)


def _name(address: tuple[str, int]) -> str:
    """Format a socket address as a gRPC peer address."""
    host, port = address[:2]
    host = host.removeprefix("::ffff:")
    return f"ipv6:%5B{quote(host, safe=':')}%5D:{port}" if ":" in host else f"ipv4:{host}:{port}"


def _received_bytes(file: int) -> int:
    """Return the number of bytes that a connection has received, or 0 if it is closed."""
    with contextlib.suppress(OSError, struct.error), socket.socket(fileno=os.dup(file)) as connection:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED.size)
        return int(_BYTES_RECEIVED.unpack(info)[0])
    return 0


def _shut_down(file: int, peer: str) -> None:
    """Shut a connection down. The peer is checked on a duplicate, since gRPC may have reused the descriptor."""
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(file)) as connection:
        if _name(connection.getpeername()) == peer:
            connection.shutdown(socket.SHUT_RDWR)
