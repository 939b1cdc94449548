"""The `acp gate` command, with which a script checks whether an agent is allowed to run.

The *gate* answers from this host's copy of the status list, in which a quorum names the stopped and restricted agents,
so it contacts no node. `acp sidecar` and `acp supervise` open the same gate with `open_gate`.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from agent_consensus.formats.escape import concat
from replication.cli.common.discovery import suggest_directory
from replication.cli.common.main import ExitCode
from replication.cli.common.options import DirectoryOption, GenesisOption, parse_agent_name
from replication.cli.common.output import CommandResult
from replication.cli.common.trusted_files import load_trusted_genesis
from replication.errors import CallerError
from replication.ui.text.calls import render_agent, render_restriction

if TYPE_CHECKING:
    from replication.enforcer.gate.gate import Gate


GateDirectoryOption = Annotated[
    Path | None,
    typer.Option(
        "--gate-dir",
        help="Directory with this host's copy of the status list. Default: the gate subdirectory of --dir.",
    ),
]


def gate(
    agent: Annotated[
        str, typer.Argument(metavar="AGENT", help="Name of the agent to check.", callback=parse_agent_name)
    ],
    gate_dir: GateDirectoryOption = None,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> CommandResult:
    """Check whether an agent is allowed to run.

    The check uses this host's copy of the signed status list and does not contact a node. The exit code is 0 if the
    agent is allowed, 4 if a hold blocks the agent, and 6 if the status list is missing, stale or invalid. Treat every
    nonzero exit code as blocked.

    Examples:
        acp gate agent-7 --dir cluster
        acp gate agent-7 --gate-dir /var/lib/acp-gate --genesis genesis.json
    """
    host_gate = open_gate(gate_dir, genesis, directory)
    result = host_gate.check(agent)
    age = host_gate.age_seconds()
    document = {
        "agent": agent,
        "allowed": result.allowed,
        "status": result.status,
        "reason": result.reason,
        "proposal_ids": [hold.proposal_id for hold in result.holds],
        "restrictions": result.restrictions,
        "status_list_age_seconds": age and round(age, 3),
    }
    label = "ALLOWED: " if result.allowed else "BLOCKED: "
    line = concat(label, render_agent(agent), f" is {result.status.value}: {result.reason}")
    if not result.allowed and not result.holds:  # The status list is missing, stale or invalid.
        return CommandResult(document, line, code=ExitCode.UNAVAILABLE)
    line = concat(line, f" (the status list is {age or 0:.0f} s old)")
    patterns = [
        concat(f"  {hold.proposal_id}: ", render_restriction(hold.restriction))
        for hold in result.holds
        if hold.restriction is not None
    ]
    return CommandResult(document, line, *patterns, code=ExitCode.OK if result.allowed else ExitCode.CONFLICT)


def open_gate(gate_dir: Path | None, genesis: Path | None, directory: Path | None) -> Gate:
    """Open the gate in --gate-dir, or else the gate of the local cluster in --dir."""
    from replication.enforcer.gate.gate import (  # imported here so that an import error blocks the agent
        Gate,
        default_cache,
    )

    trusted = load_trusted_genesis(genesis, directory)
    if gate_dir is None and directory is None:
        raise CallerError(f"No gate directory was specified. Use --gate-dir DIR or --dir DIR.{suggest_directory()}")
    return Gate(trusted, gate_dir or default_cache(Path(directory or "."), trusted))
