"""Tests that HTTP clients of the status list get a bounded share of the node, however many addresses they use."""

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

MAX_CONNECTIONS = 8


class FakeService(StatusListService):
    """A status list service that returns any file immediately, except the head, for which requests wait forever."""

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
def serving() -> Iterator[tuple[FakeService, int]]:
    files = FakeService()

    async def serve(listening_socket: socket.socket) -> None:
        try:
            await files.serve(listening_socket, MAX_CONNECTIONS)
        finally:
            files.stopped.set()
            while files.waiting:
                await asyncio.sleep(0)
            await asyncio.sleep(0)  # Let their connections close.

    with ServedHttp(serve) as served:
        yield files, served.port


def call(port: int, host: int, request: bytes) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port), WAIT_SECONDS, (f"127.0.1.{host}", 0))
    connection.sendall(request)
    return connection


def count_responses(port: int, host: int, requests: int = 1) -> int:
    received = b""
    with suppress(ConnectionError), call(port, host, b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n" * requests) as connection:
        while more := connection.recv(65536):
            received += more
    return received.count(b" 200 OK")


def test_status_list_requests_from_many_addresses_share_one_rate_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_list_service, "TOTAL_REQUESTS_PER_SECOND", 100)
    with serving() as (_, port):
        started = time.monotonic()
        assert sum(count_responses(port, host, requests=5) for host in range(1, 151)) == 150
        assert time.monotonic() - started >= 0.5


def test_status_list_rate_limit_for_one_address_does_not_affect_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_list_service, "REQUESTS_PER_SECOND", 0.01)
    monkeypatch.setattr(status_list_service, "REQUESTS_BURST", 3)
    with serving() as (_, port):
        assert [count_responses(port, host) for host in (1, 1, 1, 1, 2)] == [1, 1, 1, 0, 1]


def test_evicting_long_poll_connection_ends_its_request_handler() -> None:
    with serving() as (files, port):
        for host in range(1, 10 * MAX_CONNECTIONS):
            call(port, host, b"GET /head.json HTTP/1.1\r\nHost: x\r\n\r\n").close()
            assert count_responses(port, host) == 1
        assert files.waiting <= MAX_CONNECTIONS
