"""The part of `grpc.aio` that the product uses, on a simulated network.

The real library has its own threads and sockets, which no seed can control. `substitutes` therefore installs `Server`
and `Channel` in its place, and a run breaks or stalls connections through `RpcNetwork`.

Calls pass through the node's real interceptor and handlers as bytes. The credentials of a channel are the TLS
certificate itself, which the interceptor verifies on every call.
"""

from __future__ import annotations

import asyncio
import inspect
import random
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from contextvars import Context
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NoReturn

import grpc
from grpc import ChannelConnectivity, StatusCode

from acp_harness.simulation.deployment.process import Process, current_process
from acp_harness.simulation.engine import Engine

_UNIX: Final = "unix://"


class RpcNetwork:
    """The links between processes. Each link delivers in order, after a random delay.

    Attributes:
        servers: The running servers, by address.
        calls: The calls whose clients still wait for a status.
        cuts: The pairs of processes that cannot connect to each other.
        wiretaps: A function that sees the method and the bytes of each request that a process receives.
    """

    def __init__(self, engine: Engine, seed: int) -> None:
        self.engine = engine
        self.servers: dict[str, Server] = {}
        self.calls: dict[ClientCall, None] = {}
        self.wiretaps: dict[Process, Callable[[str, bytes], None]] = {}
        self.cuts: set[frozenset[Process]] = set()
        self._rng = random.Random(f"rpc/{seed}")
        self._max_delay_us = self._rng.choice((500, 5_000, 20_000))
        self._isolated: set[Process] = set()
        self._last_arrival_us: dict[tuple[Process, Process], int] = {}

    def route(self, client: Process, address: str) -> Server | None:
        """Return the server at an address if the client can reach it."""
        server = self.servers.get(address)
        if server is None:
            return None
        ends = frozenset((client, server.process))
        return None if self._isolated & ends or ends in self.cuts else server

    def send(self, source: Process, target: Process, receive: Callable[..., None], *arguments: Any) -> None:
        now_us = self.engine.now_us
        earliest_us = self._last_arrival_us.get((source, target), 0) + 10
        arrival_us = max(now_us + self._rng.randint(100, self._max_delay_us), earliest_us)
        self._last_arrival_us[source, target] = arrival_us
        target.call_at(arrival_us / 1e6, receive, *arguments, context=Context())

    def stall(self, source: Process, target: Process, seconds: int) -> None:
        """Let a link deliver no further message for some time."""
        self._last_arrival_us[source, target] = self.engine.now_us + 1_000_000 * seconds

    def isolate(self, process: Process) -> None:
        """Reset the connections of a process, and refuse new ones."""
        self._isolated.add(process)
        for call in list(self.calls):
            if call.remote is not None and process in (call.process, call.remote.process):
                call.abandon(StatusCode.UNAVAILABLE)

    def cut(self, one: Process, other: Process) -> None:
        """Reset the connections between two processes, and refuse new ones."""
        self.cuts.add(frozenset((one, other)))
        for call in list(self.calls):
            if call.remote is not None and {call.process, call.remote.process} == {one, other}:
                call.abandon(StatusCode.UNAVAILABLE)

    def reconnect(self, process: Process) -> None:
        self._isolated.discard(process)


def _canonical(address: str) -> str:
    """Return one name for all paths to a local socket."""
    return str(Path(address.removeprefix(_UNIX)).resolve()) if address.startswith(_UNIX) else address


class Server:
    """A `grpc.aio.Server`."""

    def __init__(self, network: RpcNetwork, interceptors: Sequence[Any], **_options: Any) -> None:
        self.process = current_process()
        self._network = network
        (self._interceptor,) = interceptors
        self._services: list[Any] = []
        self._addresses: list[str] = []

    def add_generic_rpc_handlers(self, services: Sequence[Any]) -> None:
        self._services += services

    def add_registered_method_handlers(self, *_handlers: Any) -> None:
        """Ignore the handlers, which generated code also adds as generic handlers."""

    def add_secure_port(self, address: str, _credentials: object) -> None:
        self._addresses.append(_canonical(address))
        if address.startswith(_UNIX):
            Path(_canonical(address)).touch()

    async def start(self) -> None:
        self._network.servers.update(dict.fromkeys(self._addresses, self))

    async def stop(self, _grace_seconds: float) -> None:
        for address in self._addresses:
            self._network.servers.pop(address, None)
        for call in list(self._network.calls):
            if call.remote is not None and call.remote.process is self.process:
                call.abandon(StatusCode.UNAVAILABLE)

    async def handler(self, method: str) -> Any:
        async def find(details: Any) -> Any:
            return next(filter(None, (service.service(details) for service in self._services)), None)

        return await self._interceptor.intercept_service(find, SimpleNamespace(method=method))


