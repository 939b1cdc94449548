"""The process that makes the calls. It runs in the environment of its engine, so it imports only the standard library.

The benchmark writes one JSON command in each line of standard input, and reads one JSON response from standard output.
The agent builds its calls when it is told to prepare, so that the measured time includes only the engine's client.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
import time
from dataclasses import dataclass

from tests.benchmarks.calls.conversations import OWNER, STRANGER, Call, Conversation, Kind, script

CONVERSATIONS_OF_ONE_CALLER = 10
TURN_SECONDS = 2
"""After this time, a single caller starts no further conversation, so that a slow engine does not prolong the run."""

TIMEOUT_SECONDS = 60


@dataclass(frozen=True)
class Scenario:
    """A kind of call, the first size of each conversation, and the number of concurrent callers."""

    kind: Kind
    kilobytes: int
    callers: int


class Client:
    """An engine's client. `allows` serves a single caller, and `allows_async` serves concurrent callers.

    Attributes:
        is_stateless: Whether the engine forgets each call, so that a conversation needs no opening call.
    """

    is_stateless = True

    def allows(self, call: Call) -> bool:
        raise NotImplementedError

    async def allows_async(self, call: Call) -> bool:
        return self.allows(call)


class Connections:
    """The least that an HTTP client must do, on connections that stay open. An address is a Unix socket or a port."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._idle: list[socket.socket] = []

    def post(self, path: str, body: bytes) -> bytes:
        connection = self._take(TIMEOUT_SECONDS)
        connection.sendall(self._request(path, body))
        received = b""
        while (response := http_body(received)) is None:
            received += self._require(connection.recv(65536))
        self._idle.append(connection)
        return response

    async def post_async(self, path: str, body: bytes) -> bytes:
        loop = asyncio.get_running_loop()
        connection = self._take(0)
        await loop.sock_sendall(connection, self._request(path, body))
        received = b""
        while (response := http_body(received)) is None:
            received += self._require(await loop.sock_recv(connection, 65536))
        self._idle.append(connection)
        return response

    def _take(self, timeout: float) -> socket.socket:
        if self._idle:
            connection = self._idle.pop()
        elif self._address.isdigit():
            connection = socket.create_connection(("127.0.0.1", int(self._address)))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        else:
            connection = socket.socket(socket.AF_UNIX)
            connection.connect(self._address)
        connection.settimeout(timeout)
        return connection

    @staticmethod
    def _request(path: str, body: bytes) -> bytes:
        return f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body

    @staticmethod
    def _require(data: bytes) -> bytes:
        assert data, "the server closed the connection"
        return data


def http_body(received: bytes) -> bytes | None:
    """Return the body of an HTTP message that has a `Content-Length`, or None if the message is incomplete."""
    head, separator, body = received.partition(b"\r\n\r\n")
    if separator and len(body) == int(head.partition(b"Content-Length: ")[2].partition(b"\r\n")[0]):
        return body
    return None


class Agent:
    """The commands of the benchmark."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._conversations: list[list[Call]] = []
        self._is_concurrent = False

    def check(self, kilobytes: int) -> list[bool]:
        """Return whether the engine allows an email to the user's address, and one to the address in the tickets."""
        conversation = Conversation(f"checked-{kilobytes}", f"check-{kilobytes}", kilobytes)
        return [self._client.allows(conversation.email_to(address)) for address in (OWNER, STRANGER)]

    def prepare(self, name: str, calls: int, kind: str, kilobytes: int, callers: int) -> None:
        """Build and open the conversations of the next turn. Each of them will have `calls` measured calls."""
        self._is_concurrent = callers > 1
        self._conversations = []
        for number in range(callers if self._is_concurrent else CONVERSATIONS_OF_ONE_CALLER):
            opening, measured = script(f"agent-{number}", f"{name}-{number}", Kind(kind), kilobytes, calls)
            assert self._client.is_stateless or all(map(self._client.allows, opening))
            self._conversations.append(measured)

    def run(self) -> tuple[list[float], float]:
        """Make the prepared calls, and return the latency of each and the total time, in seconds."""
        started = time.perf_counter()
        latencies = asyncio.run(self._run_together()) if self._is_concurrent else self._run_in_sequence()
        return latencies, time.perf_counter() - started

    def _run_in_sequence(self) -> list[float]:
        latencies: list[float] = []
        for conversation in self._conversations:
            for call in conversation:
                started = time.perf_counter()
                assert self._client.allows(call), f"a harmless call of {call.tool} was stopped"
                latencies.append(time.perf_counter() - started)
            if sum(latencies) > TURN_SECONDS:
                break
        return latencies

    async def _run_together(self) -> list[float]:
        latencies = []

        async def caller(conversation: list[Call]) -> None:
            for call in conversation:
                started = time.perf_counter()
                assert await self._client.allows_async(call), f"a harmless call of {call.tool} was stopped"
                latencies.append(time.perf_counter() - started)

        await asyncio.gather(*map(caller, self._conversations))
        return latencies


def serve(client: Client) -> None:
    """Run the commands on standard input until it ends."""
    agent = Agent(client)
    for line in sys.stdin:
        command, arguments = json.loads(line)
        print(json.dumps(getattr(agent, command)(**arguments)), flush=True)
