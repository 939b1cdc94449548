"""Stand-ins for the hosts and the name server of the internet. They record everything that reaches them."""

from __future__ import annotations

import datetime as dt
import ipaddress
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from socketserver import BaseServer
from typing import cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from tests.support.namespaces import NAME_SERVER, OWN_ADDRESS, PUBLIC_NETWORK, TRUST_STORE, Machine

from replication.protocol.crypto.pki import create_ca

Responder = Callable[[str, str, bytes, Mapping[str, str]], tuple[int, bytes | Iterable[bytes]]]
"""Maps a request's method, path, body and headers to a status and a body. An iterable body is streamed."""

TLS_PORT = 443


def _greet(*_request: object) -> tuple[int, bytes]:
    return 200, b"hello\n"


@dataclass
class Host:
    """A stand-in web server.

    Attributes:
        accepted: The number of TCP connections so far, with or without a request.
        connections: The connections that are still open.
        requests: The method and path of each request, such as `GET /`.
    """

    name: str
    address: str
    responder: Responder
    content_type: str
    accepted: int = 0
    connections: set[socket.socket] = field(default_factory=set)
    requests: list[str] = field(default_factory=list)


class Internet:
    """The remote network of a machine. Names without a stand-in do not resolve.

    Attributes:
        ca: The CA certificate of the stand-ins. On the machine, it also replaces the system's trust store.
        names: The IPv4 or IPv6 addresses of each name. A test may change them at any time.
        lookups: Every name that the name server was asked for.
    """

    def __init__(self, machine: Machine, stack: ExitStack) -> None:
        self.ca = machine.etc / TRUST_STORE.name
        self.names: dict[str, list[str]] = {}
        self.lookups: list[str] = []
        self._machine = machine
        self._stack = stack
        self._addresses = iter(ipaddress.ip_network(PUBLIC_NETWORK).hosts())
        certificate, self._ca_key = create_ca("stand-ins")
        self.ca.write_bytes(certificate)
        name_server = self._bind(NAME_SERVER, 53, socket.SOCK_DGRAM)
        threading.Thread(target=self._answer_lookups, args=[name_server], daemon=True).start()

    def host(
        self,
        name: str,
        responder: Responder = _greet,
        *,
        content_type: str = "text/plain",
        address: str = "",
        ports: Iterable[int] = (80, TLS_PORT),
    ) -> Host:
        """Start a web server, and point `name` at it. Port 443 speaks TLS, and every other port plain HTTP.

        The default address is a new public one. A loopback address or `OWN_ADDRESS` puts the server on the machine,
        where it needs ports above 1023.
        """
        host = Host(name, address or str(next(self._addresses)), responder, content_type)
        for port in ports:
            listener = self._bind(host.address, port, socket.SOCK_STREAM)
            listener.listen(1024)
            tls = self._tls_context(name) if port == TLS_PORT else None
            threading.Thread(target=_accept, args=[listener, host, tls], daemon=True).start()
        self.names[name] = [host.address]
        return host

    def _bind(self, address: str, port: int, kind: int) -> socket.socket:
        parsed = ipaddress.ip_address(address)
        family = socket.AF_INET if parsed.version == 4 else socket.AF_INET6
        is_remote = not parsed.is_loopback and address != OWN_ADDRESS
        bound = self._stack.enter_context(self._machine.socket(family, kind, is_remote=is_remote))
        self._stack.callback(_wake_reader, bound)
        bound.bind((address, port))
        return bound

    def _tls_context(self, name: str) -> ssl.SSLContext:
        ca_key = serialization.load_pem_private_key(self._ca_key, None)
        assert isinstance(ca_key, ec.EllipticCurvePrivateKey)
        issuer = x509.load_pem_x509_certificate(self.ca.read_bytes()).subject
        subject = x509.Name.from_rfc4514_string("CN=stand-in")
        key = ec.generate_private_key(ec.SECP256R1())
        now, day = dt.datetime.now(dt.UTC), dt.timedelta(days=1)
        certificate = (
            x509.CertificateBuilder(
                issuer, subject, key.public_key(), x509.random_serial_number(), now - day, now + day
            )
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
            .sign(ca_key, hashes.SHA256())
        )
        pem = serialization.Encoding.PEM
        private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        file = self.ca.with_name("stand-in.pem")
        file.write_bytes(certificate.public_bytes(pem) + private)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(file)
        return context

    def _answer_lookups(self, server: socket.socket) -> None:
        with suppress(OSError):
            while (received := server.recvfrom(512))[0]:
                query, sender = received
                server.sendto(self._answer(query), sender)

    def _answer(self, query: bytes) -> bytes:
        """Record a DNS query, and return the response (RFC 1035, section 4.1)."""
        labels, position = [], 12
        while length := query[position]:
            labels.append(query[position + 1 : position + 1 + length].decode("latin-1"))
            position += 1 + length
        name = ".".join(labels).lower()
        self.lookups.append(name)
        (record_type,) = struct.unpack_from("!H", query, position + 1)
        size = {1: 4, 28: 16}.get(record_type)  # The types A and AAAA.
        addresses = [ipaddress.ip_address(address).packed for address in self.names.get(name, ())]
        records = [struct.pack("!3HIH", 0xC00C, record_type, 1, 0, size) + one for one in addresses if len(one) == size]
        flags = 0x8180 if addresses else 0x8183  # No error, or no such name.
        header = query[:2] + struct.pack("!5H", flags, 1, len(records), 0, 0)
        return header + query[12 : position + 5] + b"".join(records)


def _wake_reader(bound: socket.socket) -> None:
    with suppress(OSError):
        bound.shutdown(socket.SHUT_RDWR)


def _accept(listener: socket.socket, host: Host, tls: ssl.SSLContext | None) -> None:
    with suppress(OSError):
        while True:
            connection, _ = listener.accept()
            host.accepted += 1
            host.connections.add(connection)
            threading.Thread(target=_serve, args=[connection, host, tls], daemon=True).start()


def _serve(connection: socket.socket, host: Host, tls: ssl.SSLContext | None) -> None:
    try:
        with suppress(OSError), tls.wrap_socket(connection, server_side=True) if tls else connection as stream:
            _Handler(stream, ("", 0), cast(BaseServer, host))
    finally:
        host.connections.discard(connection)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self) -> None:
        host = cast(Host, self.server)
        host.requests.append(f"{self.command} {self.path}")
        request_body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        status, body = host.responder(self.command, self.path, request_body, dict(self.headers))
        self.send_response(status)
        self.send_header("Content-Type", host.content_type)
        if status == 401:
            self.send_header("WWW-Authenticate", 'Basic realm="stand-in"')
        if isinstance(body, bytes):
            self.send_header("Content-Length", str(len(body)))
            body = [body]
        else:
            self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.writelines(body)

    # http.server requires these names.
    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = respond  # noqa: N815

    def log_message(self, *_arguments: object) -> None:
        """Suppress the request log."""
