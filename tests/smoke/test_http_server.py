"""Tests that no connection can lock other clients out of an HTTP server, or end the server."""

from __future__ import annotations

import asyncio
import asyncio.sslproto
import errno
import logging
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from tests.support.protocol.certificates import issue
from tests.support.served_http import WAIT_SECONDS, ServedHttp

from replication._util import http
from replication._util import listener as listening
from replication._util.http import Message, Receive, Send, connection_of, serve_http
from replication.protocol.crypto.pki import create_ca
from replication.protocol.crypto.roles import Role

MAX_CONNECTIONS = 16
HELLO = b"GET /%s HTTP/1.1\r\nHost: x\r\n\r\n"
LAST_REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"


async def respond(send: Send, body: bytes) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
    await send({"type": "http.response.body", "body": body})


async def application(scope: Message, receive: Receive, send: Send) -> None:
    """Respond to every request, and identify the client by the name in the path."""
    if name := scope["path"].strip("/"):
        connection_of(scope).mark_used(name)
    await respond(send, b"hello")


async def serve(listener: socket.socket) -> None:
    await serve_http(application, listener)


@pytest.fixture
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "REQUEST_SECONDS", 0.1)
    monkeypatch.setattr(listening, "SWEEP_SECONDS", 0.01)


@pytest.fixture
def tls_server(tmp_path: Path) -> Iterator[ServedHttp]:
    ca = create_ca("monitors")
    for name, content in zip(("crt", "key"), issue(*ca, "c" * 64, Role.NODE, "node-1"), strict=True):
        (tmp_path / name).write_bytes(content)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    with ServedHttp(lambda listener: serve_http(application, listener, tls=tls, connections=MAX_CONNECTIONS)) as served:
        yield served


def connect_tls(served: ServedHttp) -> ssl.SSLSocket:
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    return client.wrap_socket(served.connect())


def abandon_connection(served: ServedHttp, sent: bytes) -> None:
    """Send bytes over TLS, and then only wait until the server has shut down the TCP connection."""
    with suppress(ConnectionError, ssl.SSLError), connect_tls(served) as connection:
        connection.sendall(sent)
        while socket.socket.recv(connection, 65536):  # This reads below TLS, so it never answers a close_notify.
            pass


def is_open(connection: socket.socket, name: bytes = b"") -> bool:
    """Return whether a request on the connection still gets a response."""
    try:
        connection.sendall(HELLO % name)
        return bool(connection.recv(65536))
    except OSError:
        return False


def test_http_server_under_connection_flood_keeps_serving_identified_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "connection_limit", lambda: MAX_CONNECTIONS)
    with ServedHttp(serve) as served:
        known = [served.connect() for _ in range(3)]
        assert all(is_open(connection, b"anna") for connection in known)
        crowd = [served.connect() for _ in range(5 * MAX_CONNECTIONS)]
        assert served.get("/ben")[0] == 200
        assert all(is_open(connection, b"anna") for connection in known)
        assert sum(map(is_open, crowd)) < MAX_CONNECTIONS
        for connection in (*known, *crowd):
            connection.close()


@pytest.mark.usefixtures("short_timeouts")
@pytest.mark.parametrize("sent", [b"", b"GET / HT", b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nx"])
def test_http_server_closes_unidentified_idle_connection(sent: bytes) -> None:
    with ServedHttp(serve) as served, served.connect() as known, served.connect() as silent:
        assert is_open(known, b"anna")
        silent.sendall(sent)
        while silent.recv(65536):  # Read until the server closes the connection.
            pass
        assert is_open(known, b"anna"), "an identified client may stay idle"


@pytest.mark.usefixtures("short_timeouts")
def test_http_server_closes_connection_with_stalled_tls_handshake(tls_server: ServedHttp) -> None:
    with tls_server.connect() as silent:
        assert silent.recv(1) == b""


@pytest.mark.usefixtures("short_timeouts")
@pytest.mark.parametrize("sent", [LAST_REQUEST, HELLO % b"", b"no HTTP\r\n\r\n", b"GET / HT"])
def test_tls_server_ends_a_connection_that_its_client_leaves_open_without_an_error(
    tls_server: ServedHttp, sent: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """A browser does not answer the end of a TLS session, so the server has to end a connection that it has closed.

    On Python 3.11.2, which Debian 12 has, a TLS transport that was closed twice raises in all its methods.
    """
    abandon_connection(tls_server, sent)
    with connect_tls(tls_server) as other:
        assert is_open(other, b"anna")
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.usefixtures("short_timeouts")
@pytest.mark.parametrize(
    ("owner", "method"),
    [
        *((http._Protocol, name) for name in ("__init__", "connection_made", "parse", "_close", "connection_lost")),
        *((asyncio.sslproto._SSLProtocolTransport, name) for name in ("write", "close", "abort")),
    ],
)
def test_tls_server_survives_an_exception_at_any_stage_of_a_connection(
    tls_server: ServedHttp, owner: type, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_failed = threading.Event()

    def fail(*_: object) -> None:
        has_failed.set()
        raise AttributeError

    with monkeypatch.context() as patch:
        patch.setattr(owner, method, fail)
        # On a busy machine, the short timeout can end a connection before it reaches the stage, so try further ones.
        deadline = time.monotonic() + WAIT_SECONDS
        while not has_failed.is_set():
            assert time.monotonic() < deadline, "no connection reached the stage"
            abandon_connection(tls_server, HELLO % b"")
    monkeypatch.setattr(listening, "REQUEST_SECONDS", WAIT_SECONDS)  # The next client must not race the short timeout.
    with connect_tls(tls_server) as other:
        assert is_open(other, b"anna")


def test_http_server_out_of_file_descriptors_logs_once_and_recovers(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    accept = asyncio.SelectorEventLoop.sock_accept
    left = [OSError(errno.EMFILE, "Too many open files")] * 20

    async def fail(loop: Any, listener: Any) -> Any:
        if left:
            raise left.pop()
        return await accept(loop, listener)

    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_accept", fail)
    monkeypatch.setattr(listening, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(http, "connection_limit", lambda: MAX_CONNECTIONS)
    with caplog.at_level(logging.INFO), ServedHttp(serve) as served:
        assert served.get("/")[0] == 200
    assert [record.getMessage() for record in caplog.records] == ["cannot accept connections: Too many open files"]


def test_http_server_on_shutdown_finishes_running_request() -> None:
    begun = threading.Event()
    stopped = asyncio.Event()

    async def slow(scope: Message, receive: Receive, send: Send) -> None:
        begun.set()
        await stopped.wait()
        await respond(send, b"done")

    with ServedHttp(lambda listener: serve_http(slow, listener)) as served:
        connection = served.connect()
        connection.sendall(HELLO % b"")
        begun.wait()
        served.loop.call_soon_threadsafe(served.loop.call_later, 0.1, stopped.set)
    with connection:
        assert b"done" in connection.recv(65536)
