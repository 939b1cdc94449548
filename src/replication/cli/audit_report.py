"""The `acp audit report` command, which summarizes decisions, voter participation and cluster health."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from itertools import combinations, islice, takewhile
from pathlib import Path
from typing import Annotated

import typer
from msgspec import to_builtins
from rich.console import RenderableType

from replication.admin.doctor import diagnose
from replication.api.messages import EntryInfo, VoteValue
from replication.cli.audit import iter_entries
from replication.cli.doctor import SURVEY_SECONDS, collect_observations
from replication.cli.options import ConnectionOptions, GenesisOption, load_trusted_genesis, voter_ids
from replication.cli.output import CommandResult, pairs, plain_string, table
from replication.cli.verify import read_lines
from replication.client import Client
from replication.client.status import merge
from replication.errors import UnknownNodeError
from replication.schema.records import AuditEventType
from replication.ui.html import milliseconds, moment, save
from replication.ui.report.page import LiveStatus, ReportInput, render
from replication.ui.report.summary import PROPOSAL_STATES, ReportData, build_report_data
from replication.ui.text.entries import HISTORY_EVENT_TYPES, ExportedEntries, read_entry
from replication.verify import verify_export

MAX_HISTORY_ENTRIES = 10_000
"""The maximum number of audit entries per type to read from before the report's range.

The limit is needed because a Byzantine node could send entries indefinitely.
"""

MAX_OPEN = 50
"""The maximum number of open proposals whose missing votes are fetched, at one request per proposal."""


def report(
    options: ConnectionOptions,
    html: Annotated[Path | None, "Write the report to this file as a self-contained HTML page."] = None,
    last: Annotated[int, typer.Option(help="Number of recent audit entries to include.", min=1)] = 20_000,
    exported: Annotated[
        Path | None,
        typer.Option("--from", help="Audit log export to verify and summarize instead of querying a cluster."),
    ] = None,
    genesis: GenesisOption = None,
    voter: Annotated[
        str, typer.Option(help="List the individual votes of this voter.", metavar="ID", autocompletion=voter_ids)
    ] = "",
) -> CommandResult:
    """Summarize the cluster's decisions and each voter's participation.

    With --from, the command works offline. It verifies the export against the genesis file and exits with code 7 if
    verification fails.

    Examples:
        acp audit report --html report.html
        acp audit report --from audit.jsonl --genesis genesis.json
    """
    report_input = (
        _load_from_cluster(options, last) if exported is None else _load_from_export(exported, genesis, options, last)
    )
    if html is not None:
        save(html, render(report_input))
    output: Sequence[RenderableType] = (
        [_voter_table(report_input.data, voter)] if voter else [] if html else _render_summary(report_input)
    )
    return CommandResult(_document(report_input), *output, messages=f"Wrote {html}." if html else "")


def _load_from_cluster(options: ConnectionOptions, last: int) -> ReportInput:
    with options.open() as client:
        first_epoch = None if client.config.genesis is None else client.config.genesis.epoch
        observations = collect_observations(client.config, min(SURVEY_SECONDS, options.timeout))
        status = client.status()
        head = client.audit_head(node=status.node_id)
        start = max(0, head.audit_size - last)
        entries = list(_report_entries(client, status.node_id, start, head.audit_size))
        evidence = {
            entry.proposal_id: entry.evidence for entry in entries if entry.event_type == AuditEventType.PROPOSE
        }
        data = build_report_data(map(read_entry, entries), first_epoch, start, evidence)
        open_ids = [proposal.id for proposal in data.proposals if proposal.state == "open"][-MAX_OPEN:]
        missing = {name: client.get_proposal(name, node=status.node_id).missing for name in open_ids}
    return ReportInput(
        name=status.name,
        cluster_id=status.cluster_id,
        generated_ms=time.time_ns() // 1_000_000,
        source=(
            f"This report uses the audit log of {status.node_id}, which was not verified (use acp audit "
            "report --from to verify an export). The status of each node is self-reported."
        ),
        data=data,
        head=head.audit_head,
        live=LiveStatus(merge(observations.statuses), diagnose(observations)) if observations.statuses else None,
        missing=missing,
    )


def _load_from_export(exported: Path, genesis: Path | None, options: ConnectionOptions, last: int) -> ReportInput:
    """Verify an audit log export and build the report input from it.

    Raises:
        VerificationError: The export is invalid.
        CallerError: No genesis file was specified.
        OperatorError: The genesis file is invalid.
    """
    trusted = load_trusted_genesis(genesis, options.directory)
    entries = ExportedEntries(last)
    verified = verify_export(entries.watch(read_lines(exported)), trusted)
    return ReportInput(
        name=trusted.name,
        cluster_id=verified.cluster,
        generated_ms=time.time_ns() // 1_000_000,
        source=(
            f"This report uses an audit log export with {verified.size:,} entries, in which every signature, "
            "tally and commit was verified against the genesis file. A truncated export would also pass "
            "verification, so compare its head hash with the head hashes of several nodes."
        ),
        data=build_report_data(entries.entries, trusted.epoch, entries.start, entries.evidence),
        head=verified.head,
    )


def _report_entries(client: Client, node: str, start: int, end: int) -> Iterator[EntryInfo]:
    """Yield the audit entries that a report needs from one node, in order.

    These are the entries of the `HISTORY_EVENT_TYPES` before `start`, followed by all entries from `start` to `end`.
    """
    earlier = [
        entry
        for kind in (HISTORY_EVENT_TYPES if start else ())
        for entry in islice(iter_entries(client, 0, kind, node), MAX_HISTORY_ENTRIES)
        if entry.sequence < start
    ]
    yield from (sorted(earlier, key=lambda entry: entry.sequence))
    yield from (takewhile(lambda entry: entry.sequence < end, iter_entries(client, start, "", node)))


def _voter_table(data: ReportData, voter: str) -> RenderableType:
    voter_names = [item.id for item in data.voters]
    if voter not in voter_names:
        raise UnknownNodeError(f"{voter!r:.80} has never been a voter. Specify one of: {', '.join(voter_names)}.")
    proposals = [proposal for proposal in data.proposals if voter in proposal.votes]
    rows = [
        (proposal.id, proposal.action, proposal.target, proposal.votes[voter], proposal.state) for proposal in proposals
    ]
    return table(f"Votes of {voter}", ("proposal", "action", "target", "vote", "decision"), rows)


def _render_summary(report_input: ReportInput) -> Sequence[RenderableType]:
    """Render the overall statistics, each voter's participation and the agreement between voters."""
    data = report_input.data
    fields = {
        "cluster": f"{report_input.name} {report_input.cluster_id[:16]}".strip(),
        "entries": f"{data.first} to {data.size - 1}",
        "from": moment(data.begin_ms),
        "to": moment(data.end_ms),
        **{state: data.count(state) for state in PROPOSAL_STATES},
        "not executed": len(data.unconfirmed),
        "median time": milliseconds(data.median_ms),
        "coordinator changes": len(data.view_changes),
        "governance changes": len(data.changes),
        "equivocating voters": ", ".join(sorted({item.actor for item in data.equivocations})) or "none",
        "blocs": "; ".join(_format_bloc(data, bloc) for bloc in data.blocs[0]) or "none",
        "findings": None if report_input.live is None else len(report_input.live.findings),
    }
    votes = [
        (voter.id, *(voter.votes[value] for value in VoteValue), voter.missed, milliseconds(voter.median_delay_ms))
        for voter in data.voters
    ]
    ids = [voter.id for voter in data.voters]
    agreement = [
        (first, *(f"{data.agreement[first][other]:.2f}" if data.common(first, other) else "-" for other in ids))
        for first in ids
    ]
    return (
        pairs(fields),
        table("Votes", ("voter", *(f">{value}" for value in VoteValue), ">missed", ">median time"), votes),
        table("Agreement between voters (0 = never, 1 = always)", ("", *(f">{name}" for name in ids)), agreement),
    )


