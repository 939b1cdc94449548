"""The client against a scripted HTTP server: finding the sidecar, failed connections and malformed responses.

`tests/system/enforcer/test_life_cycle.py` tests the client with a real sidecar and real voters.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import select
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer, UnixStreamServer
from typing import Any

import pytest

from agent_consensus import AgentStatus, Gate, Permit, PermitClient, _http, protect
from agent_consensus._discovery import SOCKET_FILE, dev_directory
from agent_consensus.errors import CallerError, PermitDeniedError, PermitPendingError, PermitUnavailableError

Request = Callable[..., Permit]


def response(status: int, document: object) -> bytes:
    body = json.dumps(document).encode()
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body)


def refusal(status: int, outcome: str, code: str = "CODE", **more: object) -> bytes:
    fields = {"message": "no", "reasons": {}, "proposal_id": "prop-0001", "idempotency_key": ""}
    return response(status, {"outcome": outcome, "code": code, **fields, **more})


PERMIT = '{"request":{"arguments":{"amount":1}}}'
ALLOWED = response(200, {"outcome": "allowed", "permit": PERMIT})
CALL = {
    **dict.fromkeys(("id", "agent", "tool", "conversation", "idempotency_key", "step", "proposal_id", "url"), "text"),
    "status": "pending",
    "arguments": {},
    "context": {},
    "findings": [],
    "deadline": "2030-01-01T00:00:00Z",
}
PENDING = refusal(409, "pending", call=CALL)
DONE = response(200, {"ok": True})
CLOSED = b""


class Script:
    """The raw responses that a server has yet to send, and the requests that it has received."""

    def __init__(self, *responses: bytes) -> None:
        self.responses = list(responses)
        self.requests: list[tuple[str, Any]] = []
        self.headers: dict[str, str] = {}

    @property
    def paths(self) -> list[str]:
        return [path for path, _ in self.requests]


@contextmanager
def serving(script: Script, address: Path | tuple[str, int]) -> Iterator[str]:
    """Answer each request with the script's next response, and yield the server's address."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            script.requests.append((self.path, json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
            script.headers = dict(self.headers)
            self.wfile.write(script.responses.pop(0) if script.responses else DONE)

    server: Any
    if isinstance(address, Path):
        directory = os.open(address.parent, os.O_RDONLY)  # The path can be too long for a socket address.
        server = UnixStreamServer(f"/proc/self/fd/{directory}/{address.name}", Handler)
        os.close(directory)
    else:
        server = TCPServer(address, Handler)
    with server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever, 0.01)
        try:
            yield f"unix:{address}" if isinstance(address, Path) else f"localhost:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work in an empty project, without a configured sidecar."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "project" / "below").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


@pytest.fixture(params=["blocking", "asyncio"])
def request_permit(request: pytest.FixtureRequest) -> Request:
    def send(permits: PermitClient, **options: Any) -> Permit:
        if request.param == "blocking":
            return permits.permit("agent-7", "pay", {"amount": 1}, **options)
        return asyncio.run(permits.apermit("agent-7", "pay", {"amount": 1}, **options))

    return send


def dev_socket(project: Path) -> Path:
    dev_directory(project).mkdir(parents=True)
    return dev_directory(project) / SOCKET_FILE


# -------------------------------------------------------------------------------------------------- finding the sidecar


@pytest.mark.parametrize("kind", ["tcp", "unix", "long path"])
def test_client_reaches_each_kind_of_address(kind: str, request_permit: Request) -> None:
    directory = Path("d" * 120 if kind == "long path" else "d")
    directory.mkdir()
    script = Script(ALLOWED)
    with serving(script, ("127.0.0.1", 0) if kind == "tcp" else directory / "s") as address:
        permit = request_permit(PermitClient(address, "token_1"))
    assert (permit.arguments, permit.text) == ({"amount": 1}, PERMIT)
    assert (script.headers["Authorization"], script.headers["X-Agent-Id"]) == ("Bearer token_1", "agent-7")


def test_asynchronous_request_to_ip_address_needs_no_thread() -> None:
    async def request(address: str) -> Permit:
        await asyncio.get_running_loop().shutdown_default_executor()
        return await PermitClient(address).apermit("agent-7", "pay", {"amount": 1})

    with serving(Script(ALLOWED), ("127.0.0.1", 0)) as address:
        assert asyncio.run(request(address.replace("localhost", "127.0.0.1"))).text == PERMIT


