"""What `acp audit report` and `acp proposal list` share: the filters, the warnings, and the output as CSV."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from replication._util.plural import pluralize
from replication._util.times import host_time_ms, parse_time_range
from replication.api.client import Client
from replication.cli.audit.archives import warn
from replication.cli.audit.audit import write_lines
from replication.cli.common.connection import CLIENT_ROUNDS, ConnectionOptions
from replication.cli.common.options import parse_agent_name, reject_options
from replication.cli.common.output import CommandResult, is_stdout_terminal, note, print_verbatim
from replication.consensus.approval import GOVERNANCE, PERMIT
from replication.consensus.holds import STATUS_ACTIONS
from replication.errors import UsageError
from replication.history.selection import ProposalFilter
from replication.node.storage.archives import Archive

if TYPE_CHECKING:
    from replication.history.labels import VoteLabel
    from replication.history.report_sources import ReportInput
    from replication.history.summary import ProposalHistory

_STANDARD_ACTIONS: Final = STATUS_ACTIONS | {"escalate", "grant", GOVERNANCE, PERMIT}

AgentOption = Annotated[
    list[str] | None,
    typer.Option(
        help="Agent to show, with the proposals about its sub-agents, parents and '*'. Can be repeated. Default: all.",
        callback=parse_agent_name,
    ),
]
ActionOption = Annotated[
    list[str] | None, "Action to show, such as quarantine, or permit for tool calls. Can be repeated. Default: all."
]
SinceOption = Annotated[
    str | None,
    "Start of the period in which a proposal was made or decided: an age such as 7d, or YYYY-MM-DD[THH:MM:SS] in UTC.",
    "TIME",
]
UntilOption = Annotated[
    str | None, "End of the period, in the same format as --since. A date includes that whole day.", "TIME"
]
FormatOption = Annotated[
    Literal["text", "csv"],
    typer.Option("--format", help="Output format. csv has a row for each proposal, with its votes and its execution."),
]
CsvFileOption = Annotated[Path | None, typer.Option("--output", "-o", help="File for the CSV. Default: stdout.")]


def select(
    agents: Sequence[str] | None, actions: Sequence[str] | None, since: str | None, until: str | None
) -> ProposalFilter:
    """Return the selection that the filter options describe, or raise `UsageError` if one is invalid."""
    names = [name.lower() for name in actions or ()]  # An action has no capitals.
    for name in sorted(set(names) - _STANDARD_ACTIONS):  # The voting rules can add actions, so it may be right.
        for meant in get_close_matches(name, _STANDARD_ACTIONS, 1, 0.8):
            warn(f"{name!r:.80} is not a standard action. For {meant}, correct --action.")
    return ProposalFilter(tuple(agents or ()), tuple(names), *parse_time_range(since, until, host_time_ms()))


def wants_csv(output_format: str, output: Path | None, *, as_json: bool) -> bool:
    """Return whether to write CSV, or raise `CallerError` if the output options contradict each other."""
    if output_format != "csv":
        reject_options("only --format csv writes a file", output=output)
    elif output is None:
        reject_options("stdout has the CSV", json=as_json or None)
    elif output.suffix.lower() != ".csv" and output.is_file() and output.stat().st_size:  # It may be the only export.
        raise UsageError(f"{output} exists and is not a .csv file, so the CSV does not replace it. Use another name.")
    return output_format == "csv"


def read_log(
    options: ConnectionOptions, selection: ProposalFilter, archives: Sequence[Archive], last: int | None = None
) -> ReportInput:
    """Read the selected proposals from the `last` audit entries or all, and warn of what is missing or unverified."""
    from replication.history.report_sources import load_from_cluster  # The import is slow.

    # With --node-dir, another node must be able to take the place of this host's.
    config = options.client_config() if options.node else options.cluster_config()[0]
    with Client(config, rounds=CLIENT_ROUNDS, timeout_seconds=options.timeout) as client:
        report = load_from_cluster(client, selection, last, archives, warn)
    warn_of_limits(report)
    return report


def warn_of_limits(report: ReportInput) -> None:
    """Say on stderr whether a report is unverified or partial."""
    if not report.verified:
        warn(report.source)
    if report.gap:
        warn_of_gap(report.gap)
    if report.is_cut:
        warn("The newest file is an archive or is labeled incomplete. Add a current export to include later entries.")
    if start := report.data.collected.start:
        size = report.data.size
        note(f"The report is partial: it covers the last {size - start:,} of {size:,} entries. Raise --last for more.")


def warn_of_gap(count: int) -> None:
    """Say on stderr that archives with `count` entries are missing."""
    warn(
        f"The result lacks {count:,} archived entries, so proposals may be missing. Copy a voter's archives to this "
        "host, and specify them with --archives DIR."
    )


def write_csv(
    report: ReportInput,
    proposals: Iterable[ProposalHistory],
    output: Path | None,
    labels: Mapping[str, VoteLabel] | None = None,
) -> CommandResult | None:
    """Write proposals as CSV, to stdout or to a file that appears only once it is complete."""
    from replication.ui.report.sheet import csv_lines  # The import is slow.

    if output is None:
        print_verbatim(csv_lines(report, proposals, labels, for_terminal=is_stdout_terminal()))
        return None
    count = write_lines(output, csv_lines(report, proposals, labels)) - 1
    document = {"file": output, "proposals": count, "verified": report.verified, "partial": report.is_partial}
    return CommandResult(document, messages=f"Wrote {pluralize(count, 'proposal')} to {output}.")
