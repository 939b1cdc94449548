"""A DNS server on loopback that gives every name the same IPv4 address."""

from __future__ import annotations

import socket
import socketserver
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_NO_SUCH_NAME = 3
_TYPE_A = 1


class MockDns(socketserver.UDPServer):
    """The server.

    Attributes:
        address: The address of every name, or None if no name exists.
        is_silent: Whether the server drops all queries.
        lookups: The number of queries for an IPv4 address so far.
    """

    address: str | None = None
    is_silent = False
    lookups = 0

    def finish_request(self, request, client_address) -> None:
        query, address = request[0], self.address
        question = query[12 : query.index(0, 12) + 5]
        wants_ipv4 = int.from_bytes(question[-4:-2]) == _TYPE_A
        self.lookups += wants_ipv4
        # The record points to the name in the question, and must not be cached (RFC 1035, 4.1.3 and 4.1.4).
        record = struct.pack(">HHHIH", 0xC00C, _TYPE_A, 1, 0, 4)
        answer = record + socket.inet_aton(address) if address and wants_ipv4 else b""
        header = struct.pack(">5H", 0x8180 | (0 if address else _NO_SUCH_NAME), 1, bool(answer), 0, 0)
        if not self.is_silent:
            self.socket.sendto(query[:2] + header + question + answer, client_address)


@contextmanager
def mock_dns(port: int = 0) -> Iterator[MockDns]:
    """Run a server that knows no name yet."""
    with MockDns(("127.0.0.1", port), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield server
        finally:
            server.shutdown()
