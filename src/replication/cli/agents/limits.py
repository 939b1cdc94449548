"""The `acp policy limits` command, which shows how much of each limit is used."""

from __future__ import annotations

from agent_consensus.formats.escape import concat
from agent_consensus.formats.names import EVERY_TARGET
from replication.api.messages import LimitUsage, ListLimitsRequest
from replication.cli.common.output import CommandResult, table
from replication.client import Client
from replication.ui.text.calls import render_agent, render_value


def limits(client: Client) -> CommandResult:
    """Show what is used, reserved and left of each limit.

    Calls that were approved within the window use a limit, and pending calls reserve a part of it. A limit with `per`
    has a row for each of its fullest values. The figures come from one node. Compare nodes with --node.

    Examples:
        acp policy limits
        acp policy limits --node node-2 --json
    """
    report = client.call(ListLimitsRequest())
    if not report.limits:
        example = 'limit = { max = 100, window = "24h" }'
        message = f"The policy of {report.node_id} enforces no limit. Add one to a tool's table, as in: {example}"
        return CommandResult(report, messages=message)
    columns = "limit", "agents", ">used", ">reserved", ">left", "if exceeded", "per"
    problems = {f"{usage.name} approves no call: {usage.problem}" for usage in report.limits if usage.problem}
    messages = ["", f"Counted by {report.node_id}.", *sorted(problems)]
    return CommandResult(report, table("", columns, map(_row, report.limits)), messages=messages)


def _row(usage: LimitUsage) -> tuple[object, ...]:
    agents = ["(default file)" if agent == EVERY_TARGET else render_agent(agent) for agent in usage.agents]
    amounts = ("unknown",) * 3 if usage.problem else (usage.used, usage.reserved, usage.left)
    per = concat(usage.per, " = ", render_value(usage.value)) if usage.value else usage.per
    return usage.description, agents, *amounts, usage.exceeded, per
