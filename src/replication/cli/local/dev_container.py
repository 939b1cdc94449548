"""Lets an agent on the host reach `acp dev` in a container, which is how it runs on macOS and Windows.

Such an agent cannot use the sidecar's Unix socket, so it needs a TCP address and a token. This module creates the
token, and the instructions that `acp dev` prints for setting both.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from agent_consensus.protocol import ADDRESS_VARIABLE, TOKEN_VARIABLE
from replication._util.addresses import split_address
from replication._util.files import read_if_present, write_private
from replication._util.ownership import is_container
from replication.cli.common.systems import CONTAINER_PREFIX
from replication.enforcer.sidecar.tokens import TokenStore

SAMPLE_COMMAND: Final = f"{CONTAINER_PREFIX} acp dev --sample"

TOKEN_FILE: Final = "host.token"  # noqa: S105  # A file name.
"""The file in the cluster directory that keeps the token, so that the agent's settings survive a restart."""


def host_environment(directory: Path, listen: str | None) -> dict[str, str]:
    """Return the variables for agents on the host, or none unless `listen` covers all interfaces of a container.

    Other containers and web pages can reach the port too, so the agents need a token.
    """
    if not (is_container() and listen and listen.startswith("0.0.0.0:")):
        return {}
    tokens = TokenStore(directory)
    token = (read_if_present(directory / TOKEN_FILE) or b"").decode(errors="replace")
    if tokens.look_up(token) is None:
        token = tokens.create("host", is_gateway=True)
        write_private(directory / TOKEN_FILE, token.encode())
    return {ADDRESS_VARIABLE: f"127.0.0.1:{split_address(listen)[1]}", TOKEN_VARIABLE: token}


def next_steps(environment: dict[str, str]) -> list[str]:
    """Return the instructions for a terminal on the host."""
    return [
        "Connect your agent, in bash or zsh:",
        "  export " + " ".join(f"{name}={value}" for name, value in environment.items()),
        "Or in PowerShell:",
        "  " + "; ".join(f'$env:{name}="{value}"' for name, value in environment.items()),
        "Run every acp command in this container, from another terminal:",
        f"  Run a sample agent:          {SAMPLE_COMMAND}",
        f"  Write a policy from calls:   {CONTAINER_PREFIX} acp policy draft",
    ]
