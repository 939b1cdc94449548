"""The egress proxy, which is the only way from a sandbox to the network.

The proxy serves CONNECT tunnels and plain HTTP requests, and decrypts nothing. The order of its steps matters:

1. It gets a permit for the host and port. An earlier look-up would leak the name to an attacker's DNS server.
2. It resolves the name once. An address that is not public needs its own entry in the policy file's `hosts`.
3. It connects to exactly the address that it checked, so a second DNS answer cannot redirect the connection.

The proxy also forwards ports. A connection to a port of `--port` counts as a tunnel to that port of 127.0.0.1, so it
takes the same steps. A connection to a port of `--publish` comes from the host, and needs no permit.
"""

from __future__ import annotations

import asyncio
import os
import re
import select
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from http import HTTPStatus
from ipaddress import IPv4Address
from typing import Any, Final, NamedTuple, Protocol

import h11

from replication._util.listener import RETRY_SECONDS
from replication._util.tasks import cancel_all
from replication.enforcer.sandbox.egress.addresses import Address, family_of, is_public, parse_address
from replication.enforcer.sandbox.egress.relay import (
    CLOSE,
    FRAMING,
    Peer,
    copy_both_ways,
    discard_input,
    exchange,
    forwarded_headers,
    tunnel,
)
from replication.errors import AgentBlockedError, PermitDeniedError, ReplicationError
from replication.protocol.schema.connections import Destination

MAX_CONNECTIONS: Final = 256
"""The connections that are served at once, with two file descriptors each. Others wait in the listener's queue."""

REQUEST_SECONDS: Final = 30.0
"""The time that the program has to send a request's headers, and to close its connection after the response."""

RESOLVE_SECONDS: Final = 30.0
RESOLVER_THREADS: Final = 8

CONNECT_SECONDS: Final = 10.0
"""The time that each address has to accept a connection."""

MAX_ADDRESSES: Final = 4
"""The number of a name's addresses that are tried, for each IP version."""

HANGUP_SECONDS: Final = 1.0
"""The interval between checks that the program still waits for its connection."""

MAX_REASON_LENGTH: Final = 1000

_URL: Final = re.compile(r"http://(?P<authority>[^/?#]*)/?(?P<path>[^#]*)", re.IGNORECASE)

_LOOPBACK: Final = IPv4Address("127.0.0.1")

_Handler = Callable[[Peer, asyncio.Timeout], Awaitable[None]]


class Listeners(NamedTuple):
    """The sockets through which connections leave and enter a sandbox.

    Attributes:
        proxy: The HTTP proxy's listening socket in the sandbox.
        ports: The listening sockets in the sandbox that lead to the same ports of the host.
        published: The listening sockets on the host that lead to the same ports of the sandbox.
        supplier: The socket on which the init answers each packet with a new socket of the sandbox's network.
    """

    proxy: socket.socket
    ports: Sequence[socket.socket]
    published: Sequence[socket.socket]
    supplier: socket.socket


class Require(Protocol):
    """The source of permits for connections."""

    async def __call__(self, destination: Destination, /, *, listed_only: bool = False) -> None:
        """Return when a connection is permitted, or raise a `PermitError`. The call may be cancelled."""


class _RefusalError(Exception):
    """The proxy responds with this status and message instead of connecting."""

    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status


