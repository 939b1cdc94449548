"""The egress proxy on real sockets, with scripted permits and DNS answers.

One loopback address counts as public here. tests/system/enforcer/sandbox has the proxy with real voters and a real
resolver.
"""

from __future__ import annotations

import asyncio
import gc
import os
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, NoReturn

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tests.support.dev_cluster import until
from tests.support.environment import program

from replication.enforcer.sandbox.egress import proxy, relay
from replication.errors import PermitDeniedError, PermitError, PermitUnavailableError
from replication.protocol.schema.connections import Destination

PUBLIC, PUBLIC_BUT_DOWN, PRIVATE = "127.0.0.2", "127.0.0.3", "127.0.0.4"
SLOTS = 4
WAIT_SECONDS = 20


class World:
    """A proxy on its own thread, and the listener of the host `good.test`, whose part the test plays.

    Attributes:
        steps: The proxy's requests for permits and its look-ups, in order.
        listed: The hosts that get a permit. `review.test` waits for `approved`, and all others get `error`.
        answers: The addresses of every name.
    """

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listen_at(PUBLIC)
        self.steps: list[str] = []
        self.listed = {"good.test"}
        self.error: PermitError = PermitDeniedError("Alice said no.")
        self.answers = [PUBLIC]
        self.approved = asyncio.Event()
        self.loop = asyncio.new_event_loop()
        self.proxy = proxy.EgressProxy(self.require)

    def listen_at(self, address: str) -> None:
        self.host = self._stack.enter_context(socket.create_server((address, 0)))
        self.host.settimeout(WAIT_SECONDS)
        self.port = self.host.getsockname()[1]

    async def require(self, destination: Destination, *, listed_only: bool = False) -> None:
        self.steps.append(f"{'listed' if listed_only else 'permit'} {destination}".removesuffix(f":{self.port}"))
        if destination.host == "review.test":
            await self.approved.wait()
        elif destination.host not in self.listed:
            raise self.error

    def getaddrinfo(self, host: str, port: int, *_: Any, **__: Any) -> list[Any]:
        self.steps.append(f"resolve {host}")
        if not self.answers:
            raise socket.gaierror(socket.EAI_NONAME, "Unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in self.answers]

    def send(self, request: str) -> socket.socket:
        """Send text to the proxy on a new connection. `PORT` stands for the host's port."""
        program = self._stack.enter_context(socket.socket())
        program.settimeout(WAIT_SECONDS)
        program.connect(self.listener.getsockname())
        program.sendall(request.replace("PORT", str(self.port)).replace("\n", "\r\n").encode("latin-1"))
        return program

    def connect(self, host: str = "good.test") -> socket.socket:
        return self.send(f"CONNECT {host}:PORT HTTP/1.0\n\n")

    def accept(self) -> socket.socket:
        host = self._stack.enter_context(self.host.accept()[0])
        host.settimeout(WAIT_SECONDS)
        return host

    def tunnel(self) -> tuple[socket.socket, socket.socket]:
        program = self.connect()
        assert status(program) == 200
        return program, self.accept()


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(proxy, "MAX_CONNECTIONS", SLOTS)
    monkeypatch.setattr(proxy, "is_public", lambda address: str(address) in (PUBLIC, PUBLIC_BUT_DOWN))
    with ExitStack() as stack:
        world = World(stack)
        monkeypatch.setattr(socket, "getaddrinfo", world.getaddrinfo)
        crashes: list[object] = []
        world.loop.set_exception_handler(lambda _, context: crashes.append(context))
        listeners = proxy.Listeners(world.listener, (), (), stack.enter_context(socket.socket()))
        serving = world.loop.create_task(world.proxy.serve(listeners))
        thread = threading.Thread(target=world.loop.run_until_complete, args=[asyncio.wait([serving])], daemon=True)
        thread.start()
        yield world
        world.loop.call_soon_threadsafe(serving.cancel)
        thread.join(WAIT_SECONDS)
        gc.collect(1)  # A task reports its exception when it is collected.
        assert serving.cancelled()
        assert not crashes
        assert not asyncio.all_tasks(world.loop)
        world.loop.close()


def head(connection: socket.socket) -> list[str]:
    """Read the lines up to the next empty line."""
    data = b""
    while not data.endswith(b"\r\n\r\n"):
        data += (byte := connection.recv(1))
        assert byte, data
    return data.decode().split("\r\n")[:-2]


def status(connection: socket.socket) -> int:
    return int(head(connection)[0].split()[1])


def rest(connection: socket.socket) -> bytes:
    return b"".join(iter(lambda: connection.recv(1 << 16), b""))


def is_silent(connection: socket.socket) -> bool:
    return not select.select([connection], [], [], 0.1)[0]


def assert_reset(*connections: socket.socket) -> None:
    for connection in connections:
        with pytest.raises(ConnectionResetError):
            rest(connection)


def fill(connection: socket.socket) -> int:
    """Send until the receiver stops reading, and return the number of bytes."""
    sent = 0
    while select.select([], [connection], [], 0.1)[1]:
        sent += connection.send(bytes(1 << 16))
        assert sent < 200 << 20, "the proxy buffers without a bound"
    return sent


# Permits and addresses

NAME = ["permit good.test", "resolve good.test"]


@pytest.mark.parametrize(
    ("host", "answers", "expected", "steps"),
    [
        ("GOOD.test", [PUBLIC], 200, NAME),
        ("secret.bad.test", [PUBLIC], 403, ["permit secret.bad.test"]),
        ("good.test", [PRIVATE], 403, [*NAME, f"listed {PRIVATE}"]),
        ("good.test", [f"::ffff:{PRIVATE}"], 403, [*NAME, f"listed {PRIVATE}"]),
        ("good.test", ["fe80::1%lo"], 403, [*NAME, "listed [fe80::1]"]),
        ("good.test", ["::1", PRIVATE, PUBLIC_BUT_DOWN, PUBLIC], 200, [*NAME, f"listed {PRIVATE}"]),
        ("good.test", [PRIVATE] * 100, 403, [*NAME, *[f"listed {PRIVATE}"] * proxy.MAX_ADDRESSES]),
        ("good.test", [PUBLIC_BUT_DOWN], 502, NAME),
        ("good.test", [], 502, NAME),
        (PUBLIC, [], 403, [f"permit {PUBLIC}"]),
        (PRIVATE, [], 403, [f"listed {PRIVATE}"]),
        ("[::1]", [], 403, ["listed [::1]"]),
    ],
)
def test_proxy_destination_permit_precedes_one_look_up(
    world: World, host: str, answers: list[str], expected: int, steps: list[str]
) -> None:
    world.answers = answers
    assert status(world.connect(host)) == expected
    assert world.steps == steps
    assert bool(select.select([world.host], [], [], 0)[0]) == (expected == 200)


@pytest.mark.parametrize("host", ["good.test", PRIVATE])
def test_proxy_private_address_connects_only_if_listed(world: World, host: str) -> None:
    world.listen_at(PRIVATE)
    world.answers = [PRIVATE]
    assert status(world.connect(host)) == 403
    assert status(world.send(f"GET http://{host}:PORT/ HTTP/1.0\n\n")) == 403
    assert is_silent(world.host)
    world.listed.add(PRIVATE)
    assert status(world.connect(host)) == 200


def test_proxy_review_outlasts_timeouts_continues_when_approved(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(relay, "IDLE_SECONDS", 0.01)
        patch.setattr(proxy, "HANGUP_SECONDS", 0.01)
        program = world.connect("review.test")
        until(lambda: world.steps)
        assert is_silent(program)
    assert world.steps == ["permit review.test"]
    world.loop.call_soon_threadsafe(world.approved.set)
    assert status(program) == 200


# Refusals


def test_refusal_outage_with_hostile_text_one_short_status_line(world: World) -> None:
    world.error = PermitUnavailableError("down\r\nLocation: \x1b[2J\ud800" + "x" * 100_000)
    line, *headers = head(world.connect("bad.test"))
    assert line.startswith("HTTP/1.1 503 ")
    assert line.isprintable()
    assert len(line) < 2000
    assert len(headers) == 3


@pytest.mark.parametrize(("method", "size"), [("HEAD", 0), ("POST", 16 << 20)])
def test_refusal_any_request_arrives(world: World, method: str, size: int) -> None:
    program = world.send(f"{method} http://bad.test/ HTTP/1.0\nContent-Length: {size}\n\n")
    program.sendall(bytes(size))
    assert status(program) == 403
    assert (b"bad.test:80" in rest(program)) == (method != "HEAD")


@pytest.mark.parametrize(
    "command",
    [
        ["curl", "http://bad.test:443"],
        ["curl", "-v", "https://bad.test"],
        ["wget", "-O-", "https://bad.test"],
        [sys.executable, "-c", "from urllib.request import urlopen; urlopen('https://bad.test')"],
        [sys.executable, "-m", "pip", "download", "--retries=1", "--no-cache-dir", "-i", "https://bad.test", "x"],
    ],
    ids=["curl-http", "curl-https", "wget", "urllib", "pip"],
)
@pytest.mark.external
def test_refusal_real_client_shows_host_and_reason(
    world: World, command: list[str], not_run: Callable[[str], NoReturn]
) -> None:
    url = f"http://127.0.0.1:{world.listener.getsockname()[1]}"
    environment = {"http_proxy": url, "https_proxy": url, "PIP_CONFIG_FILE": os.devnull}
    result = subprocess.run(
        [program(command[0]), *command[1:]], env=environment, capture_output=True, text=True, check=False
    )
    if "No module named pip" in result.stderr:
        not_run("pip not found")
    assert "bad.test:443: no permit: Alice said no." in " ".join((result.stdout + result.stderr).split())


@pytest.mark.parametrize(
    "text",
    [
        "\x16\x03\x01",
        "CONNECT good.test HTTP/1.0\n\n",
        "CONNECT good.test:65536 HTTP/1.0\n\n",
        "CONNECT good.test\x00.bad.test:PORT HTTP/1.0\n\n",
        "CONNECT 2130706433:PORT HTTP/1.0\n\n",
        "GET / HTTP/1.1\nHost: good.test:PORT\n\n",
        "GET https://good.test:PORT/ HTTP/1.0\n\n",
        "GET http://good.test:PORT@bad.test/ HTTP/1.0\n\n",
        "GET http://bad.test\\@good.test:PORT/ HTTP/1.0\n\n",
        "POST http://good.test:PORT/ HTTP/1.1\nHost: a\nContent-Length: 1\nTransfer-Encoding: chunked\n\n",
        pytest.param(f"GET http://good.test:PORT/ HTTP/1.0\nA: {'a' * 140_000}\n\n", id="large"),
    ],
)
def test_proxy_invalid_request_refused_without_asking(world: World, text: str) -> None:
    assert status(world.send(text)) == 400
    assert world.steps == []


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(
    text=st.sampled_from(
        [
            "CONNECT bad.test:PORT HTTP/1.1\nHost: good.test\n\n",
            "CONNECT [::ffff:127.0.0.2]:PORT HTTP/1.0\n\n",
            "POST http://good.test:PORT/?b HTTP/1.1\nHost: a\nConnection: b\nTransfer-Encoding: chunked\n\n1\na\n0\n\n",
        ]
    ),
    edits=st.lists(st.tuples(st.integers(0, 70), st.integers(0, 4), st.text("\0\t\n #%-./0:?@[\\]x\xff")), max_size=3),
)
def test_proxy_mutated_request_resolves_only_the_permitted_name(
    world: World, text: str, edits: list[tuple[int, int, str]]
) -> None:
    world.answers = []
    for start, length, inserted in edits:
        text = text[:start] + inserted + text[start + length :]
    with world.send(text + "\n\n") as program:
        assert status(program) in (400, 403, 502)
    assert {step for step in world.steps if step.startswith("resolve")} <= {"resolve good.test"}


# Traffic


def test_tunnel_early_data_and_half_close_delivered(world: World) -> None:
    program = world.send("CONNECT good.test:PORT HTTP/1.0\n\nearly")
    assert status(program) == 200
    program.sendall(b" late")
    program.shutdown(socket.SHUT_WR)
    with world.accept() as host:
        assert rest(host) == b"early late"
        size = fill(host)
    assert rest(program) == bytes(size)


def test_tunnel_host_closes_first_upload_is_complete(world: World) -> None:
    program, host = world.tunnel()
    host.shutdown(socket.SHUT_WR)
    size = fill(program)
    program.close()
    assert rest(host) == bytes(size)


def test_exchange_other_host_in_header_or_second_request_not_forwarded(world: World) -> None:
    program = world.send(
        "POST http://good.test:PORT?q HTTP/1.1\nHost: bad.test\nProxy-Authorization: a\nX-Hop: b\nX-Kept: c\n"
        "Connection: X-Hop, Content-Length\nContent-Length: 2\n\nhiGET http://bad.test/ HTTP/1.1\nHost: bad.test\n\n"
    )
    host = world.accept()
    headers = [f"Host: good.test:{world.port}", "X-Kept: c", "Content-Length: 2", "Connection: close"]
    assert head(host) == ["POST /?q HTTP/1.1", *headers]
    assert host.recv(2) == b"hi"
    host.sendall(b"HTTP/1.1 200 OK\r\nConnection: keep-alive\r\nContent-Length: 2\r\n\r\nok")
    assert rest(program) == b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok"
    assert rest(host) == b""


def test_exchange_continue_and_chunks_streamed(world: World) -> None:
    program = world.send(
        "PUT http://good.test:PORT HTTP/1.1\nHost: a\nExpect: 100-continue\nTransfer-Encoding: chunked\n\n"
    )
    with world.accept() as host:
        head(host)
        host.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
        assert status(program) == 100
        program.sendall(b"1\r\na\r\n0\r\n\r\n")
        assert head(host) == ["1", "a", "0"]
        host.sendall(b"HTTP/1.0 200 OK\r\n\r\nb")
        assert status(program) == 200
    assert rest(program) == b"1\r\nb\r\n0\r\n\r\n"


def test_exchange_host_rejects_upload_response_arrives(world: World) -> None:
    program = world.send("PUT http://good.test:PORT/ HTTP/1.0\nContent-Length: 1000000000\n\n")
    with world.accept() as host:
        fill(program)
        host.sendall(b"HTTP/1.1 413 Too large\r\nContent-Length: 0\r\n\r\n")
    assert status(program) == 413


@pytest.mark.parametrize(
    "response", [b"", b"SSH-2.0\r\n\r\n", b"HTTP/1.1 101 \r\n\r\n", b"HTTP/1.1 200 \r\nContent-Length: 9\r\n\r\ncut"]
)
def test_exchange_broken_response_resets(world: World, response: bytes) -> None:
    program = world.send("GET http://good.test:PORT/ HTTP/1.0\n\n")
    with world.accept() as host:
        head(host)
        host.sendall(response)
    assert_reset(program)


def test_exchange_program_leaves_host_is_reset(world: World) -> None:
    with world.send("GET http://good.test:PORT/ HTTP/1.0\n\n"):
        host = world.accept()
        head(host)
    assert_reset(host)


# Bounds


def test_close_connections_any_stage_resets_and_keeps_serving(world: World) -> None:
    unfinished, waiting = world.send("CONN"), world.connect("review.test")
    program, host = world.tunnel()
    fill(program)
    plain, plain_host = world.send("GET http://good.test:PORT/ HTTP/1.0\n\n"), world.accept()
    world.loop.call_soon_threadsafe(world.proxy.close_connections)
    assert_reset(unfinished, waiting, program, host, plain, plain_host)
    for _ in range(SLOTS):
        world.tunnel()


def test_proxy_too_many_connections_next_waits_for_a_hangup(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "HANGUP_SECONDS", 0.01)
    waiting = [world.connect("review.test") for _ in range(SLOTS)]
    until(lambda: len(world.steps) == SLOTS)
    program = world.connect()
    assert is_silent(program)
    waiting[0].close()
    assert status(program) == 200


def test_timeout_unfinished_request_resets(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "REQUEST_SECONDS", 0.05)
    with pytest.raises(ConnectionResetError):
        rest(world.send("CONN"))


def test_timeout_idle_tunnel_resets(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    program, host = world.tunnel()
    monkeypatch.setattr(relay, "IDLE_SECONDS", 0.05)
    program.sendall(b"last")
    assert_reset(program, host)


def test_timeout_silent_resolver_unreachable(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    finished = threading.Event()
    monkeypatch.setattr(proxy, "RESOLVE_SECONDS", 0.05)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: finished.wait(2 * WAIT_SECONDS))
    assert status(world.connect()) == 502
    finished.set()


def test_timeout_silent_host_unreachable(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.host.listen(0)
    assert status(world.connect()) == 200  # The host's queue is now full.
    monkeypatch.setattr(proxy, "CONNECT_SECONDS", 0.05)
    assert status(world.connect()) == 502
