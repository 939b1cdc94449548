"""The tables, lines and JSON documents in which `acp permits` and `acp verify` show tool calls.

A tool call does not pass through the audit log. Each voter signs a *verdict* on it, keeps that in a log of its own, and
commits its verdicts to the audit log within an hour. A `PermitAudit` has the proofs of those commitments.
`audit_report` verifies them, and shows what the voters decided on each call. The call's *audit status* says how much of
that is proved.

Two marks tell the reader what to distrust. OUTVOTED is a call that a quorum allowed although a voter objected.
UNCONFIRMED is a call that at most f voters report, so that faulty voters could have invented it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from rich.console import RenderableType

from agent_consensus.formats.escape import concat
from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult, table
from replication.cli.common.views import ago, finding_sections
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.protocol.verify.certificate import CertificateReport
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.tool_calls.permits import (
    AuditedVerdict,
    LogStatus,
    PermitAudit,
    epochs_of,
    verify_audit,
)
from replication.ui.activity.audit import proven_reviews, with_review
from replication.ui.activity.outcomes import CallOutcome, LoggedCall, decide_calls
from replication.ui.activity.summary import CallSummary
from replication.ui.html import moment
from replication.ui.text.agents import call_reason
from replication.ui.text.calls import call_lines, preview_call, render_call, render_caller, render_name
from replication.ui.text.findings import render_findings
from replication.ui.text.labels import label, word_for

MAX_SUMMARY_TOOLS: Final = 5

UNCHECKED: Final = "unchecked"
"""The audit status of a verdict that its voter listed, but did not return with a proof."""

_VALUES: Final = (VerdictValue.ALLOW, VerdictValue.REVIEW, VerdictValue.DENY, VerdictValue.ERROR)
_BRIEF_COLUMNS: Final = ("time", "outcome", "agent", "conversation", "call", "reason", "dissent", "audit status")
_WIDE_COLUMNS: Final = ("time", "tool", "agent", "outcome", *_VALUES, "review result", "audit status", "reason")
_USUAL_STATUSES: Final = (LogStatus.COMMITTED, LogStatus.PENDING, LogStatus.ARCHIVED)
_STATUS_NOTES: Final = {
    LogStatus.PENDING: " Pending verdicts cannot be proved yet. Each voter commits its verdicts within an hour.",
    LogStatus.MISSING: " A voter has lost its missing verdicts, or could not commit them. Run acp doctor.",
}
_COMBINED_VERDICTS: Final = {
    CallOutcome.ALLOWED: VerdictValue.ALLOW,
    CallOutcome.DENIED: VerdictValue.DENY,
    CallOutcome.ERROR: VerdictValue.ERROR,
    CallOutcome.UNKNOWN: None,
}
"""The voters' combined verdict for each outcome. For an outcome that is not listed, that verdict was `review`."""


def audit_report(
    audit: PermitAudit,
    genesis: Genesis,
    known: EpochChain | None = None,
    *,
    reported: Sequence[LoggedCall] = (),
    summarized: Sequence[LoggedCall] = (),
    problems: Mapping[str, str] | None = None,
    with_findings: bool = False,
    is_wide: bool = True,
    is_timeline: bool = False,
) -> CommandResult:
    """Verify a permit audit, and build a command result with one row per tool call, oldest first.

    Args:
        audit: The proofs, and any permits to check against them.
        genesis: The genesis file to trust.
        known: Newer epochs than those in `audit`.
        reported: The calls as the voters report them, oldest first, which become the rows. If there are none, or if
            `audit` has permits, the rows are the calls in `audit` instead.
        summarized: The calls that the summary counts. By default, it counts the rows.
        problems: Each voter that did not return all of its verdicts, with the reason.
        with_findings: Whether to print the findings after the table.
        is_wide: Whether to show every verdict and reason. Otherwise a row shows the main reason and what is unusual.
        is_timeline: Whether to replace the brief table with each call in full, followed by its findings.

    Raises:
        VerificationError: A proof or a decision certificate is invalid.
    """
    verdicts = verify_audit(audit, genesis, known)
    epochs = epochs_of(audit, genesis, known)
    reviews = proven_reviews(audit, epochs)
    rows = reported if reported and not audit.permits else decide_calls(verdicts, epochs)
    calls = [with_review(call, reviews.get(call.request)) if call.is_confirmed else call for call in rows]
    decisions = {
        call.request: f"{call.proposal_id} pending"
        for call in reported
        if call.proposal_id and call.outcome is CallOutcome.REVIEW
    }
    decisions |= {call.request: _describe_review(reviews[call.request]) for call in calls if call.request in reviews}
    by_call = group_by_key(
        (item.verdict.subject, item)
        for item in sorted(verdicts, key=lambda item: (item.verdict.requested_ms, item.voter))
    )
    counts = Counter(item.status for item in verdicts)
    listing: list[RenderableType]
    if is_wide:
        listing = [table("", _WIDE_COLUMNS, [_row(call, by_call.get(call.subject, ()), decisions) for call in calls])]
    elif is_timeline:
        listing = [line for call in calls for line in _timeline_lines(call, by_call.get(call.subject, ()))]
    else:
        listing = [table("", _BRIEF_COLUMNS, [_brief_row(call, by_call.get(call.subject, ())) for call in calls])]
    return CommandResult(
        {
            "calls": [call_document(call) for call in calls],
            "verdicts": [item for items in by_call.values() for item in items],
            "summary": CallSummary.of(summarized or calls),
            "problems": dict(problems or {}),
            "decisions": decisions,
        },
        *listing,
        *(line for call in calls if with_findings for line in finding_lines(call)),
        messages=[
            *_summary_lines(summarized or calls),
            _describe_statuses(counts),
            *(f"{voter}: {problem}" for voter, problem in sorted((problems or {}).items())),
        ],
        code=ExitCode.VERIFICATION if counts[LogStatus.MISSING] or counts[LogStatus.CONTRADICTED] else ExitCode.OK,
    )


