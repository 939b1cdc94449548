"""The gate as a service, for gateways that ask before they let a request through: nginx (`auth_request`), Envoy and
agentgateway (`ext_authz` over HTTP), Traefik and Caddy (forward auth).

Whatever the method and path, the answer is about the agent that one header names: 200 if it may run, else 403. The
gateway has to set that header, and to replace what the agent has sent under its name: who chooses its own id is never
stopped. Refused are requests without the header, with two, and with a comma in it, as proxies make one of two.

`X-Acp-State` says what is decided about the agent, and `X-Acp-Decision` by which proposals. An agent that is restricted
gets 200: the gateway has to apply the restriction.
"""

from __future__ import annotations

import contextlib
import logging
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from replication.agents.gate import Gate, GateState
from replication.consensus.model import EVERY_TARGET
from replication.errors import OperatorError
from replication.node.http_server import Message, Receive, Send, serve_http, visit_of
from replication.node.listening import ListenError, listen_at
from replication.printing import printable

REST_SECONDS: Final = 3600
"""Keep-alive timeout, longer than any gateway's: closing first could fail a request in flight."""

MAX_TOLD: Final = 10_000
"""Agents whose refusal is remembered, so that the log has a line when it begins and not one for each request."""

UNIX: Final = "unix:"

logger = logging.getLogger(__name__)


class GateService:
    """The ASGI application. `header` names the agent. On the port `health_port`, if there is one, the answer is about
    the service itself: a path could not tell, since agents choose paths.
    """

    def __init__(self, gate: Gate, header: str, health_port: int | None = None) -> None:
        self._gate = gate
        self._header = header.lower().encode()
        self._health_port = health_port
        self._told: dict[str, tuple[str, ...]] = {}

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Answer one request."""
        visit_of(scope).used_by("gateways")  # what is used least goes first: shares by address could be had for nothing
        is_about_us = self._health_port is not None and scope["server"][1] == self._health_port
        try:
            status, facts, text = self._health() if is_about_us else self.answer(scope["headers"])
        except Exception:  # a 500 is an open door for gateways that are set to go on without an answer
            logger.exception("a request cannot be judged")
            status, facts, text = 403, {}, "the gate failed, its log says why"
        body = f"{printable(text)}\n".encode()
        headers = {"Content-Type": "text/plain; charset=utf-8", "Content-Length": str(len(body)), **facts}
        raw = [(name.encode(), value.encode()) for name, value in headers.items()]
        await send({"type": "http.response.start", "status": status, "headers": raw})
        await send({"type": "http.response.body", "body": body})

    def answer(self, headers: Iterable[tuple[bytes, bytes]]) -> tuple[int, dict[str, str], str]:
        """Status, headers and text for a request with these headers."""
        named = [value.decode("latin-1") for name, value in headers if name == self._header]
        agent = named[0] if len(named) == 1 and "," not in named[0] else ""
        if agent in ("", EVERY_TARGET):
            text = f"the gateway has to name one agent in the header {self._header.decode()}, and no other"
            return self._refuse("", {}, text)
        found = self._gate.check(agent)
        facts = {"X-Acp-State": found.state.value}
        if found.decisions:
            facts["X-Acp-Decision"] = ", ".join(decision.proposal_id for decision in found.decisions)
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
        """Whether the folder can be trusted. That every agent is stopped is no fault of the service."""
        found = self._gate.check_all()
        return (503, {}, found.why) if found.state is GateState.UNVERIFIABLE else (200, {}, "the gate answers")


async def serve(gate: Gate, header: str, listen: str, health: str | None = None) -> None:
    """Answer until this is cancelled. `listen` is HOST:PORT or unix:PATH, `health` another HOST:PORT.

    Raises OperatorError if one cannot be listened at.
    """
    with contextlib.ExitStack() as stack:
        is_path = listen.startswith(UNIX)
        place = _unix_listener(Path(listen.removeprefix(UNIX))) if is_path else listen_at(listen, "--listen")
        places = [stack.enter_context(place)]
        if health is not None:
            places.append(stack.enter_context(listen_at(health, "--health")))
        port = None if health is None else places[-1].getsockname()[1]
        if port is not None and not is_path and port == place.getsockname()[1]:
            raise OperatorError(f"{health} has the port of {listen}. Give --health a port of its own.")
        service = GateService(gate, header, port)
        logger.info("answering at %s", listen)
        await serve_http(service, *places, rest_seconds=REST_SECONDS)


def _unix_listener(path: Path) -> socket.socket:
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
            f"Nobody can listen at {path}: {error.strerror}. Another place is set with --listen."
        ) from error
    return listener
