"""Evicts incoming gRPC connections, so that nobody can lock others out by opening many.

gRPC accepts connections itself and reports none before its first call. But their sockets are open files of this
process, and shutting one down looks to gRPC like a client that left. Connections are closed:

* near the limit: the oldest of whoever holds most. All connections without a call count as one holder, so callers with
  few connections (voters, administrators, health checks) keep theirs;
* at any time: those whose certificate is no longer valid, or whose caller abandons many calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections import Counter
from collections.abc import Collection
from typing import Final
from urllib.parse import quote

from replication._util.listener import STRANGERS, Capacity
from replication.crypto.roles import CertificateError, Role
from replication.node.rpc.caller import Caller
from replication.node.rpc.interceptor import AuthInterceptor

COUNT_SECONDS: Final = 0.1
"""Interval for counting open files. The spare quarter of 2,048 connections lasts that long at 5,000 a second."""

REST: Final = 9
"""After a scan, pause this many times its duration: scans take at most a tenth of the event loop's time."""

JUDGE_SECONDS: Final = 1.0
"""Interval for checking callers' certificates again."""

SURE_OF_VOTERS: Final = 8
"""Connections of one voter that are never closed to make room."""


class Connections:
    """The incoming connections at one port, limited to `room`. `gate` knows their callers."""

    def __init__(self, port: int, room: int, gate: AuthInterceptor) -> None:
        self._port = port
        self._room = Capacity(room)
        self._callers = gate.callers
        self._gate = gate
        self._others = 0
        """Number of open files that were not incoming connections at the last scan."""
        self._since: dict[str, float] = {}

    async def watch(self) -> None:
        """Scan and evict until cancelled."""
        judged = time.monotonic()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(COUNT_SECONDS):
                    await self._gate.has_unwanted.wait()
            began = time.perf_counter()
            bad = self._gate.unwanted.copy()
            if time.monotonic() - judged >= JUDGE_SECONDS:
                judged = time.monotonic()
                bad |= {peer for peer, caller in self._callers.items() if not self._is_good(caller)}
            with contextlib.suppress(OSError):  # out of descriptors; retry in the next round
                count = len(_open_files()) - self._others
                if bad or self._room.is_scarce(max(count, len(self._callers) // 2)):
                    self._tidy(bad)
            self._gate.unwanted.clear()
            self._gate.has_unwanted.clear()
            rest = REST * (time.perf_counter() - began)
            if bad or rest > COUNT_SECONDS:  # otherwise the wait above is rest enough, and an idle node wakes once
                await asyncio.sleep(rest)

    def _is_good(self, caller: Caller) -> bool:
        try:
            self._gate.require_good(caller)
        except CertificateError:
            return False
        return True

    def _tidy(self, bad: Collection[str]) -> None:
        """Close `bad` and surplus connections. About 8 us a connection; a thread would wait for the GIL at each."""
        incoming, self._others = _incoming(self._port)
        for gone in self._callers.keys() - incoming.keys():
            del self._callers[gone]
        now = time.monotonic()
        self._since = {peer: self._since.get(peer, now) for peer in incoming}
        closing = [peer for peer in bad if peer in incoming]
        for peer in closing + self._room.surplus(self._holders(), len(incoming)):
            _hang_up(incoming[peer], peer)

    def _holders(self) -> dict[str, str]:
        """The holder of each connection that may be evicted, oldest first."""
        holders: dict[str, str] = {}
        of_voters: Counter[str] = Counter()
        for peer in sorted(self._since, key=self._since.__getitem__, reverse=True):
            caller = self._callers.get(peer)
            holder = STRANGERS if caller is None else caller.identity.uri
            if caller is not None and caller.identity.role is Role.NODE:
                of_voters[holder] += 1
                if of_voters[holder] <= SURE_OF_VOTERS:
                    continue
            holders[peer] = holder
        return dict(reversed(holders.items()))


def _open_files() -> list[str]:
    return os.listdir("/dev/fd")  # noqa: PTH208  # ten times a second


def _incoming(port: int) -> tuple[dict[str, int], int]:
    """The descriptors of connections to `port` by gRPC's peer address, and the number of other open files."""
    found: dict[str, int] = {}
    files = sorted(map(int, _open_files()))
    for file in files:
        try:
            connection = socket.socket(fileno=file)
        except OSError:  # no socket, or closed by now
            continue
        try:
            if connection.getsockname()[1] == port:
                found[_name(connection.getpeername())] = file
        except (OSError, IndexError):  # a listening or non-IP socket
            continue
        finally:
            connection.detach()  # it is gRPC's to close
    return found, len(files) - len(found)


def _name(address: tuple[str, int]) -> str:
    """An address as gRPC writes it."""
    host, port = address[:2]
    host = host.removeprefix("::ffff:")
    return f"ipv6:%5B{quote(host, safe=':')}%5D:{port}" if ":" in host else f"ipv4:{host}:{port}"


def _hang_up(file: int, peer: str) -> None:
    """Shut a connection down. The peer is checked on a duplicate, since gRPC may have reused the descriptor."""
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(file)) as connection:
        if _name(connection.getpeername()) == peer:
            connection.shutdown(socket.SHUT_RDWR)
