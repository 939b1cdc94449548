"""The sidecar's ASGI application, which authenticates each request and counts it toward the caller's account.

Many agents can share one sidecar, and any of them may be under an attacker's control. Each caller therefore has an
*account*, which it shares with its sub-agents. Before a route's handler sees a request, the server identifies the
caller and bounds the number and the size of the account's open requests, so that one agent cannot take the memory that
the others need. `SidecarServer._handle` has these steps in order.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import re
import socket
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from agent_consensus.protocol import KEEP_ALIVE_SECONDS, MAX_BODY_BYTES
from replication._util.addresses import is_loopback
from replication._util.http import Message, Receive, Send, connection_of, serve_http
from replication._util.listener import ANONYMOUS, MAX_CONNECTIONS, AcceptedConnection, connection_limit
from replication._util.logs import LimitedLog
from replication.enforcer.sidecar import forward_auth
from replication.enforcer.sidecar.accounts import MAX_OPEN_BYTES, Account
from replication.enforcer.sidecar.adapter import AdapterRequest, AdapterResponse, Backend, Route, error_response
from replication.enforcer.sidecar.callers import ListenerSettings, SidecarCaller, authenticate, presumed_account
from replication.enforcer.sidecar.tokens import TOKEN_PREFIX, TokenStore
from replication.errors import InvalidToolCallError, PermitError, PermitUnavailableError
from replication.protocol.schema.masks import mask_text

COLLECTION_BYTES: Final = 32 * 1024 * 1024
"""The total size of request bodies after which the server collects garbage.

An error can form a reference cycle with the frames that hold a body. Python's own trigger counts objects and not bytes,
so it would leave gigabytes of refused bodies in memory.
"""

SPARE_CONNECTIONS: Final = 256
"""The connections that an account may have beyond its quota of open requests, which stay idle or receive a refusal."""

SWITCH_SECONDS: Final = 0.001
"""The time for which a thread that parses a large body can delay the event loop after each of its system calls."""

RECHECK_SECONDS: Final = 0.1
"""The age from which a request's token is checked again. A request that does not wait reads the token's file once."""

HEALTH_CHECKS: Final = "*healthz"
"""The queue of health checks, which must not wait behind other unauthenticated requests. No agent has this name."""

_BROWSER_HEADERS: Final = frozenset({b"origin", b"sec-fetch-site"})
_GATEWAY_HEADERS: Final = frozenset({b"x-forwarded-uri", b"x-forwarded-method", b"x-original-uri", b"x-original-url"})
_LENGTH_HEADERS: Final = frozenset({b"content-length", b"transfer-encoding"})
_REFUSALS: Final = {
    HTTPStatus.BAD_REQUEST: error_response(
        InvalidToolCallError("the request is not valid HTTP/1.1, or has too many headers or tiny chunks")
    ).body,
    HTTPStatus.REQUEST_TIMEOUT: error_response(
        PermitUnavailableError("the request did not reach the sidecar in time. Send it again")
    ).body,
}

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _ServedRequest:
    """One request, from the arrival of its headers until the client has read the response."""

    scope: Message
    headers: Mapping[bytes, bytes]
    listener: ListenerSettings
    path: str
    account: Account | None = None
    counted_bytes: int = 0
    is_read: bool = False
    """Whether the whole body has arrived."""

    def count(self, size: int) -> None:
        """Count bytes toward the caller's account, if the caller is authenticated."""
        if self.account is not None:
            self.counted_bytes += size
            self.account.open_bytes += size


