"""The `acp service supervise` command, which enforces holds on an agent's process."""

from __future__ import annotations

from typing import Annotated

import typer

from replication._util.logs import configure_logging
from replication.cli.agents.gate import GateDirectoryOption, open_gate
from replication.cli.common.main import ExitCode
from replication.cli.common.options import DirectoryOption, GenesisOption, parse_agent_name
from replication.cli.common.output import note


def supervise(
    agent: Annotated[
        str,
        typer.Argument(metavar="AGENT", help="Name of the agent that the program runs as.", callback=parse_agent_name),
    ],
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
    user: Annotated[
        str | None,
        typer.Option(
            "--user",
            metavar="USER",
            help="Name or ID of the unprivileged user that runs the program. Requires root. Default: the current user.",
        ),
    ] = None,
    require_cgroup: Annotated[
        bool,
        typer.Option("--require-cgroup", help="Fail instead of using signals if no cgroup can be created."),
    ] = False,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> None:
    """Run an agent's process and stop it when the agent is quarantined or terminated.

    A hold on a parent agent also applies. The supervisor kills the program together with all of its child processes.
    It uses a cgroup if it can create one, and otherwise logs a warning and uses signals. Run the supervisor as root
    with --user, so that the program can neither disable the supervisor nor leave the cgroup.

    The command exits with the program's exit code. It exits with 77 if a hold stopped the program or prevented it from
    starting, and with 75 if no valid status list was available.

    Examples:
        acp service supervise agent-7 --dir cluster -- python agent.py
        acp service supervise agent-7 --dir cluster --user agent --require-cgroup -- python agent.py
    """
    from replication.sandbox import supervisor
    from replication.sandbox.process_tree import User

    account = None if user is None else User.resolve(user)
    configure_logging("warning", agent)
    gate = open_gate(gate_dir, genesis, directory)
    try:
        code = supervisor.supervise(gate, agent, command, grace, user=account, require_cgroup=require_cgroup)
    except OSError as error:
        note(f"Cannot run {command[0]}: {error.strerror}")
        code = ExitCode.PROGRAM_NOT_FOUND if isinstance(error, FileNotFoundError) else ExitCode.PROGRAM_NOT_EXECUTABLE
    raise typer.Exit(code)