def call_document(call: LoggedCall) -> dict[str, object]:
    """Return a call as `--json` prints it."""
    return {
        "request": call.request,
        "requested_ms": call.requested_ms,
        "logged_ms": call.logged_ms,
        "enforcer": call.enforcer,
        "agent": call.agent,
        "claimed_agent": call.claimed_agent,
        "tool": call.tool,
        "conversation": call.conversation,
        "arguments": call.arguments,
        "shortened": call.is_shortened,
        "outcome": call.outcome,
        "shadow": call.is_shadow,
        "confirmed": call.is_confirmed,
        "asks_user": call.asks_user,
        "confirmation": call.confirmation,
        "outvoted": call.outvoted,
        "proposal_id": call.proposal_id,
        "verdicts": call.verdicts,
    }


def call_line(call: LoggedCall) -> str:
    """Describe a call in one line. The reasons are free text, so they come last."""
    votes = "; ".join(f"{value}: {voters}" for value in _VALUES if (voters := _voters_with(call, value)))
    if len({item.value for item in call.verdicts}) == 1 and len(call.verdicts) > 1:
        votes = f"{len(call.verdicts)} voters"
    outcome = " ".join(_outcome_lines(call))
    review = call.proposal_id and f"; {call.proposal_id}"
    reasons = "; ".join(_reasons(call))
    return concat(
        f"{moment(call.time_ms)}  {outcome:<8}  ",
        preview_call(call.tool, call.arguments),
        "  ",
        render_caller(call.agent, call.enforcer),
        f"  ({votes}{review})",
        reasons and f"  {reasons}",
    )


def finding_lines(call: LoggedCall) -> Iterator[RenderableType]:
    """Yield the findings by which the voters explain their objections to a call."""
    if findings := render_findings((item.voter, item.explanation) for item in call.verdicts if item.explanation):
        yield ""
        yield concat(
            f"{moment(call.time_ms)}  ", render_name(call.tool), "  ", render_caller(call.agent, call.enforcer)
        )
        yield from finding_sections(findings)


def _describe_review(report: CertificateReport) -> str:
    """Say how the review of a call ended, and name the voters and approvers who voted for that result."""
    side = {"approved": "approve", "rejected": "reject"}.get(report.decision)
    names = " ".join(
        voter for votes in (report.votes, report.approvals) for voter in sorted(votes) if votes[voter] == side
    )
    is_canceled = report.cause in (TallyCause.WITHDRAWN, TallyCause.BLOCKED, TallyCause.GRANT_ENDED, TallyCause.LIMIT)
    outcome = report.cause.value if is_canceled else word_for(report.action, report.decision).replace("_", " ")
    return f"{report.proposal_id} {outcome}{f' by {names}' if names else ''}"


def _row(call: LoggedCall, audited: Iterable[AuditedVerdict], decisions: Mapping[str, str]) -> tuple[object, ...]:
    # An invented call can name the digest of a real call, and must not be shown with the review of that call.
    review = decisions.get(call.request, "") if call.is_confirmed or call.proposal_id else ""
    return (
        moment(call.time_ms),
        render_name(call.tool),
        render_caller(call.agent, call.enforcer),
        _outcome_lines(call),
        *(_voters_with(call, value) for value in _VALUES),
        review,
        _audit_status(call, audited),
        _reasons(call),
    )


def _brief_row(call: LoggedCall, audited: Iterable[AuditedVerdict]) -> tuple[object, ...]:
    return (
        ago(call.time_ms),
        [*_outcome_lines(call), *filter(None, [call.proposal_id])],
        render_caller(call.agent, call.enforcer),
        call.conversation and render_name(call.conversation),
        preview_call(call.tool, call.arguments),
        call_reason(call),
        _dissent(call),
        _unusual_statuses(call, audited),
    )


