"""The floor: the least that Python and gRPC need for the shape of a permit, without a policy, a log or validation.

An agent posts a call and its newest messages to a sidecar. The sidecar sends them to four voters over mutual TLS. Each
voter hashes and signs them, and the sidecar responds when it has verified three signatures. Calls that arrive while a
voter is busy share the next message and its signature, as they do in the product.

The arguments are `voter DIRECTORY NUMBER PORT`, `sidecar DIRECTORY PORT...` or `agent DIRECTORY`.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import os
import sys
from collections.abc import AsyncIterator
from hashlib import sha256
from pathlib import Path
from typing import Any, cast

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import json, msgpack
from nacl.signing import SigningKey
from tests.benchmarks.calls.agent import Client, Connections, http_body, serve
from tests.benchmarks.calls.conversations import Call

VOTERS = 4
QUORUM = 3
KEYS = [SigningKey(bytes([number]) * 32) for number in range(VOTERS)]
OPTIONS = [("grpc.http2.bdp_probe", 0), ("grpc.enable_http_proxy", 0)]


def write_certificate(directory: Path) -> None:
    """Write the one self-signed TLS certificate that all processes use and trust."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=localhost")
    now, day = dt.datetime.now(dt.UTC), dt.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    pem = serialization.Encoding.PEM
    (directory / "crt").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    (directory / "key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


async def run_voter(directory: Path, number: int, port: str) -> None:
    async def sign(messages: AsyncIterator[bytes], _context: object) -> AsyncIterator[bytes]:
        async for message in messages:
            digests = [sha256(request).digest() for request in msgpack.decode(message)]
            yield msgpack.encode([digests, KEYS[number].sign(b"".join(digests)).signature])

    key, certificate = (directory / "key").read_bytes(), (directory / "crt").read_bytes()
    server = grpc.aio.server(options=OPTIONS)
    methods: dict[str, Any] = {"Sign": grpc.stream_stream_rpc_method_handler(sign)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Floor", methods)])
    server.add_secure_port(f"127.0.0.1:{port}", grpc.ssl_server_credentials([(key, certificate)], certificate, True))
    await server.start()
    await server.wait_for_termination()


class Sidecar:
    def __init__(self) -> None:
        self._outboxes = [asyncio.Queue[bytes]() for _ in range(VOTERS)]
        self._waiting: dict[bytes, tuple[asyncio.Transport, list[bytes]]] = {}

    async def run(self, directory: Path, ports: list[str]) -> None:
        key, certificate = (directory / "key").read_bytes(), (directory / "crt").read_bytes()
        credentials = grpc.ssl_channel_credentials(certificate, key, certificate)
        options = [*OPTIONS, ("grpc.ssl_target_name_override", "localhost")]
        channels = [grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, options) for port in ports]
        for channel in channels:
            await channel.channel_ready()
        await asyncio.get_running_loop().create_unix_server(lambda: Connection(self), directory / "s", backlog=1024)
        await asyncio.gather(*(self._exchange(number, channel) for number, channel in enumerate(channels)))

    def submit(self, body: bytes, transport: asyncio.Transport) -> None:
        request = json.encode(json.decode(body)) + os.urandom(16)
        self._waiting[sha256(request).digest()] = transport, []
        for outbox in self._outboxes:
            outbox.put_nowait(request)

    async def _exchange(self, number: int, channel: Any) -> None:
        stream, outbox = channel.stream_stream("/Floor/Sign")(), self._outboxes[number]
        while True:
            batch = [await outbox.get(), *(outbox.get_nowait() for _ in range(outbox.qsize()))]
            await stream.write(msgpack.encode(batch))
            digests, signature = msgpack.decode(await stream.read())
            if awaited := [digest for digest in digests if digest in self._waiting]:
                KEYS[number].verify_key.verify(b"".join(digests), signature)
            for digest in awaited:
                transport, signatures = self._waiting[digest]
                signatures.append(signature)
                if len(signatures) == QUORUM:
                    del self._waiting[digest]
                    body = json.encode(signatures)
                    transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))


class Connection(asyncio.Protocol):
    def __init__(self, sidecar: Sidecar) -> None:
        self._sidecar = sidecar
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if (body := http_body(self._received)) is not None:
            self._received = b""
            self._sidecar.submit(body, self._transport)


class Floor(Client):
    def __init__(self, directory: Path) -> None:
        self._connections = Connections(str(directory / "s"))

    def allows(self, call: Call) -> bool:
        return len(json.decode(self._connections.post("/", self._body(call)))) == QUORUM

    async def allows_async(self, call: Call) -> bool:
        return len(json.decode(await self._connections.post_async("/", self._body(call)))) == QUORUM

    @staticmethod
    def _body(call: Call) -> bytes:
        return json.encode({"tool": call.tool, "arguments": call.arguments, "messages": (call.messages or [])[-2:]})


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["voter", directory, number, port]:
            asyncio.run(run_voter(Path(directory), int(number), port))
        case ["sidecar", directory, *ports]:
            asyncio.run(Sidecar().run(Path(directory), ports))
        case ["agent", directory]:
            serve(Floor(Path(directory)))
