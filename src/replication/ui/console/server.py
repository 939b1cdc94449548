"""Starts the web console in one of its two forms.

`serve_local` serves the operator of this host, who signs in with a single-use link. Agents may run on the same host, so
it uses a random address and a secret path. `serve_shared` serves approvers and viewers at a fixed URL, because browsers
tie an approver's device key to that origin. Both then open the socket, start the cache and run the application.
"""

from __future__ import annotations

import asyncio
import errno
import secrets
import socket
import ssl
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from replication._util.addresses import split_address
from replication._util.errors import ListenError
from replication._util.host.systemd import notify_ready
from replication._util.http import serve_http
from replication._util.listener import listening
from replication._util.paths import require_exclusive
from replication._util.tasks import run_together
from replication._util.tls_files import pem_path
from replication.admin.enrollment.addresses import pick_free_ports
from replication.api.client import AsyncClient, ClientConfig
from replication.errors import CallerError, OperatorError
from replication.ui.console.app import application
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.context import Console, SignIn
from replication.ui.console.devices import ConsoleDirectory, DeviceSignIn
from replication.ui.console.links import LinkSignIn, proposal_links
from replication.ui.console.middleware import SecurityMiddleware
from replication.ui.console.sessions import SessionStore

OPERATOR: Final = "operator"
"""The name of the user who opens the sign-in link of a local console."""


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
        if not self.certificate and (self.proxy_certificate or (self.url.startswith("https:") and not self.is_unix)):
            raise CallerError(
                "HTTPS requires --tls-cert and --tls-key. For a reverse proxy on this host, use --listen "
                "unix:PATH instead."
            )
        if self.proxy_header and not (self.is_unix or self.proxy_certificate):
            raise CallerError(
                "--proxy-header requires --proxy-cert or --listen unix:PATH. Otherwise any client could forge "
                "the header."
            )

    @property
    def is_unix(self) -> bool:
        return self.listen.startswith("unix:")


def random_loopback_address(port: int = 0, *, is_forwardable: bool = False) -> ConsoleAddress:
    """Return a console address with a random loopback host and a secret path, on a free port by default.

    The host is new for each run, because a page that the browser opened earlier at the same origin could have left a
    service worker, which would read the sign-in link. Browsers also send cookies to every port of a host, including
    ports on which an agent listens. Scoping the cookie to a secret path covers an agent that has learned the host.

    By default, the host is an address in 127.0.0.0/8. With `is_forwardable`, it is a name under `.localhost` (RFC 6761)
    and the console listens on 127.0.0.1, which WSL and SSH clients on every system can forward.
    """
    port = port or pick_free_ports(1)[0]
    if is_forwardable:
        address = "127.0.0.1"
        host = f"acp-{secrets.token_hex(6)}.localhost"
    else:
        address = ".".join(("127", *(str(1 + secrets.randbelow(254)) for _ in range(3))))
        host = address
    return ConsoleAddress(f"{address}:{port}", f"http://{host}:{port}/{secrets.token_urlsafe(16)}")


@contextmanager
def _reserve_ipv6_port(port: int) -> Iterator[None]:
    """Keep other programs from listening on a port of ::1, which browsers try first for a name under `.localhost`."""
    with ExitStack() as stack:
        try:
            stack.enter_context(socket.socket(socket.AF_INET6)).bind(("::1", port))
        except OSError as error:
            if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):  # Without IPv6, no program can listen.
                raise ListenError(
                    f"Cannot reserve [::1]:{port}: {error.strerror}. Choose another port with --port."
                ) from error
        yield


