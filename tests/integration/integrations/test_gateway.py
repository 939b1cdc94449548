"""Tests for the sidecar's responses to HTTP gateways, including a real nginx."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from socket import AF_UNIX, SO_REUSEADDR, SOL_SOCKET, socket
from typing import Any, NoReturn

import pytest
from tests.support.fleet import Fleet
from tests.support.nginx import NGINX, nginx
from tests.support.real_cluster import run_acp, until

from replication._util.listener import ANONYMOUS, Connection
from replication.admin.addresses import pick_free_ports
from replication.gate.gate import Gate
from replication.integrations.gateway import GateService

EXAMPLE = Path(__file__).parents[3] / "deploy" / "examples" / "gateways" / "nginx.conf"


@contextmanager
def service(fleet: Fleet, address: str, *more: str) -> Iterator[Path]:
    """Run the sidecar as a subprocess, and yield the path of its log."""
    log = fleet.directory / "log"
    with log.open("wb") as file:
        command = [sys.executable, "-m", "replication.cli", "gate", "--listen", address, *fleet.options, *more]
        process = subprocess.Popen(command, stderr=file)
    try:
        until(lambda: process.poll() is not None or "listening on" in log.read_text(), "the sidecar is listening")
        yield log
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0, log.read_text()


@pytest.fixture
def fleet(tmp_path: Path) -> Fleet:
    return Fleet(tmp_path)


def ask(
    port: int, *headers: tuple[str, str], method: str = "GET", path: str = "/", body: bytes = b""
) -> tuple[int, str, str]:
    """Send a request, and return the response's status, X-Acp-Decision header and body."""
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    connection.putrequest(method, path)
    for name, value in (*headers, ("Content-Length", str(len(body)))):
        connection.putheader(name, value)
    connection.endheaders(body)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response.status, response.headers["X-Acp-Decision"] or "", text


def test_sidecar_allows_only_requests_naming_one_unblocked_agent(fleet: Fleet) -> None:
    hold_id = fleet.decide("quarantine", "agent-7")
    restricted = fleet.decide("restrict", "agent-8")
    port, health = pick_free_ports(2)
    with service(fleet, f"127.0.0.1:{port}", "--health", f"127.0.0.1:{health}") as log:
        bad = ("X-Agent-Id", "agent-7")
        denied = (403, hold_id, f"agent-7 may not run: {hold_id} decided to quarantine it\n")
        for method, path, body in (("GET", "/", b""), ("POST", "/mcp?x=1", b"{}" * 9_000), ("PURGE", "//healthz", b"")):
            assert ask(port, bad, method=method, path=path, body=body) == denied
        assert ask(port, ("x-agent-id", "agent-8"))[:2] == (200, restricted)
        assert ask(port, ("X-Agent-Id", "agent-9"))[:2] == (200, "")

        unnamed = "the gateway must name exactly one agent in the header x-agent-id\n"
        for headers in (
            (),
            (("X-Agent-Id", ""),),
            (("X-Agent-Id", "*"),),
            (("X-Agent-Id", "agent-9"), bad),
            (bad, ("X-Agent-Id", "agent-9")),
            (("X-Agent-Id", "agent-9, agent-7"),),
            (("X-Agent-Id", "agent-9,agent-7"),),
        ):
            for path in ("/", "/healthz", "/readyz"):
                assert ask(port, *headers, path=path) == (403, "", unnamed)
        assert ask(port, ("X-Agent-Id", "\xe4gent"))[0] == 403

        everybody = fleet.decide("terminate", "*")
        assert ask(port, ("X-Agent-Id", "agent-9"))[:2] == (403, everybody)
        assert ask(health, path="/healthz")[0] == 200, "a hold on all agents leaves the sidecar healthy"
        fleet.delete_status_list()
        assert ask(port, ("X-Agent-Id", "agent-10"))[0] == 403
        assert ask(health)[0] == 503
        assert log.read_text().count("agent-7 may not run") == 1, "only the first denial is logged"


