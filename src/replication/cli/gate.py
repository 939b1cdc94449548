"""What stops an agent: `acp gate` says whether it may run, and `acp guard` runs its program as long as it may."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from replication.cli.main import ExitCode
from replication.cli.options import DirectoryOption, GenesisOption, load_trusted
from replication.cli.output import Answer, note
from replication.cli.stopping import until_stopped
from replication.errors import CallerError
from replication.node.logs import configure_logging

if TYPE_CHECKING:
    from replication.agents.gate import Gate

NOT_FOUND: Final = 127
NOT_STARTED: Final = 126
"""Exit codes for a program that cannot be run, as shells have them."""

GateFolderOption = Annotated[
    Path | None,
    typer.Option("--gate", help="The folder that an executor keeps. Default: gate in --dir, as acp up has it."),
]
MaxAgeOption = Annotated[float, typer.Option(help="Seconds since the executor looked last, at most.", min=0.1)]


def gate(
    target: Annotated[str, typer.Argument(metavar="TARGET", help="Whom to let run.", show_default=False)] = "",
    folder: GateFolderOption = None,
    listen: Annotated[
        str | None, typer.Option(help="Answer gateways there instead: 200 or 403.", metavar="HOST:PORT|unix:PATH")
    ] = None,
    header: Annotated[str, "With --listen: where the gateway, and never the agent, names the agent."] = "X-Agent-Id",
    health: Annotated[
        str | None, typer.Option(help="With --listen: say there how the service is.", metavar="HOST:PORT")
    ] = None,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
    max_age: MaxAgeOption = 30.0,
) -> Answer | None:
    """Ask whether a target may run, of certificates on disk: no node is asked. Exit code 0 if it may, 4 if not.

    With --listen it is a service that gateways ask before they let a request of an agent through.
    """
    if bool(target) == (listen is not None):
        raise CallerError("Say either whom it is about, or with --listen where to answer gateways.")
    if listen is not None:
        from replication.agents.gate_service import serve  # who only asks need not wait for a server

        configure_logging("info", "gate")
        with suppress(KeyboardInterrupt):
            until_stopped(serve(open_gate(folder, genesis, directory, max_age), header, listen, health))
        return None
    answer = open_gate(folder, genesis, directory, max_age).check(target)
    ids = [decision.proposal_id for decision in answer.decisions]
    document = {"target": answer.target, "open": answer.is_open, "state": answer.state, "why": answer.why}
    line = f"{'OPEN' if answer.is_open else 'CLOSED'}: {answer.target} is {answer.state.value}: {answer.why}"
    return Answer({**document, "proposal_ids": ids}, line, code=ExitCode.OK if answer.is_open else ExitCode.CONFLICT)


def guard(
    agent: Annotated[str, typer.Argument(metavar="AGENT", help="Whose program it is.")],
    command: Annotated[list[str], typer.Argument(metavar="-- PROGRAM", help="What to run.")],
    folder: GateFolderOption = None,
    grace: Annotated[
        float, typer.Option(help="Seconds to stand still, while nobody knows what is decided, before it ends.", min=0)
    ] = 60.0,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
    max_age: MaxAgeOption = 30.0,
) -> None:
    """Run a program, and end it with all that it has started when a decision stops AGENT, or a name above it.

    The exit code is that of the program, 77 if a decision ended it or kept it from starting, and 75 if for too long
    nobody knew what is decided. Run it as root, and the program as another user: then that cannot end its guard.
    """
    from replication.agents import guard as guarding

    configure_logging("warning", agent)
    gate = open_gate(folder, genesis, directory, max_age)
    try:
        code = guarding.guard(gate, agent, command, grace)
    except OSError as error:
        note(f"{command[0]} cannot be run: {error.strerror}")
        code = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_STARTED
    raise typer.Exit(code)


def open_gate(folder: Path | None, genesis: Path | None, directory: Path | None, max_age: float) -> Gate:
    """The gate in a folder, or that of a cluster on this machine."""
    from replication.agents.gate import Gate  # here, since the gate is closed too where it cannot be imported

    trusted = load_trusted(genesis, directory)
    if folder is None and directory is None:
        raise CallerError("Say where the gate is with --gate DIR.")
    return Gate(trusted, folder or Path(directory or ".") / "gate", max_age_seconds=max_age)
