"""A minimal HTTP/2 client (RFC 9113) for attacks that the gRPC library cannot be made to send."""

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
    """Return a TLS context that accepts any server and optionally presents a client certificate."""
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
    """Return the uncompressed headers of a gRPC call (RFC 7541, section 6.2.2)."""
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
    """An HTTP/2 client connection that accepts at most `window` bytes of response per stream."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, window: int) -> None:
        self._reader = reader
        self._writer = writer
        self._next_stream = 1
        self.stream_windows: dict[int, int] = {}
        """The remaining send window of each stream, in bytes."""
        self.connection_window = 65_535
        """The remaining send window of the connection, in bytes. The server disconnects a client that exceeds the
        window (RFC 9113, section 6.9.1).
        """
        self.ended: dict[int, None] = {}
        """The streams that the server has ended."""
        self._initial_window = 65_535
        settings = struct.pack(">HI", INITIAL_WINDOW_SIZE, window)
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, settings))

    @classmethod
    async def open(cls, address: str, context: ssl.SSLContext, window: int = 65_535) -> Connection:
        host, _, port = address.rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port), ssl=context), window)

    def call(self, path: str, request: bytes, *, announced: int | None = None) -> int:
        """Start a gRPC call, and return its stream ID.

        If `announced` is given, the message header declares that length and the stream stays open for more data.
        """
        stream = self._next_stream
        self._next_stream = self._next_stream + 2
        self.stream_windows[stream] = self._initial_window
        self._writer.write(frame(HEADERS, END_HEADERS, stream, headers(path)))
        size = len(request) if announced is None else announced
        self.send(stream, b"\0" + size.to_bytes(4, "big") + request, end=announced is None)
        return stream

    def send(self, stream: int, data: bytes, *, end: bool = False) -> None:
        """Send request data, which must fit into the send windows."""
        self.stream_windows[stream] -= len(data)
        self.connection_window -= len(data)
        while True:
            part = data[:MAX_FRAME_BYTES]
            data = data[MAX_FRAME_BYTES:]
            self._writer.write(frame(DATA, END_STREAM if end and not data else 0, stream, part))
            if not data:
                return

    def cancel(self, stream: int) -> None:
        """Cancel a call by resetting its stream."""
        self._writer.write(frame(RST_STREAM, 0, stream, struct.pack(">I", CANCEL)))

    async def run(self) -> None:
        """Acknowledge pings and settings, and track the send windows, until the server closes the connection."""
        try:
            while True:
                head = await self._reader.readexactly(9)
                body = await self._reader.readexactly(int.from_bytes(head[:3], "big"))
                self._handle_frame(head[3], head[4], int.from_bytes(head[5:], "big"), body)
        except (OSError, EOFError):
            self.close()

    def _handle_frame(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == PING and not flags & ACK:
            self._writer.write(frame(PING, ACK, 0, body))
        elif kind == SETTINGS and not flags & ACK:
            self._writer.write(frame(SETTINGS, ACK, 0))
            for number, value in struct.iter_unpack(">HI", body):
                if number == INITIAL_WINDOW_SIZE:
                    self._initial_window = value
        elif (kind == HEADERS and flags & END_STREAM) or kind == RST_STREAM:
            self.ended[stream] = None
        elif kind == WINDOW_UPDATE and not stream:
            self.connection_window += int.from_bytes(body, "big")
        elif kind == WINDOW_UPDATE and stream in self.stream_windows:
            self.stream_windows[stream] += int.from_bytes(body, "big")

    def close(self) -> None:
        self._writer.transport.abort()  # gRPC does not respond to the TLS close_notify alert.
