"""Moves data between the program and a host for the egress proxy, as a tunnel or as one HTTP exchange.

Nothing is read until the previous chunk has been sent, so a connection needs constant memory.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final

import h11

CHUNK_BYTES: Final = 64 * 1024

MAX_HEAD_BYTES: Final = 64 * 1024
"""The size at which the parser stops waiting for the end of a message's headers."""

IDLE_SECONDS: Final = 3600.0
"""The time after which a connection without traffic ends. A model can take many minutes to start its response."""

_HOP_BY_HOP: Final = frozenset(
    {b"connection", b"host", b"keep-alive", b"proxy-authorization", b"proxy-connection", b"te", b"upgrade"}
)
FRAMING: Final = frozenset({b"content-length", b"transfer-encoding"})
"""The headers that say where a body ends."""

CLOSE: Final = (b"Connection", b"close")


class Peer:
    """The proxy's connection to the program or to a host.

    Attributes:
        socket: The non-blocking socket.
        http: The HTTP parser, in which the proxy has the given role.
    """

    def __init__(self, connection: socket.socket, role: type[h11.CLIENT | h11.SERVER], idle: asyncio.Timeout) -> None:
        self.socket = connection
        self.http = h11.Connection(role, MAX_HEAD_BYTES)
        self._idle = idle
        self._loop = asyncio.get_running_loop()

    async def read(self) -> bytes:
        """Return the next chunk, which is empty at the end of the stream."""
        await asyncio.sleep(0)  # A socket that is always ready never yields, and would delay a quarantine.
        return await self._loop.sock_recv(self.socket, CHUNK_BYTES)

    async def write(self, data: bytes) -> None:
        """Send data, and restart the idle timeout."""
        if not self._idle.expired():
            self._idle.reschedule(self._loop.time() + IDLE_SECONDS)
        await self._loop.sock_sendall(self.socket, data)

    async def receive(self) -> h11.Event:
        """Return the next part of an HTTP message."""
        await asyncio.sleep(0)  # One chunk can hold thousands of parts.
        while not isinstance(event := self.http.next_event(), h11.Event):
            self.http.receive_data(await self.read())
        return event

    async def send(self, event: h11.Event) -> None:
        """Send a part of an HTTP message."""
        await self.write(self.http.send(event) or b"")


async def tunnel(program: Peer, host: Peer) -> None:
    """Accept a CONNECT request, and copy data until both directions have ended."""
    await program.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
    await host.write(program.http.trailing_data[0])
    await copy_both_ways(program, host)


async def copy_both_ways(client: Peer, server: Peer) -> None:
    """Copy data until both directions have ended."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_copy(client, server))
        await _copy(server, client)


async def _copy(source: Peer, target: Peer) -> None:
    while data := await source.read():
        try:
            await target.write(data)
        except ConnectionError:  # The other direction still delivers what the target sent before it closed.
            return
    with suppress(OSError):
        target.socket.shutdown(socket.SHUT_WR)


async def exchange(program: Peer, host: Peer, request: h11.Request) -> None:
    """Forward one plain HTTP request and its response.

    The connection is not reused, because a second request could be meant for another host.
    """
    await host.send(request)
    async with asyncio.TaskGroup() as tasks:
        # A host may respond before it has the body, for example with `100 Continue`.
        upload = tasks.create_task(_upload(program, host))
        while program.http.our_state in (h11.SEND_RESPONSE, h11.SEND_BODY):
            event = await host.receive()
            if isinstance(event, h11.Response):
                headers = [*forwarded_headers(event), CLOSE]
                event = h11.Response(status_code=event.status_code, reason=event.reason, headers=headers)
            await program.send(event)
        upload.cancel()


async def _upload(program: Peer, host: Peer) -> None:
    while program.http.their_state is h11.SEND_BODY:
        event = await program.receive()
        try:
            await host.send(event)
        except ConnectionError:  # The host's response may say why.
            break
    await discard_input(program)
    raise ConnectionAbortedError("The program no longer waits for the response.")


async def discard_input(peer: Peer) -> None:
    """Read until the peer closes its connection."""
    while await peer.read():
        pass


def forwarded_headers(message: h11.Request | h11.Response) -> list[tuple[bytes, bytes]]:
    """Return a message's headers, without those that apply to one connection only (RFC 9110, section 7.6.1)."""
    options = b",".join(value for name, value in message.headers if name == b"connection")
    dropped = _HOP_BY_HOP | ({option.strip() for option in options.lower().split(b",")} - FRAMING)
    return [(name, value) for name, value in message.headers.raw_items() if name.lower() not in dropped]
