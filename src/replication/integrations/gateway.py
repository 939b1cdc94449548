"""The gate as a service, for gateways that ask before they let a request through: nginx (`auth_request`), Envoy and
agentgateway (`ext_authz` over HTTP), Traefik and Caddy (forward auth).

Whatever the method and path, the answer is about the agent that one header names: 200 if it may run, else 403. The
gateway has to set that header, and to replace what the agent has sent under its name: who chooses its own id is never
stopped. Refused are requests without the header, with two, and with a comma in it, as proxies make one of two.

`X-Acp-State` says what is decided about the agent, and `X-Acp-Decision` by which proposals. An agent that is restricted
gets 200: the gateway has to apply the restriction.

Where the gateway also sets `X-Acp-Tool`, the request needs a permit, and its body is the arguments. The service asks
for one, or takes the one in `X-Acp-Permit` (base64). `PermitEndpoint` lets the programs of this host use its enforcer.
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
from replication._util.http import Message, Receive, Send, serve_http, visit_of
from replication._util.listener import ListenError, listen_at
from replication.api.convert import json_object
from replication.consensus.model import EVERY_TARGET
from replication.errors import OperatorError
from replication.gate.gate import MAX_NAMED_HOLDS, Gate, GateState
from replication.permits.client import PermitEnforcer, ToolCall
from replication.schema.permits import PermitDeniedError, PermitPendingError, read_object

REST_SECONDS: Final = 3600
"""Keep-alive timeout, longer than any gateway's: closing first could fail a request in flight."""

MAX_TOLD: Final = 10_000
"""Agents whose refusal is remembered, so that the log has a line when it begins and not one for each request."""

MAX_BODY_BYTES: Final = 1024 * 1024
"""Arguments, and perhaps a permit with the certificate of a decision."""

BODY_SECONDS: Final = 10.0

FORWARDED_TARGETS: Final = (b"x-forwarded-uri", b"x-original-uri", b"x-original-url")
"""Where gateways that ask at a path of their own put the one that the agent wants."""

PARTIAL_BODY: Final = (b"x-envoy-auth-partial-body", b"true")

UNIX: Final = "unix:"

logger = logging.getLogger(__name__)


class GateService:
    """The ASGI application. `header` names the agent. On the port `health_port`, if there is one, the answer is about
    the service itself: a path could not tell, since agents choose paths.
    """

    def __init__(
        self, gate: Gate, header: str, health_port: int | None = None, enforcer: PermitEnforcer | None = None
    ) -> None:
        self._gate = gate
        self._enforcer = enforcer
        self._header = header.lower().encode()
        self._health_port = health_port
        self._told: dict[str, tuple[str, ...]] = {}

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer one request."""
        visit_of(scope).used_by("gateways")  # what is used least goes first: shares by address could be had for nothing
        is_about_us = self._health_port is not None and scope["server"][1] == self._health_port
        try:
            status, facts, text = self._health() if is_about_us else self.answer(scope["headers"])
            if status == 200 and not is_about_us and any(name == b"x-acp-tool" for name, _ in scope["headers"]):
                status, text = await self._admit(scope, receive, facts)
        except Exception:  # a 500 is an open door for gateways that are set to go on without an answer
            logger.exception("a request cannot be judged")
            status = 403
            facts = {}
            text = "the gate failed, its log says why"
        headers = {"Content-Type": "text/plain; charset=utf-8", **facts}
        await _respond(send, status, headers, f"{printable(text)}\n".encode())

    async def _admit(self, scope: Message, receive: Receive, facts: dict[str, str]) -> tuple[int, str]:
        """Status and text for a tool call. While it waits for approvers, `facts` get the id with which to repeat it."""
        if self._enforcer is None:
            return 403, "the call needs a permit, and acp gate was started without --permits"
        headers = scope["headers"]
        agent = _one(headers, self._header)
        tool = _one(headers, b"x-acp-tool")
        call_id = _one(headers, b"x-acp-call") or secrets.token_hex(16)
        try:
            # The gateway passes on the agent's own bytes, so they have to be the very bytes that are judged.
            arguments, shown = read_object(await _body(receive)), b64decode(_one(headers, b"x-acp-permit")).decode()
            _check_one_reading(scope, arguments)
            await self._enforcer.admit(agent, ToolCall(tool, arguments, call_id=call_id, permit=shown or None))
        except (PermitDeniedError, MalformedError, ValueError) as error:
            if isinstance(error, PermitPendingError):
                facts |= {"X-Acp-Call": call_id, "Retry-After": "1"}
            return 403, str(error)
        return 200, f"{agent} may call {tool}"

    def answer(self, headers: Iterable[tuple[bytes, bytes]]) -> tuple[int, dict[str, str], str]:
        """Status, headers and text for a request with these headers."""
        agent = _one(headers, self._header)
        if agent in ("", EVERY_TARGET):
            text = f"the gateway has to name one agent in the header {self._header.decode()}, and no other"
            return self._refuse("", {}, text)
        found = self._gate.check(agent)
        facts = {"X-Acp-State": found.state.value}
        if found.holds:
            facts["X-Acp-Decision"] = ", ".join(hold.proposal_id for hold in found.holds[:MAX_NAMED_HOLDS])
        if not found.is_open:
            return self._refuse(agent, facts, f"{agent} may not run: {found.why}")
        self._told.pop(agent, None)
        return 200, facts, f"{agent} may run: {found.why}"

    def _refuse(self, agent: str, facts: dict[str, str], text: str) -> tuple[int, dict[str, str], str]:
        if self._told.get(agent) != (told := tuple(facts.values())):
            if len(self._told) >= MAX_TOLD:
                self._told.clear()
            self._told[agent] = told
            logger.warning("refused: %s", text)
        return 403, facts, text

    def _health(self) -> tuple[int, dict[str, str], str]:
        """Whether the directory can be trusted. That every agent is stopped is no fault of the service."""
        found = self._gate.check_all()
        return (503, {}, found.why) if found.state is GateState.UNVERIFIABLE else (200, {}, "the gate answers")


class PermitEndpoint:
    """The ASGI application for `POST /permit`, with a `ToolCall` as body and the agent in `X-Agent-Id`. 200: the
    permit; 409: the call waits for approvers; 403: it is refused; 400: it is malformed.

    It has an address of its own: where gateways ask, agents choose the path, and any 200 lets them through.
    """

    def __init__(self, enforcer: PermitEnforcer) -> None:
        self._enforcer = enforcer

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer one request."""
        visit_of(scope).used_by("agents")
        status, answer = await self._answer(scope, receive)
        await _respond(send, status, {"Content-Type": "application/json"}, encode(answer))

    async def _answer(self, scope: Message, receive: Receive) -> tuple[int, object]:
        agent = _one(scope["headers"], b"x-agent-id")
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


