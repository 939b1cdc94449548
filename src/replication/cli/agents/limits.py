"""The `acp policy limits` command, which shows how much of each limit is used."""

from __future__ import annotations

import asyncio
from typing import Annotated

from agent_consensus.formats.escape import concat
from agent_consensus.formats.names import EVERY_TARGET
from replication._util.search import Search
from replication.api.client import AsyncClient
from replication.api.messages.tool_calls.permits import LimitUsage
from replication.cli.common.connection import CLIENT_ROUNDS, ConnectionOptions
from replication.cli.common.output import CommandResult, table
from replication.ui.activity.limits import LimitReport, read_limits
from replication.ui.text.calls import render_agent, render_value


def limits(
    options: ConnectionOptions,
    search: Annotated[str, "Show only the totals with these words in their value of `per`, limit or agents."] = "",
) -> CommandResult:
    """Show what is used and left of each limit.

    A call in review uses a limit only once it is approved. A limit with `per` has a row for each of its 10 fullest
    values. The command shows what a quorum of voters would permit, and names the voters whose limits differ from that.
    With --node, it shows the limits of one node.

    Examples:
        acp policy limits
        acp policy limits --search customer-42
        acp policy limits --node node-2 --json
    """
    report = asyncio.run(_read(options, Search.parse(search)))
    source = "the cluster" if report.verified else report.node_id
    if not report.limits:
        example = 'limit = { max = 100, window = "24h" }'
        message = f"The policy of {source} enforces no limit. Add one to a tool's table, as in: {example}"
        return CommandResult(report, messages=["No total matches." if search else message, *report.notes])
    columns = "limit", "agents", ">used", ">left", "if exceeded", "per"
    messages = ["", f"Counted by {source}.", *report.notes]
    return CommandResult(report, table("", columns, map(_row, report.limits)), messages=messages)


async def _read(options: ConnectionOptions, search: Search) -> LimitReport:
    config = options.client_config() if options.node else options.cluster_config()[0]
    async with AsyncClient(config, rounds=CLIENT_ROUNDS, timeout_seconds=options.timeout) as client:
        return await read_limits(client, client.read, search)


def _row(usage: LimitUsage) -> tuple[object, ...]:
    agents = ["(default file)" if agent == EVERY_TARGET else render_agent(agent) for agent in usage.agents]
    per = concat(usage.per, " = ", render_value(usage.value)) if usage.value else usage.per
    return usage.description, agents, usage.used, usage.left, usage.exceeded, per
