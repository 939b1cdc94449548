"""The `acp admin rules` commands, which show and change the voting rules."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from replication._util.toml import edit_toml
from replication.admin.local.rules_file import read_rules
from replication.api.client import Client
from replication.cli.common.connection import SIGNS
from replication.cli.common.options import WaitOption, WindowOption
from replication.cli.common.output import CommandResult
from replication.cli.operations.admin_voters import propose_change
from replication.protocol.schema.epochs import UpdateRules


def show_rules(client: Client) -> CommandResult:
    """Print the current voting rules as TOML.

    The rules are verified against the genesis file. You can edit the output and pass it to `acp admin rules propose`.

    Examples:
        acp admin rules show > rules.toml
    """
    rules = client.epoch().rules
    document = msgspec.to_builtins(rules, enc_hook=str, order="sorted")
    return CommandResult(document, *edit_toml("", document, keeps_empty=True).splitlines())


def propose_rules(
    client: Annotated[Client, SIGNS],
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", help="TOML file with the complete voting rules, in the format of 'acp admin rules show'."
        ),
    ],
    window: WindowOption = None,
    wait: WaitOption = False,
) -> CommandResult:
    """Propose new voting rules.

    The file replaces all current rules. A setting that the file omits is reset to its default value, except
    for `protocol_version`, which stays as it is.

    Examples:
        acp admin rules propose rules.toml --wait
    """
    in_force = client.epoch().rules
    rules = read_rules(file, in_force.protocol_version, in_force)
    return propose_change(client, "rules", UpdateRules(rules), window, wait)
