"""Runs the real sidecar's routes and enforcer inside a test, between an `InProcessClient` and its `InProcessNode`.

A test should get the same decisions as production, so the classes here subclass the real ones and replace only their
I/O. The client's HTTP requests and the enforcer's RPCs become function calls, the store of pending calls is in memory,
and the gate reads the agents' status from the node itself.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from agent_consensus import _http
from replication.api.client.config import Endpoint
from replication.api.client.credentials import Credentials
from replication.api.client.transport import Transport
from replication.enforcer.gate.gate import Gate, GateResult, result_for
from replication.enforcer.permits.enforcer import PermitEnforcer
from replication.enforcer.permits.store import SCHEMA, CallStore
from replication.enforcer.sidecar import native
from replication.enforcer.sidecar.accounts import Account
from replication.enforcer.sidecar.adapter import AdapterRequest, Backend
from replication.enforcer.sidecar.callers import ANY_AGENT
from replication.errors import PermitError
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.masks import mask_text
from replication.testing._node import ENFORCER, NO_DIRECTORY, InProcessNode
from replication.testing._thread import LoopThread

_ROUTES: Final = {route.path: route for route in native.ROUTES}


class InProcessSidecar(_http.Sidecar):
    """A client's connection to a sidecar that serves any agent, like that of `acp dev`. Create it in `thread`."""

    def __init__(self, thread: LoopThread, node: InProcessNode) -> None:
        super().__init__(None, None)
        self._thread = thread
        self._enforcer = _InProcessEnforcer(node)
        self._backend = Backend(self._enforcer.gate, self._enforcer)
        self._account = Account()

    async def stop(self) -> None:
        """Stop the enforcer, and discard its pending calls."""
        await self._enforcer.close()
        self._backend.parsers.shutdown()

    def _send(self, request: _http.HttpRequest) -> _http.Reply:
        return self._thread.run(self._respond(request))

    async def _asend(self, request: _http.HttpRequest) -> _http.Reply:
        return await self._thread.arun(self._respond(request))

    async def _respond(self, sent: _http.HttpRequest) -> _http.Reply:
        await asyncio.sleep(sent.delay_seconds)
        path, _, query = sent.target.partition("?")
        route = _ROUTES[path]
        deadline = asyncio.get_running_loop().time() + route.timeout_seconds
        body = sent.body or b""
        request = AdapterRequest(route.method, path, query, (), body, deadline, ANY_AGENT, self._account, self._backend)
        try:
            response = await route.handle(request)
        except PermitError as error:
            error.args = (mask_text(str(error)),)
            response = route.refuse(error)
        return _http.Reply(response.status, response.body)


class _InProcessEnforcer(PermitEnforcer):
    def __init__(self, node: InProcessNode) -> None:
        self._node = node
        self._database = sqlite3.connect(":memory:")
        super().__init__(NO_DIRECTORY, _InProcessGate(node))

    def _connect(self, directory: str | Path) -> tuple[str, Transport]:
        return ENFORCER, _InProcessTransport(self._node)

    def _open_store(self, directory: str | Path) -> CallStore:
        return _MemoryStore(self._database)

    async def close(self) -> None:
        await super().close()
        self._database.close()


class _MemoryStore(CallStore):
    """A store that no other process can change, and that therefore needs no lock."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(";".join(SCHEMA))
        super().__init__(NO_DIRECTORY)

    def may_contain(self, key: str) -> bool:
        return True

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        with self._database:
            yield self._database


class _InProcessGate(Gate):
    """A gate that reads the status list from the node's state, so that the list is never behind or stale."""

    def __init__(self, node: InProcessNode) -> None:
        super().__init__(node.genesis, NO_DIRECTORY)
        self._node = node

    def voters(self) -> Epoch:
        return self._node.state.epoch

    def _check(self, name: str) -> GateResult:
        return result_for(name, self._node.state.status_list.listed)


class _InProcessTransport(Transport):
    """The methods of `Transport` that an enforcer uses."""

    def __init__(self, node: InProcessNode) -> None:
        self._node = node
        self._credentials = Credentials(b"", b"", b"")

    def credentials(self, *, check_now: bool = False) -> Credentials:
        return self._credentials

    async def call_once(self, endpoint: Endpoint, request: Struct, timeout_seconds: float) -> Any:
        return await self._node.call(request)

    @contextmanager
    def channel(self, endpoint: Endpoint) -> Iterator[Any]:
        yield _PermitStream(self._node)

    async def close(self) -> None:
        pass


class _PermitStream:
    """A gRPC channel and its only call, the stream of permit requests."""

    def __init__(self, node: InProcessNode) -> None:
        self._node = node
        self._requests = asyncio.Queue[bytes]()

    def stream_stream(self, _path: str) -> Callable[[], _PermitStream]:
        return lambda: self

    async def write(self, message: bytes) -> None:
        self._requests.put_nowait(message)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._node.request_permits(self._read_requests())

    async def _read_requests(self) -> AsyncIterator[bytes]:
        while True:
            yield await self._requests.get()

    def cancel(self) -> None:
        """Do nothing. The node's side runs in the reader's task, and ends with that task."""
