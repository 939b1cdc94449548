"""Sends HTTP requests to the sidecar, with or without blocking.

The client's logic is written once, as generators that yield a `HttpRequest` and receive a `Reply`. `Sidecar.run` and
`Sidecar.arun` do their I/O. gevent needs to patch only `socket`, `ssl` and `time`.

A new connection costs the sidecar as much as several requests, so the process keeps its idle connections. They are bare
file descriptors, which belong to no thread or event loop. A TLS session is more than a descriptor, so each request to
an `https://` address has its own connection. This module never repeats a request, and follows no redirect.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
import ssl
import sys
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import SplitResult, urlsplit

from agent_consensus._discovery import SOCKET_FILE, find_dev_directory
from agent_consensus.errors import CallerError, SidecarUnreachableError
from agent_consensus.formats.names import is_agent
from agent_consensus.protocol import ADDRESS_VARIABLE, AGENT_HEADER, IDLE_SECONDS, MAX_RESPONSE_BYTES, TOKEN_VARIABLE

T = TypeVar("T")


O_PATH: Final[int] = getattr(os, "O_PATH", 0o10000000)
"""Linux's flag, which a Python that was built for an old C library lacks, such as conda's 3.11.0."""

MAX_SOCKET_PATH_BYTES: Final = 103
"""The longest path that every system accepts as the address of a socket. Only Linux can reach a longer one."""

BACKLOG_RETRY_SECONDS: Final = 0.05
"""The delay before another attempt to connect to a Unix socket whose backlog is full."""

MAX_IDLE_CONNECTIONS: Final = 0 if sys.platform == "win32" else 64
"""Windows keeps none, because asyncio ties a socket to a completion port there, and cannot do that twice."""

_CHUNK_BYTES: Final = 2**16
_STATUS: Final = re.compile(rb"HTTP/1\.[01] ([2-5]\d\d) ")
_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d{1,9})\r\n", re.IGNORECASE)

_tls_context: Final = cache(ssl.create_default_context)
"""Return the context that verifies a proxy's certificate and host name. The first call reads the trust store."""

logger = logging.getLogger("agent_consensus")


class HttpRequest(NamedTuple):
    """One HTTP request.

    Attributes:
        agent: The agent for which the request is made.
        target: The path and the query.
        body: The JSON body of a POST request, or None for a GET request.
        timeout_seconds: The time for connecting, sending and receiving together.
        delay_seconds: The time to sleep before the request.
        is_cleanup: Whether to complete the request even if the calling task is canceled again.
    """

    agent: str
    target: str
    body: bytes | None
    timeout_seconds: float
    delay_seconds: float = 0.0
    is_cleanup: bool = False


class Reply(NamedTuple):
    """The status and the body of a response."""

    status: int
    body: bytes


Steps = Generator[HttpRequest, Reply, T]
_Address = Path | tuple[str, int] | SplitResult


class _Idle(NamedTuple):
    """An idle connection, with the ID of the process that may use it and the monotonic time of its last use."""

    descriptor: int
    address: _Address
    process: int
    since: float


_idle: Final = deque[_Idle]()


