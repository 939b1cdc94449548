"""The HTTP server of the sidecar, the console, the issuer, the mirror and all metrics: uvicorn on a `Listener`.

By itself, uvicorn waits forever for a slow client, and parses whatever arrives on any number of connections before the
application learns who sent it. `_Protocol` adds the missing bounds. Optional packages, such as httptools and
websockets, are never used.

To keep one client from delaying the others, the server parses in *turns*. A turn parses one read from one connection,
and each client gets one turn per iteration of the event loop, however many connections it has. The *head* of a request
or a response is its first line together with its headers.
"""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any, Final, cast

import h11
from uvicorn.config import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from replication._util.listener import (
    ANONYMOUS,
    REQUEST_SECONDS,
    AcceptedConnection,
    Listener,
    connection_limit,
    isolating_connection,
)

MAX_HEAD_BYTES: Final = 32 * 1024
"""The maximum size of an unfinished head, of unfinished trailers, and of the requests sent ahead of a response."""

MAX_HEADERS: Final = 128
"""The maximum number of headers. Each takes hundreds of bytes of memory, however short it is."""

READ_BYTES: Final = 16 * 1024
"""The default for the most that is read from a connection in one turn."""

MAX_EVENTS: Final = 256
"""The maximum number of chunks in one turn. Thousands of tiny chunks would take tens of milliseconds to parse."""

TRANSFER_SECONDS: Final = 60.0
"""The time in which a client must send a request's body, or read a response."""

STOP_SECONDS: Final = 1.0
"""The grace period for running requests at shutdown. It is limited because event streams never end by themselves."""

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


def connection_of(scope: Message) -> AcceptedConnection:
    """Return the connection on which an ASGI request arrived.

    The server soon closes the connection unless the application calls `AcceptedConnection.mark_used`.
    """
    connection: AcceptedConnection = scope["state"]["connection"]
    return connection


async def send_response(send: Send, status: HTTPStatus, headers: Mapping[str, str], body: bytes) -> None:
    """Send a whole response through the `send` function of an ASGI application."""
    encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
    await send({"type": "http.response.start", "status": status.value, "headers": encoded})
    await send({"type": "http.response.body", "body": body})


@dataclass(slots=True)
class _Shared:
    """The settings and the queues that all connections of one server share.

    Attributes:
        identify: A function that guesses the client from a connection's unparsed data, to select its queue.
        refusals: The JSON bodies of the error responses that the server itself sends, by status.
        shares_turns: Whether a client's connections share one turn. Otherwise each connection has its own.
        buffer: The memory into which every connection reads.
    """

    identify: Callable[[AcceptedConnection, bytes], str]
    refusals: Mapping[HTTPStatus, bytes]
    shares_turns: bool
    buffer: memoryview
    queues: dict[str, OrderedDict[_Protocol, None]] = field(default_factory=dict)
    """The waiting connections of each client that has had its turn in this iteration of the event loop."""

    def take_turn(self, client: str) -> None:
        """Parse the data of a client's next connection, and leave its other connections for later iterations."""
        if self.queues[client]:
            asyncio.get_running_loop().call_soon(self.take_turn, client)
            self.queues[client].popitem(last=False)[0].parse()
        else:
            del self.queues[client]


class _Parser(h11.Connection):
    """An h11 connection that refuses the requests which are slow to parse."""

    events = 0
    """The number of events in this turn."""
    _held_head = b""

    def next_event(self) -> Any:
        self.events += 1
        if self.events > MAX_EVENTS:
            raise h11.RemoteProtocolError("the request has too many chunks")
        if self.their_state is h11.IDLE:  # Count the lines first, because h11 parses all of them in one step.
            head = re.split(rb"\n\r?\n", self.trailing_data[0], maxsplit=1)[0]
            if head.rstrip().count(b"\n") > MAX_HEADERS:
                raise h11.RemoteProtocolError("the request has too many headers")
        event = super().next_event()
        # To h11, a successful answer to CONNECT opens a tunnel. It would reject the body, and uvicorn would log that.
        if type(event) is h11.Request and event.method == b"CONNECT":
            raise h11.RemoteProtocolError("this server is not a proxy")
        return event

    def send(self, event: h11.Event) -> Any:
        """Return the bytes to write for an event.

        The head of a response is held back and returned in front of the next event, which is usually the body, because
        two writes would wake the client twice.
        """
        is_empty = type(event) is h11.Data and not event.data  # Uvicorn sends one with the end of each body.
        data, self._held_head = self._held_head + (b"" if is_empty else super().send(event) or b""), b""
        if type(event) is h11.Response:  # Keep these bytes for the next call, and write nothing now.
            data, self._held_head = b"", data
        return data


