"""The parts of a node's health checks that depend on its process: startup, shutdown, and binding the HTTP port.

Liveness means that a restart would not help. It holds from the moment the configuration is read, however long the node
waits for its database, a model or the issuer. Readiness means that the node takes part in decisions again, so that a
rolling update may stop the next voter.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from http import HTTPStatus
from importlib import import_module
from typing import Final, Self

from replication._util.errors import ListenError
from replication._util.listener import listen_at
from replication._util.logs import LimitedLog
from replication._util.monitoring import HttpResponse, serve_monitoring, text_response
from replication.node.metrics.exporter import health_response

STARTING: Final = "the node is starting"

BIND_RETRY_SECONDS: Final = 1.0
BIND_WARNING_SECONDS: Final = 60.0

_SETTING: Final = "monitoring.listen"

_log = logging.getLogger(__name__)


def try_listen(address: str) -> socket.socket | None:
    """Return a listening socket, or None if the host does not have the address yet.

    Raises:
        ListenError: The address cannot be bound for another reason.
    """
    try:
        return listen_at(address, _SETTING)
    except ListenError as error:
        if not error.is_address_missing:
            raise
    return None


async def listen_when_up(address: str) -> socket.socket:
    """Return a listening socket as soon as the address can be bound. The node keeps voting meanwhile."""
    log = LimitedLog(_log, BIND_WARNING_SECONDS)
    while True:
        try:
            return await asyncio.to_thread(listen_at, address, _SETTING)  # Resolving a name can block.
        except ListenError as error:
            log.warning("%s Retrying every %g s.", error, BIND_RETRY_SECONDS)
        await asyncio.sleep(BIND_RETRY_SECONDS)


class StartupProbes:
    """A thread that answers the HTTP health checks until the node's event loop takes over.

    Args:
        address: The value of `monitoring.listen`. Nothing is served if it is empty or cannot be bound.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._stopped = Future[None]()
        self._socket: socket.socket | None = None

    def __enter__(self) -> Self:
        if self._address:
            # The thread would import the HTTP server so slowly, beside the starting node, that it answered no probe.
            import_module("replication._util.http")
            with suppress(ListenError):  # The node reports the error, unless its directory is in use.
                self._socket = listen_at(self._address, _SETTING)
                self._thread = threading.Thread(target=asyncio.run, args=[self._serve(self._socket)], daemon=True)
                self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        if (listening_socket := self.hand_over()) is not None:
            listening_socket.close()

    def hand_over(self) -> socket.socket | None:
        """Stop answering, and return the socket, which keeps queueing connections. The caller must close it."""
        listening_socket = self._socket
        self._socket = None
        if listening_socket is not None:
            self._stopped.set_result(None)
            self._thread.join()
        return listening_socket

    async def _serve(self, listening_socket: socket.socket) -> None:
        serving = asyncio.create_task(serve_monitoring(listening_socket, _respond))
        await asyncio.wrap_future(self._stopped)
        serving.cancel()
        await asyncio.wait([serving])


async def _respond(path: str, _headers: Mapping[bytes, bytes]) -> HttpResponse:
    if path == "/metrics":
        return text_response(HTTPStatus.SERVICE_UNAVAILABLE, STARTING)
    return health_response(path, lambda: STARTING)