def _timeline_lines(call: LoggedCall, audited: Iterable[AuditedVerdict]) -> Iterator[str]:
    notes = (
        call.proposal_id,
        "arguments shortened" if call.is_shortened else "",
        *_dissent(call),
        *_unusual_statuses(call, audited),
    )
    caller = render_caller(call.agent, call.enforcer)
    yield concat(f"{moment(call.time_ms)}  ", caller, "  ", ", ".join(filter(None, (*_outcome_lines(call), *notes))))
    lines = [render_call(call.tool, None)] if call.arguments is None else call_lines(call.tool, call.arguments)
    yield from (concat("  ", line) for line in lines)
    findings = [line for shown in render_findings(call.explanations) for line in shown.lines]
    yield from (concat("  - ", line) for line in findings or filter(None, [call_reason(call)]))


def _unusual_statuses(call: LoggedCall, audited: Iterable[AuditedVerdict]) -> list[str]:
    statuses = _statuses_by_voter(call, audited)
    return [f"{voter} {status}" for voter, status in statuses.items() if status not in _USUAL_STATUSES]


def _dissent(call: LoggedCall) -> list[str]:
    """Return the verdicts that differ from the combined verdict, or all of them if there is none."""
    combined = _COMBINED_VERDICTS.get(call.outcome, VerdictValue.REVIEW)
    return [f"{item.voter} {item.value}" for item in call.verdicts if item.value != combined]


def _outcome_lines(call: LoggedCall) -> list[str]:
    outcome = label(call.shown_outcome, is_shadow=call.is_shadow)
    marks = {"OUTVOTED": call.outvoted, "UNCONFIRMED": not call.is_confirmed}
    return [outcome, *(mark for mark, applies in marks.items() if applies)]


def _voters_with(call: LoggedCall, value: VerdictValue) -> str:
    return " ".join(item.voter for item in call.verdicts if item.value == value)


def _reasons(call: LoggedCall) -> list[str]:
    return sorted({item.reason for item in call.verdicts} - {""})


def _statuses_by_voter(call: LoggedCall, audited: Iterable[AuditedVerdict]) -> dict[str, str]:
    """Return the status of the verdicts that a row shows. A proof of any other verdict does not count for them."""
    proven = {
        (item.voter, item.verdict.number, item.verdict.opinion if call.is_shadow else item.verdict.effect): item.status
        for item in audited
    }
    return {item.voter: proven.get((item.voter, item.number, item.value), UNCHECKED) for item in call.verdicts}


def _audit_status(call: LoggedCall, audited: Iterable[AuditedVerdict]) -> list[str]:
    statuses = _statuses_by_voter(call, audited)
    distinct = set(statuses.values())
    if len(distinct) == 1 and distinct.issubset(_USUAL_STATUSES):
        return list(distinct)
    return [f"{voter} {status}" for voter, status in statuses.items()]


def _describe_statuses(counts: Counter[LogStatus]) -> str:
    summary = ", ".join(f"{count} {status}" for status, count in counts.items())
    return f"Verdicts: {summary or 'none'}.{''.join(_STATUS_NOTES.get(status, '') for status in counts)}"


def _summary_lines(calls: Sequence[LoggedCall]) -> Iterator[str]:
    """Summarize what the cluster would have decided in shadow mode, the outvoted objections and unconfirmed calls."""
    summary = CallSummary.of(calls)
    if counts := summary.shadow_outcomes:
        others = counts[CallOutcome.ERROR] + counts[CallOutcome.UNKNOWN]
        yield (
            f"Of {pluralize(counts.total(), 'call')} in shadow mode, the cluster would have allowed "
            f"{counts[CallOutcome.ALLOWED]}, sent {counts[CallOutcome.REVIEW]} to review and denied "
            f"{counts[CallOutcome.DENIED]}.{f' Too few voters evaluated the other {others}.' if others else ''}"
        )
        if asked := sum(call.is_shadow and call.asks_user for call in calls):
            yield f"The user could have confirmed {asked} of those reviews in the application."
        stopped = (
            call for call in calls if call.is_shadow and call.outcome in (CallOutcome.DENIED, CallOutcome.REVIEW)
        )
        tools = Counter(call.tool for call in stopped).most_common()
        for tool, count in tools[:MAX_SUMMARY_TOOLS]:
            yield concat(f"  {count} not allowed: ", render_name(tool))
        if rest := tools[MAX_SUMMARY_TOOLS:]:
            yield f"  {sum(count for _, count in rest)} not allowed: {pluralize(len(rest), 'other tool')}"
    if summary.outvoted:
        counted = ", ".join(f"{count} by {voter}" for voter, count in sorted(summary.outvoted.items()))
        yield f"Outvoted objections in {pluralize(len(calls), 'call')}: {counted}."
    if not all(call.is_confirmed for call in calls):
        yield "UNCONFIRMED marks a call that too few voters report. A faulty voter can invent such a call."