async def serve_local(
    config: ClientConfig,
    voters: Sequence[str],
    *,
    port: int = 0,
    is_development: bool = False,
    sample_command: str = "",
    is_forwarded: bool = False,
    links: SessionStore | None = None,
    link_requested: Callable[[], Awaitable[object]] = asyncio.Future,
    ready: Callable[[str], object],
) -> None:
    """Serve a console for the operator of this host until the task is canceled.

    Args:
        config: The client configuration for the cluster.
        voters: The voters for which the operator votes.
        port: The port on the loopback interface, or 0 for a free port.
        is_development: Whether the console belongs to `acp dev`.
        sample_command: The command that runs a sample agent, which an empty inbox suggests.
        is_forwarded: Whether to listen on all interfaces, because a container engine forwards the port to the
            loopback interface of the browser's host.
        links: The store of sign-in links, with which the caller can create more links. Defaults to a temporary store.
        link_requested: A function that waits until the user asks for another sign-in link. By default, nobody can.
        ready: A function that receives each single-use sign-in link, and the first once the console is listening.

    Raises:
        OperatorError: The port cannot be used.
    """
    address = random_loopback_address(port, is_forwardable=is_development or is_forwarded)
    if is_forwarded:
        address = replace(address, listen=f"0.0.0.0:{split_address(address.listen)[1]}")
    reservation = _reserve_ipv6_port(split_address(address.listen)[1]) if is_development else nullcontext()
    with reservation, tempfile.TemporaryDirectory(prefix="acp-console-") as scratch:
        sessions = links or SessionStore(Path(scratch))
        await _serve(
            config,
            address,
            lambda console: LinkSignIn(console, sessions, tuple(voters)),
            lambda: ready(f"{address.url}/enter?link={sessions.invite(OPERATOR)}"),
            link_requested=link_requested,
            own_node=voters[0] if len(voters) == 1 else None,
            is_development=is_development,
            sample_command=sample_command,
        )


async def serve_shared(
    config: ClientConfig, directory: ConsoleDirectory, address: ConsoleAddress, ready: Callable[[], object]
) -> None:
    """Serve a console for approvers and viewers until the task is canceled.

    Args:
        config: The client configuration for the cluster, with a viewer's TLS certificate.
        directory: The console's state on disk.
        address: The listen address and TLS settings.
        ready: A function that is called once the console is listening.

    Raises:
        OperatorError: The address or a TLS certificate cannot be used.
    """

    def sign_in(console: Console) -> SignIn:
        directory.pin_origin(address.url)
        return DeviceSignIn(console, directory, address.proxy_header)

    await _serve(config, address, sign_in, ready)


async def _serve(
    config: ClientConfig,
    address: ConsoleAddress,
    sign_in: Callable[[Console], SignIn],
    ready: Callable[[], object],
    *,
    link_requested: Callable[[], Awaitable[object]] = asyncio.Future,
    own_node: str | None = None,
    is_development: bool = False,
    sample_command: str = "",
) -> None:
    async def announce() -> None:
        ready()
        notify_ready()
        while True:
            await link_requested()
            ready()

    tls = _tls(address)
    with listening(address.listen, "--port or --listen", 0o660) as listener:
        # Without retries, pages show immediately that the node is down or cannot commit a vote.
        async with AsyncClient(config, rounds=1) as client:
            cache = ConsoleCache(client, own_node)
            console = Console(cache, address.url, sign_in, is_development=is_development, sample_command=sample_command)
            async with cache.running():
                public = proposal_links(address.url) if is_development else []
                app = SecurityMiddleware(application(console), address.url, public)
                await run_together((announce(), serve_http(app, listener, tls=tls)))


def _tls(address: ConsoleAddress) -> ssl.SSLContext | None:
    if address.certificate is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        for file in filter(None, (address.certificate, address.key, address.proxy_certificate)):
            require_exclusive(file)
        with pem_path(address.certificate) as chain, pem_path(address.key or address.certificate) as key:
            context.load_cert_chain(chain, key)
        if address.proxy_certificate:
            # The proxy's certificate is the only trust anchor, regardless of its issuer.
            with pem_path(address.proxy_certificate) as proxy:
                context.load_verify_locations(proxy)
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