class SidecarServer:
    """The HTTP server for all listeners of one sidecar.

    `acp sidecar` creates one server, and awaits `serve` with its bound sockets. For each request, the server
    authenticates the caller, checks its quotas, reads the body and calls the route's handler. It turns every failure
    into a response with the route's `refuse` function.

    `max_open_requests` is each account's quota of unanswered requests. All bounds on connections derive from it.
    """

    def __init__(
        self, backend: Backend, routes: Sequence[Route], tokens: TokenStore | None, max_open_requests: int
    ) -> None:
        self.accounts = WeakValueDictionary[str, Account]()
        self._backend = backend
        self._routes = {(route.method, route.path): route for route in routes}
        self._tokens = tokens
        self._uncollected_bytes = 0
        self._max_open_requests = max_open_requests
        self._listeners: Mapping[socket.socket, ListenerSettings] = {}
        self._warnings = LimitedLog(_log, interval_seconds=60)

    async def serve(self, listeners: Mapping[socket.socket, ListenerSettings]) -> None:
        """Serve requests until the task is canceled."""
        self._listeners = listeners
        sys.setswitchinterval(SWITCH_SECONDS)
        # One account alone stays below the point at which connections are evicted.
        connections = max(MAX_CONNECTIONS, 2 * (self._max_open_requests + SPARE_CONNECTIONS))
        for listening in listeners:  # A full queue makes a nonblocking connect to a Unix socket fail instead of wait.
            listening.listen(connections)
        await serve_http(
            self,
            *listeners,
            keep_alive_seconds=KEEP_ALIVE_SECONDS,
            connections=connection_limit(connections),
            identify=self._identify,
            refusals=_REFUSALS,
        )

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Respond to one request. A disconnect cancels it, so that a client that gave up uses up no approval."""
        connection = connection_of(scope)
        if (task := asyncio.current_task()) is not None:
            connection.on_lost = task.cancel
        listener = self._listeners[connection.listener]
        exchange = _ServedRequest(scope, dict(scope["headers"]), listener, scope["raw_path"].decode())
        try:
            with suppress(asyncio.CancelledError):
                await _send_response(exchange, await self._respond(exchange, receive), receive, send)
        finally:
            exchange.count(-exchange.counted_bytes)

    def _identify(self, connection: AcceptedConnection, data: bytes) -> str:
        account = presumed_account(data, self._listeners[connection.listener], self._tokens)
        return account or (HEALTH_CHECKS if data.startswith(b"GET /healthz ") else ANONYMOUS)

    async def _respond(self, exchange: _ServedRequest, receive: Receive) -> AdapterResponse:
        found = self._routes.get((exchange.scope["method"], exchange.path), _NOT_FOUND)
        route = forward_auth.ROUTE if exchange.listener.is_forward_auth else found
        deadline = asyncio.get_running_loop().time() + route.timeout_seconds
        try:
            async with asyncio.timeout_at(deadline):
                return await self._handle(exchange, route, receive, deadline)
        except PermitError as error:
            error.args = (mask_text(str(error)),)  # The text can quote a name or a key of the call.
            return route.refuse(error)
        except TimeoutError:
            problem = f"the sidecar could not decide within {route.timeout_seconds:g} s. Try again later"
            return route.refuse(PermitUnavailableError(problem))
        except Exception as error:  # Fail closed in the client's format. The error's text could contain arguments.
            frames = "".join(traceback.format_tb(error.__traceback__))
            self._warnings.warning("cannot handle a request: %s\n%s", type(error).__name__, frames, topic="internal")
            return route.refuse(PermitUnavailableError("the sidecar had an internal error. See its log"))

    async def _handle(
        self, exchange: _ServedRequest, route: Route, receive: Receive, deadline: float
    ) -> AdapterResponse:
        scope = exchange.scope
        authenticate_caller = partial(self._authenticate, exchange, route)
        caller = authenticate_caller()
        clock = asyncio.get_running_loop().time
        recheck_at = clock() + RECHECK_SECONDS
        name = ANONYMOUS if caller is None else caller.account
        connection_of(scope).mark_used(name)
        _require_clear_length(exchange.headers)
        if not exchange.listener.is_forward_auth:
            _require_direct_client(exchange.headers, exchange.listener)
        account = exchange.account = self.accounts.setdefault(name, Account())
        if account.open_requests >= self._max_open_requests:
            raise self._over_quota(name, f"{self._max_open_requests} open requests (acp sidecar --max-open-requests)")
        account.open_requests += 1
        try:
            body = bytearray()
            while caller is not None and not exchange.is_read:
                message = await receive()
                if message["type"] != "http.request":  # An unfinished body must not count as a whole one.
                    raise asyncio.CancelledError
                body += message["body"]
                exchange.is_read = not message["more_body"]
                exchange.count(len(message["body"]))
                _require_small_body(len(body))
                if account.open_bytes > MAX_OPEN_BYTES:
                    raise self._over_quota(name, f"{MAX_OPEN_BYTES} bytes in open requests")
            if clock() >= recheck_at:  # A client can hold back the end of its body until its token is revoked.
                authenticate_caller()
            self._uncollected_bytes += len(body)
            if self._uncollected_bytes > COLLECTION_BYTES:
                self._uncollected_bytes = 0
                gc.collect()
            target = scope["method"], exchange.path, scope["query_string"].decode()
            request = AdapterRequest(
                *target, scope["headers"], bytes(body), deadline, caller, account, self._backend, authenticate_caller
            )
            body.clear()
            try:
                response = await route.handle(request)
            except PermitError:  # A refusal can quote the call and the approvers' reasons.
                authenticate_caller()
                raise
            if clock() >= recheck_at:
                authenticate_caller()
            return response
        finally:
            account.open_requests -= 1

    def _authenticate(self, exchange: _ServedRequest, route: Route) -> SidecarCaller | None:
        """Return the caller, or None if the route is public and the request is not authenticated."""
        try:
            return authenticate(exchange.path, exchange.scope["headers"], exchange.listener, self._tokens)
        except PermitError as error:
            connection_of(exchange.scope).mark_used(exchange.listener.agent or ANONYMOUS)
            if exchange.path != "/healthz":
                self._warnings.warning(
                    "refused a request on %s: %s", exchange.listener.address, error, topic="authentication"
                )
            if not route.is_public:
                raise
            return None

    def _over_quota(self, account: str, quota: str) -> PermitUnavailableError:
        problem = f"the account {account} has reached the sidecar's quota of {quota}"
        self._warnings.warning("%s", problem, topic=f"quota {account}")
        return PermitUnavailableError(f"{problem}. Try again later")


async def _send_response(exchange: _ServedRequest, response: AdapterResponse, receive: Receive, send: Send) -> None:
    # The server discards the unread rest of a refused request, but these headers make it unclear where that rest ends.
    is_unclear = b"expect" in exchange.headers or exchange.headers.keys() >= _LENGTH_HEADERS
    headers = [
        (b"Content-Type", b"application/json"),
        (b"Content-Length", b"%d" % len(response.body)),
        (b"Cache-Control", b"no-store"),
        (b"Connection", b"close" if is_unclear and not exchange.is_read else b"keep-alive"),
        *((name.encode(), value.encode("latin-1")) for name, value in response.headers.items()),
    ]
    exchange.count(len(response.body) - exchange.counted_bytes)  # The response replaces the request.
    await send({"type": "http.response.start", "status": int(response.status), "headers": headers})
    await send({"type": "http.response.body", "body": response.body, "more_body": True})
    # Closing the connection while the client is still sending could make it miss the response.
    while not (exchange.is_read or is_unclear):
        exchange.is_read = not (await receive()).get("more_body")
    await send({"type": "http.response.body"})  # This waits until the client has taken the response.


def _require_clear_length(headers: Mapping[bytes, bytes]) -> None:
    if headers.keys() >= _LENGTH_HEADERS:
        raise InvalidToolCallError("a request must not have both Content-Length and Transfer-Encoding")
    _require_small_body(int(headers.get(b"content-length", 0)))


def _require_small_body(size: int) -> None:
    if size > MAX_BODY_BYTES:
        raise InvalidToolCallError(f"the request body must have at most {MAX_BODY_BYTES} bytes")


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


async def _not_found(request: AdapterRequest) -> AdapterResponse:
    # A misconfigured gateway has its token in the path, and passes this message on to the agent.
    path = re.sub(rf"{TOKEN_PREFIX}\w+", "TOKEN", request.path)
    problem = f"the sidecar has no route {request.method:.10} {path!r:.80}. See GET /openapi.json"
    return replace(error_response(InvalidToolCallError(problem)), status=HTTPStatus.NOT_FOUND)


_NOT_FOUND: Final = Route("", "", _not_found, is_public=True)