def _format_bloc(data: ReportData, voters: Sequence[str]) -> str:
    """Describe a group of voters that vote alike, with the number of proposals that were compared."""
    compared = min(data.common(*pair) for pair in combinations(voters, 2))
    return f"{', '.join(voters)} ({compared} proposals compared)"


def _document(report_input: ReportInput) -> dict[str, object]:
    """Return the report as a JSON object."""
    data = report_input.data
    live = report_input.live
    return {
        "name": report_input.name,
        "cluster_id": report_input.cluster_id,
        "generated_ms": report_input.generated_ms,
        "source": report_input.source,
        "audit_head": report_input.head,
        "first_entry": data.first,
        "audit_size": data.size,
        "begin_ms": data.begin_ms,
        "end_ms": data.end_ms,
        "proposals": [
            {
                **to_builtins(proposal, enc_hook=plain_string),
                "confirmed": proposal.is_confirmed,
                "missing": report_input.missing.get(proposal.id, ()),
            }
            for proposal in data.proposals
        ],
        "voters": [
            {
                "id": voter.id,
                "is_voter": voter.is_voter,
                "eligible": voter.eligible,
                **{value.value: voter.votes[value] for value in VoteValue},
                "missed": voter.missed,
                "with_outcome": voter.with_outcome,
                "median_delay_ms": voter.median_delay_ms,
            }
            for voter in data.voters
        ],
        "agreement": data.agreement,
        "blocs": data.blocs[0],
        "view_changes": data.view_changes,
        "changes": data.changes,
        "equivocations": data.equivocations,
        "can_decide": None if live is None else live.overview.can_decide,
        "findings": None if live is None else live.findings,
    }
