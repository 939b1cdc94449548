"""Metrics and health over plain HTTP, on an address of their own.

* ``/metrics``: Prometheus text.
* ``/livez``: 200 while the node's loop runs; a lost quorum is no reason to restart a node.
* ``/readyz``: 200 while the node signs, is in contact with a commit quorum, and is not catching up.

The two probes answer in JSON, `/readyz` with the reason. There is no authentication: listen on loopback or a network of
operators. The node's own loop answers, so that an answer shows that it runs.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, Final
from urllib.parse import urlsplit

from prometheus_client import PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from replication.api import ClusterStatus
from replication.node.listening import Visit
from replication.node.metrics import Snapshot, node_metrics

MAX_CONNECTIONS: Final = 16
"""At once; a monitoring system needs one or two."""

MAX_REQUEST_BYTES: Final = 8 * 1024

MAKE_SECONDS: Final = 1.0
"""How old the text may be that somebody gets. It costs the node as much as some votes to make it."""

MAX_BLOCKS_MISSING: Final = 50
"""More than a busy node has under way between two heartbeats."""


def why_not_ready(status: ClusterStatus) -> str:
    """Why a node is not ready to serve; empty when it is."""
    if status.why_silent:
        return f"{status.node_id} signs nothing: {status.why_silent}"
    if not status.can_progress:
        return f"{status.node_id} is not in contact with a commit quorum of members"
    if (missing := _blocks_missing(status)) > MAX_BLOCKS_MISSING:
        return f"{status.node_id} is catching up: at least {missing} blocks are missing"
    return ""


def _blocks_missing(status: ClusterStatus) -> int:
    """How far this node is behind what f + 1 others say they have: one of them is honest, so that liars cannot take
    healthy nodes out of service.
    """
    own = status.member(status.node_id)
    heights = sorted((peer.height for peer in status.members if peer.reachable and peer is not own), reverse=True)
    return heights[status.f] - (0 if own is None else own.height) if len(heights) > status.f else 0


class Monitoring:
    """The pages of one node. `look` gives a snapshot, `status` what health depends on, and `names` are what it may be
    called by who wants metrics, beside its addresses.
    """

    def __init__(
        self, look: Callable[[], Awaitable[Snapshot]], status: Callable[[], ClusterStatus], names: Collection[str] = ()
    ) -> None:
        self._look = look
        self._status = status
        self._names = {"localhost", *map(str.lower, names)}
        self._of_process = (ProcessCollector(registry=None), PlatformCollector(registry=None))
        self._text = b""
        self._made = -math.inf
        self._making = asyncio.Lock()

    def protocol(self, _visit: Visit) -> asyncio.Protocol:
        """For a `Listener`."""
        return _OneRequest(self.answer)

    async def answer(self, path: str, headers: Mapping[str, str]) -> tuple[HTTPStatus, str, bytes]:
        """Status, content type and body."""
        status, said = HTTPStatus.OK, dict[str, object]()
        match path:
            case "/metrics":
                why = self._why_not(headers)
                if not why:
                    return status, CONTENT_TYPE_LATEST, await self._metrics()
                status, said = HTTPStatus.FORBIDDEN, {"error": why}
            case "/livez":
                said = {"live": True}
            case "/readyz":
                why = why_not_ready(self._status())
                said = {"ready": not why, "why": why}
                status = HTTPStatus.SERVICE_UNAVAILABLE if why else HTTPStatus.OK
            case _:
                status, said = HTTPStatus.NOT_FOUND, {"error": "there is only /metrics, /livez, /readyz"}
        return status, "application/json", json.dumps(said).encode() + b"\n"

    def _why_not(self, headers: Mapping[str, str]) -> str:
        """Why a request is refused: a web page has sent it, perhaps of a domain that was made to lead here."""
        if "origin" in headers or not self._is_own(headers.get("host", "")):
            return "metrics are not for web pages. Ask for this node's IP address, or the name that others reach it by"
        return ""

    def _is_own(self, host: str) -> bool:
        """Whether a request for this host (and port) means this node. Only browsers always name one."""
        try:
            name = urlsplit(f"//{host}").hostname or "localhost"
            return name in self._names or bool(ipaddress.ip_address(name))
        except ValueError:
            return False

    async def _metrics(self) -> bytes:
        """The same text for all who ask within a second."""
        async with self._making:
            if time.monotonic() - self._made >= MAKE_SECONDS:
                found = [*node_metrics(await self._look())]
                found += [metric for collector in self._of_process for metric in collector.collect()]
                self._text = generate_latest(SimpleNamespace(collect=lambda: found))
                self._made = time.monotonic()
            return self._text


class _OneRequest(asyncio.Protocol):
    """One request a connection, which takes half of the node's time that a server for everything would."""

    def __init__(self, answer: Callable[[str, Mapping[str, str]], Awaitable[tuple[HTTPStatus, str, bytes]]]) -> None:
        self._answer = answer
        self._said = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport: Any = transport

    def data_received(self, data: bytes) -> None:
        self._said += data
        head, end, _ = self._said.partition(b"\r\n\r\n")
        if end:
            self._transport.pause_reading()
            self._task = asyncio.ensure_future(self._respond(head.decode("latin-1").split("\r\n")))
        elif len(self._said) > MAX_REQUEST_BYTES:
            self._transport.abort()

    async def _respond(self, lines: list[str]) -> None:
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines[1:])}
        path = next(iter(lines[0].split()[1:]), "")
        status, kind, body = await self._answer(path, headers)
        head = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {kind}\r\nConnection: close"
        self._transport.write(f"{head}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        self._transport.close()
