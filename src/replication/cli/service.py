"""Long-running services for the people and models behind a member: `acp notify` and `acp mcp`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from replication._util.escape import quoted
from replication._util.files import read_private, require_safe_way
from replication._util.logs import configure_logging
from replication._util.toml import read_toml
from replication.cli.completion import member_ids
from replication.cli.main import ExitCode
from replication.cli.options import Connection, DirectoryOption
from replication.cli.output import Answer, note
from replication.cli.signals import until_stopped
from replication.client import AsyncClient, ClusterHandle
from replication.errors import CallerError, OperatorError
from replication.node.directory import NodeHome
from replication.ui.notify.messages import Settings, Speaker
from replication.ui.notify.notifier import Notifier, services


def notify(
    options: Connection,
    config: Annotated[
        Path | None, "Whom to tell. What they were told is kept beside it. Default: notify.toml in --home."
    ] = None,
    test: Annotated[bool, "Send one message to everybody, and end."] = False,
) -> Answer | None:
    """Tell people by chat, mail or pager what waits for a vote, and what became of it, until stopped.

    With --home it speaks for the vote of that node. With another certificate it tells of every vote that is missing.
    The file holds addresses as apprise takes them: urls = ["slack://…", "mailto://…"].
    """
    if config is None:
        if options.home is None:
            raise CallerError("Nobody is named who could be told. Give --config FILE, or --home with a notify.toml.")
        config = NodeHome(options.home).notify
    require_safe_way(config)
    settings = read_toml(read_private(config), Settings, str(config))  # private, since addresses hold passwords
    configure_logging("info", "notify")
    if test:
        return asyncio.run(_test(settings))
    handle = options.handle()
    member = "" if handle.may_learn else handle.endpoints[0].member_id  # with one node, only its own vote
    home = "" if options.home is None else f" --home {quoted(options.home.resolve())}"
    try:
        until_stopped(_notify(handle, Speaker(settings, member, home), config.with_suffix(".state")))
    except KeyboardInterrupt:
        note("Stopped.")
    return None


async def _test(settings: Settings) -> Answer:
    found = services(settings)
    message = {"title": "A test by acp notify", "body": "Whoever reads this will hear what waits for a vote."}
    taken = await asyncio.gather(*(service.send(**message) for service in found))
    results = {service.name: is_taken for service, is_taken in zip(found, taken, strict=True)}
    lines = [
        f"{name}: {'sent' if it else 'NOT SENT. Check the address and the network'}" for name, it in results.items()
    ]
    return Answer(results, *lines, code=ExitCode.OK if all(taken) else ExitCode.UNAVAILABLE)


async def _notify(handle: ClusterHandle, speaker: Speaker, state: Path) -> None:
    found = services(speaker.settings)
    async with AsyncClient(handle) as client:
        about = f"the vote of {speaker.member}" if speaker.member else "every vote"
        note(f"{', '.join(service.name for service in found)} will hear of {about}.")
        await Notifier(client, speaker, found, state).run()


def mcp(
    home: Annotated[Path | None, typer.Option(envvar="ACP_HOME", help="The node's own folder.")] = None,
    directory: DirectoryOption = None,
    node: Annotated[
        str | None, typer.Option(help="The member of --dir to speak for.", autocompletion=member_ids)
    ] = None,
) -> None:
    """Have a language model speak for one member: serve its tools over the Model Context Protocol.

    Programs that run models start this command, and speak with it on standard input and output. It uses the node's own
    certificate, which can have no other member vote.
    """
    try:
        from replication.integrations.mcp_voter import Monitor
    except ModuleNotFoundError as error:
        raise OperatorError(
            f"{error.name} is not installed. Install it with: pip install 'agent-consensus[mcp]'"
        ) from error
    if home is None:
        if directory is None or not node:
            raise CallerError("Whom does it speak for? Give the node's own folder with --home, or --dir and --node.")
        home = directory / node
    connection = Connection(home=home)
    configure_logging("warning", connection.handle().single().member_id)  # or the library sets up a log of its own
    Monitor(connection.handle).server().run("stdio")