class Channel:
    """A `grpc.aio.Channel`. A channel without a certificate leads to a local socket."""

    def __init__(self, network: RpcNetwork, address: str, certificate: bytes, options: object = ()) -> None:
        self.network = network
        self.address = _canonical(address)
        self.certificate = certificate

    def get_state(self, try_to_connect: bool = False) -> ChannelConnectivity:
        is_reachable = self.network.route(current_process(), self.address) is not None
        return ChannelConnectivity.READY if is_reachable else ChannelConnectivity.TRANSIENT_FAILURE

    async def close(self) -> None:
        for call in [call for call in self.network.calls if call.channel is self]:
            call.cancel()

    def unary_unary(
        self, method: str, request_serializer: Any = bytes, response_deserializer: Any = bytes
    ) -> Callable[..., ClientCall]:
        return partial(ClientCall, self, method, request_serializer, response_deserializer)

    unary_stream = stream_unary = stream_stream = unary_unary


class ClientCall:
    """The client's end of a call of any kind. `remote` is the server's end, or None if no server was reachable."""

    def __init__(
        self,
        channel: Channel,
        method: str,
        serialize: Callable[[Any], bytes],
        parse: Callable[[bytes], Any],
        request: Any = None,
        *,
        timeout: float | None = None,
        metadata: Sequence[Any] = (),
    ) -> None:
        self.process = current_process()
        self.channel = channel
        self.method = method
        self.metadata = metadata
        self.timer = None
        self._network = channel.network
        self._serialize = serialize
        self._parse = parse
        self._responses = asyncio.Queue[bytes | None]()
        self._headers = self.process.create_future()
        self._status: asyncio.Future[tuple[StatusCode, str, Any]] = self.process.create_future()
        self._network.calls[self] = None
        server = self._network.route(self.process, channel.address)
        self.remote = None if server is None else ServerCall(server, self)
        if server is None:
            self.receive_status(StatusCode.UNAVAILABLE, "connection refused")
        elif timeout is not None:
            self.timer = self.process.call_later(timeout, self.abandon, StatusCode.DEADLINE_EXCEEDED)
        self._send(ServerCall.begin)
        if request is not None:
            self._send(ServerCall.receive, serialize(request))
            self._send(ServerCall.receive, None)

    def _send(self, receive: Callable[..., None], *arguments: Any) -> None:
        if self.remote is not None and not self.done():
            self._network.send(self.process, self.remote.process, receive, self.remote, *arguments)

    def receive_headers(self, metadata: Sequence[Any]) -> None:
        if not self._headers.done():
            self._headers.set_result(grpc.aio.Metadata(*metadata))

    def receive(self, response: bytes) -> None:
        self._responses.put_nowait(response)

    def receive_status(self, code: StatusCode, details: str = "", metadata: Sequence[Any] = ()) -> None:
        if self.done():
            return
        engine = self._network.engine
        target = "nobody" if self.remote is None else self.remote.process.name
        engine.note(f"{engine.now_us} {self.process.name}>{target} {self.method.rpartition('/')[2]} {code.name}")
        del self._network.calls[self]
        self.remote = None
        if self.timer is not None:
            self.timer.cancel()
        self.receive_headers(())
        self._responses.put_nowait(None)
        self._status.set_result((code, details, grpc.aio.Metadata(*metadata)))

    def abandon(self, code: StatusCode) -> None:
        """End the call without a status from the server."""
        self._send(ServerCall.cancel)
        self.receive_status(code)

    # The interface of `grpc.aio.Call`.

    def cancel(self) -> None:
        self.abandon(StatusCode.CANCELLED)

    def done(self) -> bool:
        return self._status.done()

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._status.add_done_callback(lambda _: callback(self))

    async def write(self, request: Any) -> None:
        if self.done():
            raise asyncio.InvalidStateError("the call has ended")
        self._send(ServerCall.receive, self._serialize(request))

    async def done_writing(self) -> None:
        self._send(ServerCall.receive, None)

    async def initial_metadata(self) -> Any:
        return await asyncio.shield(self._headers)

    async def code(self) -> StatusCode:
        return (await asyncio.shield(self._status))[0]

    async def details(self) -> str:
        return (await asyncio.shield(self._status))[1]

    async def trailing_metadata(self) -> Any:
        return (await asyncio.shield(self._status))[2]

    async def __aiter__(self) -> AsyncIterator[Any]:
        try:
            while (response := await self._responses.get()) is not None:
                yield self._parse(response)
        finally:
            self.cancel()
        code, details, metadata = self._status.result()
        if code is StatusCode.CANCELLED:
            raise asyncio.CancelledError
        if code is not StatusCode.OK:
            raise grpc.aio.AioRpcError(code, self._headers.result(), metadata, details)

    def __await__(self) -> Generator[Any, None, Any]:
        async def only_response() -> Any:
            [response] = [response async for response in self]
            return response

        return only_response().__await__()


