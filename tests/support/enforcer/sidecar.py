"""HTTP clients for the sidecar's tests, and helpers for its examples."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPMessage, HTTPResponse
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.enforcer.nginx import running
from tests.support.real_cluster import WAIT_SECONDS, until

from agent_consensus import PermitClient
from replication._util.addresses import split_address
from replication.admin.enrollment.addresses import pick_free_ports

EXAMPLES = Path(__file__).parents[3] / "deploy" / "examples"

BURST_CALLS = 600

GATE_ONLY = ("--gate-only", "--follow", "http://127.0.0.1:1")
"""The options for a sidecar without a cluster, which uses the status list that is already in its directory."""


class Reply(NamedTuple):
    status: int
    headers: HTTPMessage
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)

    @property
    def outcome(self) -> tuple[int, str]:
        return self.status, self.json["outcome"]


def free_address() -> str:
    return f"127.0.0.1:{pick_free_ports(1)[0]}"


def connect(address: str) -> socket.socket:
    if not address.startswith("unix:"):
        return socket.create_connection(split_address(address), WAIT_SECONDS)
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(WAIT_SECONDS)
    connection.connect(address.removeprefix("unix:"))
    return connection


def is_listening(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(split_address(address)) == 0


def http_request(
    target: str, body: object = None, *lines: str, token: str = "", method: str = "", host: str = "localhost"
) -> bytes:
    """Return a request with extra header lines. A body is sent as JSON unless it is already bytes."""
    raw = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
    head = [f"{method or ('GET' if body is None else 'POST')} {target} HTTP/1.1", f"Host: {host}", *lines]
    head += [f"Authorization: Bearer {token}"] if token else []
    head += [] if any(line.startswith("Content-Type") for line in lines) else ["Content-Type: application/json"]
    return "\r\n".join([*head, f"Content-Length: {len(raw)}", "", ""]).encode("latin-1") + raw


def read_reply(connection: socket.socket) -> Reply:
    with closing(HTTPResponse(connection)) as response:
        response.begin()
        return Reply(response.status, response.headers, response.read().decode())


def exchange(address: str, request: bytes) -> Reply:
    with connect(address) as connection:
        connection.sendall(request)
        return read_reply(connection)


def ask(address: str, target: str, body: object = None, *lines: str, **options: str) -> Reply:
    """Send one request on a new connection."""
    return exchange(address, http_request(target, body, *lines, **options))


def burst_of_threads(permits: PermitClient, *call: Any, **options: Any) -> list[BaseException]:
    """Request `BURST_CALLS` permits at once, each in its own thread, and return the errors."""
    start = threading.Barrier(BURST_CALLS)

    def request() -> None:
        start.wait(WAIT_SECONDS)
        permits.permit(*call, wait=False, **options)

    with ThreadPoolExecutor(BURST_CALLS) as pool:
        requests = [pool.submit(request) for _ in range(BURST_CALLS)]
    return [error for finished in requests if (error := finished.exception()) is not None]


def burst_of_tasks(permits: PermitClient, *call: Any, **options: Any) -> list[BaseException]:
    """Request `BURST_CALLS` permits at once on one event loop, and return the errors."""

    async def request_all() -> list[Any]:
        requests = (permits.apermit(*call, wait=False, **options) for _ in range(BURST_CALLS))
        return await asyncio.gather(*requests, return_exceptions=True)

    return [result for result in asyncio.run(request_all()) if isinstance(result, BaseException)]


def gateway_example(name: str, addresses: Mapping[str, str]) -> str:
    """Return an example gateway configuration in which the given ports are replaced by other addresses."""
    text = (EXAMPLES / "gateways" / name).read_text()
    for port, address in addresses.items():
        assert f"127.0.0.1:{port}" in text
        text = text.replace(f"127.0.0.1:{port}", address)
    return text


@contextmanager
def example_bank(log: Path) -> Iterator[str]:
    """Run the example service that gateways protect, and yield its address. It writes each request to `log`."""
    address = free_address()
    command = [sys.executable, str(EXAMPLES / "gateways" / "bank.py"), str(split_address(address)[1])]
    with log.open("wb") as output, running(subprocess.Popen(command, stdout=output)):
        until(lambda: is_listening(address), "the bank is listening")
        yield address
