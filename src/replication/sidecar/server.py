"""The sidecar's HTTP/1.1 server, which charges all work on a request to the caller's account.

The server drives h11 directly. An ASGI server parses whatever arrives before the application learns who sent it, so one
caller could occupy the event loop with long headers, tiny chunks or pipelined requests. Here, each connection is a task
that reads only when its account has a turn.
"""

from __future__ import annotations

import asyncio
import logging
import re
import select
import socket
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

import h11

from replication._util.addresses import is_loopback
from replication._util.listener import (
    ANONYMOUS,
    BACKLOG,
    MAX_CONNECTIONS,
    REQUEST_SECONDS,
    RETRY_SECONDS,
    Capacity,
    connection_limit,
)
from replication._util.ratelimit import RateLimiter
from replication.errors import InvalidToolCallError, PermitError, PermitUnavailableError
from replication.schema.secrets import mask_text
from replication.sidecar import forward_auth
from replication.sidecar.accounts import MAX_OPEN_BYTES, Account, Accounts, metered
from replication.sidecar.adapter import Backend, Request, Response, Route, error_response
from replication.sidecar.callers import Caller, ListenerSettings, authenticate
from replication.sidecar.overflow import Overflow
from replication.sidecar.tokens import TOKEN_PREFIX, TokenStore

MAX_BODY_BYTES: Final = 8 * 1024 * 1024
"""The maximum size of a request body. Long strings reach the voters as digests, so a body can exceed a permit."""

MAX_HEAD_BYTES: Final = 32 * 1024
"""The maximum size of the request line and headers, which can include a permit."""

MAX_HEADERS: Final = 128

READ_BYTES: Final = 64 * 1024

SPARE_CONNECTIONS: Final = 256
"""The connections that an account may have beyond its quota of open requests, which stay idle or receive a refusal."""

PEEK_BYTES: Final = 4096
"""The size of the longest head by which a connection is identified as soon as it is accepted."""

FREE_READS: Final = 4
"""The number of reads for a request's head or body after which each further read waits for a turn."""

KEEP_ALIVE_SECONDS: Final = 3600
"""The idle timeout of an authenticated connection. It exceeds any gateway's, because closing first fails a request."""

LINGER_SECONDS: Final = 2.0
"""The time for which the unread rest of a refused request is discarded. Closing at once would lose the response."""

ACCEPT_BATCH: Final = 16
"""The number of connections that a listener accepts before it lets other tasks run."""

HEALTH_CHECKS: Final = "GET /healthz"
"""The holder of the connections of unauthenticated health checks. No agent can have this name."""

_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")  # the same rule as in h11
_BROWSER_HEADERS: Final = frozenset({b"origin", b"sec-fetch-site"})
_GATEWAY_HEADERS: Final = frozenset({b"x-forwarded-uri", b"x-forwarded-method", b"x-original-uri", b"x-original-url"})

_log = logging.getLogger(__name__)


