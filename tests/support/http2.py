"""HTTP/2 by hand, for clients that gRPC would not let be rude: RFC 9113, as much of it as an attack needs."""

from __future__ import annotations

import asyncio
import ssl
import struct
import tempfile
from pathlib import Path
from typing import Final

DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
WINDOW_UPDATE = 8
END_STREAM = 1
END_HEADERS = 4
ACK = 1
INITIAL_WINDOW_SIZE: Final = 4
CANCEL: Final = 8
MAX_FRAME_BYTES: Final = 16_384


def tls_context(certificate: bytes = b"", key: bytes = b"") -> ssl.SSLContext:
    """TLS that trusts everybody, with a certificate of one's own or none."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    if certificate:
        with tempfile.NamedTemporaryFile() as file:
            Path(file.name).write_bytes(certificate + key)
            context.load_cert_chain(file.name)
    return context


def frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return len(body).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + body


def headers(path: str) -> bytes:
    """The headers of a gRPC call, uncompressed (RFC 7541, section 6.2.2)."""
    fields = {
        ":method": "POST",
        ":scheme": "https",
        ":path": path,
        ":authority": "localhost",
        "content-type": "application/grpc",
        "te": "trailers",
        "grpc-timeout": "600S",
    }
    return b"".join(
        b"\0" + bytes([len(name)]) + name.encode() + bytes([len(value)]) + value.encode()
        for name, value in fields.items()
    )


class Connection:
    """One connection. It reads no answer beyond `window` bytes a stream; `run` answers pings and settings,
    and comes back when the other side has closed.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, window: int) -> None:
        self._reader = reader
        self._writer = writer
        self._next_stream = 1
        self.room: dict[int, int] = {}
        """What may still be sent on each stream."""
        self.room_in_all = 65_535
        """The same for the connection. The other side closes it when more is sent (RFC 9113, section 6.9.1)."""
        self.ended: dict[int, None] = {}
        """Streams that the other side has ended."""
        self._room_of_new = 65_535
        settings = struct.pack(">HI", INITIAL_WINDOW_SIZE, window)
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, settings))

    @classmethod
    async def open(cls, address: str, context: ssl.SSLContext, window: int = 65_535) -> Connection:
        host, _, port = address.rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port), ssl=context), window)

    def call(self, path: str, request: bytes, *, announced: int | None = None) -> int:
        """Begin a call; its stream. With `announced`, the request is said to be that long, and more may
        follow.
        """
        stream = self._next_stream
        self._next_stream = self._next_stream + 2
        self.room[stream] = self._room_of_new
        self._writer.write(frame(HEADERS, END_HEADERS, stream, headers(path)))
        size = len(request) if announced is None else announced
        self.send(stream, b"\0" + size.to_bytes(4, "big") + request, end=announced is None)
        return stream

    def send(self, stream: int, data: bytes, *, end: bool = False) -> None:
        """Send some of a request, all of which must have room."""
        self.room[stream] -= len(data)
        self.room_in_all -= len(data)
        while True:
            part = data[:MAX_FRAME_BYTES]
            data = data[MAX_FRAME_BYTES:]
            self._writer.write(frame(DATA, END_STREAM if end and not data else 0, stream, part))
            if not data:
                return

    def give_up(self, stream: int) -> None:
        """Say that nobody waits for an answer any more."""
        self._writer.write(frame(RST_STREAM, 0, stream, struct.pack(">I", CANCEL)))

    async def run(self) -> None:
        """Go on until the connection ends."""
        try:
            while True:
                head = await self._reader.readexactly(9)
                body = await self._reader.readexactly(int.from_bytes(head[:3], "big"))
                self._take(head[3], head[4], int.from_bytes(head[5:], "big"), body)
        except (OSError, EOFError):
            self.close()

    def _take(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == PING and not flags & ACK:
            self._writer.write(frame(PING, ACK, 0, body))
        elif kind == SETTINGS and not flags & ACK:
            self._writer.write(frame(SETTINGS, ACK, 0))
            for number, value in struct.iter_unpack(">HI", body):
                if number == INITIAL_WINDOW_SIZE:
                    self._room_of_new = value
        elif (kind == HEADERS and flags & END_STREAM) or kind == RST_STREAM:
            self.ended[stream] = None
        elif kind == WINDOW_UPDATE and not stream:
            self.room_in_all += int.from_bytes(body, "big")
        elif kind == WINDOW_UPDATE and stream in self.room:
            self.room[stream] += int.from_bytes(body, "big")

    def close(self) -> None:
        self._writer.transport.abort()  # gRPC does not answer the alert that ends TLS
