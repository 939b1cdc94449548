"""The sidecar that authorizes requests for HTTP gateways.

It works with nginx (`auth_request`), Envoy and agentgateway (`ext_authz` over HTTP), and Traefik and Caddy (forward
auth).

For any method and path, the response is 200 if the agent named in a header may run, and 403 otherwise. The gateway must
set that header and overwrite any value from the agent, because an agent that chooses its own ID can never be stopped. A
request is denied if the header is missing, repeated, or contains a comma, which is how proxies merge repeated headers.

`X-Acp-State` has the agent status, and `X-Acp-Decision` lists the proposals that caused it. A restricted agent gets
200, and the gateway must apply the restriction.

If the gateway also sets `X-Acp-Tool`, the request needs a permit, and its body is the tool's arguments. The sidecar
requests a permit, or redeems the base64-encoded permit in `X-Acp-Permit`. `PermitEndpoint` lets local programs request
permits through the sidecar.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import secrets
import socket
from base64 import b64decode
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from replication._util.codec import MalformedError, encode
from replication._util.escape import printable
from replication._util.http import Message, Receive, Send, connection_of, serve_http
from replication._util.listener import ListenError, listen_at
from replication.api.convert import json_object
from replication.consensus.model import EVERY_TARGET
from replication.errors import OperatorError, PermitDeniedError, PermitPendingError
from replication.gate.gate import MAX_NAMED_HOLDS, AgentStatus, Gate
from replication.permits.client import PermitEnforcer, ToolCall
from replication.schema.permits import read_object

KEEP_ALIVE_SECONDS: Final = 3600
"""Keep-alive timeout, longer than any gateway's: closing first could fail a request in flight."""

MAX_LOGGED_DENIALS: Final = 10_000
"""The maximum number of agents whose last denial is tracked, so that only the first denial is logged."""

MAX_BODY_BYTES: Final = 1024 * 1024
"""The maximum size of a request body, which holds the arguments and possibly a permit with a decision certificate."""

BODY_SECONDS: Final = 10.0

FORWARDED_TARGETS: Final = (b"x-forwarded-uri", b"x-original-uri", b"x-original-url")
"""The headers in which gateways pass the agent's original request URL."""

PARTIAL_BODY: Final = (b"x-envoy-auth-partial-body", b"true")

UNIX: Final = "unix:"

logger = logging.getLogger(__name__)