class Sidecar:
    """The HTTP transport from a client to its sidecar.

    Each client creates one transport, which threads and tasks can share. For each operation, the client passes a
    generator to `run` or `arun`. These methods send every request that the generator yields, and return the generator's
    result. They raise any failure or cancellation inside the generator, so that it can retry or withdraw the call.

    A missing address is looked up at the first request, so that an application can create its client at import time.
    The address then never changes, because a tool could otherwise select another cluster by changing the directory.

    Raises:
        CallerError: The address or the token is malformed.
    """

    def __init__(self, address: str | None, token: str | None) -> None:
        self._address = None if address is None else _parse_address(address, "The sidecar address")
        self._token = None if token is None else _checked_token(token, "The sidecar token")

    def run(self, steps: Steps[T]) -> T:
        """Run `steps` in this thread or greenlet."""
        refuse_workflow()
        try:
            request = next(steps)
            while True:
                try:
                    reply = self._send(request)
                except BaseException as error:  # The steps withdraw a pending call after Ctrl-C.
                    request = steps.throw(error)
                else:
                    request = steps.send(reply)
        except StopIteration as stop:
            result: T = stop.value
            return result

    async def arun(self, steps: Steps[T]) -> T:
        """Run `steps` on the caller's event loop."""
        refuse_workflow()
        try:
            request = next(steps)
            while True:
                try:
                    send = partial(self._asend, request)
                    reply = await (_to_completion(send) if request.is_cleanup else send())
                except BaseException as error:  # The steps withdraw a pending call after a cancellation.
                    request = steps.throw(error)
                else:
                    request = steps.send(reply)
        except StopIteration as stop:
            result: T = stop.value
            return result

    def _send(self, request: HttpRequest) -> Reply:
        address = self._locate()
        exchange = _Exchange(request, address, self._authorization())
        if request.delay_seconds:
            time.sleep(request.delay_seconds)
        deadline = time.monotonic() + request.timeout_seconds
        try:
            with _using(_reuse(address) or _connect(address, deadline), address, exchange) as connection:
                connection.settimeout(_seconds_until(deadline))
                with suppress(ConnectionError):  # The sidecar may have refused the request without reading it.
                    connection.sendall(exchange.message)
                while True:
                    connection.settimeout(_seconds_until(deadline))
                    if (reply := exchange.receive(connection.recv(_CHUNK_BYTES))) is not None:
                        return reply
        except OSError as error:
            raise _unreachable(address, error) from error

    async def _asend(self, request: HttpRequest) -> Reply:
        # The first search reads the file system.
        address = self._locate() if self._address else await _in_own_thread(self._locate)
        exchange = _Exchange(request, address, self._authorization())
        if request.delay_seconds:
            await asyncio.sleep(request.delay_seconds)
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(request.timeout_seconds):
                with _using(_reuse(address) or await _aconnect(address), address, exchange) as connection:
                    if isinstance(address, SplitResult):
                        return await _aexchange_over_tls(connection, address, exchange)
                    with suppress(ConnectionError):  # The sidecar may have refused the request without reading it.
                        await loop.sock_sendall(connection, exchange.message)
                    while True:
                        if (reply := exchange.receive(await loop.sock_recv(connection, _CHUNK_BYTES))) is not None:
                            return reply
        except OSError as error:
            raise _unreachable(address, error) from error

    def _locate(self) -> _Address:
        if self._address is None:
            configured = os.environ.get(ADDRESS_VARIABLE)
            # An empty variable is an error, because a broken deployment must not fall back to a development cluster.
            self._address = _dev_socket() if configured is None else _parse_address(configured, ADDRESS_VARIABLE)
        return self._address

    def _authorization(self) -> str:
        if self._token is None and TOKEN_VARIABLE in os.environ:
            self._token = _checked_token(os.environ[TOKEN_VARIABLE], TOKEN_VARIABLE)
        if self._token is None and isinstance(self._address, SplitResult):
            raise CallerError(
                f"The sidecar at {self._address.geturl()} needs a token. Set {TOKEN_VARIABLE} to the output of "
                "acp sidecar token AGENT."
            )
        return "" if self._token is None else f"Authorization: Bearer {self._token}\r\n"


class _Exchange:
    """The bytes of one request, and the parser of its response.

    The transport sends `message`, and then passes each chunk that arrives to `receive` until that method returns the
    response. `is_reusable` then says whether the connection can carry another request.
    """

    def __init__(self, request: HttpRequest, address: _Address, headers: str) -> None:
        body = request.body or b""
        # A sidecar that serves several agents for one caller charges the quotas of the agent in this header. It reads a
        # comma as two merged headers. A valid name has no line break.
        if is_agent(request.agent) and "," not in request.agent:
            headers += f"{AGENT_HEADER}: {request.agent}\r\n"
        # Not every proxy announces itself. `Forwarded` makes a listener that needs no token refuse the request, so an
        # operator who has exposed such a listener finds out at the first call.
        prefix, route = (
            (address.path, f"Host: {address.netloc}\r\nForwarded: proto=https")
            if isinstance(address, SplitResult)
            else ("", "Host: localhost")
        )
        self.message = (
            f"{'GET' if request.body is None else 'POST'} {prefix}{request.target} HTTP/1.1\r\n{route}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n{headers}\r\n"
        ).encode() + body
        self.is_reusable = False
        self._received = bytearray()

    def receive(self, data: bytes) -> Reply | None:
        """Return the response once it is complete. Empty `data` is the end of the connection."""
        if not data:
            raise ConnectionError("the connection was closed")
        received = self._received
        received += data
        if len(received) > MAX_RESPONSE_BYTES:
            raise ConnectionError("the response is too large")
        start = received.find(b"\r\n\r\n") + 4
        if start < 4 and b"HTTP/".startswith(received[:5]):
            return None
        status, length = _STATUS.match(received), _LENGTH.search(received, 0, start)
        if status is None or length is None:  # The sidecar always states the length.
            raise ConnectionError("the response is not from a sidecar")
        if len(received) < (end := start + int(length[1])):
            return None
        # Every refusal of the sidecar has an outcome. A proxy's own page, such as a 502, counts as an outage, which a
        # pending call outlasts.
        if int(status[1]) != HTTPStatus.OK and received.find(b'"outcome"', start) < 0:
            raise ConnectionError(f"the response with status {int(status[1])} is not from a sidecar")
        self.is_reusable = len(received) == end and b"\r\nconnection: keep-alive\r\n" in received[:start].lower()
        return Reply(int(status[1]), bytes(received[start:end]))


