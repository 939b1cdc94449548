"""The `acp policy serve` command, which runs a stateless monitor worker, and `acp policy pin`."""

from __future__ import annotations

import logging
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from replication._util.addresses import UNIX, is_address, is_loopback, split_address
from replication._util.listener import listening
from replication._util.logs import configure_logging
from replication.cli.output import CommandResult
from replication.cli.signals import until_stopped
from replication.errors import CallerError, OperatorError
from replication.node.config import PermitSettings
from replication.node.policy_server import DRAIN_SECONDS, MIN_TOKEN_CHARACTERS, PolicyServer
from replication.policy.remote.connection import read_pin, read_token
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.worker import PolicyProcess

_log = logging.getLogger(__name__)


def serve(
    listen: Annotated[str, typer.Option(help="Address to listen on: HOST:PORT or unix:PATH.", metavar="ADDRESS")],
    token_file: Annotated[
        Path, typer.Option(help="File with the token that the voter sends, of at least 32 characters.", metavar="FILE")
    ],
    file: Annotated[Path | None, "Monitor file. Default: the balanced profile."] = None,
    tls_cert: Annotated[Path | None, "TLS certificate (PEM). Required beyond loopback.", "FILE"] = None,
    tls_key: Annotated[Path | None, "Private key of the TLS certificate (PEM).", "FILE"] = None,
    policy_timeout: Annotated[
        float, typer.Option(help="Time limit for one evaluation, in seconds.", min=0.1, max=400)
    ] = PermitSettings().timeout_seconds,
) -> None:
    """Run a stateless worker that evaluates the built-in monitor for one voter.

    The worker holds no signing key, and any number of workers can run behind a load balancer. The voter reaches them
    with a policy of kind "http" and the protocol "monitor". Give each voter its own workers, token and TLS key.
    GET /livez and GET /readyz are health checks, and need no token. After SIGTERM, the worker finishes its evaluations.
    Unless it listens on a local address, it first serves for 5 more seconds, until the load balancer has removed it.

    Examples:
        acp policy serve --listen 127.0.0.1:8443 --token-file worker.token
        acp policy serve --listen 0.0.0.0:8443 --token-file worker.token --tls-cert worker.pem --tls-key worker.key
    """
    tls = _tls_context(tls_cert, tls_key)
    _check_address(listen, has_tls=tls is not None)
    token = read_token(token_file, "--token-file")
    if len(token) < MIN_TOKEN_CHARACTERS:
        raise OperatorError(
            f"The token in {token_file} has fewer than {MIN_TOKEN_CHARACTERS} characters. Create one with: "
            "openssl rand -hex 32"
        )
    settings = PolicySettings(PolicyKind.MONITOR, file=None if file is None else str(file))
    policy = PolicyProcess(settings, Path(), timeout_seconds=policy_timeout)
    is_local = listen.startswith(UNIX) or is_loopback(split_address(listen)[0])

    async def work() -> None:
        try:
            await policy.start()
            with listening(listen, "--listen") as socket:
                _log.info("listening on %s with the checks %s", listen, ", ".join(policy.checks))
                await PolicyServer(policy, token, policy_timeout).serve([socket], tls, 0 if is_local else DRAIN_SECONDS)
        finally:
            await policy.end()

    configure_logging("info", "policy-worker")
    with suppress(KeyboardInterrupt):
        until_stopped(work())


def _check_address(address: str, *, has_tls: bool) -> None:
    if address.startswith(UNIX) and address != UNIX:
        return
    if not is_address(address):
        raise CallerError(f"{address!r:.200} is not valid for --listen. Use HOST:PORT or unix:PATH.")
    if not has_tls and not is_loopback(split_address(address)[0]):
        raise CallerError(
            f"Other hosts could read and change the requests to {address}. Specify --tls-cert and --tls-key, or use a "
            "loopback address or a Unix socket."
        )


def _tls_context(certificate: Path | None, key: Path | None) -> ssl.SSLContext | None:
    if certificate is None and key is None:
        return None
    if certificate is None or key is None:
        raise CallerError("TLS needs both --tls-cert and --tls-key. Specify the missing option.")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise OperatorError(f"Cannot load {certificate} and {key}: {error}. Check --tls-cert and --tls-key.") from error
    return context


def pin(
    certificate: Annotated[Path, typer.Argument(metavar="CERTIFICATE", help="The server's TLS certificate (PEM).")],
) -> CommandResult:
    """Print the pin of a policy server's public key, for `policy.http.pinned_keys`.

    If the file holds a chain, the command uses the first TLS certificate. The pin stays valid when a TLS certificate is
    renewed with the same key.

    Examples:
        acp policy pin worker.pem
    """
    value = read_pin(certificate, "Specify the server's TLS certificate.")
    return CommandResult({"pin": value}, value)
