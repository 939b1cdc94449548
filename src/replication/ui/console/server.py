"""The console's server, which opens the listening socket and keeps the cache current."""

from __future__ import annotations

import secrets
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from replication._util.addresses import unix_socket_path
from replication._util.http import serve_http
from replication._util.listener import listen_at
from replication.admin.addresses import pick_free_ports
from replication.client import AsyncClient, ClientConfig
from replication.errors import CallerError, OperatorError
from replication.ui.console.app import VoterApp
from replication.ui.console.approver_app import ApproverApp, ConsoleDirectory
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.middleware import SecurityMiddleware
from replication.ui.console.sessions import SessionStore


@dataclass(frozen=True, slots=True)
class ConsoleAddress:
    """The listen address, public URL and TLS settings of a console.

    Attributes:
        listen: The address to listen on, as HOST:PORT or unix:PATH.
        url: The URL at which browsers reach the console.
        certificate: The TLS certificate. If it is set, the console serves HTTPS.
        key: The private key of the TLS certificate.
        proxy_header: The header in which a reverse proxy passes the name of the authenticated user.
        proxy_certificate: The client TLS certificate of the proxy. If it is set, no other client can connect.

    Raises:
        CallerError: HTTPS has no certificate, or clients other than the proxy could set `proxy_header`.
    """

    listen: str
    url: str
    certificate: Path | None = None
    key: Path | None = None
    proxy_header: str = ""
    proxy_certificate: Path | None = None

    def __post_init__(self) -> None:
        if not self.certificate and (
            self.proxy_certificate or (self.url.startswith("https:") and not self.socket_file)
        ):
            raise CallerError(
                "HTTPS requires --tls-cert and --tls-key. For a reverse proxy on this host, use --listen "
                "unix:PATH instead."
            )
        if self.proxy_header and not (self.socket_file or self.proxy_certificate):
            raise CallerError(
                "--proxy-header requires --proxy-cert or --listen unix:PATH. Otherwise any client could forge "
                "the header."
            )

    @property
    def socket_file(self) -> Path | None:
        return Path(unix_socket_path(self.listen)) if self.listen.startswith("unix:") else None


def random_loopback_address(port: int = 0) -> ConsoleAddress:
    """Return a console address with a random loopback IP address and a secret path, on a free port by default.

    Browsers send cookies to every port of a host, including ports on which an agent listens. A dedicated address in
    127.0.0.0/8 prevents this, except for servers bound to 0.0.0.0. Scoping the cookie to a secret path covers those
    servers.
    """
    host = ".".join(("127", *(str(1 + secrets.randbelow(254)) for _ in range(3))))
    listen = f"{host}:{port or pick_free_ports(1)[0]}"
    return ConsoleAddress(listen, f"http://{listen}/{secrets.token_urlsafe(16)}")


async def serve(
    config: ClientConfig, access: SessionStore | ConsoleDirectory, address: ConsoleAddress, ready: Callable[[], object]
) -> None:
    """Serve a console until the task is canceled.

    Args:
        config: The client configuration for the cluster.
        access: A `SessionStore` for a voter console, or a `ConsoleDirectory` for the approver console.
        address: The listen address and TLS settings.
        ready: A function that is called once the console is listening.

    Raises:
        OperatorError: The port or a TLS certificate cannot be used.
    """
    tls = _tls(address)
    file = address.socket_file
    with _listen_at_file(file) if file else listen_at(address.listen, "--port or --listen") as listener:
        # Without retries, pages show immediately that the node is down or cannot commit a vote.
        async with AsyncClient(config, rounds=1) as client:
            app: VoterApp | ApproverApp
            if isinstance(access, SessionStore):
                cache = ConsoleCache(client, config.single().voter_id)
                app = VoterApp(cache, access, address.url)
            else:
                access.pin_origin(address.url)
                cache = ConsoleCache(client, "")
                app = ApproverApp(cache, access, address.url, address.proxy_header)
            async with cache.running():
                ready()
                await serve_http(SecurityMiddleware(app.application(), address.url), listener, tls=tls)


def _listen_at_file(file: Path) -> socket.socket:
    """Listen on a Unix socket that only the current user and group can access."""
    if file.is_socket():
        with socket.socket(socket.AF_UNIX) as probe:
            if probe.connect_ex(str(file)):  # A stale socket from an earlier run.
                file.unlink()
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(str(file))
        file.chmod(0o660)  # Clients cannot connect before listen().
        listener.listen()
    except OSError as error:
        listener.close()
        raise OperatorError(f"Cannot listen on {file}: {error}. Choose another address with --listen.") from error
    return listener


def _tls(address: ConsoleAddress) -> ssl.SSLContext | None:
    if address.certificate is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(address.certificate, address.key)
        if address.proxy_certificate:
            # The proxy's certificate is the only trust anchor, regardless of its issuer.
            context.load_verify_locations(address.proxy_certificate)
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN
    except OSError as error:
        raise OperatorError(
            f"Cannot load a TLS certificate or key: {error}. Check --tls-cert, --tls-key and --proxy-cert."
        ) from error
    if context.get_ca_certs():
        raise OperatorError(
            f"{address.proxy_certificate} contains a CA certificate, so any certificate from that CA could "
            "impersonate the proxy. Use only the proxy's own certificate (basicConstraints CA:FALSE)."
        )
    return context