class EgressProxy:
    """An HTTP proxy that opens only the connections that `require` permits."""

    def __init__(self, require: Require) -> None:
        self._require = require
        self._tasks: set[asyncio.Task[None]] = set()
        self._slots = asyncio.Semaphore(MAX_CONNECTIONS)
        # A look-up cannot be interrupted, so slow ones must not occupy the event loop's shared threads.
        self._resolver = ThreadPoolExecutor(RESOLVER_THREADS, "resolver")

    async def serve(self, listeners: Listeners) -> None:
        """Serve the listening sockets until the task is cancelled, and then close them and all connections."""
        handlers: dict[socket.socket, _Handler] = {
            listeners.proxy: self._serve_request,
            **dict.fromkeys(listeners.ports, self._forward_to_host),
            **dict.fromkeys(listeners.published, partial(self._forward_to_sandbox, listeners.supplier)),
        }
        try:
            await asyncio.gather(*(self._listen(listener, handler) for listener, handler in handlers.items()))
        finally:
            await cancel_all(self._tasks)
            self._resolver.shutdown(wait=False)

    def close_connections(self) -> None:
        """Reset all connections, including those that wait for a permit, and discard their unsent data.

        The sockets close in the event loop's next few iterations, without waiting for any peer. It is up to `require`
        to refuse new connections.
        """
        for task in self._tasks:
            task.cancel()

    async def _listen(self, listener: socket.socket, handler: _Handler) -> None:
        with listener:
            listener.setblocking(False)
            while True:
                await self._slots.acquire()
                connection = await _accept(listener)
                task = asyncio.create_task(self._serve_connection(connection, handler))
                self._tasks.add(task)
                task.add_done_callback(partial(self._release, connection))

    def _release(self, connection: socket.socket, task: asyncio.Task[None]) -> None:
        connection.close()
        self._tasks.remove(task)
        self._slots.release()

    async def _serve_connection(self, connection: socket.socket, handler: _Handler) -> None:
        try:
            _prepare(connection)
            # The idle timeout starts with the first write, so it does not cut a review short.
            async with asyncio.timeout(None) as idle:
                program = Peer(connection, h11.SERVER, idle)
                try:
                    await handler(program, idle)
                except _RefusalError as refusal:
                    await _send_refusal(program, refusal)
            _reset_on_close(connection, False)
            connection.shutdown(socket.SHUT_WR)
            # A program that is still uploading would otherwise get a reset instead of the response.
            async with asyncio.timeout(REQUEST_SECONDS):
                await discard_input(program)
        except* (OSError, h11.ProtocolError):
            pass  # A peer failed or timed out. The reset tells the other peer.

    async def _serve_request(self, program: Peer, idle: asyncio.Timeout) -> None:
        destination, request = await _read_request(program)
        watcher = asyncio.create_task(_cancel_on_hangup(program.socket, asyncio.current_task()))
        try:
            connection = await self._open(destination)
        finally:
            watcher.cancel()
        with connection:
            host = Peer(connection, h11.CLIENT, idle)
            await (tunnel(program, host) if request is None else exchange(program, host, request))
            _reset_on_close(connection, False)

    async def _forward_to_host(self, program: Peer, idle: asyncio.Timeout) -> None:
        try:
            connection = await self._open(Destination(str(_LOOPBACK), program.socket.getsockname()[1]))
        except _RefusalError as refusal:  # The client may not speak HTTP.
            raise ConnectionRefusedError from refusal
        await _forward(program, connection, idle)

    async def _forward_to_sandbox(self, supplier: socket.socket, client: Peer, idle: asyncio.Timeout) -> None:
        # A suspended init does not answer, so the client waits until the sandbox resumes.
        inside = await asyncio.get_running_loop().run_in_executor(self._resolver, _request_socket, supplier)
        await _forward(client, await _connect(_LOOPBACK, client.socket.getsockname()[1], inside), idle)

    async def _open(self, destination: Destination) -> socket.socket:
        """Return a connection to the first address of a destination that is permitted and reachable."""
        refusals: list[_RefusalError] = []
        failures: list[_RefusalError] = []
        for address in await self._addresses(destination):
            try:
                if not is_public(address):
                    await self._permit(destination, address)
                return await _connect(address, destination.port)
            except _RefusalError as refusal:
                refusals.append(refusal)
            except OSError as error:
                failures.append(_unreachable(destination, error))
        raise (failures or refusals)[0]

    async def _addresses(self, destination: Destination) -> list[Address]:
        """Get the permit for a destination, and then return its addresses."""
        if destination.is_name:
            await self._permit(destination)
            return await self._resolve(destination)
        address = parse_address(destination.host)
        # No approval could open an address that is not public, so it must not start a review.
        await self._permit(destination, None if is_public(address) else address)
        return [address]

    async def _permit(self, destination: Destination, private: Address | None = None) -> None:
        """Get the permit for a destination, or for a `private` address of that destination."""
        try:
            if private is None:
                await self._require(destination)
            else:
                await self._require(Destination(str(private), destination.port), listed_only=True)
        except ReplicationError as error:
            is_denied = isinstance(error, PermitDeniedError | AgentBlockedError)
            status = HTTPStatus.FORBIDDEN if is_denied else HTTPStatus.SERVICE_UNAVAILABLE
            where = f" at {private}" if private is not None and destination.is_name else ""
            raise _RefusalError(status, f"acp run refused the connection to {destination}{where}: {error}") from error

    async def _resolve(self, destination: Destination) -> list[Address]:
        look_up = partial(socket.getaddrinfo, destination.host, destination.port, type=socket.SOCK_STREAM)
        try:
            async with asyncio.timeout(RESOLVE_SECONDS):
                answers = await asyncio.get_running_loop().run_in_executor(self._resolver, look_up)
        except OSError as error:
            raise _unreachable(destination, error) from error
        addresses = [parse_address(str(socket_address[0])) for *_, socket_address in answers]
        ipv4 = [address for address in addresses if address.version == 4]
        ipv6 = [address for address in addresses if address.version == 6]
        # Try IPv4 first: it fails at once on a host without IPv4, whereas a broken IPv6 route often times out.
        return [*ipv4[:MAX_ADDRESSES], *ipv6[:MAX_ADDRESSES]]