class GateService:
    """The ASGI application that responds to a gateway's authorization requests.

    `header` is the header that names the agent. Requests on `health_port` are health checks. Health checks need a
    separate port, because agents control the request path.
    """

    def __init__(
        self, gate: Gate, header: str, health_port: int | None = None, enforcer: PermitEnforcer | None = None
    ) -> None:
        self._gate = gate
        self._enforcer = enforcer
        self._header = header.lower().encode()
        self._health_port = health_port
        self._logged_denials: dict[str, tuple[str, ...]] = {}

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle an authorization request or a health check."""
        connection_of(scope).mark_used(
            "gateways"
        )  # One shared quota that evicts idle connections first. Quotas by address would be easy to evade.
        is_health_check = self._health_port is not None and scope["server"][1] == self._health_port
        try:
            status, response_headers, text = self._health() if is_health_check else self.authorize(scope["headers"])
            if status == 200 and not is_health_check and any(name == b"x-acp-tool" for name, _ in scope["headers"]):
                status, text = await self._admit(scope, receive, response_headers)
        except Exception:  # Gateways that fail open would let the request through on a 500.
            logger.exception("cannot authorize a request")
            status = 403
            response_headers = {}
            text = "internal error; see the sidecar's log"
        headers = {"Content-Type": "text/plain; charset=utf-8", **response_headers}
        await _respond(send, status, headers, f"{printable(text)}\n".encode())

    async def _admit(self, scope: Message, receive: Receive, response_headers: dict[str, str]) -> tuple[int, str]:
        """Check the permit for a tool call, and return the HTTP status and body.

        While the call awaits human approval, the call ID for retries is added to `response_headers`.
        """
        if self._enforcer is None:
            return 403, "the call needs a permit, and acp gate was started without --permits"
        headers = scope["headers"]
        agent = _single_header(headers, self._header)
        tool = _single_header(headers, b"x-acp-tool")
        call_id = _single_header(headers, b"x-acp-call") or secrets.token_hex(16)
        try:
            # The gateway forwards the agent's original bytes, so the permit must cover exactly those bytes.
            arguments, presented = (
                read_object(await _body(receive)),
                b64decode(_single_header(headers, b"x-acp-permit")).decode(),
            )
            _check_unambiguous_arguments(scope, arguments)
            await self._enforcer.admit(agent, ToolCall(tool, arguments, call_id=call_id, permit=presented or None))
        except (PermitDeniedError, MalformedError, ValueError) as error:
            if isinstance(error, PermitPendingError):
                response_headers |= {"X-Acp-Call": call_id, "Retry-After": "1"}
            return 403, str(error)
        return 200, f"{agent} may call {tool}"

    def authorize(self, headers: Iterable[tuple[bytes, bytes]]) -> tuple[int, dict[str, str], str]:
        """Check the agent named in the request headers, and return the HTTP status, headers and body."""
        agent = _single_header(headers, self._header)
        if agent in ("", EVERY_TARGET):
            text = f"the gateway must name exactly one agent in the header {self._header.decode()}"
            return self._deny("", {}, text)
        agent_status = self._gate.check(agent)
        response_headers = {"X-Acp-State": agent_status.status.value}
        if agent_status.holds:
            response_headers["X-Acp-Decision"] = ", ".join(
                hold.proposal_id for hold in agent_status.holds[:MAX_NAMED_HOLDS]
            )
        if not agent_status.allowed:
            return self._deny(agent, response_headers, f"{agent} may not run: {agent_status.reason}")
        self._logged_denials.pop(agent, None)
        return 200, response_headers, f"{agent} may run: {agent_status.reason}"

    def _deny(self, agent: str, response_headers: dict[str, str], text: str) -> tuple[int, dict[str, str], str]:
        if self._logged_denials.get(agent) != (denial := tuple(response_headers.values())):
            if len(self._logged_denials) >= MAX_LOGGED_DENIALS:
                self._logged_denials.clear()
            self._logged_denials[agent] = denial
            logger.warning("denied: %s", text)
        return 403, response_headers, text

    def _health(self) -> tuple[int, dict[str, str], str]:
        """Report whether the status list can be verified. A hold on every agent does not make the sidecar unhealthy."""
        agent_status = self._gate.check_all()
        return (503, {}, agent_status.reason) if agent_status.status is AgentStatus.UNVERIFIABLE else (200, {}, "ok")


class PermitEndpoint:
    """The ASGI application for `POST /permit`, which takes a `ToolCall` body and the agent in `X-Agent-Id`.

    The status is 200 with the permit, 409 while the call awaits human approval, 403 if it is denied, or 400 if it is
    malformed. The endpoint needs its own address, because agents control the path of gateway requests and any 200 lets
    them through.
    """

    def __init__(self, enforcer: PermitEnforcer) -> None:
        self._enforcer = enforcer

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle a permit request."""
        connection_of(scope).mark_used("agents")
        status, body = await self._handle(scope, receive)
        await _respond(send, status, {"Content-Type": "application/json"}, encode(body))

    async def _handle(self, scope: Message, receive: Receive) -> tuple[int, object]:
        agent = _single_header(scope["headers"], b"x-agent-id")
        try:
            if (scope["method"], scope["path"]) != ("POST", "/permit") or not agent:
                raise ValueError("send POST /permit, and name one agent in the header X-Agent-Id")
            body = json_object((await _body(receive)).decode(), "the body")
            call = msgspec.convert({**body, "call_id": body.get("call_id") or secrets.token_hex(16)}, ToolCall)
            return 200, await self._enforcer.admit(agent, call)
        except PermitPendingError as error:
            waiting = {"proposal_id": error.proposal_id, "call_id": call.call_id}
            return 409, {"reason": error.reason, "message": str(error), **waiting}
        except PermitDeniedError as error:
            return 403, {"reason": error.reason, "message": str(error)}
        except ValueError as error:
            return 400, {"reason": MalformedError.reason, "message": printable(str(error))}