def test_client_without_sidecar_says_how_to_start_one_and_finds_it_later(project: Path) -> None:
    permits = PermitClient()
    with pytest.raises(PermitUnavailableError, match="acp dev"):
        permits.permit("agent-7", "pay", {})
    assert Gate().check("agent-7").status is AgentStatus.UNVERIFIABLE
    with serving(Script(ALLOWED), dev_socket(project)):
        assert permits.permit("agent-7", "pay", {})


def test_client_uses_development_cluster_of_parent_and_warns_once(
    project: Path, caplog: pytest.LogCaptureFixture
) -> None:
    os.chdir("below")
    permits = PermitClient()
    with serving(Script(ALLOWED, ALLOWED), dev_socket(project)):
        assert permits.permit("agent-7", "pay", {})
        assert permits.permit("agent-7", "pay", {})
    assert [(record.name, record.levelno) for record in caplog.records] == [("agent_consensus", logging.WARNING)]


def test_stopped_cluster_of_project_does_not_select_cluster_of_parent(project: Path) -> None:
    dev_socket(project / "below")
    os.chdir("below")
    with serving(Script(ALLOWED), dev_socket(project)), pytest.raises(PermitUnavailableError):
        PermitClient().permit("agent-7", "pay", {})


def test_changing_the_directory_does_not_select_another_cluster(project: Path) -> None:
    permits = PermitClient()
    with (
        serving(Script(ALLOWED, refusal(403, "denied")), dev_socket(project)),
        serving(Script(ALLOWED), dev_socket(project / "below")),
    ):
        permits.permit("agent-7", "change_directory", {})
        os.chdir("below")
        with pytest.raises(PermitDeniedError):
            permits.permit("agent-7", "pay", {})


@pytest.mark.parametrize(
    ("value", "error"), [("unix:missing", PermitUnavailableError), ("", CallerError), ("http://host:1", CallerError)]
)
def test_broken_environment_does_not_select_development_cluster(
    project: Path, monkeypatch: pytest.MonkeyPatch, value: str, error: type[Exception]
) -> None:
    permits = PermitClient()
    monkeypatch.setenv("ACP_SIDECAR", value)
    with serving(Script(ALLOWED), dev_socket(project)), pytest.raises(error):
        permits.permit("agent-7", "pay", {})


@pytest.mark.parametrize(
    "arguments",
    [
        *((address,) for address in ("", "unix:", "unix:a\0", "host", "host:0", "host:65536", "a..b:1", Path("s"))),
        *((f"https://{rest}",) for rest in ("", "a:0", "a:65536", "[a]", "u:p@a", "a?b", "a#b", "a/b c", "a//b")),
        ("host:1/path",),
        *(("host:1", token) for token in ("", "a\r\nX-Agent-Id: b", b"token")),
    ],
)
def test_malformed_address_or_token_is_refused_at_once(arguments: Any) -> None:
    with pytest.raises(CallerError):
        PermitClient(*arguments)


