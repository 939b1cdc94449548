"""The `acp policy pin` command, which prints the pin of a policy server's key."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from replication.cli.common.output import CommandResult
from replication.policy.remote.connection import read_pin


def pin(
    certificate: Annotated[Path, typer.Argument(metavar="CERTIFICATE", help="The server's TLS certificate (PEM).")],
) -> CommandResult:
    """Print the pin of a policy server's public key, for `policy.http.pinned_keys`.

    If the file holds a chain, the command uses the first TLS certificate. The pin stays valid when a TLS certificate is
    renewed with the same key.

    Examples:
        acp policy pin server.pem
    """
    value = read_pin(certificate, "Specify the server's TLS certificate.")
    return CommandResult({"pin": value}, value)