def test_sidecar_supports_unix_socket_and_custom_agent_header(fleet: Fleet) -> None:
    hold_id = fleet.decide("quarantine", "agent-7")
    socket_path = fleet.directory / "gate.sock"
    with socket(AF_UNIX) as left:
        left.bind(str(socket_path))
    with service(fleet, f"unix:{socket_path}", "--header", "X-Client"), socket(AF_UNIX) as gateway:
        gateway.connect(str(socket_path))
        gateway.sendall(b"GET / HTTP/1.0\r\nX-Client: agent-7\r\n\r\n")
        response = gateway.makefile().read()
        assert response.startswith("HTTP/1.1 403")
        assert f"X-Acp-Decision: {hold_id}" in response


def test_sidecar_keeps_idle_gateway_connections_open(fleet: Fleet) -> None:
    """Anonymous connections are closed after a few idle seconds, but gateways keep their connections open."""
    sent: list[Any] = []

    async def send(message: Any) -> None:
        sent.append(message)

    async def receive() -> Any:
        return {}

    async def ask() -> None:
        scope = {
            "headers": [(b"x-agent-id", b"agent-7")],
            "server": None,
            "client": None,
            "state": {"connection": visit},
        }
        await GateService(Gate.from_directory(fleet.directory), "X-Agent-Id")(scope, receive, send)

    with socket() as connection:
        visit = Connection(connection)
        asyncio.run(ask())
    assert (sent[0]["status"], visit.holder != ANONYMOUS) == (200, True)


def test_sidecar_fails_if_listen_address_is_in_use_or_invalid(fleet: Fleet) -> None:
    (port,) = pick_free_ports(1)
    command = ("gate", *fleet.options, "--listen")
    with socket() as taken:
        taken.setsockopt(SOL_SOCKET, SO_REUSEADDR, 1)
        taken.bind(("127.0.0.1", port))
        taken.listen()
        denied = run_acp(*command, f"127.0.0.1:{port}")
        assert (denied.code, f"Cannot listen on 127.0.0.1:{port}" in denied.err) == (8, True)
        assert run_acp(*command, "127.0.0.1:0").code == 8


def gateway(ports: dict[str, int]) -> str:
    """Return the example nginx configuration with its ports replaced."""
    example = EXAMPLE.read_text()
    for written, port in ports.items():
        assert f"127.0.0.1:{written};" in example
        example = example.replace(f"127.0.0.1:{written}", f"127.0.0.1:{port}")
    return example


@pytest.fixture
def backend(fleet: Fleet) -> Iterator[int]:
    """Run an HTTP server that stands in for the service that agents call, and yield its port."""
    (port,) = pick_free_ports(1)
    command = [
        sys.executable,
        "-m",
        "http.server",
        str(port),
        "--bind",
        "127.0.0.1",
        "--directory",
        str(fleet.directory),
    ]
    process = subprocess.Popen(command, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)

    def answers() -> bool:
        with socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    until(answers, "the service of agents answers")
    yield port
    process.kill()
    process.wait()


def test_nginx_with_sidecar_blocks_quarantined_agents(
    fleet: Fleet, backend: int, not_run: Callable[[str], NoReturn]
) -> None:
    front, port = pick_free_ports(2)
    seven, eight = (("Authorization", f"Bearer key-of-agent-{number}") for number in (7, 8))
    if NGINX is None:
        not_run("nginx is not installed")
    with nginx(gateway({"8080": front, "8081": backend, "8090": port})):
        assert ask(front, eight)[0] == 500, "nginx fails closed while the sidecar is down"
        with service(fleet, f"127.0.0.1:{port}"):
            assert [ask(front, agent)[0] for agent in (seven, eight)] == [200, 200]
            hold_id = fleet.decide("quarantine", "agent-7")
            assert ask(front, seven)[:2] == (403, hold_id)
            assert ask(front, seven, ("X-Agent-Id", "agent-8"))[:2] == (403, hold_id), "an agent cannot choose its name"
            assert ask(front, eight, path="/genesis.json")[0] == 200
            assert ask(front, ("X-Agent-Id", "agent-8"))[0] == 403, "an agent without a key has no name"
            helper = ("Authorization", "Bearer key-of-its-helper")
            assert ask(front, helper)[:2] == (403, hold_id)
            fleet.decide("release", "agent-7")
            assert [ask(front, agent)[0] for agent in (seven, helper)] == [200, 200]
            fleet.decide("quarantine", "*")
            assert [ask(front, agent)[0] for agent in (seven, eight)] == [403, 403]
        assert ask(front, seven)[0] == 500
