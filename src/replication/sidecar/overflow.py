"""The connections that the sidecar has no room for.

Closing such a connection at once would make a flooding client reconnect at once. Its reconnections would fill the
listener's queue, in which the connections of all agents wait. The sidecar therefore leaves the connection open for a
while, which costs only a file descriptor.
"""

from __future__ import annotations

import asyncio
import resource
import socket
from collections import deque
from typing import Final

from replication._util.listener import RESERVED_FILES

MAX_PARKED: Final = 16_384

PARK_SECONDS: Final = 5.0


class Overflow:
    """The sockets that are neither read nor answered, and that are closed after `PARK_SECONDS`.

    The constructor raises the process's open-file limit as far as needed for these sockets and for
    `max_connections` served connections, up to the hard limit.
    """

    def __init__(self, max_connections: int) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        others = max_connections + RESERVED_FILES
        available = others + MAX_PARKED if hard == resource.RLIM_INFINITY else min(hard, others + MAX_PARKED)
        if soft != resource.RLIM_INFINITY and soft < available:
            resource.setrlimit(resource.RLIMIT_NOFILE, (available, hard))
        self._limit = available - others
        self._parked: deque[tuple[float, socket.socket]] = deque()

    def park(self, surplus: socket.socket) -> None:
        """Take ownership of a socket."""
        self._parked.append((asyncio.get_running_loop().time() + PARK_SECONDS, surplus))
        if len(self._parked) > self._limit:
            self._parked.popleft()[1].close()

    async def run(self) -> None:
        """Close the sockets whose time is up, and all sockets when the task is canceled."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                await asyncio.sleep(self._parked[0][0] - loop.time() if self._parked else PARK_SECONDS)
                if self._parked and self._parked[0][0] <= loop.time():
                    self._parked.popleft()[1].close()
        finally:
            while self._parked:
                self._parked.popleft()[1].close()
