"""The `acp agents` command, which shows which agents are stopped or restricted, and why.

A *hold* is a quarantine, termination or restriction that is in force for an agent, and it also covers the agent's
sub-agents, such as `crew/writer` for `crew`. `replication.ui.activity` collects the holds and calls from the voters.
This module prints them, as a list in `_list_result` or for one agent in `_agent_result`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import takewhile
from typing import Annotated, Final, Literal

import typer
from rich.console import RenderableType

from agent_consensus.formats.escape import Escaped, concat
from agent_consensus.formats.names import EVERY_TARGET, encode_name
from agent_consensus.results import AgentStatus
from replication._util.limits import MAX_PAGE_SIZE
from replication.api.client import Client
from replication.api.messages.agents import HoldDetail
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.connection import CLIENT_ROUNDS, ConnectionOptions, connection_flags
from replication.cli.common.options import JsonOption, stored_agent_name
from replication.cli.common.output import CommandResult, pairs, table
from replication.cli.common.views import ago, read_deciders
from replication.consensus.approval import PERMIT
from replication.errors import CallerError
from replication.policy.needs import Deciders
from replication.ui.activity.agents import Agent, AgentDetails, AgentFilter, AgentPage, get_agent, list_agents
from replication.ui.activity.calls import CallFilter, CallPage, list_calls
from replication.ui.activity.releases import recent_releases
from replication.ui.html import moment
from replication.ui.text import agents as text
from replication.ui.text.calls import preview_call, render_agent, render_name, render_restriction
from replication.ui.text.holds import hold_label, release_scope
from replication.ui.text.votes import describe_needs

DEFAULT_LIMIT: Final = 50
RECENT_CALLS: Final = 10


@dataclass(frozen=True, slots=True)
class _Query:
    """The page to list.

    `name` is the agent to show, or an empty string. With `is_folded`, only a few sub-agents of each agent are listed.
    """

    name: str
    agent_filter: AgentFilter
    cursor: str
    limit: int
    is_folded: bool

    def next_command(self, cursor: str, flags: str) -> str:
        """Return the command that lists the page at `cursor`."""
        values = {
            "--prefix": "" if self.name else self.agent_filter.prefix,
            "--status": self.agent_filter.status,
            "--limit": "" if self.limit == DEFAULT_LIMIT else self.limit,
            "--cursor": cursor,
        }
        words = (concat(f" {option} ", text.shell_word(str(value))) for option, value in values.items() if value)
        options = concat(*words, flags)
        return text.command("agents", self.name, options) if self.name else concat("acp agents", options)


def agents(
    options: ConnectionOptions,
    ctx: typer.Context,
    name: Annotated[
        str, typer.Argument(metavar="[NAME]", help="Agent to show in detail, or * for the holds on every agent.")
    ] = "",
    status: Annotated[
        Literal["terminated", "quarantined", "restricted", "active"] | None,
        "Status of the agents to list, including an inherited status. Default: every status.",
    ] = None,
    prefix: Annotated[str, "Text with which the listed names start. Default: every name.", "TEXT"] = "",
    limit: Annotated[
        int, typer.Option(help="Maximum number of agents on the page.", min=1, max=MAX_PAGE_SIZE)
    ] = DEFAULT_LIMIT,
    cursor: Annotated[str, "Position of the page, as printed below the previous page.", "CURSOR"] = "",
    as_json: JsonOption = False,
) -> CommandResult:
    """List the agents with their status, or show one agent.

    Terminated, quarantined and restricted agents come first, each with the reason. The agents that have requested
    permits follow, each with up to five of its sub-agents. With --json, the list has all sub-agents.

    With NAME, the command shows the agent's holds, releases, sub-agents, pending approvals and recent calls, and the
    command that releases it. --status, --limit and --cursor then apply to the sub-agents.

    Holds and agents are listed only if f + 1 voters report them, where f is the number of tolerated faults. Without a
    quorum, the command warns that the holds are unverified.

    Examples:
        acp agents
        acp agents --status quarantined
        acp agents --prefix billing --json
        acp agents crew-7/researcher
    """
    if options.node:
        raise CallerError(f"acp agents compares all voters, so --node {options.node:.80} has no effect. Remove it.")
    if name and prefix:
        raise CallerError("NAME and --prefix cannot be used together. Specify only one of them.")
    name = name if name in ("", EVERY_TARGET) else stored_agent_name(name)
    wanted = None if status is None else AgentStatus(status)
    agent_filter = AgentFilter.below(name, wanted) if name else AgentFilter(encode_name(prefix), wanted)
    query = _Query(name, agent_filter, cursor, limit, is_folded=not as_json)
    config, _ = options.cluster_config()
    flags = connection_flags(ctx)
    with Client(config, rounds=CLIENT_ROUNDS, timeout_seconds=options.timeout) as client:
        source = client._client
        page = client._run(list_agents(source, agent_filter, cursor=cursor, limit=limit, is_folded=query.is_folded))
        return _agent_result(client, page, query, flags) if name else _list_result(page, query, flags)


def _list_result(page: AgentPage, query: _Query, flags: str) -> CommandResult:
    messages = []
    if not page.agents:
        is_filtered = query.cursor or query.agent_filter != AgentFilter()
        messages.append(text.NO_MATCH_SO_FAR if page.next else text.NO_MATCH if is_filtered else text.NO_AGENTS)
    elif query.agent_filter == AgentFilter() and not query.cursor and not page.agents[0].own_action:
        messages.append("No agent is stopped or restricted.")  # Such an agent would be listed first.
    if any(hold.is_automatic for agent in page.agents for hold in agent.holds):
        messages.append(f"To see why an agent's calls were denied, run: acp agents NAME{flags}")
    return CommandResult(
        {"agents": page.agents, "next": page.next, "problems": page.problems, "verified": page.verified},
        *_agent_tables(page, "agents"),
        messages=[*messages, *_page_notes(page, query, flags), *_problem_notes(page.problems)],
    )


def _agent_tables(page: AgentPage, noun: str) -> Iterator[RenderableType]:
    held = [agent for agent in page.agents if agent.own_action]
    others = [agent for agent in page.agents if not agent.own_action]
    yield table(f"Stopped and restricted {noun}", ("agent", "status", "since", "hold", "reason"), map(_held_row, held))
    yield table(
        f"Other {noun}" if held else noun.capitalize(),
        ("agent", "status", "last call", ">allow", ">review", ">deny", ">error", "hold"),
        (_tree_row(agent, depth) for agent, depth in text.with_depths(others)),
    )


def _held_row(agent: Agent) -> tuple[object, ...]:
    hold = agent.holds[0]
    labels = [
        hold.proposal_id + (" (automatic)" if hold.is_automatic else ""),
        *filter(None, [text.other_holds(agent)]),
    ]
    labels += map(hold_label, agent.pending_holds)
    return text.agent_label(agent.name), _status(agent), ago(hold.since_ms), labels, _explanation(hold)


def _tree_row(agent: Agent, depth: int) -> tuple[object, ...]:
    calls = agent.calls
    last_call = "never" if calls is None else ago(calls.last_ms)
    counts = (0, 0, 0, "") if calls is None else (calls.allow, calls.review, calls.deny, calls.error or "")
    holds = [hold_label(hold) for hold in (*agent.holds[:1], *agent.pending_holds)]
    return concat("  " * depth, text.agent_label(agent.name)), _status(agent), last_call, *counts, holds


def _status(agent: Agent) -> list[str]:
    return [agent.status.value, *filter(None, [text.inheritance(agent)])]


def _explanation(hold: HoldDetail) -> list[Escaped]:
    reasons = [remark.line for remark in text.hold_reasons(hold)]
    return reasons if hold.restriction is None else [*reasons, render_restriction(hold.restriction)]


def _page_notes(page: AgentPage, query: _Query, flags: str) -> Iterator[str]:
    if page.folded:
        yield "Some sub-agents are not shown. To list them:"
        yield from (concat("  ", text.command("agents", name, flags)) for name in page.folded)
    if page.next:
        yield "For the next page:"
        yield concat("  ", query.next_command(page.next, flags))


def _problem_notes(problems: Mapping[str, str]) -> Iterator[str]:
    return (f"The calls that {voter} has seen are not included: {problem}" for voter, problem in problems.items())


def _agent_result(client: Client, page: AgentPage, query: _Query, flags: str) -> CommandResult:
    source = client._client
    details = client._run(get_agent(source, query.name))
    call_filter = CallFilter(agent="" if query.name == EVERY_TARGET else query.name)
    calls = client._run(list_calls(source, call_filter, limit=RECENT_CALLS))
    before_calls = takewhile(lambda item: item.action != PERMIT, client.list_proposals("open"))
    releases = client._run(recent_releases(source.read, query.name, list(before_calls)))
    deciders = read_deciders(client, None, *releases)
    agent = details.agent
    commands = text.release_commands(agent, flags)
    problems = {**page.problems, **calls.problems}
    document = {
        "agent": agent,
        "sub_agents": page.agents,
        "next": page.next,
        "pending_calls": details.pending_calls,
        "pending_call_count": details.pending_call_count,
        "recent_calls": calls.calls,
        "releases": releases,
        "release_commands": commands,
        "problems": problems,
        "verified": details.verified and page.verified,
    }
    is_unknown = agent.calls is None and not (agent.holds or page.agents or calls.calls or agent.name == EVERY_TARGET)
    return CommandResult(
        document,
        pairs(_fields(agent)),
        table(
            "Holds",
            ("hold", "on", "since", "proposed by", "reason"),
            map(_hold_row, (*agent.holds, *agent.pending_holds)),
        ),
        table("Releases", ("release", "ends", "status", "reason"), (_release_row(item, deciders) for item in releases)),
        *_agent_tables(page, "agents" if agent.name == EVERY_TARGET else "sub-agents"),
        _pending_table(details),
        _calls_table(calls),
        *(["", "To release the agent:"] if commands else []),
        *(concat("  ", line) for line in commands),
        messages=[
            *([text.NEVER_SEEN] if is_unknown else []),
            *_page_notes(page, query, flags),
            *_problem_notes(problems),
        ],
    )


def _fields(agent: Agent) -> dict[str, object]:
    fields: dict[str, object] = {"agent": text.agent_label(agent.name), "status": _status(agent)}
    if agent.holds:
        fields["since"] = _time(agent.holds[0].since_ms)
    if calls := agent.calls:
        fields["first call"] = _time(calls.first_ms)
        fields["last call"] = _time(calls.last_ms)
        fields["verdicts"] = f"{calls.allow} allow, {calls.review} review, {calls.deny} deny, {calls.error} error"
    return fields


def _time(time_ms: int) -> str:
    return f"{moment(time_ms)} ({ago(time_ms)})"


def _hold_row(hold: HoldDetail) -> tuple[object, ...]:
    target = text.agent_label(hold.target)
    return hold_label(hold), target, ago(hold.since_ms), text.hold_proposer(hold), _explanation(hold)


def _release_row(release: ProposalInfo, deciders: Deciders) -> tuple[object, ...]:
    state = f"Approved {ago(release.decided_ms)}." if release.decided else describe_needs(release, deciders)
    return release.id, release_scope(release.seen), state, [remark.line for remark in text.release_reasons(release)]


def _pending_table(details: AgentDetails) -> RenderableType:
    calls = details.pending_calls
    total = details.pending_call_count
    count = "" if len(calls) == total else f" (the oldest {len(calls)} of {total})"
    rows = ((call.proposal_id, ago(call.since_ms), render_agent(call.agent), render_name(call.tool)) for call in calls)
    return table(f"Pending approvals{count}", ("proposal", "since", "agent", "tool"), rows)


def _calls_table(page: CallPage) -> RenderableType:
    rows = (
        (
            ago(call.time_ms),
            text.call_outcome(call),
            render_agent(call.agent),
            preview_call(call.tool, call.arguments),
            text.call_reason(call),
        )
        for call in page.calls
    )
    return table("Recent calls", ("time", "outcome", "agent", "call", "reason"), rows)
