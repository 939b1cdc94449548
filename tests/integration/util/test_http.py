"""Who only connects keeps nobody out, at whatever serves HTTP."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
import threading
from pathlib import Path
from typing import Any

import pytest
from tests.support.certificates import issue
from tests.support.served_http import ServedHttp

from replication._util import http
from replication._util import listener as listening
from replication._util.http import Message, Receive, Send, serve_http, visit_of
from replication.crypto.pki import create_authority
from replication.crypto.roles import Role

ROOM = 16
HELLO = b"GET /%s HTTP/1.1\r\nHost: x\r\n\r\n"


async def answer(send: Send, body: bytes) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
    await send({"type": "http.response.body", "body": body})


async def application(scope: Message, receive: Receive, send: Send) -> None:
    """Whoever names itself in the path is known."""
    if name := scope["path"].strip("/"):
        visit_of(scope).used_by(name)
    await answer(send, b"hello")


async def serve(place: socket.socket) -> None:
    await serve_http(application, place)


@pytest.fixture
def no_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "REQUEST_SECONDS", 0.1)
    monkeypatch.setattr(listening, "TIDY_SECONDS", 0.01)


def is_open(connection: socket.socket, name: bytes = b"") -> bool:
    """Whether a connection still leads to an answer."""
    try:
        connection.sendall(HELLO % name)
        return bool(connection.recv(65536))
    except OSError:
        return False


def test_who_is_known_keeps_its_connection_and_gets_new_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "room_for_connections", lambda: ROOM)
    with ServedHttp(serve) as served:
        known = [served.connect() for _ in range(3)]
        assert all(is_open(connection, b"anna") for connection in known)
        crowd = [served.connect() for _ in range(5 * ROOM)]
        assert served.get("/ben")[0] == 200
        assert all(is_open(connection, b"anna") for connection in known)
        assert sum(map(is_open, crowd)) < ROOM
        for connection in (*known, *crowd):
            connection.close()


@pytest.mark.usefixtures("no_patience")
@pytest.mark.parametrize("said", [b"", b"GET / HT", b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nx"])
def test_silence_is_not_listened_to_for_long(said: bytes) -> None:
    with ServedHttp(serve) as served, served.connect() as known, served.connect() as silent:
        assert is_open(known, b"anna")
        silent.sendall(said)
        while silent.recv(65536):  # at last there is nothing more
            pass
        assert is_open(known, b"anna"), "who is known may rest"


@pytest.mark.usefixtures("no_patience")
def test_nobody_may_shake_hands_for_long(tmp_path: Path) -> None:
    authority = create_authority("monitors")
    for name, content in zip(("crt", "key"), issue(*authority, "c" * 64, Role.NODE, "node-1"), strict=True):
        (tmp_path / name).write_bytes(content)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    with ServedHttp(lambda place: serve_http(application, place, tls=tls)) as served, served.connect() as silent:
        assert silent.recv(1) == b""


def test_files_run_out(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """One line says so, and it goes on as soon as there are some again."""
    accept = asyncio.SelectorEventLoop.sock_accept
    left = [OSError(errno.EMFILE, "Too many open files")] * 20

    async def fail(loop: Any, listener: Any) -> Any:
        if left:
            raise left.pop()
        return await accept(loop, listener)

    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_accept", fail)
    monkeypatch.setattr(listening, "RETRY_SECONDS", 0.001)
    with caplog.at_level(logging.INFO), ServedHttp(serve) as served:
        assert served.get("/")[0] == 200
    assert [record.getMessage() for record in caplog.records] == ["no connection can be taken: Too many open files"]


def test_who_is_being_served_when_it_stops_gets_the_answer() -> None:
    begun = threading.Event()
    stopped = asyncio.Event()

    async def slow(scope: Message, receive: Receive, send: Send) -> None:
        begun.set()
        await stopped.wait()
        await answer(send, b"done")

    with ServedHttp(lambda place: serve_http(slow, place)) as served:
        connection = served.connect()
        connection.sendall(HELLO % b"")
        begun.wait()
        served.loop.call_soon_threadsafe(served.loop.call_later, 0.1, stopped.set)
    with connection:
        assert b"done" in connection.recv(65536)