def refuse_workflow() -> None:
    """Raise an error if the caller is a Temporal workflow, because a workflow must not perform I/O.

    The error is Temporal's own `ApplicationError`. After any other exception, Temporal would retry forever.
    """
    in_workflow = getattr(sys.modules.get("temporalio.workflow"), "in_workflow", None)
    if in_workflow is not None and in_workflow():
        raise sys.modules["temporalio.exceptions"].ApplicationError(
            "A Temporal workflow cannot request permits. Remove the integration from the agent, and put "
            "agent_consensus.protect on each tool that runs as an activity.",
            type=CallerError.__name__,
            non_retryable=True,
        )


def _parse_address(address: object, source: str) -> _Address:
    if isinstance(address, str) and address.isprintable():
        if address.startswith("unix:"):
            if path := address.removeprefix("unix:"):
                return Path(path).absolute()
        elif match := re.fullmatch(
            r"(?P<https>https://)?(?:\[(?P<ip>\w*:[\w:.%]+)\]|(?P<name>[\w.-]+))(?::(?P<port>\d{1,5}))?"
            r"(?(https)(?:/[\w.~-]+)*/?)",  # Only a URL can have a path.
            address,
            re.ASCII,
        ):
            host, port = match["ip"] or match["name"], int(match["port"] or (443 if match["https"] else 0))
            if 0 < port < 2**16 and all(0 < len(label) < 64 for label in host.removesuffix(".").split(".")):
                with suppress(ValueError):  # The brackets of a URL must hold an IPv6 address.
                    return urlsplit(address.removesuffix("/")) if match["https"] else (host, port)
    raise CallerError(
        f"{source} is {address!r:.200}, which is not valid. Use unix:PATH, HOST:PORT or https://HOST[:PORT][/PATH]."
    )


def _checked_token(token: object, source: str) -> str:
    if isinstance(token, str) and re.fullmatch(r"\w+", token, re.ASCII):
        return token
    raise CallerError(f"{source} is empty or malformed. Use the output of acp sidecar token AGENT.")


def _dev_socket() -> Path:
    directory = find_dev_directory(Path())
    if directory is None:
        raise SidecarUnreachableError(
            "no sidecar was found. For development, run acp dev in the project's directory. Otherwise, start "
            f"acp sidecar and set {ADDRESS_VARIABLE} to its address"
        )
    # A warning is visible even if logging is not configured.
    logger.warning("%s is not set, so the development cluster in %s judges tool calls", ADDRESS_VARIABLE, directory)
    return directory / SOCKET_FILE


@contextmanager
def _using(connection: socket.socket, address: _Address, exchange: _Exchange) -> Iterator[socket.socket]:
    """Lend a connection for one exchange. Afterward, keep it for reuse if possible, and otherwise shut it down.

    Closing the socket is not enough, because a forked process may have a copy of it. The sidecar would then keep
    serving the request.
    """
    owner = os.getpid()
    with connection:
        try:
            yield connection
        finally:
            if exchange.is_reusable and not isinstance(address, SplitResult) and len(_idle) < MAX_IDLE_CONNECTIONS:
                _idle.append(_Idle(connection.detach(), address, owner, time.monotonic()))
            elif os.getpid() == owner:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)


def _reuse(address: _Address | None) -> socket.socket | None:
    """Return the newest usable idle connection to an address, or None. Connections that are skipped are closed.

    If the sidecar closes the connection after this check, it sends status 408, after which a repeat is safe.
    """
    while True:
        try:
            idle = _idle.pop()
        except IndexError:
            return None
        is_own = (idle.address, idle.process) == (address, os.getpid())
        with suppress(OSError):  # The program has closed all of its descriptors.
            connection = socket.socket(fileno=idle.descriptor)
            if is_own and time.monotonic() < idle.since + IDLE_SECONDS and _is_quiet(connection):
                return connection
            connection.close()


def _is_quiet(connection: socket.socket) -> bool:
    """Return whether the sidecar has neither closed a connection nor sent anything."""
    try:
        connection.setblocking(False)
        connection.recv(1)
    except OSError as error:  # Any other error means that the connection was reset.
        return isinstance(error, BlockingIOError)
    return False


# A child's copy would keep a connection open after its parent has died. A fork in C code skips this hook.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=partial(_reuse, None))


