"""The `acp service supervise` command, which enforces holds on an agent's process."""

from __future__ import annotations

from typing import Annotated

import typer

from replication._util.logs import configure_logging
from replication.cli.gate import GateDirectoryOption, open_gate, require_agent_name
from replication.cli.main import ExitCode
from replication.cli.options import DirectoryOption, GenesisOption
from replication.cli.output import note


def supervise(
    agent: Annotated[str, typer.Argument(metavar="AGENT", help="Name of the agent that the program runs as.")],
    command: Annotated[
        list[str], typer.Argument(metavar="PROGRAM", help="Program and its arguments. Put -- before them.")
    ],
    gate_dir: GateDirectoryOption = None,
    grace: Annotated[
        float,
        typer.Option(
            help=(
                "Grace period in seconds when no valid status list is available. The program is suspended "
                "during this period and killed when it ends."
            ),
            min=0,
        ),
    ] = 60.0,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> None:
    """Run an agent's process and stop it when the agent is quarantined or terminated.

    A hold on a parent agent also applies. The supervisor kills the program together with all of its child processes.
    Run the supervisor as root and the program as a different user, so that the program cannot kill the supervisor.

    The command exits with the program's exit code. It exits with 77 if a hold stopped the program or prevented it from
    starting, and with 75 if no valid status list was available.

    Examples:
        acp service supervise agent-7 --dir cluster -- python agent.py
    """
    from replication.gate import supervisor

    require_agent_name(agent)
    configure_logging("warning", agent)
    gate = open_gate(gate_dir, genesis, directory)
    try:
        code = supervisor.supervise(gate, agent, command, grace)
    except OSError as error:
        note(f"Cannot run {command[0]}: {error.strerror}")
        code = ExitCode.PROGRAM_NOT_FOUND if isinstance(error, FileNotFoundError) else ExitCode.PROGRAM_NOT_EXECUTABLE
    raise typer.Exit(code)
