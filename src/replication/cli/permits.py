"""`acp permits`: who allowed which tool call, with proof."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from msgspec import structs

from replication._util.codec import encode
from replication.api.messages import Decision, ListVerdictsRequest
from replication.cli.audit import write_lines
from replication.cli.main import ExitCode
from replication.cli.options import Connection
from replication.cli.output import Answer, table
from replication.client import Client
from replication.errors import CallerError, ReplicationError
from replication.permits.audit import audit_permits
from replication.schema.genesis import Genesis
from replication.schema.permits import Permit, PermitVerdict
from replication.schema.voting_rules import LONGEST_PERMIT_MS
from replication.ui.html import moment
from replication.verify import EpochChain, verify_certificate
from replication.verify.errors import read
from replication.verify.permits import AuditedVerdict, PermitAudit, epochs_of, requests_proposed, verify_audit


def permits(
    options: Connection,
    agent: Annotated[str, "Only calls of this agent and those below it."] = "",
    tool: Annotated[str, "Only calls of this tool."] = "",
    since: Annotated[datetime | None, typer.Option(help="From then on, UTC.", metavar="DATE[THH:MM:SS]")] = None,
    until: Annotated[datetime | None, typer.Option(help="Up to then, UTC.", metavar="DATE[THH:MM:SS]")] = None,
    last: Annotated[int, typer.Option(help="The newest N verdicts of each voter.", min=1, max=10_000)] = 20,
    check: Annotated[Path | None, "Instead: hold the permits in this file, one a line, against the record."] = None,
    output: Annotated[Path | None, typer.Option("--output", "-o", help="Save the proofs, for acp verify.")] = None,
) -> Answer:
    """Show which voters allowed which tool calls, proven by the record.

    Every voter is asked for its own verdicts. Those of the last minute are pending. Exit code 7 if a voter shows no
    proof of an verdict after ten minutes, or has recorded another one in its place. A call that went to approvers is shown
    with their decision; its certificate, which has the arguments of the call, is saved with the proofs.
    """
    handle = options.handle()
    if handle.genesis is None:
        raise CallerError("Only with the genesis file can this be proven. Give the cluster's directory with --dir DIR.")
    held = [read(line, Permit, f"{check}: ") for line in check.read_bytes().splitlines() if line] if check else []
    if check and not held:
        raise CallerError(f"{check} holds no permits. Write permit.text into it, one a line.")
    query = ListVerdictsRequest(last, 0, _milliseconds(since), _milliseconds(until), agent, tool)
    audit, problems = asyncio.run(audit_permits(handle, handle.genesis, query, held, options.timeout))
    verdicts = verify_audit(audit, handle.genesis)
    waiting = dict[str, str]()
    shown = {one.voter for one in verdicts}
    for voter in sorted({endpoint.voter_id for endpoint in handle.endpoints} - shown) if shown and not held else ():
        problems.setdefault(voter, "shows no such verdicts: it was away, was not asked, or has lost its log")
    if referred := [one.verdict for one in verdicts if one.verdict.value == "review"]:
        try:
            with options.open() as client:
                certificates, waiting = _fetch_decisions(client, handle.genesis, referred)
            audit = structs.replace(audit, certificates=certificates)
        except ReplicationError as error:
            problems["what approvers have decided"] = str(error)
    decided = proven_decisions(audit, verdicts, handle.genesis)
    for request, text in waiting.items():  # a call that has expired may wait again
        decided[request] = f"{decided[request]}; {text}" if request in decided else text
    found = audit_report(verdicts, problems.items(), decided)
    if output is not None:
        write_lines(output, [encode(audit).decode()])
    if problems.keys() >= {endpoint.voter_id for endpoint in handle.endpoints} and not audit.excerpts:
        found.code = ExitCode.UNAVAILABLE
    return found


def _fetch_decisions(
    client: Client, genesis: Genesis, referred: list[PermitVerdict]
) -> tuple[tuple[str, ...], dict[str, str]]:
    """Of calls that went to approvers: the certificates of those decided, and what still waits, by request digest."""
    decided = dict[tuple[str, Decision], str]()
    waiting = dict[str, str]()
    agents = {verdict.agent for verdict in referred}
    times = [verdict.requested_ms for verdict in referred]
    earliest = min(times) - genesis.epoch.rules.approved_permit_life_ms
    latest = max(times) + 2 * LONGEST_PERMIT_MS
    for proposal in client.list_proposals():
        is_in_time = proposal.created_ms <= latest and not 0 < proposal.decided_ms < earliest
        if proposal.action == "permit" and proposal.target in agents and is_in_time:
            evidence = client.get_proposal(proposal.id).evidence
            requests = requests_proposed(genesis.cluster, proposal.target, evidence, referred)
            if proposal.decision is Decision.PENDING:
                waiting |= dict.fromkeys(requests, f"{proposal.id} waits")
            elif requests:  # one of each outcome, since a voter can propose any number of copies of a call
                decided.setdefault((min(requests), proposal.decision), proposal.id)
    return tuple(client.certificate(proposal_id).text for proposal_id in decided.values()), waiting


def proven_decisions(
    audit: PermitAudit, verdicts: list[AuditedVerdict], genesis: Genesis, known: EpochChain | None = None
) -> dict[str, str]:
    """What the certificates of an audit prove about its calls, by request digest. Raises VerificationError."""
    found = defaultdict[str, list[str]](list)
    referred = [one.verdict for one in verdicts if one.verdict.value == "review"]
    epochs = epochs_of(audit, genesis, known)
    for report in (verify_certificate(text, genesis, epochs) for text in audit.certificates):
        if report.action != "permit":
            continue
        side = {"approved": "approve", "rejected": "reject"}.get(report.decision)
        names = " ".join(who for said in (report.votes, report.approvals) for who in sorted(said) if said[who] == side)
        for request in requests_proposed(genesis.cluster, report.target, report.evidence, referred):
            found[request].append(f"{report.proposal_id} {report.decision.replace('_', ' ')}{names and f' by {names}'}")
    return {request: "; ".join(outcomes) for request, outcomes in found.items()}


def audit_report(
    verdicts: list[AuditedVerdict], problems: Iterable[tuple[str, str]] = (), decisions: Mapping[str, str] | None = None
) -> Answer:
    """One row for each call, oldest first. `problems` are voters that did not show all, each with the reason;
    `decisions` what came of requests that went to approvers.
    """
    decided = dict(decisions or {})
    calls = defaultdict[object, list[AuditedVerdict]](list)
    for one in sorted(verdicts, key=lambda one: (one.verdict.requested_ms, one.voter)):
        calls[one.verdict.subject].append(one)
    counts = Counter(one.status for one in verdicts)
    summary = ", ".join(f"{count} {status}" for status, count in counts.items())
    soon = " What is pending goes on record within about a minute." if counts["pending"] else ""
    columns = ("asked", "agent", "tool", "allow", "review", "deny", "decision", "proof", "why")
    return Answer(
        {"verdicts": verdicts, "problems": dict(problems), "decisions": decided},
        table("", columns, [_row(said, decided) for said in calls.values()]),
        said=[f"Verdicts: {summary or 'none'}.{soon}", *(f"{voter}: {problem}" for voter, problem in problems)],
        code=ExitCode.VERIFICATION if counts["missing"] or counts["contradicted"] else ExitCode.OK,
    )


def _row(said: list[AuditedVerdict], decided: Mapping[str, str]) -> tuple[object, ...]:
    call = said[0].verdict
    sides = (" ".join(one.voter for one in said if one.verdict.value == value) for value in ("allow", "review", "deny"))
    is_usual = {one.status for one in said} in ({"on record"}, {"pending"})
    proof = said[0].status if is_usual else [f"{one.voter} {one.status}" for one in said]
    reasons = sorted({one.verdict.reason for one in said} - {""})
    return moment(call.requested_ms), call.agent, call.tool, *sides, decided.get(call.request, ""), proof, reasons


def _milliseconds(when: datetime | None) -> int:
    return 0 if when is None else max(1, round(1000 * when.replace(tzinfo=UTC).timestamp()))
