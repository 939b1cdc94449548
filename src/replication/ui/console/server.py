"""The console as a process: listens, and keeps the board up to date."""

from __future__ import annotations

import secrets
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from replication._util.http import serve_http
from replication._util.listener import listen_at
from replication.admin.addresses import pick_free_ports
from replication.client import AsyncClient, ClientConfig
from replication.errors import CallerError, OperatorError
from replication.ui.console.app import VoterSite
from replication.ui.console.approver_app import ApproverSite, ConsoleDirectory
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.middleware import Guard
from replication.ui.console.sessions import SessionStore


@dataclass(frozen=True, slots=True)
class Address:
    """Where to listen, HOST:PORT or unix:PATH, and the URL under which browsers find it.

    With a `certificate` it speaks HTTPS; with a `proxy_certificate` too, only to the client that has that one.
    `proxy_header` is where a proxy names whom it has signed in. Raises CallerError if others could send that header.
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
            raise CallerError("Give --tls-cert and --tls-key, or for a proxy on this host --listen unix:PATH.")
        if self.proxy_header and not (self.socket_file or self.proxy_certificate):
            raise CallerError("Anybody could send that header. Give --proxy-cert, or --listen unix:PATH.")

    @property
    def socket_file(self) -> Path | None:
        return Path(self.listen.removeprefix("unix:")) if self.listen.startswith("unix:") else None


def address_of_its_own(port: int = 0) -> Address:
    """A random loopback address and secret path for one console, at a free port if none is given.

    Browsers send cookies to all ports of a host, including any that an agent serves. A host of its own in 127.0.0.0/8
    prevents that, except for servers bound to 0.0.0.0; scoping the cookie to a secret path covers those.
    """
    host = ".".join(("127", *(str(1 + secrets.randbelow(254)) for _ in range(3))))
    listen = f"{host}:{port or pick_free_ports(1)[0]}"
    return Address(listen, f"http://{listen}/{secrets.token_urlsafe(16)}")


async def serve(
    handle: ClientConfig, access: SessionStore | ConsoleDirectory, address: Address, ready: Callable[[], object]
) -> None:
    """Serve a voter's console behind an `SessionStore`, or that of approvers, until cancelled. `ready` is called once it
    listens. Raises `OperatorError` for a port or certificate that cannot be used.
    """
    tls = _tls(address)
    file = address.socket_file
    with _listen_at_file(file) if file else listen_at(address.listen, "--port or --listen") as place:
        # No retries: pages should show at once that the node is down or cannot order a vote.
        async with AsyncClient(handle, rounds=1) as client:
            site: VoterSite | ApproverSite
            if isinstance(access, SessionStore):
                board = ConsoleCache(client, handle.single().voter_id)
                site = VoterSite(board, access, address.url)
            else:
                access.settle(address.url)
                board = ConsoleCache(client, "")
                site = ApproverSite(board, access, address.url, address.proxy_header)
            async with board.kept():
                ready()
                await serve_http(Guard(site.application(), address.url), place, tls=tls)


def _listen_at_file(file: Path) -> socket.socket:
    """A Unix socket for this user and group alone."""
    if file.is_socket():
        with socket.socket(socket.AF_UNIX) as probe:
            if probe.connect_ex(str(file)):  # left by a console that has ended
                file.unlink()
    place = socket.socket(socket.AF_UNIX)
    try:
        place.bind(str(file))
        file.chmod(0o660)  # nobody can connect before listen()
        place.listen()
    except OSError as error:
        place.close()
        raise OperatorError(f"Nobody can listen at {file}: {error}. Another address is set with --listen.") from error
    return place


def _tls(address: Address) -> ssl.SSLContext | None:
    if address.certificate is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(address.certificate, address.key)
        if address.proxy_certificate:
            # The proxy's own certificate is the only trust anchor, whoever has issued it.
            context.load_verify_locations(address.proxy_certificate)
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN
    except OSError as error:
        raise OperatorError(
            f"A certificate or key cannot be used: {error}. Check --tls-cert and --proxy-cert."
        ) from error
    if context.get_ca_certs():
        raise OperatorError(
            f"{address.proxy_certificate} has an authority's certificate: all that it issues would pass for the proxy. "
            "Give the proxy's own alone (basicConstraints CA:FALSE)."
        )
    return context
