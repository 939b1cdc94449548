"""`acp permits`: who allowed which tool call, with proof."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer

from replication.api import Decision, ListAnswersRequest, ProposalInfo
from replication.cli.audit import write_lines
from replication.cli.main import ExitCode
from replication.cli.options import Connection
from replication.cli.output import Answer, table
from replication.client import Client
from replication.client.permits import audit_permits
from replication.consensus.canonical import canonical_json
from replication.errors import CallerError, ReplicationError
from replication.forms import MalformedError, decode, encode
from replication.identity.genesis import Genesis
from replication.identity.rules import LONGEST_PERMIT_MS
from replication.permits import Permit, PermitAnswer, PermitRequest
from replication.report.html import moment
from replication.verify.errors import read
from replication.verify.permits import AuditedAnswer, verify_audit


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
    with their decision, which acp certificate proves to others.
    """
    handle = options.handle()
    if handle.genesis is None:
        raise CallerError("Only with the genesis file can this be proven. Give the cluster's folder with --dir DIR.")
    held = [read(line, Permit, f"{check}: ") for line in check.read_bytes().splitlines() if line] if check else []
    if check and not held:
        raise CallerError(f"{check} holds no permits. Write permit.text into it, one a line.")
    query = ListAnswersRequest(last, 0, _milliseconds(since), _milliseconds(until), agent, tool)
    audit, problems = asyncio.run(audit_permits(handle, handle.genesis, query, held, options.timeout))
    answers, decisions = verify_audit(audit, handle.genesis), {}
    if referred := [one.answer for one in answers if one.answer.value == "people"]:
        try:
            with options.open() as client:
                decisions = _decisions(client, handle.genesis, referred)
        except ReplicationError as error:
            problems["what people have decided"] = str(error)
    found = audit_report(answers, problems.items(), decisions)
    if output is not None:
        write_lines(output, [encode(audit).decode()])
    if problems.keys() >= {endpoint.member_id for endpoint in handle.endpoints} and not audit.excerpts:
        found.code = ExitCode.UNAVAILABLE
    return found


def _decisions(client: Client, genesis: Genesis, referred: list[PermitAnswer]) -> dict[str, str]:
    """What has come of calls that went to people, by the digest of the request."""
    found, times = dict[str, str](), [answer.asked_ms for answer in referred]
    earliest, latest = min(times) - genesis.epoch.rules.approved_permit_life_ms, max(times) + 2 * LONGEST_PERMIT_MS
    for proposal in client.list_proposals():
        asked = {(one.request, one.asked_ms) for one in referred if one.agent == proposal.target}
        is_in_time = proposal.created_ms <= latest and not 0 < proposal.decided_ms < earliest
        if proposal.action == "permit" and asked and is_in_time:
            evidence, outcome = _outcome(client, proposal)
            # Answers name a request by its digest. The proposal has all of that request but its time.
            call = {name: value for name, value in evidence.items() if value is not None}  # records omit defaults
            call |= {"type": "permitrequest", "cluster": genesis.cluster, "agent": proposal.target}
            for request, asked_ms in asked:
                with suppress(MalformedError):
                    if decode(canonical_json({**call, "asked_ms": asked_ms}), PermitRequest).digest == request:
                        found[request] = f"{found[request]}; {outcome}" if request in found else outcome
    return found


def _outcome(client: Client, proposal: ProposalInfo) -> tuple[dict[str, Any], str]:
    """Its evidence, and how it stands: by its verified certificate, if it is decided."""
    report = None if proposal.decision is Decision.PENDING else client.certificate(proposal.id).report
    if report is None:
        return client.get_proposal(proposal.id).evidence or {}, f"{proposal.id} waits"
    if (report.action, report.target) != (proposal.action, proposal.target):
        return {}, ""
    side = {"approved": "approve", "rejected": "reject"}.get(report.decision)
    names = " ".join(name for said in (report.votes, report.approvals) for name in sorted(said) if said[name] == side)
    return report.evidence or {}, f"{report.proposal_id} {report.decision.replace('_', ' ')}{names and f' by {names}'}"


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