def _connect(address: _Address, deadline: float) -> socket.socket:
    if isinstance(address, SplitResult):
        return _tls_context().wrap_socket(
            socket.create_connection((address.hostname, address.port or 443), _seconds_until(deadline)),
            server_hostname=address.hostname,
        )
    if isinstance(address, tuple):
        return socket.create_connection(address, _seconds_until(deadline))
    while (connection := _try_unix_socket(address)) is None:
        time.sleep(min(BACKLOG_RETRY_SECONDS, _seconds_until(deadline)))
    return connection


async def _in_own_thread(function: Callable[[], T]) -> T:
    """Call a blocking function. The loop's default executor could be full of slow tools, which would fake an outage."""
    executor = ThreadPoolExecutor(1)
    result = asyncio.wrap_future(executor.submit(function))
    executor.shutdown(wait=False)
    return await result


async def _aconnect(address: _Address) -> socket.socket:
    if isinstance(address, tuple):
        host, port = (address.hostname or "", address.port or 443) if isinstance(address, SplitResult) else address
        return await _aconnect_tcp(host, port)
    while (connection := _try_unix_socket(address)) is None:
        await asyncio.sleep(BACKLOG_RETRY_SECONDS)
    return connection


async def _aexchange_over_tls(connection: socket.socket, url: SplitResult, exchange: _Exchange) -> Reply:
    """Send a request over TLS. asyncio closes the socket that it is given, so it gets a copy of `connection`."""
    context = await _in_own_thread(_tls_context)
    reader, writer = await asyncio.open_connection(ssl=context, sock=connection.dup(), server_hostname=url.hostname)
    try:
        writer.write(exchange.message)
        while True:
            if (reply := exchange.receive(await reader.read(_CHUNK_BYTES))) is not None:
                return reply
    finally:
        writer.transport.abort()  # `close` would wait for the proxy, and so could outlast the event loop.


async def _aconnect_tcp(host: str, port: int) -> socket.socket:
    """Return a nonblocking connection to the first address of `host` that accepts one."""
    loop = asyncio.get_running_loop()
    failure = OSError(f"{host} has no address")
    # An IP address needs no thread. As a string, it would make Python import the IDNA codec on the event loop.
    try:
        addresses = socket.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        addresses = await _in_own_thread(partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM))
    for family, kind, _, _, address in addresses:
        try:
            with ExitStack() as on_failure:
                connection = on_failure.enter_context(socket.socket(family, kind))
                connection.setblocking(False)
                await loop.sock_connect(connection, address)
                on_failure.pop_all()
                return connection
        except OSError as error:
            failure = error
    raise failure


def _try_unix_socket(path: Path) -> socket.socket | None:
    """Return a nonblocking connection, or None if the listener's backlog is full.

    Unlike TCP, a Unix socket connects or fails at once. asyncio would mistake a full backlog for a slow connection.
    """
    with ExitStack() as always, ExitStack() as on_failure:
        name = os.fspath(path)
        if len(os.fsencode(name)) > MAX_SOCKET_PATH_BYTES and sys.platform == "linux":
            descriptor = os.open(path, O_PATH)
            always.callback(os.close, descriptor)
            name = f"/proc/self/fd/{descriptor}"
        if not hasattr(socket, "AF_UNIX"):
            raise OSError("this system has no Unix sockets")
        connection = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        connection.setblocking(False)
        try:
            connection.connect(name)
        except BlockingIOError:
            return None
        on_failure.pop_all()
        return connection


def _seconds_until(deadline: float) -> float:
    if (seconds := deadline - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return seconds


async def _to_completion(send: Callable[[], Coroutine[Any, Any, Reply]]) -> Reply:
    """Complete a request even if the calling task is canceled, and raise the cancellation only afterward.

    A cancel scope of AnyIO cancels every await of its task, so a plain await could never withdraw a call. When
    `asyncio.run` ends, it cancels the request's own task too, and the request is then sent again.
    """
    task = asyncio.create_task(send())
    cancellation = None
    while task.cancelled() or not task.done():
        if task.cancelled():
            task = asyncio.create_task(send())
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation from task.exception()
    return task.result()


def _unreachable(address: _Address, error: Exception) -> SidecarUnreachableError:
    if isinstance(address, SplitResult):
        return SidecarUnreachableError(
            f"the request to the sidecar at {address.geturl()} failed ({str(error) or type(error).__name__}). Check "
            "the address, the proxy and its sidecar. To trust a private certificate authority, set SSL_CERT_FILE"
        )
    place = f"unix:{address}" if isinstance(address, Path) else f"{address[0]}:{address[1]}"
    return SidecarUnreachableError(
        f"the request to the sidecar at {place} failed ({str(error) or type(error).__name__}). Start it with acp dev, "
        "acp up or acp sidecar, or correct the address"
    )