@pytest.mark.parametrize(
    ("url", "expected"), [("https://127.0.0.1", ("127.0.0.1", 443)), ("https://[::1]:8443/acp/", ("::1", 8443))]
)
def test_https_address_selects_its_host_and_port(
    url: str, expected: tuple[str, int], request_permit: Request, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolved = set()

    def resolve(host: str | bytes, port: int, *_more: object, **_options: object) -> list[object]:
        resolved.add((os.fsdecode(host), port))
        return []

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with pytest.raises(PermitUnavailableError):
        request_permit(PermitClient(url, "token_1"))
    assert resolved == {expected}


# ------------------------------------------------------------------------------------------------------------ responses


@pytest.mark.parametrize(
    "raw",
    [
        CLOSED,
        ALLOWED[:-1],
        b"not HTTP\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n\xff\xfe",
        DONE,
        response(200, {"outcome": "denied", "permit": PERMIT}),
        response(200, {"outcome": "allowed", "permit": "{}"}),
        response(201, {"outcome": "allowed", "permit": PERMIT}),
        response(422, {"outcome": "replaced", "permit": PERMIT, "encoded_arguments": "{}"}),
        refusal(403, "an outcome of a later release"),
    ],
)
def test_malformed_response_is_an_outage(raw: bytes, request_permit: Request) -> None:
    with serving(Script(raw), Path("s")) as address, pytest.raises(PermitUnavailableError):
        request_permit(PermitClient(address))


def test_oversized_response_is_an_outage(request_permit: Request, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_http, "MAX_RESPONSE_BYTES", 10)
    with serving(Script(ALLOWED), Path("s")) as address, pytest.raises(PermitUnavailableError):
        request_permit(PermitClient(address))


def test_unknown_field_of_a_later_sidecar_is_ignored_and_its_warning_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    raw = response(200, {"outcome": "allowed", "permit": PERMIT, "warning": "shadow mode", "new": 1})
    with serving(Script(raw), Path("s")) as address:
        assert PermitClient(address).permit("agent-7", "pay", {})
    assert caplog.messages == ["shadow mode"]


@pytest.mark.parametrize("outage", [CLOSED, response(502, "<html>"), response(504, {"message": "Gateway timeout"})])
def test_pending_call_outlasts_outage_with_one_key(outage: bytes, request_permit: Request) -> None:
    script = Script(PENDING, outage, ALLOWED)
    with serving(script, Path("s")) as address:
        assert request_permit(PermitClient(address))
    assert script.paths == ["/v1/permit"] * 3
    assert len({body["idempotency_key"] for _, body in script.requests}) == 1


def test_new_call_fails_at_once_in_outage_and_is_withdrawn(request_permit: Request) -> None:
    script = Script(CLOSED, DONE, ALLOWED)
    with serving(script, Path("s")) as address, pytest.raises(PermitUnavailableError):
        request_permit(PermitClient(address))
    assert script.paths == ["/v1/permit", "/v1/withdraw"]


def test_transcript_is_sent_in_increments_and_again_after_sidecar_lost_it() -> None:
    messages = [{"role": "user", "content": str(number)} for number in range(3)]
    script = Script(PENDING, refusal(400, "invalid", "TRANSCRIPT_UNKNOWN"), ALLOWED)
    with serving(script, Path("s")) as address:
        permits = PermitClient(address)
        with pytest.raises(PermitPendingError):
            permits.permit("agent-7", "pay", {}, messages=messages[:2], wait=False)
        assert permits.permit("agent-7", "pay", {}, messages=messages)
    assert [len(body["transcript"]["entries"]) for _, body in script.requests] == [2, 1, 3]


# ---------------------------------------------------------------------------------------------------------- connections


def test_full_backlog_delays_the_call_instead_of_failing_it(
    request_permit: Request, monkeypatch: pytest.MonkeyPatch
) -> None:
    was_full = threading.Event()
    try_socket = _http._try_unix_socket

    def observe(path: Path) -> socket.socket | None:
        if (connection := try_socket(path)) is None:
            was_full.set()
        return connection

    monkeypatch.setattr(_http, "_try_unix_socket", observe)
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        listener, first = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(2))
        listener.bind("s")
        listener.listen(0)
        first.connect("s")
        permit = pool.submit(request_permit, PermitClient("unix:s"))
        permit.add_done_callback(lambda _: was_full.set())
        was_full.wait()
        assert not permit.done()
        listener.accept()[0].close()
        stack.enter_context(listener.accept()[0]).sendall(ALLOWED)
        assert permit.result()


def test_request_that_arrives_too_late_is_repeated_once(request_permit: Request) -> None:
    too_late = refusal(408, "unavailable")
    with serving(Script(too_late, ALLOWED, too_late, too_late, ALLOWED), Path("s")) as address:
        assert request_permit(PermitClient(address))
        with pytest.raises(PermitUnavailableError):
            request_permit(PermitClient(address))


def test_refusal_before_the_whole_request_is_read_is_reported(request_permit: Request) -> None:
    messages = [{"role": "user", "content": "x" * 100_000}] * 10
    with ThreadPoolExecutor(1) as pool, socket.socket(socket.AF_UNIX) as listener:
        listener.bind("s")
        listener.listen()
        permit = pool.submit(request_permit, PermitClient("unix:s"), messages=messages)
        with listener.accept()[0] as connection:
            connection.sendall(refusal(403, "denied"))
        with pytest.raises(PermitDeniedError):
            permit.result()


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_fork_while_another_call_holds_the_locks_leaves_the_child_usable() -> None:
    with serving(Script(ALLOWED), Path("s")) as address:
        permits = PermitClient(address)
        with permits._lock, permits._transcripts._lock:
            if (child := os.fork()) == 0:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(30)  # Ends a child that waits for a lock.
                try:
                    permits.permit("agent-7", "pay", {}, messages=[{"role": "user", "content": "Pay."}])
                    os._exit(0)
                finally:
                    os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