def _request_socket(supplier: socket.socket) -> socket.socket:
    supplier.send(b".")
    if not (descriptors := socket.recv_fds(supplier, 1, 1)[1]):
        raise ConnectionAbortedError("The sandbox has ended.")
    return socket.socket(fileno=descriptors[0])


async def _forward(client: Peer, connection: socket.socket, idle: asyncio.Timeout) -> None:
    with connection:
        await copy_both_ways(client, Peer(connection, h11.CLIENT, idle))
        _reset_on_close(connection, False)


async def _read_request(program: Peer) -> tuple[Destination, h11.Request | None]:
    """Return the destination of the program's request, and the request to forward, which is None for a tunnel."""
    try:
        async with asyncio.timeout(REQUEST_SECONDS):
            request = await program.receive()
        if not isinstance(request, h11.Request):
            raise ConnectionAbortedError("The program sent no request.")
        if request.method == b"CONNECT":
            return Destination.parse(request.target.decode()), None
        return _plain_request(request)
    except (h11.ProtocolError, ValueError) as error:
        raise _RefusalError(HTTPStatus.BAD_REQUEST, f"acp run refused an invalid proxy request: {error}") from error


def _plain_request(request: h11.Request) -> tuple[Destination, h11.Request]:
    """Return the destination in a request's URL, and the request in the form that the host expects."""
    url = _URL.fullmatch(request.target.decode())
    if url is None:
        raise ValueError("the target is not an http:// URL. Use CONNECT for HTTPS and other protocols.")
    if FRAMING.issubset(name for name, _ in request.headers):
        raise ValueError("the body's length is ambiguous. Send either Content-Length or Transfer-Encoding.")
    authority = url["authority"]
    has_port = ":" in authority.rpartition("]")[2]
    destination = Destination.parse(authority if has_port else f"{authority}:80")
    headers = [(b"Host", authority.encode()), *forwarded_headers(request), CLOSE]
    return destination, h11.Request(method=request.method, target=f"/{url['path']}", headers=headers)


async def _send_refusal(program: Peer, refusal: _RefusalError) -> None:
    """Send the message in the body and in the status line, which is all that most clients show of a failed CONNECT."""
    reason = re.sub(r"[^ -~]+", " ", str(refusal)[:MAX_REASON_LENGTH]).encode()
    body = reason + b"\n"
    headers = [(b"Content-Type", b"text/plain"), (b"Content-Length", b"%d" % len(body)), CLOSE]
    await program.send(h11.Response(status_code=refusal.status, reason=reason, headers=headers))
    with suppress(h11.LocalProtocolError):  # The response to HEAD has no body.
        await program.send(h11.Data(body))


def _unreachable(destination: Destination, error: OSError) -> _RefusalError:
    if isinstance(error, socket.gaierror):
        reason = error.strerror
    else:
        reason = os.strerror(error.errno) if error.errno else "Timed out"
    return _RefusalError(HTTPStatus.BAD_GATEWAY, f"acp run cannot reach the permitted host {destination}: {reason}.")


async def _cancel_on_hangup(connection: socket.socket, task: asyncio.Task[Any] | None) -> None:
    """Cancel a task when the program stops waiting, so that retries during a review do not use up the connections."""
    hangups = select.poll()
    hangups.register(connection, select.POLLRDHUP)
    while task is not None:
        await asyncio.sleep(HANGUP_SECONDS)
        if hangups.poll(0):
            task.cancel()


async def _accept(listener: socket.socket) -> socket.socket:
    while True:
        with suppress(OSError):  # The process may be out of file descriptors for a moment.
            connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            return connection
        await asyncio.sleep(RETRY_SECONDS)


async def _connect(address: Address, port: int, unconnected: socket.socket | None = None) -> socket.socket:
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(unconnected or socket.socket(family_of(address)))
        _prepare(connection)
        async with asyncio.timeout(CONNECT_SECONDS):
            await asyncio.get_running_loop().sock_connect(connection, (str(address), port))
        on_failure.pop_all()
        return connection


def _prepare(connection: socket.socket) -> None:
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    _reset_on_close(connection, True)


def _reset_on_close(connection: socket.socket, enabled: bool) -> None:
    """Select whether closing a socket resets the connection, even if the process is killed.

    After an orderly close, the kernel still sends megabytes of queued data, and a truncated stream looks complete.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", enabled, 0))