class Server:
    """The HTTP server for all listeners of one sidecar.

    `max_open_requests` is each account's quota of unanswered requests. All bounds on connections derive from it.
    """

    def __init__(
        self, backend: Backend, routes: Sequence[Route], tokens: TokenStore | None, max_open_requests: int
    ) -> None:
        self.max_open_requests = max_open_requests
        self.backend = backend
        self.tokens = tokens
        self.accounts = Accounts()
        self.routes = {(route.method, route.path): route for route in routes}
        self.connection_counts = Counter[str]()
        self._max_account_connections = max_open_requests + SPARE_CONNECTIONS
        # One account alone stays below the point at which connections are evicted.
        max_connections = max(MAX_CONNECTIONS, 2 * self._max_account_connections)
        self._overflow = Overflow(max_connections)
        self._capacity = Capacity(connection_limit(max_connections))
        self._connections: dict[_Connection, asyncio.Task[None]] = {}
        self._warnings = RateLimiter(1 / 60, 1)

    async def serve(self, listeners: Mapping[socket.socket, ListenerSettings]) -> None:
        """Serve requests until the task is canceled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._overflow.run())
                for listening, settings in listeners.items():
                    listening.setblocking(False)
                    # A full queue makes a nonblocking connect to a Unix socket fail instead of wait.
                    listening.listen(max(BACKLOG, self._max_account_connections))
                    group.create_task(self._accept(listening, settings))
        finally:
            tasks = list(self._connections.values())
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def warn(self, topic: str, message: str) -> None:
        """Log a warning, at most once per minute for each topic."""
        if self._warnings.try_acquire(topic, time.monotonic()):
            _log.warning("%s", message)

    async def _accept(self, listening: socket.socket, settings: ListenerSettings) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                for _ in range(ACCEPT_BATCH):
                    accepted, _address = await loop.sock_accept(listening)
                    self._start(accepted, settings)
                    # If the listener serves only one agent, a pause before the next accept delays no other agent.
                    if settings.agent is not None:
                        await self.accounts.use(settings.agent).turn()
            except OSError as error:
                self.warn("accept", f"cannot accept connections: {error.strerror}")
                await asyncio.sleep(RETRY_SECONDS)
            await asyncio.sleep(0)

    def _start(self, accepted: socket.socket, settings: ListenerSettings) -> None:
        # A task costs the sidecar more than a connection costs a flooding client, so these checks precede the task.
        if _has_hung_up(accepted):
            accepted.close()
            return
        if self._is_surplus(accepted, settings):
            self._overflow.park(accepted)
            return
        connection = _Connection(self, accepted, settings)
        self._connections[connection] = asyncio.create_task(connection.run())
        self._connections[connection].add_done_callback(lambda _: self._finish(connection, accepted))
        if self._capacity.is_near_limit(len(self._connections)):
            oldest_first = sorted(self._connections, key=lambda candidate: candidate.used_at)
            holders = {candidate: candidate.holder for candidate in oldest_first}
            for evicted in self._capacity.select_evictions(holders, len(holders)):
                self._connections.pop(evicted).cancel()

    def _is_surplus(self, accepted: socket.socket, settings: ListenerSettings) -> bool:
        """Return whether a new connection is known to belong to an account that has too many connections."""
        if len(self._connections) < self._max_account_connections:
            return False
        holder = settings.agent
        with suppress(OSError):
            if holder is None and (end := _END_OF_HEAD.search(start := accepted.recv(PEEK_BYTES, socket.MSG_PEEK))):
                try:
                    holder = authenticate(start[: end.end()], settings, self.tokens).account
                except PermitError:
                    holder = _unauthenticated_holder(start[: end.end()], settings)
        if holder is None or self.connection_counts[holder] < self._max_account_connections:
            return False
        self.warn(f"quota {holder}", f"too many connections from {holder or 'unauthenticated callers'}")
        return True

    def _finish(self, connection: _Connection, accepted: socket.socket) -> None:
        connection.assign(None)
        if self._connections.pop(connection, None) is None:  # The connection was evicted.
            self._overflow.park(accepted)
        else:
            accepted.close()


def _unauthenticated_holder(head: bytes, listener: ListenerSettings) -> str:
    is_health_check = head.startswith(b"GET /healthz ") and len(head) <= PEEK_BYTES and not listener.is_forward_auth
    return listener.agent or (HEALTH_CHECKS if is_health_check else ANONYMOUS)


def _has_hung_up(accepted: socket.socket) -> bool:
    poller = select.poll()
    poller.register(accepted, getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poller.poll(0))


@dataclass(slots=True)
class _Exchange:
    """One request on a connection, from the arrival of its head to its response."""

    http: h11.Connection
    arrived_at: float
    caller: Caller | PermitError
    """The caller, or the reason why the request is not authenticated."""
    method: str = ""
    body_bytes: int = 0


class _Connection:
    """One client connection, whose requests are handled in order."""

    def __init__(self, server: Server, accepted: socket.socket, listener: ListenerSettings) -> None:
        self.holder = listener.agent or ANONYMOUS
        self.used_at = time.monotonic()
        self._server = server
        self._socket = accepted
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._unread = b""
        self._account = self._account_of(self.holder)
        server.connection_counts[self.holder] += 1

    def assign(self, holder: str | None) -> None:
        """Count the connection toward another account, or toward none if the connection has ended."""
        counts = self._server.connection_counts
        counts[self.holder] -= 1
        if not counts[self.holder]:
            del counts[self.holder]
        if holder is not None:
            counts[holder] += 1
            self.holder = holder

    async def run(self) -> None:
        with suppress(OSError, EOFError):  # OSError includes timeouts.
            await metered(self._serve(), lambda seconds: self._account.charge(seconds))

    def _account_of(self, holder: str) -> Account:
        accounts = self._server.accounts
        if holder == HEALTH_CHECKS:
            return accounts.health
        return accounts.unauthenticated if holder == ANONYMOUS else accounts.use(holder)

    async def _serve(self) -> None:
        idle_seconds = REQUEST_SECONDS
        while True:
            try:
                async with asyncio.timeout(idle_seconds):
                    head = await self._read_head()
            except TimeoutError:  # Without a response, a slow client could not know that repeating its request is safe.
                self._socket.send(_serialize(_TOO_LATE, "", is_reusable=False))
                return
            exchange = self._begin(head)
            response = await self._respond(exchange, head)
            is_reusable = exchange.http.their_state is h11.DONE and isinstance(exchange.caller, Caller)
            async with asyncio.timeout(REQUEST_SECONDS):
                await self._loop.sock_sendall(self._socket, _serialize(response, exchange.method, is_reusable))
            if not is_reusable:
                break
            self._unread = exchange.http.trailing_data[0]
            idle_seconds = KEEP_ALIVE_SECONDS
            await asyncio.sleep(0)  # The next request may already be here.
        if exchange.http.their_state not in (h11.DONE, h11.MUST_CLOSE):
            await self._linger()

    async def _receive(self) -> bytes:
        data = await self._loop.sock_recv(self._socket, READ_BYTES)
        if not data:
            raise EOFError
        return data

    async def _read_head(self) -> bytes:
        """Return the next request's head, or an empty string if the head is too long."""
        reads = 0
        while (end := _END_OF_HEAD.search(self._unread, 0, MAX_HEAD_BYTES)) is None:
            if len(self._unread) >= MAX_HEAD_BYTES:
                return b""
            reads += 1
            if reads > FREE_READS:
                await self._account.turn()
            self._unread += await self._receive()
        return self._unread[: end.end()]

    def _begin(self, head: bytes) -> _Exchange:
        caller: Caller | PermitError
        try:
            caller = authenticate(head, self._listener, self._server.tokens)
        except PermitError as error:
            caller = error.with_traceback(None)
            if _unauthenticated_holder(head, self._listener) != HEALTH_CHECKS:  # A health check needs no token.
                self._server.warn("authentication", f"refused a request on {self._listener.address}: {error}")
        holder = caller.account if isinstance(caller, Caller) else _unauthenticated_holder(head, self._listener)
        self._account = self._account_of(holder)
        self.assign(holder)
        self.used_at = time.monotonic()
        return _Exchange(h11.Connection(h11.SERVER), self._loop.time(), caller)

    async def _respond(self, exchange: _Exchange, head: bytes) -> Response:
        route = forward_auth.ROUTE if self._listener.is_forward_auth else self._find_route(head)
        deadline = exchange.arrived_at + route.timeout_seconds
        try:
            async with asyncio.timeout_at(deadline):
                await self._account.turn()
                event = self._parse_head(exchange, head)
                with self._counted(exchange):
                    response = await self._handle(exchange, event, route, deadline)
        except PermitError as error:
            error.args = (mask_text(str(error)),)  # The text can quote a name or a key of the call.
            response = route.refuse(error)
        except h11.RemoteProtocolError:  # The error's text quotes the request.
            response = route.refuse(InvalidToolCallError("the request is not valid HTTP/1.1"))
        except TimeoutError:
            problem = f"the sidecar could not decide within {route.timeout_seconds:g} s. Try again later"
            response = route.refuse(PermitUnavailableError(problem))
        except (EOFError, ConnectionError):
            raise
        except Exception as error:  # Fail closed in the client's format. The error's text could contain arguments.
            frames = "".join(traceback.format_tb(error.__traceback__))
            self._server.warn("internal", f"cannot handle a request: {type(error).__name__}\n{frames}")
            response = route.refuse(PermitUnavailableError("the sidecar had an internal error. See its log"))
        return response

    def _find_route(self, head: bytes) -> Route:
        method, _, rest = head.partition(b" ")
        path = rest.partition(b" ")[0].partition(b"?")[0]
        return self._server.routes.get((method.decode("latin-1"), path.decode("latin-1")), _NOT_FOUND)

    def _parse_head(self, exchange: _Exchange, head: bytes) -> h11.Request:
        if not head or head.count(b"\n") > MAX_HEADERS:
            raise InvalidToolCallError(f"a request can have {MAX_HEADERS} headers with {MAX_HEAD_BYTES} bytes at most")
        if b"\n " in head or b"\n\t" in head:  # `authenticate` read only the first line of each header.
            raise InvalidToolCallError("a header must not continue on another line")
        exchange.http.receive_data(self._unread)
        event = exchange.http.next_event()
        if not isinstance(event, h11.Request):
            raise InvalidToolCallError("the request is not valid HTTP/1.1")
        exchange.method = event.method.decode()
        return event

    @contextmanager
    def _counted(self, exchange: _Exchange) -> Iterator[None]:
        """Count a request and its body toward the account's limits."""
        if self._account.open_requests >= self._server.max_open_requests:
            raise self._over_quota(f"{self._server.max_open_requests} open requests (acp sidecar --max-open-requests)")
        self._account.open_requests += 1
        try:
            yield
        finally:
            self._account.open_requests -= 1
            self._account.open_bytes -= exchange.body_bytes

    def _over_quota(self, quota: str) -> PermitUnavailableError:
        problem = f"the account {self.holder} has reached the sidecar's quota of {quota}"
        self._server.warn(f"quota {self.holder}", problem)
        return PermitUnavailableError(f"{problem}. Try again later")

    async def _handle(self, exchange: _Exchange, event: h11.Request, route: Route, deadline: float) -> Response:
        headers = list(event.headers)
        if not self._listener.is_forward_auth:
            _require_direct_client(dict(headers), self._listener)
        caller = None
        body = b""
        if isinstance(exchange.caller, Caller):
            caller = exchange.caller
            body = await self._read_body(exchange, dict(headers))
        elif not route.is_public:
            raise exchange.caller
        path, _, query = event.target.decode("latin-1").partition("?")
        backend = self._server.backend
        request = Request(exchange.method, path, query, headers, body, deadline, caller, self._account, backend)
        with self._canceled_on_disconnect():
            return await route.handle(request)

    async def _read_body(self, exchange: _Exchange, headers: Mapping[bytes, bytes]) -> bytes:
        too_large = f"the request body must have at most {MAX_BODY_BYTES} bytes"
        if int(headers.get(b"content-length", 0)) > MAX_BODY_BYTES:
            raise InvalidToolCallError(too_large)
        if b"content-length" in headers and b"transfer-encoding" in headers:
            raise InvalidToolCallError("a request must not have both Content-Length and Transfer-Encoding")
        if exchange.http.they_are_waiting_for_100_continue:
            await self._loop.sock_sendall(self._socket, b"HTTP/1.1 100 Continue\r\n\r\n")
        body = bytearray()
        steps = 0
        while not isinstance(event := exchange.http.next_event(), h11.EndOfMessage):
            steps += 1
            if steps > FREE_READS:  # Each further packet or chunk needs a turn.
                await asyncio.sleep(0)
                await self._account.turn()
            if not isinstance(event, h11.Data):
                exchange.http.receive_data(await self._receive())
                continue
            body += event.data
            exchange.body_bytes += len(event.data)
            self._account.open_bytes += len(event.data)
            if len(body) > MAX_BODY_BYTES:
                raise InvalidToolCallError(too_large)
            if self._account.open_bytes > MAX_OPEN_BYTES:
                raise self._over_quota(f"{MAX_OPEN_BYTES} bytes in open requests")
        return bytes(body)

    @contextmanager
    def _canceled_on_disconnect(self) -> Iterator[None]:
        """Cancel this task if the client disconnects, so that a client that gave up does not use up an approval."""
        task = asyncio.current_task()
        descriptor = self._socket.fileno()

        def on_readable() -> None:
            try:
                is_connected = bool(self._socket.recv(1, socket.MSG_PEEK))
            except BlockingIOError:
                return
            except OSError:
                is_connected = False
            self._loop.remove_reader(descriptor)
            if task is not None and not is_connected:
                task.cancel()

        self._loop.add_reader(descriptor, on_readable)
        try:
            yield
        finally:
            self._loop.remove_reader(descriptor)

    async def _linger(self) -> None:
        self._unread = b""
        self._socket.shutdown(socket.SHUT_WR)
        async with asyncio.timeout(LINGER_SECONDS):
            while await self._receive():
                await asyncio.sleep(0)
                await self._account.turn()