class ServerCall:
    """The server's end of a call, which is also the handler's `grpc.aio.ServicerContext`."""

    def __init__(self, server: Server, client: ClientCall) -> None:
        self.process = server.process
        self._server = server
        self._client = client
        self._network = client.channel.network
        self._requests = asyncio.Queue[bytes | None]()
        self._code: StatusCode | None = None
        self._details = ""
        self._trailers: Sequence[Any] = ()

    def begin(self) -> None:
        self._task = self.process.start(self._handle())

    def receive(self, request: bytes | None) -> None:
        self._requests.put_nowait(request)
        if request is not None and (wiretap := self._network.wiretaps.get(self.process)):
            wiretap(self._client.method, request)

    def cancel(self) -> None:
        self._task.cancel()

    async def _handle(self) -> None:
        if self._network.servers.get(self._client.channel.address) is not self._server:
            return  # The node stopped while the call was on its way.
        handler = await self._server.handler(self._client.method)
        self._parse = handler.request_deserializer or bytes
        self._serialize = handler.response_serializer or bytes
        result = (handler.stream_unary or handler.stream_stream)(self, self)
        try:
            if inspect.isasyncgen(result):
                async for response in result:
                    await self.write(response)
            elif (response := await result) is not None:
                await self.write(response)
            self._code = StatusCode.OK
        except grpc.aio.AbortError:
            pass
        self._send(self._client.receive_status, self._code, self._details, self._trailers)

    def _send(self, receive: Callable[..., None], *arguments: Any) -> None:
        self._network.send(self.process, self._client.process, receive, *arguments)

    def __aiter__(self) -> ServerCall:
        return self

    async def __anext__(self) -> Any:
        if (request := await self.read()) is None:
            raise StopAsyncIteration
        return request

    # The interface of `grpc.aio.ServicerContext`.

    async def read(self) -> Any:
        request = await self._requests.get()
        return None if request is None else self._parse(request)

    async def write(self, response: Any) -> None:
        self._send(self._client.receive, self._serialize(response))

    async def send_initial_metadata(self, metadata: Sequence[Any]) -> None:
        self._send(self._client.receive_headers, metadata)

    async def abort(self, code: StatusCode, details: str = "", trailing_metadata: Sequence[Any] = ()) -> NoReturn:
        self._code = code
        self._details = details
        self._trailers = trailing_metadata
        raise grpc.aio.AbortError

    def auth_context(self) -> dict[str, list[bytes]]:
        certificate = self._client.channel.certificate
        return {"x509_pem_cert": [certificate]} if certificate else {"transport_security_type": [b"local"]}

    def peer(self) -> str:
        return self._client.process.name

    def invocation_metadata(self) -> Sequence[Any]:
        return self._client.metadata

    def trailing_metadata(self) -> Sequence[Any]:
        return self._trailers

    def set_trailing_metadata(self, metadata: Sequence[Any]) -> None:
        self._trailers = metadata

    def time_remaining(self) -> float | None:
        timer = self._client.timer
        return None if timer is None else max(0, timer.when() - self.process.time())

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._task.add_done_callback(lambda _: callback(self))

    def done(self) -> bool:
        return self._code is not None

    def code(self) -> StatusCode | None:
        return self._code

    def details(self) -> str:
        return self._details
