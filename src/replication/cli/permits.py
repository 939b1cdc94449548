"""`acp permits`: who allowed which tool call, with proof."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from replication.api import ListAnswersRequest
from replication.cli.audit import write_lines
from replication.cli.main import ExitCode
from replication.cli.options import Connection
from replication.cli.output import Answer, table
from replication.client.permits import audit_permits
from replication.errors import CallerError
from replication.forms import encode
from replication.permits import Permit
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
    proof of an answer after ten minutes, or has recorded another one in its place.
    """
    handle = options.handle()
    if handle.genesis is None:
        raise CallerError("Only with the genesis file can this be proven. Give the cluster's folder with --dir DIR.")
    held = [read(line, Permit, f"{check}: ") for line in check.read_bytes().splitlines() if line] if check else []
    if check and not held:
        raise CallerError(f"{check} holds no permits. Write permit.text into it, one a line.")
    query = ListAnswersRequest(last, 0, _milliseconds(since), _milliseconds(until), agent, tool)
    audit, problems = asyncio.run(audit_permits(handle, handle.genesis, query, held, options.timeout))
    found = audit_report(verify_audit(audit, handle.genesis), problems.items())
    if output is not None:
        write_lines(output, [encode(audit).decode()])
    if problems.keys() >= {endpoint.member_id for endpoint in handle.endpoints} and not audit.excerpts:
        found.code = ExitCode.UNAVAILABLE
    return found


def audit_report(answers: list[AuditedAnswer], problems: Iterable[tuple[str, str]] = ()) -> Answer:
    """One row for each call, oldest first. `problems` are members that did not show all, each with the reason."""
    calls = defaultdict[object, list[AuditedAnswer]](list)
    for one in sorted(answers, key=lambda one: (one.answer.asked_ms, one.member)):
        calls[one.answer.subject].append(one)
    counts = Counter(one.status for one in answers)
    summary = ", ".join(f"{count} {status}" for status, count in counts.items())
    return Answer(
        {"answers": answers, "problems": dict(problems)},
        table("", ("asked", "agent", "tool", "yes", "people", "no", "proof", "why"), map(_row, calls.values())),
        said=[f"Answers: {summary or 'none'}.", *(f"{member}: {problem}" for member, problem in problems)],
        code=ExitCode.VERIFICATION if counts["missing"] or counts["contradicted"] else ExitCode.OK,
    )


def _row(said: list[AuditedAnswer]) -> tuple[object, ...]:
    call = said[0].answer
    sides = (" ".join(one.member for one in said if one.answer.value == value) for value in ("yes", "people", "no"))
    is_usual = {one.status for one in said} in ({"on record"}, {"pending"})
    proof = said[0].status if is_usual else [f"{one.member} {one.status}" for one in said]
    reasons = sorted({one.answer.reason for one in said} - {""})
    return moment(call.asked_ms), call.agent, call.tool, *sides, proof, reasons


def _milliseconds(when: datetime | None) -> int:
    return 0 if when is None else max(1, round(1000 * when.replace(tzinfo=UTC).timestamp()))
