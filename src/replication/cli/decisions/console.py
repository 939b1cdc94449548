"""The `acp console` command, which serves the web console in one of two ways.

A *local* console is for one operator on this host, who signs in with a link and can cast the vote of a selected voter.
A *shared* console, which --origin selects, is a site on which approvers sign votes with their own devices. It must have
no voter's credentials, so it runs as a viewer. The server itself is in `replication.ui.console`.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Final

import typer

from replication.api.client import ClientConfig
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.options import JsonOption
from replication.cli.common.output import CommandResult, note, print_results
from replication.cli.common.sign_in import wait_for_enter
from replication.cli.common.signals import run_service
from replication.errors import CallerError
from replication.node.setup.log_lines import configure_logging
from replication.ui.console.devices import ConsoleDirectory
from replication.ui.console.server import ConsoleAddress, serve_local, serve_shared

DIRECTORY: Final = "console"
"""The subdirectory of --dir in which a shared console stores its state."""


def console(
    options: ConnectionOptions,
    port: Annotated[
        int,
        typer.Option(help="Port of a console for this host, or 0 for a free port.", metavar="PORT", min=0, max=65535),
    ] = 0,
    forwarded: Annotated[
        bool,
        typer.Option(
            "--forwarded",
            help="Listen on all interfaces of a container whose --port is forwarded to the same port of the browser's "
            "host. Such a console cannot vote.",
        ),
    ] = False,
    origin: Annotated[str, "Public URL of a shared console, as https://HOST[:PORT]. Requires --listen.", "URL"] = "",
    listen: Annotated[
        str, "Listen address of a shared console: HOST:PORT, or unix:PATH behind a proxy.", "ADDRESS"
    ] = "",
    tls_cert: Annotated[Path | None, "TLS certificate for --listen (PEM)."] = None,
    tls_key: Annotated[Path | None, "Private key for --tls-cert (PEM)."] = None,
    proxy_header: Annotated[
        str,
        (
            "HTTP header that carries the user name from an authenticating proxy. Users identified this way get "
            "read access."
        ),
        "HEADER",
    ] = "",
    proxy_cert: Annotated[
        Path | None, "Client TLS certificate of the proxy (PEM). All other clients are rejected."
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Serve the web console for watching agents and voting.

    By default, the console is reachable only from this host, and you sign in with a link. You can then propose, and
    vote for the voter that --node or --node-dir selects. Press Enter for a new link.

    With --origin, the console is a shared site where approvers sign votes with their own devices (see `acp admin
    approvers invite`). Run a shared console with a viewer certificate, as a user that cannot read voter keys.
    With four or more voters, give it a host that runs no voter.

    Examples:
        acp console --node-dir /var/lib/acp/node
        acp console --dir cluster --node node-1
        acp console --dir operator --port 8080 --forwarded
        acp console --dir viewer --origin https://acp.example.com --listen unix:/run/acp/console.sock
    """
    if bool(origin) != bool(listen) or (not origin and any((tls_cert, tls_key, proxy_header, proxy_cert))):
        raise CallerError("A shared console requires both --origin https://HOST[:PORT] and --listen ADDRESS.")
    if origin and port:
        raise CallerError("--port has no effect on a shared console. Put the port in --listen and in --origin.")
    if forwarded and not port:
        raise CallerError("--forwarded requires --port, and has no effect on a shared console.")
    if origin:
        config, directory = _shared_console_config(options)
        address = ConsoleAddress(listen, normalize_origin(origin), tls_cert, tls_key, proxy_header, proxy_cert)
        message = f"The console is at {address.url}. Set up a phone with: acp admin approvers invite NAME"
        result = CommandResult({"origin": address.url}, messages=message)
        server = serve_shared(config, directory, address, lambda: print_results(result, as_json=as_json))
    else:
        config, voter = options.cluster_config()
        if forwarded and voter:
            raise CallerError(
                f"A console that votes for {voter} listens only on the loopback interface. Omit --forwarded, or use "
                "--dir without --node."
            )
        server = serve_local(
            config,
            [voter] if voter else [],
            port=port,
            is_forwarded=forwarded,
            link_requested=wait_for_enter,
            ready=lambda link: print_results(_link_result(link, voter, is_forwarded=forwarded), as_json=as_json),
        )
    configure_logging("warning", "console")
    run_service(server, "The console has stopped.")


def _link_result(link: str, voter: str, *, is_forwarded: bool) -> CommandResult:
    rights = f"You vote for {voter}." if voter else "To vote, start the console with --node or --node-dir."
    message = f"Open the link to sign in. The link works once, and only on this host. {rights}"
    if is_forwarded:
        message = "Open the link on the host to which the port is forwarded. The link works once."
    return CommandResult({"link": link}, link, messages=f"{message} Press Enter for a new link.")


def _shared_console_config(options: ConnectionOptions) -> tuple[ClientConfig, ConsoleDirectory]:
    if options.directory is None or options.node_dir or options.node or options.role not in (None, "viewer"):
        raise CallerError(
            "A shared console must run with a viewer certificate only. An attacker on its host could "
            "sign with approvers' device keys, so it must not also hold voter credentials. Run it as "
            "a separate user with --dir DIR, and omit --node-dir, --node and --role."
        )
    if any(options.directory.glob("*/keys/signing.pem")):
        note("warning: This host has voter keys. In production, run a shared console on a separate host.")
    return options.viewer_config("shared console"), ConsoleDirectory(options.directory / DIRECTORY)


def normalize_origin(value: str) -> str:
    """Normalize the value of --origin to the form that browsers send in the Origin header (RFC 6454)."""
    origin = value.lower().removesuffix("/").removesuffix(":443")
    if not re.fullmatch(r"https://[a-z0-9.:\[\]-]{1,120}", origin):
        raise CallerError(f"--origin must be https://HOST[:PORT] without a path, not {value!r:.80}.")
    return origin