def _one(headers: Iterable[tuple[bytes, bytes]], wanted: bytes) -> str:
    """The value of a header; empty unless there is exactly one."""
    values = [value.decode("latin-1") for name, value in headers if name == wanted]
    return values[0] if len(values) == 1 and "," not in values[0] else ""


def _check_one_reading(scope: Message, arguments: object) -> None:
    """Raise ValueError if the tool's server could find other arguments in a request than its body has as JSON."""
    headers = scope["headers"]
    # Read as a form, {"note":"&amount=9000&"} has an amount.
    if not re.fullmatch(r"application/json(; ?charset=utf-8)?", _one(headers, b"content-type").lower()):
        raise ValueError("the Content-Type has to be application/json, and the gateway has to pass it on")
    if scope["query_string"] or any(name in FORWARDED_TARGETS and b"?" in value for name, value in headers):
        raise ValueError("all arguments belong into the body, and none into the query")
    if any(name == b"content-encoding" or (name, value) == PARTIAL_BODY for name, value in headers):
        raise ValueError("the body has to be shown whole, and not encoded")
    values = [arguments]
    for value in values:
        if isinstance(value, dict) and len({name.casefold() for name in value}) < len(value):  # one field for Go, .NET
            raise ValueError("names in the body have to differ in more than case")
        values += value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()


async def _body(receive: Receive) -> bytes:
    body = bytearray()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(BODY_SECONDS):
            while len(body) <= MAX_BODY_BYTES and (part := await receive())["type"] == "http.request":
                body += part["body"]
                if not part["more_body"]:
                    return bytes(body)
    raise ValueError(f"the body has to arrive within {BODY_SECONDS:g} s, and to have at most {MAX_BODY_BYTES} bytes")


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
    """Answer until this is cancelled: gateways at `listen`, and programs at the address in `permits`, each HOST:PORT
    or unix:PATH. `health` is another HOST:PORT.

    Raises OperatorError if one cannot be listened at.
    """
    async with contextlib.AsyncExitStack() as stack:
        places = [] if listen is None else [stack.enter_context(_listener(listen, "--listen"))]
        port = None
        enforcer = None
        served = dict[object, list[socket.socket]]()
        if health is not None:
            places.append(stack.enter_context(listen_at(health, "--health")))
            port = places[-1].getsockname()[1]
            if listen is not None and port == places[0].getsockname()[1]:
                raise OperatorError(f"{health} has the port of {listen}. Give --health a port of its own.")
        if permits is not None:
            address, enforcer = permits
            stack.push_async_callback(enforcer.close)
            served[PermitEndpoint(enforcer)] = [stack.enter_context(_listener(address, "--permits"))]
        if places:
            served[GateService(gate, header, port, enforcer)] = places
        logger.info("answering at %s", " and ".join(filter(None, (listen, permits[0] if permits else None))))
        async with asyncio.TaskGroup() as group:
            for application, sockets in served.items():
                group.create_task(serve_http(application, *sockets, rest_seconds=REST_SECONDS))


def _listener(address: str, option: str) -> socket.socket:
    is_path = address.startswith(UNIX)
    return _unix_listener(Path(address.removeprefix(UNIX)), option) if is_path else listen_at(address, option)


def _unix_listener(path: Path, option: str) -> socket.socket:
    """Listen on a Unix socket that anyone who can reach it may use, replacing a stale one. Raises ListenError."""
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
            f"Nobody can listen at {path}: {error.strerror}. Another place is set with {option}."
        ) from error
    return listener
