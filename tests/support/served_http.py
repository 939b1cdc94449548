"""Runs an asynchronous HTTP server on an event loop in a separate thread."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Self
from urllib.error import HTTPError
from urllib.request import Request, urlopen

WAIT_SECONDS = 30


class ServedHttp:
    """A context manager that runs `serve` with a listening loopback socket."""

    def __init__(self, serve: Callable[[socket.socket], Coroutine[Any, Any, None]]) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.listener.getsockname()[1]
        self.loop = asyncio.new_event_loop()
        self._task = self.loop.create_task(self._serve(serve))
        self._thread = threading.Thread(target=self.loop.run_until_complete, args=(asyncio.wait([self._task]),))

    async def _serve(self, serve: Callable[[socket.socket], Coroutine[Any, Any, None]]) -> None:
        with self.listener:
            await serve(self.listener)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join(WAIT_SECONDS)
        self.loop.close()
        assert self._task.cancelled()

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), timeout=WAIT_SECONDS)

    def get(
        self, path: str, headers: Mapping[str, str] | None = None, timeout: float = WAIT_SECONDS
    ) -> tuple[int, bytes]:
        """Send a GET request and return the response's status and body."""
        request = Request(f"http://127.0.0.1:{self.port}{path}", headers=dict(headers or {}))
        try:
            with urlopen(request, timeout=timeout) as response:
                return response.status, response.read()
        except HTTPError as error:
            with error:
                return error.code, error.read()
