"""The console as a process: listens, and keeps the board up to date."""

from __future__ import annotations

import contextlib
import secrets
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path

from replication.client import AsyncClient, ClusterHandle
from replication.console.board import Board
from replication.console.entrance import Entrance
from replication.console.guard import Guard
from replication.console.site import Site
from replication.errors import OperatorError
from replication.node.http_server import serve_http
from replication.node.listening import listen_at
from replication.setup.addresses import pick_free_ports


@dataclass(frozen=True, slots=True)
class Address:
    """Where to listen, HOST:PORT, and the URL under which browsers find it. With a certificate it is HTTPS."""

    listen: str
    url: str
    certificate: Path | None = None
    key: Path | None = None


def address_of_its_own(port: int = 0) -> Address:
    """A random loopback address and secret path for one console, at a free port if none is given.

    Browsers send cookies to all ports of a host, including any that an agent serves. A host of its own in 127.0.0.0/8
    prevents that, except for servers bound to 0.0.0.0; scoping the cookie to a secret path covers those.
    """
    host = ".".join(("127", *(str(1 + secrets.randbelow(254)) for _ in range(3))))
    listen = f"{host}:{port or pick_free_ports(1)[0]}"
    return Address(listen, f"http://{listen}/{secrets.token_urlsafe(16)}")


async def serve(handle: ClusterHandle, entrance: Entrance, address: Address, ready: Callable[[], None]) -> None:
    """Serve until this is cancelled. `ready` is called once it does. Raises `OperatorError` for a port or certificate
    that cannot be used.
    """
    tls = None if address.certificate is None else _tls(address.certificate, address.key)
    with listen_at(address.listen, "--port or --listen") as place:
        async with site(handle, entrance, address.url) as guarded:
            ready()
            await serve_http(guarded, place, tls=tls)


@contextlib.asynccontextmanager
async def site(handle: ClusterHandle, entrance: Entrance, url: str) -> AsyncIterator[Guard]:
    """The application for a server, with its board kept up to date as long as it is open."""
    # No retries: pages should show at once that the node is down or cannot order a vote.
    async with AsyncClient(handle, rounds=1) as client:
        board = Board(client)
        async with board.kept():
            yield Guard(Site(board, entrance, url).application(), url)


def _tls(certificate: Path, key: Path | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key)
    except OSError as error:
        raise OperatorError(f"The certificate or key cannot be used: {error}. Check --tls-cert.") from error
    return context
