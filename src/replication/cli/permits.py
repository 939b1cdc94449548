"""The `acp permits` command, which shows and verifies the voters' verdicts on tool calls."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from msgspec import structs
from rich.console import RenderableType

from replication._util.codec import encode
from replication._util.escape import concat
from replication.api.messages import Decision, ListVerdictsRequest
from replication.cli.audit import write_lines
from replication.cli.main import ExitCode
from replication.cli.options import ConnectionOptions, parse_agent_name
from replication.cli.output import CommandResult, table
from replication.cli.permit_decisions import DecidedCall, decide_calls, summary_document, summary_lines
from replication.cli.views import excerpt_sections
from replication.client import Client
from replication.errors import CallerError, ReplicationError
from replication.permits.audit import audit_permits
from replication.schema.genesis import Genesis
from replication.schema.permits import Permit, PermitVerdict, VerdictValue
from replication.schema.records import TallyCause
from replication.ui.html import moment
from replication.ui.text.calls import render_agent, render_excerpts, render_name
from replication.verify import EpochChain, verify_certificate
from replication.verify.errors import read
from replication.verify.permits import (
    AuditedVerdict,
    LogStatus,
    PermitAudit,
    epochs_of,
    verify_audit,
)


def permits(
    options: ConnectionOptions,
    agent: Annotated[
        str | None,
        typer.Option(
            help="Show only the tool calls of this agent and its sub-agents. Default: all agents.",
            callback=parse_agent_name,
        ),
    ] = None,
    tool: Annotated[str, "Show only calls to this tool. Default: all tools."] = "",
    since: Annotated[
        datetime | None,
        typer.Option(help="Start of the time range in UTC, as YYYY-MM-DD or YYYY-MM-DDTHH:MM:SS.", metavar="TIME"),
    ] = None,
    until: Annotated[
        datetime | None,
        typer.Option(help="End of the time range in UTC, in the same format as --since.", metavar="TIME"),
    ] = None,
    last: Annotated[
        int | None,
        typer.Option(
            help="Number of recent tool calls to read. Default: 20, or 1000 with --outvoted.", min=1, max=10_000
        ),
    ] = None,
    outvoted: Annotated[bool, "Show only the calls that a quorum allowed although a voter objected."] = False,
    excerpts: Annotated[bool, "Also show the excerpts of the conversation that explain the objections."] = False,
    check: Annotated[
        Path | None,
        ("Check the permits in this file (one per line) against the audit log, instead of listing recent calls."),
    ] = None,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Save the proofs to this file for 'acp verify'.")
    ] = None,
) -> CommandResult:
    """Show how each voter ruled on agents' tool calls.

    The command fetches each voter's verdicts and verifies them against the audit log. A verdict is pending for about a
    minute, until it is committed. The command exits with code 7 if a voter cannot prove a verdict after ten minutes or
    has committed a different verdict.

    A tool call that needed human review is shown with its decision. --output also saves the decision certificate, which
    contains the call's arguments.

    For a call in shadow mode, the table shows the verdicts that the voters would have signed, and what the cluster
    would have decided. OUTVOTED marks a call that a quorum allowed although a voter objected.

    Examples:
        acp permits --agent agent-7 --last 50
        acp permits --outvoted --excerpts
        acp permits --since 2026-01-31 -o proofs.json
    """
    config = options.client_config()
    if config.genesis is None:
        raise CallerError("Verifying verdicts requires the genesis file. Specify the cluster directory with --dir DIR.")
    saved_permits = (
        [read(line, Permit, f"{check}: ") for line in check.read_bytes().splitlines() if line] if check else []
    )
    if check and not saved_permits:
        raise CallerError(
            f"{check} contains no permits. Write the value of permit.text to the file, one permit per line."
        )
    last = last or (1000 if outvoted else 20)
    # Voters log concurrent calls in different orders, so fetch extra verdicts to complete the oldest rows.
    query = ListVerdictsRequest(2 * last, 0, _milliseconds(since), _milliseconds(until), agent or "", tool)
    audit, problems = asyncio.run(audit_permits(config, config.genesis, query, saved_permits, options.timeout))
    verdicts = verify_audit(audit, config.genesis)
    waiting = dict[str, str]()
    responding = {item.voter for item in verdicts}
    epochs = epochs_of(audit, config.genesis, None)
    if not saved_permits:
        verdicts = latest_calls(verdicts, last, min(epochs.latest.max_faulty + 1, len(responding)))
    for voter in (
        sorted({endpoint.voter_id for endpoint in config.endpoints} - responding)
        if responding and not saved_permits
        else ()
    ):
        problems.setdefault(
            voter, "returned no matching verdicts: the voter was offline, received no requests, or lost its verdict log"
        )
    if reviewed := [item.verdict for item in verdicts if item.verdict.value == VerdictValue.REVIEW]:
        try:
            with options.open() as client:
                certificates, waiting = _fetch_decisions(client, reviewed)
            audit = structs.replace(audit, certificates=certificates)
        except ReplicationError as error:
            problems["approver decisions"] = str(error)
    decided = proven_decisions(audit, verdicts, config.genesis)
    for request, text in waiting.items():  # an expired call can be submitted for review again
        decided[request] = f"{decided[request]}; {text}" if request in decided else text
    result = audit_report(decide_calls(verdicts, epochs), problems.items(), decided, outvoted, excerpts)
    if output is not None:
        write_lines(output, [encode(audit).decode()])
    if problems.keys() >= {endpoint.voter_id for endpoint in config.endpoints} and not audit.excerpts:
        result.code = ExitCode.UNAVAILABLE
    return result


def latest_calls(verdicts: list[AuditedVerdict], count: int, min_voters: int) -> list[AuditedVerdict]:
    """Return all verdicts on the `count` most recent tool calls.

    A call that fewer than `min_voters` voters report is returned if it is recent enough, but it does not count toward
    the limit. A Byzantine voter could otherwise hide real calls by inventing newer calls. An unproven or
    contradicted verdict is returned regardless of its age, because it shows that its voter is faulty.
    """
    voters_by_call = defaultdict[object, set[str]](set)
    for item in sorted(verdicts, key=lambda item: (item.verdict.requested_ms, item.verdict.request), reverse=True):
        voters_by_call[item.verdict.subject].add(item.voter)
    selected = set[object]()
    remaining = count
    for call, voters in voters_by_call.items():
        if remaining == 0:
            break
        selected.add(call)
        remaining -= len(voters) >= min_voters
    faulty = (LogStatus.MISSING, LogStatus.CONTRADICTED)
    return [item for item in verdicts if item.verdict.subject in selected or item.status in faulty]


def _fetch_decisions(client: Client, reviewed: list[PermitVerdict]) -> tuple[tuple[str, ...], dict[str, str]]:
    """Fetch the outcomes of tool calls that needed human review.

    Returns:
        The decision certificates of the decided calls, and a status text for each pending call by request digest.
    """
    requests = {verdict.request for verdict in reviewed}
    certificates = list[str]()
    waiting = dict[str, str]()
    for proposal in client.list_proposals():
        if proposal.action != "permit" or proposal.request_id not in requests:
            continue
        if proposal.decision is Decision.PENDING:
            waiting[proposal.request_id] = f"{proposal.id} pending"
        else:
            certificates.append(client.certificate(proposal.id).text)
    return tuple(certificates), waiting


def proven_decisions(
    audit: PermitAudit, verdicts: list[AuditedVerdict], genesis: Genesis, known: EpochChain | None = None
) -> dict[str, str]:
    """Verify and describe the decisions on tool calls that needed human review.

    The decision certificates come from `audit`. The result is keyed by the digest of each permit request.

    Raises:
        VerificationError: A decision certificate is invalid.
    """
    decisions = dict[str, str]()
    reviewed = {item.verdict.request for item in verdicts if item.verdict.value == VerdictValue.REVIEW}
    epochs = epochs_of(audit, genesis, known)
    for report in (verify_certificate(text, genesis, epochs) for text in audit.certificates):
        if report.action != "permit":
            continue
        side = {"approved": "approve", "rejected": "reject"}.get(report.decision)
        names = " ".join(
            voter for votes in (report.votes, report.approvals) for voter in sorted(votes) if votes[voter] == side
        )
        is_canceled = report.cause in (TallyCause.WITHDRAWN, TallyCause.BLOCKED)
        outcome = report.cause.value if is_canceled else report.decision.replace("_", " ")
        if report.request_id in reviewed:
            decisions[report.request_id] = f"{report.proposal_id} {outcome}{names and f' by {names}'}"
    return decisions


def audit_report(
    calls: list[DecidedCall],
    problems: Iterable[tuple[str, str]] = (),
    decisions: Mapping[str, str] | None = None,
    only_outvoted: bool = False,
    with_excerpts: bool = False,
) -> CommandResult:
    """Build a command result with one row per tool call, oldest first.

    Args:
        calls: The tool calls with their verified verdicts.
        problems: Each voter that did not return all of its verdicts, with the reason.
        decisions: The outcome of each call that needed human review, by request digest.
        only_outvoted: Whether to list only the calls with an outvoted objection. The summary covers all calls.
        with_excerpts: Whether to print the excerpts after the table.
    """
    decided = dict(decisions or {})
    listed = [call for call in calls if call.outvoted or not only_outvoted]
    counts = Counter(item.status for call in calls for item in call.verdicts)
    summary = ", ".join(f"{count} {status}" for status, count in counts.items())
    pending_note = " Pending verdicts are committed within about a minute." if counts[LogStatus.PENDING] else ""
    columns = (
        "requested",
        "tool",
        "agent",
        "decision",
        "allow",
        "review",
        "deny",
        "error",
        "review result",
        "audit status",
        "reason",
    )
    return CommandResult(
        {
            "verdicts": [item for call in listed for item in call.verdicts],
            "calls": [call.document() for call in listed],
            "summary": summary_document(calls),
            "problems": dict(problems),
            "decisions": decided,
        },
        table("", columns, [_row(call, decided) for call in listed]),
        *(line for call in listed if with_excerpts for line in _excerpts(call)),
        messages=[
            *summary_lines(calls),
            f"Verdicts: {summary or 'none'}.{pending_note}",
            *(f"{voter}: {problem}" for voter, problem in problems),
        ],
        code=ExitCode.VERIFICATION if counts[LogStatus.MISSING] or counts[LogStatus.CONTRADICTED] else ExitCode.OK,
    )


def _excerpts(decided_call: DecidedCall) -> Iterator[RenderableType]:
    call = decided_call.call
    if excerpts := render_excerpts((item.voter, item.excerpt) for item in decided_call.verdicts if item.excerpt):
        yield ""
        yield concat(f"{moment(call.requested_ms)}  ", render_name(call.tool), "  ", render_agent(call.agent))
        yield from excerpt_sections(excerpts)


def _row(decided_call: DecidedCall, decided: Mapping[str, str]) -> tuple[object, ...]:
    verdicts = decided_call.verdicts
    call = decided_call.call
    voters_by_value = (
        " ".join(voter for voter, value in decided_call.values if value == column)
        for column in (VerdictValue.ALLOW, VerdictValue.REVIEW, VerdictValue.DENY, VerdictValue.ERROR)
    )
    is_uniform = {item.status for item in verdicts} in ({LogStatus.COMMITTED}, {LogStatus.PENDING})
    proof = verdicts[0].status if is_uniform else [f"{item.voter} {item.status}" for item in verdicts]
    reasons = sorted({item.verdict.reason for item in verdicts} - {""})
    return (
        moment(call.requested_ms),
        render_name(call.tool),
        render_agent(call.agent),
        decided_call.label,
        *voters_by_value,
        decided.get(call.request, ""),
        proof,
        reasons,
    )


def _milliseconds(when: datetime | None) -> int:
    return 0 if when is None else max(1, round(1000 * when.replace(tzinfo=UTC).timestamp()))