def _single_header(headers: Iterable[tuple[bytes, bytes]], wanted: bytes) -> str:
    """Return the value of a header, or an empty string unless the header has exactly one value."""
    values = [value.decode("latin-1") for name, value in headers if name == wanted]
    return values[0] if len(values) == 1 and "," not in values[0] else ""


def _check_unambiguous_arguments(scope: Message, arguments: object) -> None:
    """Raise `ValueError` if the tool's server could read different arguments from a request than its JSON body has."""
    headers = scope["headers"]
    # Read as a form, {"note":"&amount=9000&"} has an amount.
    if not re.fullmatch(r"application/json(; ?charset=utf-8)?", _single_header(headers, b"content-type").lower()):
        raise ValueError("the Content-Type must be application/json, and the gateway must forward it")
    if scope["query_string"] or any(name in FORWARDED_TARGETS and b"?" in value for name, value in headers):
        raise ValueError("all arguments must be in the body, not in the query string")
    if any(name == b"content-encoding" or (name, value) == PARTIAL_BODY for name, value in headers):
        raise ValueError("the gateway must forward the complete body without a content encoding")
    values = [arguments]
    for value in values:
        # Go and .NET ignore the case of keys.
        if isinstance(value, dict) and len({name.casefold() for name in value}) < len(value):
            raise ValueError("keys in the body must not differ only in case")
        values += value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()


async def _body(receive: Receive) -> bytes:
    body = bytearray()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(BODY_SECONDS):
            while len(body) <= MAX_BODY_BYTES and (part := await receive())["type"] == "http.request":
                body += part["body"]
                if not part["more_body"]:
                    return bytes(body)
    raise ValueError(f"the body must arrive within {BODY_SECONDS:g} s and must not exceed {MAX_BODY_BYTES} bytes")


async def _respond(send: Send, status: int, headers: dict[str, str], body: bytes) -> None:
    raw = [(name.encode(), value.encode()) for name, value in {**headers, "Content-Length": str(len(body))}.items()]
    await send({"type": "http.response.start", "status": status, "headers": raw})
    await send({"type": "http.response.body", "body": body})


async def serve(
    gate: Gate,
    header: str,
    listen: str | None,
    health: str | None = None,
    permits: tuple[str, PermitEnforcer] | None = None,
) -> None:
    """Run the sidecar until the task is canceled.

    It serves gateways at `listen` and local programs at the address in `permits`, each HOST:PORT or unix:PATH. `health`
    is a separate HOST:PORT.

    Raises:
        OperatorError: An address cannot be bound.
    """
    async with contextlib.AsyncExitStack() as stack:
        listeners = [] if listen is None else [stack.enter_context(_listener(listen, "--listen"))]
        port = None
        enforcer = None
        served = dict[object, list[socket.socket]]()
        if health is not None:
            listeners.append(stack.enter_context(listen_at(health, "--health")))
            port = listeners[-1].getsockname()[1]
            if listen is not None and port == listeners[0].getsockname()[1]:
                raise OperatorError(
                    f"The health address {health} uses the same port as {listen}. Choose a different port for --health."
                )
        if permits is not None:
            address, enforcer = permits
            stack.push_async_callback(enforcer.close)
            served[PermitEndpoint(enforcer)] = [stack.enter_context(_listener(address, "--permits"))]
        if listeners:
            served[GateService(gate, header, port, enforcer)] = listeners
        logger.info("listening on %s", " and ".join(filter(None, (listen, permits[0] if permits else None))))
        async with asyncio.TaskGroup() as group:
            for application, sockets in served.items():
                group.create_task(serve_http(application, *sockets, keep_alive_seconds=KEEP_ALIVE_SECONDS))


def _listener(address: str, option: str) -> socket.socket:
    is_path = address.startswith(UNIX)
    return _unix_listener(Path(address.removeprefix(UNIX)), option) if is_path else listen_at(address, option)


def _unix_listener(path: Path, option: str) -> socket.socket:
    """Listen on a world-writable Unix socket, replacing a stale socket file. Raise `ListenError` on failure."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            if path.is_socket() and probe.connect_ex(str(path)):
                path.unlink()
        listener.bind(str(path))
        listener.listen()
        path.chmod(0o666)
    except OSError as error:
        raise ListenError(
            f"Cannot listen on {path}: {error.strerror}. Choose another address with {option}."
        ) from error
    return listener
