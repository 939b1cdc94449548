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
from replication.api.messages import Decision, ListAnswersRequest
from replication.cli.audit import write_lines
from replication.cli.main import ExitCode
from replication.cli.options import Connection
from replication.cli.output import Answer, table
from replication.client import Client
from replication.errors import CallerError, ReplicationError
from replication.permits.audit import audit_permits
from replication.schema.genesis import Genesis
from replication.schema.permits import Permit, PermitAnswer
from replication.schema.voting_rules import LONGEST_PERMIT_MS
from replication.ui.html import moment
from replication.verify import Succession, verify_certificate
from replication.verify.errors import read
from replication.verify.permits import AuditedAnswer, PermitAudit, epochs_of, requests_proposed, verify_audit


def permits(
    options: Connection,
    agent: Annotated[str, "Only calls of this agent and those below it."] = "",
    tool: Annotated[str, "Only calls of this tool."] = "",
    since: Annotated[datetime | None, typer.Option(help="From then on, UTC.", metavar="DATE[THH:MM:SS]")] = None,
    until: Annotated[datetime | None, typer.Option(help="Up to then, UTC.", metavar="DATE[THH:MM:SS]")] = None,
    last: Annotated[int, typer.Option(help="The newest N answers of each member.", min=1, max=10_000)] = 20,
    check: Annotated[Path | None, "Instead: hold the permits in this file, one a line, against the record."] = None,
    output: Annotated[Path | None, typer.Option("--output", "-o", help="Save the proofs, for acp verify.")] = None,
) -> Answer:
    """Show which members allowed which tool calls, proven by the record.

    Every member is asked for its own answers. Those of the last minute are pending. Exit code 7 if a member shows no
    proof of an answer after ten minutes, or has recorded another one in its place. A call that went to people is shown
    with their decision; its certificate, which has the arguments of the call, is saved with the proofs.
    """
    handle = options.handle()
    if handle.genesis is None:
        raise CallerError("Only with the genesis file can this be proven. Give the cluster's folder with --dir DIR.")
    held = [read(line, Permit, f"{check}: ") for line in check.read_bytes().splitlines() if line] if check else []
    if check and not held:
        raise CallerError(f"{check} holds no permits. Write permit.text into it, one a line.")
    query = ListAnswersRequest(last, 0, _milliseconds(since), _milliseconds(until), agent, tool)
    audit, problems = asyncio.run(audit_permits(handle, handle.genesis, query, held, options.timeout))
    answers, waiting = verify_audit(audit, handle.genesis), dict[str, str]()
    shown = {one.member for one in answers}
    for member in sorted({endpoint.member_id for endpoint in handle.endpoints} - shown) if shown and not held else ():
        problems.setdefault(member, "shows no such answers: it was away, was not asked, or has lost its log")
    if referred := [one.answer for one in answers if one.answer.value == "people"]:
        try:
            with options.open() as client:
                certificates, waiting = _fetch_decisions(client, handle.genesis, referred)
            audit = structs.replace(audit, certificates=certificates)
        except ReplicationError as error:
            problems["what people have decided"] = str(error)
    decided = proven_decisions(audit, answers, handle.genesis)
    for request, text in waiting.items():  # a call that has expired may wait again
        decided[request] = f"{decided[request]}; {text}" if request in decided else text
    found = audit_report(answers, problems.items(), decided)
    if output is not None:
        write_lines(output, [encode(audit).decode()])
    if problems.keys() >= {endpoint.member_id for endpoint in handle.endpoints} and not audit.excerpts:
        found.code = ExitCode.UNAVAILABLE
    return found


def _fetch_decisions(
    client: Client, genesis: Genesis, referred: list[PermitAnswer]
) -> tuple[tuple[str, ...], dict[str, str]]:
    """Of calls that went to people: the certificates of those decided, and what still waits, by request digest."""
    decided, waiting = dict[tuple[str, Decision], str](), dict[str, str]()
    agents, times = {answer.agent for answer in referred}, [answer.asked_ms for answer in referred]
    earliest, latest = min(times) - genesis.epoch.rules.approved_permit_life_ms, max(times) + 2 * LONGEST_PERMIT_MS
    for proposal in client.list_proposals():
        is_in_time = proposal.created_ms <= latest and not 0 < proposal.decided_ms < earliest
        if proposal.action == "permit" and proposal.target in agents and is_in_time:
            evidence = client.get_proposal(proposal.id).evidence
            requests = requests_proposed(genesis.cluster, proposal.target, evidence, referred)
            if proposal.decision is Decision.PENDING:
                waiting |= dict.fromkeys(requests, f"{proposal.id} waits")
            elif requests:  # one of each outcome, since a member can propose any number of copies of a call
                decided.setdefault((min(requests), proposal.decision), proposal.id)
    return tuple(client.certificate(proposal_id).text for proposal_id in decided.values()), waiting


def proven_decisions(
    audit: PermitAudit, answers: list[AuditedAnswer], genesis: Genesis, known: Succession | None = None
) -> dict[str, str]:
    """What the certificates of an audit prove about its calls, by request digest. Raises VerificationError."""
    found, referred = defaultdict[str, list[str]](list), [one.answer for one in answers if one.answer.value == "people"]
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
    answers: list[AuditedAnswer], problems: Iterable[tuple[str, str]] = (), decisions: Mapping[str, str] | None = None
) -> Answer:
    """One row for each call, oldest first. `problems` are members that did not show all, each with the reason;
    `decisions` what came of requests that went to people.
    """
    decided = dict(decisions or {})
    calls = defaultdict[object, list[AuditedAnswer]](list)
    for one in sorted(answers, key=lambda one: (one.answer.asked_ms, one.member)):
        calls[one.answer.subject].append(one)
    counts = Counter(one.status for one in answers)
    summary = ", ".join(f"{count} {status}" for status, count in counts.items())
    soon = " What is pending goes on record within about a minute." if counts["pending"] else ""
    columns = ("asked", "agent", "tool", "yes", "people", "no", "decision", "proof", "why")
    return Answer(
        {"answers": answers, "problems": dict(problems), "decisions": decided},
        table("", columns, [_row(said, decided) for said in calls.values()]),
        said=[f"Answers: {summary or 'none'}.{soon}", *(f"{member}: {problem}" for member, problem in problems)],
        code=ExitCode.VERIFICATION if counts["missing"] or counts["contradicted"] else ExitCode.OK,
    )


def _row(said: list[AuditedAnswer], decided: Mapping[str, str]) -> tuple[object, ...]:
    call = said[0].answer
    sides = (" ".join(one.member for one in said if one.answer.value == value) for value in ("yes", "people", "no"))
    is_usual = {one.status for one in said} in ({"on record"}, {"pending"})
    proof = said[0].status if is_usual else [f"{one.member} {one.status}" for one in said]
    reasons = sorted({one.answer.reason for one in said} - {""})
    return moment(call.asked_ms), call.agent, call.tool, *sides, decided.get(call.request, ""), proof, reasons


def _milliseconds(when: datetime | None) -> int:
    return 0 if when is None else max(1, round(1000 * when.replace(tzinfo=UTC).timestamp()))