class _Protocol(H11Protocol, asyncio.BufferedProtocol):
    """Uvicorn's HTTP/1.1 protocol, with time limits, and with a queue in which it waits for its turn to parse."""

    def __init__(self, config: Config, state: ServerState, shared: _Shared, connection: AcceptedConnection) -> None:
        super().__init__(config, state, {"connection": connection})
        self.conn: _Parser = _Parser(h11.SERVER, MAX_HEAD_BYTES)
        self._shared = shared
        self._connection = connection
        self._queue = OrderedDict[_Protocol, None]()
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        transport.set_write_buffer_limits(1)  # Every wait for a slow reader then starts with `pause_writing`.
        self._connection.before_end = self.timeout_keep_alive_handler

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self.timeout_keep_alive_task:  # After a reset, uvicorn's timer would keep the buffers in memory.
            self.timeout_keep_alive_task.cancel()
        self._queue.pop(self, None)  # Evicted connections would otherwise pile up in the queue.
        for timer in self._timers.values():
            timer.cancel()
        self._connection.on_lost()
        self._connection.before_end = self._connection.on_lost = lambda: None

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._shared.buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = bytes(self._shared.buffer[:nbytes])
        if self._connection.holder == ANONYMOUS and self.conn.their_state is h11.IDLE:
            self._connection.holder = self._shared.identify(self._connection, data)
        self.data_received(data)

    def handle_events(self) -> None:
        """Parse the received data now, or else stop reading until the client's turn."""
        client = self._connection.holder if self._shared.shares_turns else str(id(self))
        if not self.conn.trailing_data[0]:
            return
        has_had_turn = client in self._shared.queues
        self._queue.pop(self, None)
        self._queue = self._shared.queues.setdefault(client, OrderedDict())
        self._queue[self] = None
        if has_had_turn:
            self.flow.pause_reading()
        else:
            self._shared.take_turn(client)

    def parse(self) -> None:
        """Parse the received data, and apply the limits to what remains unfinished."""
        if self.transport.is_closing():
            return
        self.flow.resume_reading()
        self.conn.events = 0
        super().handle_events()
        state = self.conn.their_state
        self._limit("head", REQUEST_SECONDS, is_waiting=state is h11.IDLE)
        self._limit("body", TRANSFER_SECONDS, is_waiting=state is h11.SEND_BODY)
        if len(self.conn.trailing_data[0]) > MAX_HEAD_BYTES:
            self._close(None)
        elif state is not h11.SEND_BODY:  # After a pipelined request or an Upgrade, uvicorn would miss a disconnect.
            self.flow.resume_reading()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._limit("response", TRANSFER_SECONDS, is_waiting=True)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._limit("response", TRANSFER_SECONDS, is_waiting=False)

    def _limit(self, part: str, seconds: float, *, is_waiting: bool) -> None:
        """End the connection if the server waits too long for one part of an exchange."""
        if is_waiting and part not in self._timers:
            self._timers[part] = self.loop.call_later(seconds, self._connection.end)
        elif not is_waiting and part in self._timers:
            self._timers.pop(part).cancel()

    def send_400_response(self, msg: str) -> None:
        self._close(HTTPStatus.BAD_REQUEST if self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE) else None)

    def timeout_keep_alive_handler(self) -> None:
        """Close the connection. Status 408 tells the client that the application has not seen its request."""
        self._close(HTTPStatus.REQUEST_TIMEOUT if self.conn.our_state is h11.IDLE else None)

    def _close(self, status: HTTPStatus | None) -> None:
        if self.cycle is not None:  # The application must not continue the response.
            self.cycle.disconnected = True
        if self.transport.is_closing():  # On Python 3.11.2, a TLS transport that is closed twice cannot be aborted.
            return
        if status and status in self._shared.refusals:
            body = self._shared.refusals[status]
            head = f"HTTP/1.1 {status:d} {status.phrase}\r\nContent-Type: application/json\r\nConnection: close"
            self.transport.write(f"{head}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        self.transport.close()


async def serve_http(
    application: Any,
    *sockets: socket.socket,
    tls: ssl.SSLContext | None = None,
    keep_alive_seconds: int = 5,
    connections: int = 0,
    read_bytes: int = READ_BYTES,
    shares_turns: bool = True,
    identify: Callable[[AcceptedConnection, bytes], str] = lambda _connection, _data: ANONYMOUS,
    refusals: Mapping[HTTPStatus, bytes] | None = None,
) -> None:
    """Serve an ASGI application until the task is cancelled.

    Args:
        application: The ASGI application.
        *sockets: The listening sockets.
        tls: The TLS context, or None for plain HTTP.
        keep_alive_seconds: The time that a connection may stay idle between requests.
        connections: The maximum number of connections, for a process that needs file descriptors for other work. The
            default of 0 uses `connection_limit`.
        read_bytes: The most that is read from a connection in one turn.
        shares_turns: Whether the connections of one client wait for each other. Only a server with few connections and
            short reads can afford to parse all of them in each iteration of the event loop.
        identify: A function that names the client of an unidentified connection from unparsed data, so that the request
            does not wait behind those of strangers. The name selects only a queue, and authorizes nothing.
        refusals: The JSON bodies of status 400, for invalid HTTP, and of status 408, for a connection that the server
            closes between requests. By default, the server closes such a connection without a response.
    """
    state = ServerState()
    shared = _Shared(
        identify, refusals or {HTTPStatus.BAD_REQUEST: b"{}"}, shares_turns, memoryview(bytearray(read_bytes))
    )
    config = Config(
        application,
        http=_Protocol,
        ws="none",
        lifespan="off",
        proxy_headers=False,
        timeout_keep_alive=keep_alive_seconds,
        log_config=None,
        log_level="error",
        access_log=False,
    )
    config.load()
    try:
        await Listener(partial(_Protocol, config, state, shared), connections or connection_limit(), tls).serve(
            *sockets
        )
    finally:
        for _ in range(2):
            if state.tasks:
                await asyncio.wait({*state.tasks}, timeout=STOP_SECONDS)
            for open_connection in [*state.connections]:
                with isolating_connection():
                    cast("_Protocol", open_connection).timeout_keep_alive_handler()
