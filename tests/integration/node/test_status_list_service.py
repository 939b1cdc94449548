"""Whoever calls the port of the list, from however many addresses, gets a bounded share of the node."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest
from tests.support.served_http import WAIT_SECONDS, ServedHttp

from replication.node.rpc import status_list_service
from replication.node.rpc.status_list_service import StatusListService

ROOM = 8


class Files(StatusListService):
    """Has any file at once, but the head, which never changes. `waiting` counts who waits for that."""

    def __init__(self) -> None:
        super().__init__(None)  # type: ignore[arg-type]  # only `file` uses the driver
        self.waiting = 0
        self.stopped = asyncio.Event()

    async def file(self, name: str, unless: str = "", wait_seconds: float = 0) -> bytes | None:
        if name == "head.json":
            self.waiting += 1
            try:
                await self.stopped.wait()
            finally:
                self.waiting -= 1
        return b"[]"


@contextmanager
def serving() -> Iterator[tuple[Files, int]]:
    files = Files()

    async def serve(place: socket.socket) -> None:
        try:
            await files.serve(place, ROOM)
        finally:
            files.stopped.set()
            while files.waiting:
                await asyncio.sleep(0)
            await asyncio.sleep(0)  # for their connections to be closed

    with ServedHttp(serve) as served:
        yield files, served.port


def call(port: int, host: int, said: bytes) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port), WAIT_SECONDS, (f"127.0.1.{host}", 0))
    connection.sendall(said)
    return connection


def answers(port: int, host: int, requests: int = 1) -> int:
    heard = b""
    with suppress(ConnectionError), call(port, host, b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n" * requests) as connection:
        while more := connection.recv(65536):
            heard += more
    return heard.count(b" 200 OK")


def test_many_addresses_share_one_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_list_service, "REQUESTS_PER_SECOND_IN_ALL", 100)
    with serving() as (_, port):
        began = time.monotonic()
        assert sum(answers(port, host, requests=5) for host in range(1, 151)) == 150
        assert time.monotonic() - began >= 0.5


def test_one_address_leaves_the_others_their_share(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_list_service, "REQUESTS_PER_SECOND", 0.01)
    monkeypatch.setattr(status_list_service, "REQUESTS_BURST", 3)
    with serving() as (_, port):
        assert [answers(port, host) for host in (1, 1, 1, 1, 2)] == [1, 1, 1, 0, 1]


def test_who_waits_and_is_evicted_leaves_nothing_behind() -> None:
    with serving() as (files, port):
        for host in range(1, 10 * ROOM):
            call(port, host, b"GET /head.json HTTP/1.1\r\nHost: x\r\n\r\n").close()
            assert answers(port, host) == 1
        assert files.waiting <= ROOM
