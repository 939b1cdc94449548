"""The `acp gate` command, which checks an agent's status or runs the sidecar."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from replication._util.logs import configure_logging
from replication.cli.main import ExitCode
from replication.cli.options import DirectoryOption, GenesisOption, load_trusted_genesis
from replication.cli.output import CommandResult
from replication.cli.signals import until_stopped
from replication.consensus.families import AGENT_FORM, is_agent
from replication.errors import CallerError

if TYPE_CHECKING:
    from replication.gate.gate import Gate


GateDirectoryOption = Annotated[
    Path | None,
    typer.Option(
        "--gate-dir",
        help="Directory with this host's copy of the status list. Default: the gate subdirectory of --dir.",
    ),
]


def gate(
    agent: Annotated[str, typer.Argument(metavar="AGENT", help="Name of the agent to check.", show_default=False)] = "",
    gate_dir: GateDirectoryOption = None,
    listen: Annotated[
        str | None,
        typer.Option(
            help="Address on which to serve status checks for gateways: HOST:PORT or unix:PATH.", metavar="ADDRESS"
        ),
    ] = None,
    permits: Annotated[
        str | None,
        typer.Option(
            help="Address on which to serve permit requests, using the enforcer certificate in --dir: "
            "HOST:PORT or unix:PATH.",
            metavar="ADDRESS",
        ),
    ] = None,
    header: Annotated[
        str,
        (
            "HTTP header that contains the agent name. The gateway must set this header and must not let the "
            "agent override it."
        ),
    ] = "X-Agent-Id",
    health: Annotated[
        str | None, typer.Option(help="Address of the sidecar's health endpoint.", metavar="HOST:PORT")
    ] = None,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> CommandResult | None:
    """Check whether an agent is allowed to run.

    The check uses this host's copy of the signed status list and does not contact a node. The exit code is 0 if the
    agent is allowed, 4 if a hold blocks the agent, and 6 if the status list is missing, stale or invalid. Treat every
    nonzero exit code as blocked.

    With --listen or --permits, the command runs a sidecar instead. A gateway calls the sidecar before it forwards an
    agent's request, and receives HTTP 200 (allow) or 403 (deny).

    Examples:
        acp gate agent-7 --dir cluster
        acp gate --listen 127.0.0.1:8090 --gate-dir /var/lib/acp-gate --genesis genesis.json
    """
    if bool(agent) == bool(listen or permits):
        raise CallerError("Specify either an agent name to check, or --listen or --permits to run the sidecar.")
    if not agent:
        from replication.integrations.gateway import serve  # imported here to keep a single check fast
        from replication.permits.client import PermitEnforcer

        configure_logging("info", "gate")
        local_gate = open_gate(gate_dir, genesis, directory)
        permit_endpoint = (permits, PermitEnforcer(directory or Path(), local_gate)) if permits else None
        with suppress(KeyboardInterrupt):
            until_stopped(serve(local_gate, header, listen, health, permit_endpoint))
        return None
    return _check_agent(open_gate(gate_dir, genesis, directory), agent)


def _check_agent(gate: Gate, agent: str) -> CommandResult:
    require_agent_name(agent)
    result = gate.check(agent)
    age = gate.age_seconds()
    document = {
        "agent": agent,
        "allowed": result.allowed,
        "status": result.status,
        "reason": result.reason,
        "proposal_ids": [hold.proposal_id for hold in result.holds],
        "restrictions": result.restrictions,
        "status_list_age_seconds": age and round(age, 3),
    }
    line = f"{'ALLOWED' if result.allowed else 'BLOCKED'}: {agent} is {result.status.value}: {result.reason}"
    if not result.allowed and not result.holds:
        return CommandResult(document, line, code=ExitCode.UNAVAILABLE)
    line += f" (the status list is {age or 0:.0f} s old)"
    return CommandResult(document, line, code=ExitCode.OK if result.allowed else ExitCode.CONFLICT)


def require_agent_name(name: str) -> None:
    """Raise `CallerError` unless `name` is a valid agent name."""
    if not is_agent(name):
        raise CallerError(f"{name!r:.100} is not a valid agent name. An agent name is {AGENT_FORM}.")


def open_gate(gate_dir: Path | None, genesis: Path | None, directory: Path | None) -> Gate:
    """Open the gate in --gate-dir, or else the gate of the local cluster in --dir."""
    from replication.gate.gate import Gate  # imported here so that an import error also blocks the agent

    trusted = load_trusted_genesis(genesis, directory)
    if gate_dir is None and directory is None:
        raise CallerError("No gate directory was specified. Use --gate-dir DIR or --dir DIR.")
    return Gate(trusted, gate_dir or Path(directory or ".") / "gate")