def test_finished_request_ends_its_connection_although_a_fork_has_a_copy(
    request_permit: Request, monkeypatch: pytest.MonkeyPatch
) -> None:
    near, far = socket.socketpair()
    with near, far, near.dup():
        near.setblocking(False)
        monkeypatch.setattr(_http, "_try_unix_socket", lambda _: near)
        far.sendall(ALLOWED)
        assert request_permit(PermitClient("unix:s"))
        far.setblocking(False)
        assert far.recv(2**16).startswith(b"POST")
        assert far.recv(1) == b""


def test_protect_refuses_object_that_only_resembles_a_client() -> None:
    class Lookalike:
        check = Gate().check

    with pytest.raises(CallerError):
        protect(Lookalike(), "agent-7")(lambda: None)  # type: ignore[arg-type]


def test_decisions_outlast_an_outage_and_an_empty_long_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent_consensus.client.RECONNECT_SECONDS", 0.001)
    decided = response(200, {"calls": [CALL | {"status": "expired"}]})
    script = Script(CLOSED, refusal(503, "unavailable"), response(200, {"calls": []}), decided, CLOSED)
    with serving(script, Path("s")) as address:
        assert next(PermitClient(address).decisions("agent-7")).status == "expired"
        with pytest.raises(PermitUnavailableError):
            next(PermitClient(address).decisions("agent-7", wait=False))


@contextmanager
def kept_connection(request_permit: Request) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield a listener at `unix:s`, and its side of a connection that a client has used and kept."""
    with ThreadPoolExecutor(1) as pool, socket.socket(socket.AF_UNIX) as listener:
        listener.bind("s")
        listener.listen()
        listener.settimeout(10)
        permit = pool.submit(request_permit, PermitClient("unix:s"))
        with listener.accept()[0] as connection:
            connection.settimeout(10)
            connection.recv(2**16)
            connection.sendall(ALLOWED.replace(b"\r\n", b"\r\nConnection: keep-alive\r\n", 1))
            assert permit.result()
            yield listener, connection


def test_kept_connection_that_fails_after_the_request_is_not_repeated(request_permit: Request) -> None:
    with kept_connection(request_permit) as (listener, connection), ThreadPoolExecutor(1) as pool:
        permit = pool.submit(request_permit, PermitClient("unix:s"), conversation="c")
        assert connection.recv(2**16).startswith(b"POST /v1/permit")
        connection.close()
        assert isinstance(permit.exception(10), PermitUnavailableError)
        assert not select.select([listener], [], [], 0)[0]


@pytest.mark.parametrize("event", ["closed", "unsolicited response", "old", "other process", "other address"])
def test_kept_connection_that_is_unfit_is_replaced(
    request_permit: Request, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    with kept_connection(request_permit) as (listener, connection), ThreadPoolExecutor(1) as pool:
        Path("t").symlink_to("s")
        actions: dict[str, Callable[[], object]] = {
            "closed": connection.close,
            "unsolicited response": lambda: connection.sendall(ALLOWED),
            "old": lambda: monkeypatch.setattr(_http, "IDLE_SECONDS", 0),
            "other process": lambda: monkeypatch.setattr(os, "getpid", lambda: 1),
        }
        actions.get(event, lambda: None)()
        permit = pool.submit(request_permit, PermitClient("unix:t" if event == "other address" else "unix:s"))
        with listener.accept()[0] as replacement:
            replacement.sendall(refusal(403, "denied"))
            assert isinstance(permit.exception(), PermitDeniedError)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_fork_gets_no_copy_of_a_kept_connection(request_permit: Request) -> None:
    with kept_connection(request_permit):
        if (child := os.fork()) == 0:
            os._exit(len(_http._idle))
        assert (os.waitpid(child, 0)[1], bool(_http._idle)) == (0, True)
