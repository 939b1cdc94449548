"""`acp console`, and `acp approvers invite`, which brings a phone to it."""

from __future__ import annotations

import io
import re
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import segno
import typer
from rich.text import Text

from replication._util.escape import quoted
from replication.cli.options import Connection, JsonOption, RequiredDirectoryOption
from replication.cli.output import Answer, note, print_answers
from replication.cli.signals import until_stopped
from replication.client import ClientConfig
from replication.errors import CallerError
from replication.ui.console.approver_app import ConsoleDirectory
from replication.ui.console.server import Address, address_of_its_own, serve
from replication.ui.console.sessions import SessionStore
from replication.ui.text.describe import fingerprint

DIRECTORY: Final = "console"
"""Where the console of approvers keeps its files, in the directory of its certificate."""

POLL_SECONDS: Final = 0.2


def console(
    options: Connection,
    port: Annotated[int, typer.Option(help="Port of a voter's console. Default: a free one.", min=0, max=65535)] = 0,
    origin: Annotated[str, "Serve the console of approvers, which they open at https://HOST[:PORT]."] = "",
    listen: Annotated[str, "With --origin: HOST:PORT, or unix:PATH behind a proxy."] = "",
    tls_cert: Annotated[Path | None, "Certificate for --listen (PEM)."] = None,
    tls_key: Annotated[Path | None, "Its key (PEM)."] = None,
    proxy_header: Annotated[str, "Let those read whom a log-in proxy names in this header."] = "",
    proxy_cert: Annotated[Path | None, "The proxy's client certificate (PEM). Nobody else can connect."] = None,
    as_json: JsonOption = False,
) -> None:
    """Serve pages with what waits for a vote, the evidence, and the buttons. Stop it with Ctrl-C.

    With --origin it is the console of approvers, who sign with their own devices (acp approvers invite). That needs a host
    without a voter's key, and a viewer's certificate. Otherwise it casts one voter's votes, for this host alone.
    """
    if bool(origin) != bool(listen) or (not origin and any((tls_cert, tls_key, proxy_header, proxy_cert))):
        raise CallerError("The console of approvers needs both --origin https://… and --listen.")
    with tempfile.TemporaryDirectory(prefix="acp-console-") as scratch:
        access: SessionStore | ConsoleDirectory
        if origin:
            handle, access = _of_approvers(options)
            address = Address(listen, _origin(origin), tls_cert, tls_key, proxy_header, proxy_cert)
            said = f"The console is at {address.url}. Bring a phone to it with: acp approvers invite NAME"
            answer = Answer({"origin": address.url}, said=said)
        else:
            handle = options.handle()
            access = SessionStore(Path(scratch))
            address = address_of_its_own(port)
            link = f"{address.url}/enter?link={access.invite('this-host')}"
            said = f"The console of {handle.single().voter_id}. This link signs in once, on this host."
            answer = Answer({"link": link}, link, said=said)
        try:
            until_stopped(serve(handle, access, address, lambda: print_answers(answer, as_json=as_json)))
        except KeyboardInterrupt:
            note("The console is closed.")


def _of_approvers(options: Connection) -> tuple[ClientConfig, ConsoleDirectory]:
    if (
        options.directory is None
        or options.node_dir
        or options.node
        or options.cert
        or options.role not in (None, "viewer")
    ):
        raise CallerError(
            "Whoever serves this console can use the keys of those who open it, so it gets no other power. Run it on a "
            "host of its own, with the directory of a viewer's certificate: --dir DIRECTORY."
        )
    if any(options.directory.glob("*/keys/signing.pem")):
        note("warning: this host has voters' keys. That will do for a trial; in earnest, use another host.")
    return replace(options, role="viewer").handle(), ConsoleDirectory(options.directory / DIRECTORY)


def _origin(given: str) -> str:
    """An origin as browsers write it (RFC 6454), since it is compared with theirs."""
    origin = given.lower().removesuffix("/").removesuffix(":443")
    if not re.fullmatch(r"https://[a-z0-9.:\[\]-]{1,120}", origin):
        raise CallerError(f"--origin must be https://HOST[:PORT] without a path, not {given!r:.80}.")
    return origin


def invite(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The approver, without @.")],
    directory: RequiredDirectoryOption,
) -> Iterator[Answer]:
    """Show a QR code by which a phone makes its key, and wait for its request to be enrolled.

    Run it on the host of the console of approvers, with the same --dir.
    """
    console_dir = ConsoleDirectory(directory / DIRECTORY)
    if not console_dir.origin:
        raise CallerError(f"No console has run with {directory}. Start it first: acp console --origin … --listen …")
    secret = console_dir.invitations.invite(name)
    file = console_dir.claim_file(name)
    file.unlink(missing_ok=True)
    link = f"{console_dir.origin}/enter?link={secret}"
    code = io.StringIO()
    segno.make_qr(link).terminal(code, compact=True)
    # Its blocks are the light modules, so the colors must not be left to the terminal's theme.
    picture = Text(code.getvalue(), style="bright_white on black", no_wrap=True, overflow="ignore")
    yield Answer({"link": link}, picture, link, said=f"Have {name} scan this within 15 minutes. It works once.")
    while console_dir.invitations.invited(secret):
        time.sleep(POLL_SECONDS)
    if (claim := console_dir.claim(name)) is None:
        raise CallerError("The invitation has expired, or a newer one has replaced it. Invite again.")
    said = (
        f"{claim.record.label} has the key {fingerprint(claim.key)}. Does {name} see the same digits?",
        f"A first device, by an operator:  acp approvers enroll {quoted(file)}",
        f"Another one, by {name}:  {console_dir.origin}/devices",
    )
    yield Answer({"request": file, "fingerprint": fingerprint(claim.key)}, said=said)
