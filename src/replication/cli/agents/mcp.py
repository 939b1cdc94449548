"""The `acp mcp proxy` command, which protects an MCP server."""

from __future__ import annotations

import json
import os
from hashlib import sha256
from pathlib import Path
from typing import Annotated

import typer

from replication.cli.common.main import ExitCode
from replication.cli.common.options import parse_agent_name
from replication.cli.common.output import note
from replication.errors import CallerError
from replication.node.setup.log_lines import configure_logging


def proxy(
    command: Annotated[
        list[str], typer.Argument(metavar="SERVER", help="MCP server and its arguments. Put -- before them.")
    ],
    agent: Annotated[
        str,
        typer.Option(help="Name of the agent that the MCP client runs as.", metavar="NAME", callback=parse_agent_name),
    ],
    sidecar: Annotated[
        str | None,
        "Address of the sidecar, as HOST:PORT, unix:PATH or an https:// URL. A token is read from $ACP_SIDECAR_TOKEN. "
        "Default: $ACP_SIDECAR, or else the sidecar of acp dev.",
        "ADDRESS",
    ] = None,
    namespace: Annotated[str | None, "Name of the server. Voters then see each tool as NAME.TOOL.", "NAME"] = None,
    wait: Annotated[float, "Time that a call waits for approvers before it returns as pending."] = 25.0,
    conversation: Annotated[
        str | None,
        "ID that keeps pending calls across restarts. Give each client its own ID. Default: one ID for each run.",
        "ID",
    ] = None,
    no_transcript: Annotated[
        bool, "Send the voters no earlier calls, results or declarations. No pin then matches."
    ] = False,
) -> None:
    """Run an MCP server behind a proxy that enforces permits and holds.

    Configure this command in an MCP client in place of the server's own command. The proxy checks the gate on every
    request, and forwards a tool call only with a permit. A call that needs human approval returns as pending, and the
    same call runs once after the approval. The command exits with the server's exit code.

    Examples:
        acp mcp proxy --agent agent-7 -- python server.py
        acp mcp proxy --agent agent-7 --sidecar unix:acp.sock -- npx mcp-remote https://example.com/mcp
    """
    from agent_consensus.client import PermitClient
    from agent_consensus.integrations.mcp_proxy.process import ServerStartError, run_proxy
    from agent_consensus.integrations.mcp_proxy.proxy import ProxySettings
    from agent_consensus.protocol import TOKEN_VARIABLE
    from replication.cli.common.signals import until_stopped

    if "://" in command[0]:  # The URL is not repeated, because it can contain credentials.
        raise CallerError(
            "The server is a URL, but the proxy runs a program that uses stdio. Put a bridge before the URL: "
            f"acp mcp proxy --agent {agent} -- npx mcp-remote URL. See deploy/docs/agents/typescript-mcp-http.md."
        )
    if "" in (namespace, conversation):
        raise CallerError("--namespace or --conversation is empty. Specify a value, or omit the option.")
    settings = ProxySettings(
        agent=agent,
        namespace=namespace or "",
        conversation=_bind_to_server(conversation, command) if conversation else "",
        wait_seconds=wait,
        transcript=not no_transcript,
    )
    environment = {name: value for name, value in os.environ.items() if name != TOKEN_VARIABLE}
    configure_logging("info", agent)
    try:
        code = until_stopped(run_proxy(PermitClient(sidecar), settings, command, environment))
    except ServerStartError as error:
        note(f"Cannot run {command[0]}: {error}")
        is_missing = isinstance(error.__cause__, FileNotFoundError)
        code = ExitCode.PROGRAM_NOT_FOUND if is_missing else ExitCode.PROGRAM_NOT_EXECUTABLE
    raise typer.Exit(code)


def _bind_to_server(conversation: str, command: list[str]) -> str:
    """Return a conversation that is specific to a server, so that an approval cannot be used on another server."""
    return sha256(json.dumps([conversation, str(Path.cwd()), command]).encode()).hexdigest()