def _require_direct_client(headers: Mapping[bytes, bytes], listener: ListenerSettings) -> None:
    """Refuse requests that a web page or a gateway's client may have caused.

    Raises:
        InvalidToolCallError: The request comes from a browser, or from a gateway's forward authentication.
    """
    if not _BROWSER_HEADERS.isdisjoint(headers):
        raise InvalidToolCallError("the sidecar does not serve browsers. Remove the Origin and Sec-Fetch-Site headers")
    # A gateway treats every 200 as permission, but here a 200 can be a health check or the status of a held agent.
    if not _GATEWAY_HEADERS.isdisjoint(headers):
        raise InvalidToolCallError("this address does not serve forward authentication. Use acp sidecar --forward-auth")
    # After DNS rebinding, a web page has the same origin as a loopback listener, but still sends its own host name.
    if listener.agent is not None and not listener.is_unix and not _is_loopback_host(headers.get(b"host", b"")):
        raise InvalidToolCallError("the Host header must be localhost or a loopback address")


def _is_loopback_host(host: bytes) -> bool:
    try:
        return is_loopback(urlsplit(f"//{host.decode()}").hostname or "")
    except ValueError:
        return False


def _serialize(response: Response, method: str, is_reusable: bool) -> bytes:
    headers = {
        "Content-Type": "application/json",
        "Content-Length": str(len(response.body)),
        "Cache-Control": "no-store",
        "Connection": "keep-alive" if is_reusable else "close",
        **response.headers,
    }
    # h11 validates the values. A header that echoes the request could otherwise inject a line.
    encoded = [(name.encode(), value.encode("latin-1")) for name, value in headers.items()]
    checked = h11.Response(status_code=response.status, headers=encoded)
    status_line = f"HTTP/1.1 {response.status:d} {HTTPStatus(response.status).phrase}".encode()
    lines = [status_line, *(b"%b: %b" % header for header in checked.headers.raw_items())]
    return b"\r\n".join([*lines, b"", b"" if method == "HEAD" else response.body])


async def _not_found(request: Request) -> Response:
    # A misconfigured gateway has its token in the path, and passes this message on to the agent.
    path = re.sub(rf"{TOKEN_PREFIX}\w+", "TOKEN", request.path)
    problem = f"the sidecar has no route {request.method:.10} {path!r:.80}. See GET /openapi.json"
    return replace(error_response(InvalidToolCallError(problem)), status=HTTPStatus.NOT_FOUND)


_NOT_FOUND: Final = Route("", "", _not_found, is_public=True)
_TOO_LATE: Final = replace(
    error_response(PermitUnavailableError("the request did not reach the sidecar in time. Send it again")),
    status=HTTPStatus.REQUEST_TIMEOUT,
)
