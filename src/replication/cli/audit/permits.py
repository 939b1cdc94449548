"""The `acp permits` command, which lists, follows and verifies the voters' verdicts on tool calls.

Each voter keeps its verdicts in a log of its own, so the command asks all voters and combines their answers into calls.
It has three modes. `_list` shows recent calls, and fetches the proofs that their verdicts are committed to the audit
log. `_check` does the same for permits that an application has saved. `_follow` streams new calls without proofs. The
output is built in `replication.cli.common.permit_views`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from replication._util.codec import encode
from replication._util.search import Search
from replication._util.times import host_time_ms, parse_time_range
from replication.api.client import AsyncClient
from replication.cli.audit.audit import write_lines
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.options import parse_agent_name, parse_single_name, reject_options
from replication.cli.common.output import CommandResult, note
from replication.cli.common.permit_views import audit_report, call_document, call_line, finding_lines
from replication.cli.common.signals import StoppableRunner, until_stopped
from replication.errors import CallerError
from replication.history.files import read_lines
from replication.protocol.schema.tool_calls.permits import Permit
from replication.protocol.verify.errors import read
from replication.protocol.verify.file_kinds import PERMITS, require_kind
from replication.protocol.verify.tool_calls.permits import PermitAudit
from replication.ui.activity.audit import audit_calls, audit_permits
from replication.ui.activity.calls import CallFilter, LoggedCall, follow_calls, latest_calls
from replication.ui.activity.voters import VoterPanel
from replication.ui.text.agents import ARGUMENTS_OFF, describe_retention

DEFAULT_CALLS: Final = 20
DEFAULT_CALLS_SINCE: Final = 1000
MAX_CALLS: Final = 10_000

_NO_VERDICTS: Final = "returned no matching verdicts: the voter was offline, received no requests, or lost its log"


def permits(
    options: ConnectionOptions,
    agent: Annotated[
        str | None,
        typer.Option(
            help="Show only the tool calls of this agent and its sub-agents. Default: all agents.",
            callback=parse_agent_name,
        ),
    ] = None,
    conversation: Annotated[str, "Show only the conversation with this ID, as a timeline with --agent."] = "",
    tool: Annotated[
        str, typer.Option(help="Show only calls to this tool. Default: all tools.", callback=parse_single_name)
    ] = "",
    search: Annotated[
        str, "Show only the calls with these words in a name or an argument, or with this date, proposal or objector."
    ] = "",
    outcome: Annotated[
        Literal["allowed", "denied", "reviewed", "error"] | None,
        typer.Option(help="Outcome of the calls to show. Decisions by approvers count too. Default: any."),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            help="Start of the time range: an age such as 30m, 1h or 7d, or YYYY-MM-DD[THH:MM:SS] in UTC.",
            metavar="TIME",
        ),
    ] = None,
    until: Annotated[
        str | None, "End of the time range, in the same format as --since. A date includes that whole day.", "TIME"
    ] = None,
    last: Annotated[
        int | None,
        typer.Option(
            help="Number of matching calls to show. Default: 20, or 1000 with --since or --conversation.",
            min=1,
            max=MAX_CALLS,
        ),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Show the recent calls, and then stream new calls until interrupted.")
    ] = False,
    outvoted: Annotated[bool, "Show only the calls that a quorum allowed although a voter objected."] = False,
    wide: Annotated[bool, "Show the exact time, each voter's verdict, all reasons and the audit status."] = False,
    findings: Annotated[
        bool, "Also show the voters' findings and the user's message, and summarize up to 10,000 calls."
    ] = False,
    check: Annotated[
        Path | None,
        ("Check the permits in this file (one per line) against the audit log, instead of listing recent calls."),
    ] = None,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Save the proofs to this file for 'acp verify'.")
    ] = None,
) -> CommandResult | Iterator[CommandResult]:
    """Show agents' tool calls with their arguments, outcomes and reasons.

    Each row has the main reason, and the voters that dissented from the outcome. --wide shows every verdict and reason.
    Arguments have their secrets masked, and appear only if f + 1 voters report them alike.

    The command verifies the verdicts against the audit log. A verdict is pending for up to an hour, until its voter
    commits it. The command exits with code 7 if a voter cannot prove a verdict after 70 minutes or has committed a
    different verdict. With --follow, it prints one line or JSON document per call, and checks no proofs.

    A call that the gate refused on the agent's host never reached the voters, and is not shown.

    A tool call that needed human review is shown with its decision. --output also saves the decision certificate, which
    contains the call's arguments.

    For a call in shadow mode, the table shows the verdicts that the voters would have signed, and what the cluster
    would have decided. OUTVOTED marks a call that a quorum allowed although a voter objected.

    Examples:
        acp permits --outcome denied --since 1h
        acp permits --agent agent-7 --conversation ticket-41
        acp permits --agent agent-7 --follow
        acp permits --outvoted --findings
        acp permits --since 2026-01-31 -o proofs.json
    """
    if check is not None:
        filters = {"agent": agent, "tool": tool or None, "outcome": outcome, "outvoted": outvoted or None}
        filters["search"] = search or None
        ranges = {"since": since, "until": until, "last": last, "follow": follow or None}
        reject_options("--check reads the calls from a file", **filters, **ranges, conversation=conversation or None)
        reject_options("--check always shows every verdict", wide=wide or None)
        return until_stopped(_check(options, _read_permits(check), output, findings))
    if outvoted and outcome != "allowed":
        reject_options("--outvoted selects only allowed calls", outcome=outcome)
    period = parse_time_range(since, until, host_time_ms())
    selection = CallFilter(agent or "", tool, outcome or "", outvoted, *period, conversation, Search.parse(search))
    if follow:
        reject_options("--follow streams calls without an end and without proofs", until=until, output=output)
        reject_options("--follow always shows every verdict", wide=wide or None)
        return _follow(options, selection, last or (0 if since else DEFAULT_CALLS), findings)
    count = last or (DEFAULT_CALLS_SINCE if since or conversation else DEFAULT_CALLS)
    return until_stopped(_list(options, selection, count, output, findings, is_wide=wide))


def _read_permits(path: Path) -> list[Permit]:
    if not (lines := list(read_lines(path))):
        raise CallerError(f"{path} contains no permits. Write the value of permit.text to the file, one per line.")
    require_kind(lines[0], path, PERMITS)
    return [read(line, Permit, f"{path}: ") for line in lines]


def _open(options: ConnectionOptions) -> AsyncClient:
    """Return a client for all voters, or for the one that `--node` names."""
    config = options.client_config() if options.node else options.cluster_config()[0]
    return AsyncClient(config, rounds=1, timeout_seconds=options.timeout)


async def _list(
    options: ConnectionOptions,
    selection: CallFilter,
    count: int,
    output: Path | None,
    with_findings: bool,
    *,
    is_wide: bool,
) -> CommandResult:
    async with _open(options) as client:
        page = await latest_calls(client, selection, count)
        calls = page.calls[::-1]
        panel = VoterPanel(client, is_patient=output is not None)
        reporting = {item.voter for call in calls for item in call.verdicts}
        panel.problems.update({voter: text for voter, text in page.problems.items() if voter not in reporting})
        audit = await audit_calls(panel, calls)
        # With --findings, the summary also counts the matching calls that the table has no room for.
        whole = await latest_calls(client, selection, MAX_CALLS) if with_findings and page.next else None
    silent = dict.fromkeys(set(panel.voters) - reporting if calls else (), _NO_VERDICTS)
    problems = {**silent, **page.problems}
    result = _report(
        audit,
        panel,
        list(calls),
        problems,
        output,
        with_findings,
        is_wide=is_wide,
        is_timeline=selection.is_timeline,
        summarized=whole.calls if whole else (),
    )
    result.messages = [
        *result.messages,
        *filter(None, (ARGUMENTS_OFF if page.omits_arguments else "", describe_retention(page))),
    ]
    if whole and whole.next:
        result.messages = [*result.messages, f"The summary covers only the latest {len(whole.calls):,} calls."]
    if page.next:
        result.messages = [*result.messages, "Older calls may match. To see them, increase --last or use --until."]
    return result


async def _check(
    options: ConnectionOptions, saved: list[Permit], output: Path | None, with_findings: bool
) -> CommandResult:
    async with _open(options) as client:
        panel = VoterPanel(client, is_patient=True)
        audit, calls = await audit_permits(panel, saved)
    return _report(audit, panel, calls, {}, output, with_findings, is_wide=True)


def _report(
    audit: PermitAudit,
    panel: VoterPanel,
    calls: list[LoggedCall],
    problems: dict[str, str],
    output: Path | None,
    with_findings: bool,
    *,
    is_wide: bool,
    is_timeline: bool = False,
    summarized: Sequence[LoggedCall] = (),
) -> CommandResult:
    result = audit_report(
        audit,
        panel.epochs.genesis,
        panel.epochs,
        reported=calls,
        summarized=summarized,
        problems=problems | panel.problems,
        with_findings=with_findings,
        is_wide=is_wide,
        is_timeline=is_timeline,
    )
    if output is not None:
        write_lines(output, [encode(audit).decode()])
    return result


def _follow(
    options: ConnectionOptions, selection: CallFilter, count: int, with_findings: bool
) -> Iterator[CommandResult]:
    """Yield one result for each of the last `count` calls, or of all calls if it is 0, and then for each new call."""

    async def advance() -> LoggedCall:
        return await anext(calls)

    calls = _stream(_open(options), selection, count)
    with StoppableRunner() as runner:  # The runner closes the generator, and with it the client.
        while True:
            call = runner.run(advance())
            yield CommandResult(call_document(call), call_line(call), *(finding_lines(call) if with_findings else ()))


async def _stream(client: AsyncClient, selection: CallFilter, count: int) -> AsyncGenerator[LoggedCall]:
    def report(voter: str, problem: str) -> None:
        note(f"{voter}: {problem}")

    async with client:
        # `follow_calls` starts at a time, so find the newest call that is too old to show, and start just after it.
        recent = (await latest_calls(client, selection, count + 1)).calls if count else ()
        has_one_voter = len({endpoint.voter_id for endpoint in client.endpoints}) == 1
        if skipped := [call for call in recent if call.is_confirmed or has_one_voter][count:]:
            selection = replace(selection, since_ms=skipped[0].logged_ms + 1)
        # A late verdict can move a skipped call's time past `since_ms`.
        older = {(call.subject, call.outcome) for call in skipped}
        async for call, _ in follow_calls(
            client, selection, on_problem=report, on_gap=lambda voter: report(voter, "Deleted verdicts were skipped.")
        ):
            if (call.subject, call.outcome) not in older:
                yield call
