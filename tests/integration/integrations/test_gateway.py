"""`acp gate --listen`: what gateways are told, and agents behind a real nginx."""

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

from replication._util.listener import STRANGERS, Connection
from replication.admin.addresses import pick_free_ports
from replication.gate.gate import Gate
from replication.integrations.gateway import GateService

EXAMPLE = Path(__file__).parents[3] / "deploy" / "examples" / "gateways" / "nginx.conf"


@contextmanager
def service(fleet: Fleet, address: str, *more: str) -> Iterator[Path]:
    """The service as a process; its log."""
    log = fleet.directory / "log"
    with log.open("wb") as file:
        command = [sys.executable, "-m", "replication.cli", "gate", "--listen", address, *fleet.options, *more]
        process = subprocess.Popen(command, stderr=file)
    try:
        until(lambda: process.poll() is not None or "answering" in log.read_text(), "the service answers")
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
    """Status, decision and text of an answer."""
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    connection.putrequest(method, path)
    for name, value in (*headers, ("Content-Length", str(len(body)))):
        connection.putheader(name, value)
    connection.endheaders(body)
    answer = connection.getresponse()
    text = answer.read().decode()
    connection.close()
    return answer.status, answer.headers["X-Acp-Decision"] or "", text


def test_what_gateways_are_told(fleet: Fleet) -> None:
    stopped = fleet.decide("quarantine", "agent-7")
    restricted = fleet.decide("restrict", "agent-8")
    port, health = pick_free_ports(2)
    with service(fleet, f"127.0.0.1:{port}", "--health", f"127.0.0.1:{health}") as log:
        bad = ("X-Agent-Id", "agent-7")
        refused = (403, stopped, f"agent-7 may not run: {stopped} decided to quarantine it\n")
        for method, path, body in (("GET", "/", b""), ("POST", "/mcp?x=1", b"{}" * 9_000), ("PURGE", "//healthz", b"")):
            assert ask(port, bad, method=method, path=path, body=body) == refused
        assert ask(port, ("x-agent-id", "agent-8"))[:2] == (200, restricted)
        assert ask(port, ("X-Agent-Id", "agent-9"))[:2] == (200, "")

        unnamed = "the gateway has to name one agent in the header x-agent-id, and no other\n"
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
        assert ask(health, path="/healthz")[0] == 200, "the service is well: it is the agents that are stopped"
        fleet.forget()
        assert ask(port, ("X-Agent-Id", "agent-10"))[0] == 403
        assert ask(health)[0] == 503
        assert log.read_text().count("agent-7 may not run") == 1, "a line when it begins, not one for each request"


def test_a_socket_file_and_a_header_of_ones_own(fleet: Fleet) -> None:
    stopped = fleet.decide("quarantine", "agent-7")
    place = fleet.directory / "gate.sock"
    with socket(AF_UNIX) as left:
        left.bind(str(place))
    with service(fleet, f"unix:{place}", "--header", "X-Client"), socket(AF_UNIX) as gateway:
        gateway.connect(str(place))
        gateway.sendall(b"GET / HTTP/1.0\r\nX-Client: agent-7\r\n\r\n")
        answer = gateway.makefile().read()
        assert answer.startswith("HTTP/1.1 403")
        assert f"X-Acp-Decision: {stopped}" in answer


def test_a_gateway_may_rest_between_requests(fleet: Fleet) -> None:
    """Its connection is known, and so not closed after some seconds as those of strangers are."""
    sent: list[Any] = []

    async def send(message: Any) -> None:
        sent.append(message)

    async def receive() -> Any:
        return {}

    async def ask() -> None:
        scope = {"headers": [(b"x-agent-id", b"agent-7")], "server": None, "client": None, "state": {"visit": visit}}
        await GateService(Gate.of(fleet.directory), "X-Agent-Id")(scope, receive, send)

    with socket() as connection:
        visit = Connection(connection)
        asyncio.run(ask())
    assert (sent[0]["status"], visit.holder != STRANGERS) == (200, True)


def test_an_address_that_is_taken(fleet: Fleet) -> None:
    (port,) = pick_free_ports(1)
    command = ("gate", *fleet.options, "--listen")
    with socket() as taken:
        taken.setsockopt(SOL_SOCKET, SO_REUSEADDR, 1)
        taken.bind(("127.0.0.1", port))
        taken.listen()
        refused = run_acp(*command, f"127.0.0.1:{port}")
        assert (refused.code, f"Nobody can listen at 127.0.0.1:{port}" in refused.err) == (8, True)
        assert run_acp(*command, "127.0.0.1:0").code == 8


def gateway(ports: dict[str, int]) -> str:
    """The example for nginx, with other ports."""
    example = EXAMPLE.read_text()
    for written, port in ports.items():
        assert f"127.0.0.1:{written};" in example
        example = example.replace(f"127.0.0.1:{written}", f"127.0.0.1:{port}")
    return example


@pytest.fixture
def backend(fleet: Fleet) -> Iterator[int]:
    """The service that agents use; its port."""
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


def test_agents_behind_nginx(fleet: Fleet, backend: int, not_run: Callable[[str], NoReturn]) -> None:
    front, port = pick_free_ports(2)
    seven, eight = (("Authorization", f"Bearer key-of-agent-{number}") for number in (7, 8))
    if NGINX is None:
        not_run("nginx is not installed")
    with nginx(gateway({"8080": front, "8081": backend, "8090": port})):
        assert ask(front, eight)[0] == 500, "nobody gets through while the gate does not answer"
        with service(fleet, f"127.0.0.1:{port}"):
            assert [ask(front, agent)[0] for agent in (seven, eight)] == [200, 200]
            stopped = fleet.decide("quarantine", "agent-7")
            assert ask(front, seven)[:2] == (403, stopped)
            assert ask(front, seven, ("X-Agent-Id", "agent-8"))[:2] == (403, stopped), "an agent cannot choose its name"
            assert ask(front, eight, path="/genesis.json")[0] == 200
            assert ask(front, ("X-Agent-Id", "agent-8"))[0] == 403, "nor have one without its key"
            helper = ("Authorization", "Bearer key-of-its-helper")
            assert ask(front, helper)[:2] == (403, stopped)
            fleet.decide("release", "agent-7")
            assert [ask(front, agent)[0] for agent in (seven, helper)] == [200, 200]
            fleet.decide("quarantine", "*")
            assert [ask(front, agent)[0] for agent in (seven, eight)] == [403, 403]
        assert ask(front, seven)[0] == 500
