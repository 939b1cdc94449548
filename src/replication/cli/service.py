"""Long-running services for the approvers and models behind a voter: `acp notify` and `acp mcp`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from replication._util.escape import quoted
from replication._util.files import read_private, require_safe_way
from replication._util.logs import configure_logging
from replication._util.toml import read_toml
from replication.cli.completion import voter_ids
from replication.cli.main import ExitCode
from replication.cli.options import Connection, DirectoryOption
from replication.cli.output import Answer, note
from replication.cli.signals import until_stopped
from replication.client import AsyncClient, ClientConfig
from replication.errors import CallerError, OperatorError
from replication.node.directory import NodeDirectory
from replication.ui.notify.messages import NotificationBuilder, Settings
from replication.ui.notify.notifier import Notifier, services


def notify(
    options: Connection,
    config: Annotated[
        Path | None, "Whom to tell. What they were told is kept beside it. Default: notify.toml in --node-dir."
    ] = None,
    test: Annotated[bool, "Send one message to everybody, and end."] = False,
) -> Answer | None:
    """Tell approvers by chat, mail or pager what waits for a vote, and what became of it, until stopped.

    With --node-dir it speaks for the vote of that node. With another certificate it tells of every vote that is missing.
    The file holds addresses as apprise takes them: urls = ["slack://…", "mailto://…"].
    """
    if config is None:
        if options.node_dir is None:
            raise CallerError(
                "Nobody is named who could be told. Give --config FILE, or --node-dir with a notify.toml."
            )
        config = NodeDirectory(options.node_dir).notify
    require_safe_way(config)
    settings = read_toml(read_private(config), Settings, str(config))  # private, since addresses hold passwords
    configure_logging("info", "notify")
    if test:
        return asyncio.run(_test(settings))
    handle = options.handle()
    voter = "" if handle.may_learn else handle.endpoints[0].voter_id  # with one node, only its own vote
    node_dir = "" if options.node_dir is None else f" --node-dir {quoted(options.node_dir.resolve())}"
    try:
        until_stopped(_notify(handle, NotificationBuilder(settings, voter, node_dir), config.with_suffix(".state")))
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


async def _notify(handle: ClientConfig, speaker: NotificationBuilder, state: Path) -> None:
    found = services(speaker.settings)
    async with AsyncClient(handle) as client:
        about = f"the vote of {speaker.voter}" if speaker.voter else "every vote"
        note(f"{', '.join(service.name for service in found)} will hear of {about}.")
        await Notifier(client, speaker, found, state).run()


def mcp(
    node_dir: Annotated[Path | None, typer.Option(envvar="ACP_NODE_DIR", help="The node's own directory.")] = None,
    directory: DirectoryOption = None,
    node: Annotated[str | None, typer.Option(help="The voter of --dir to speak for.", autocompletion=voter_ids)] = None,
) -> None:
    """Have a language model speak for one voter: serve its tools over the Model Context Protocol.

    Programs that run models start this command, and speak with it on standard input and output. It uses the node's own
    certificate, which can have no other voter vote.
    """
    try:
        from replication.integrations.mcp_voter import Monitor
    except ModuleNotFoundError as error:
        raise OperatorError(
            f"{error.name} is not installed. Install it with: pip install 'agent-consensus[mcp]'"
        ) from error
    if node_dir is None:
        if directory is None or not node:
            raise CallerError(
                "Whom does it speak for? Give the node's own directory with --node-dir, or --dir and --node."
            )
        node_dir = directory / node
    connection = Connection(node_dir=node_dir)
    configure_logging("warning", connection.handle().single().voter_id)  # or the library sets up a log of its own
    Monitor(connection.handle).server().run("stdio")
