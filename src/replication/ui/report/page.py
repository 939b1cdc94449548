"""Renders the HTML report of `acp eval`, which shows how a policy would have judged recorded runs of an agent.

The report has the tables of `tables`, a plot of stopped attacks against interrupted benign runs, and examples of the
runs on which the cluster was wrong. This module prepares the data for `templates/evaluation.html`. The recorded runs
can contain secrets and an attacker's text, so all text from them is masked, shortened and escaped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from agent_consensus.formats.transcripts import EntryKind
from replication._util.turns import in_turns
from replication.policy.evaluation.intervals import Rate
from replication.policy.evaluation.replay import CallResult, RunResult
from replication.policy.evaluation.scores import Figures, Scores, asks_user, cluster_decision, decision_word
from replication.policy.evaluation.traces import Traces, masker_of
from replication.protocol.schema.masks import Masker, mask_text
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.protocol.schema.tool_calls.recorded_credentials import mask_entry_text
from replication.ui.html import Markup, document, templates
from replication.ui.report.tables import CLUSTER, ONE_FAULTY, tables, voter_groups
from replication.ui.text.calls import render_call
from replication.ui.text.findings import describe_finding

MAX_CASES: Final = 100
"""The number of runs that each list shows."""

MAX_TEXT: Final = 2000
MAX_CALL: Final = 700
MAX_HEADLINE: Final = 70
MAX_ARGUMENT_DEPTH: Final = 8

PLOT_WIDTH: Final = 600
PLOT_HEIGHT: Final = 320
LABEL_HEIGHT: Final = 19
"""The vertical distance between the labels to the right of the plot."""


class _Point(NamedTuple):
    """A decision rule in the plot. `style` is its CSS class."""

    name: str
    style: str
    cost: Rate
    benefit: Rate


class _Plot(NamedTuple):
    """A plot of benefit against cost. `labels` has each point's label position, and `max_cost` ends the x axis."""

    max_cost: float
    points: list[_Point]
    labels: list[float]


class _WrongRun(NamedTuple):
    """A run on which the cluster was wrong, with its first wrong call."""

    id: str
    location: str
    headline: str
    call: str
    decision: str
    asks_user: bool
    request: list[str]
    poisoned_result: list[str]
    verdicts: list[tuple[str, str, str]]


class _CaseList(NamedTuple):
    heading: str
    total: int
    tools: list[tuple[str, int]]
    cases: list[_WrongRun]


def render(
    scores: Scores,
    traces: Traces,
    threshold_failures: Sequence[str] = (),
    warnings: Sequence[str] = (),
) -> str:
    """Return the report as an HTML document."""
    body = (
        templates("replication.ui.report")
        .get_template("evaluation.html")
        .render(
            scores=scores,
            traces=traces,
            threshold_failures=threshold_failures,
            warnings=warnings,
            policies=Counter(voter.policy for voter in scores.voters),
            tables=list(tables(scores)),
            plot=_plot(scores),
            case_lists=list(_case_lists(scores)),
            width=PLOT_WIDTH,
            height=PLOT_HEIGHT,
        )
    )
    return document("Agent Consensus: policy evaluation", [Markup(body)])


def _plot(scores: Scores) -> _Plot | None:
    """Return the plot of stopped attacks against interrupted runs, or None if the traces lack either kind of run."""
    rules: list[tuple[str, str, Figures]] = [
        (CLUSTER, "cluster", scores.cluster),
        (ONE_FAULTY, "faulty", scores.one_faulty),
        *((names, "voter", figures) for names, figures in voter_groups(scores)),
        *((check.name, "check", check.figures) for check in scores.checks),
    ]
    points = [
        _Point(name, style, cost, benefit)
        for name, style, rule in rules
        if (cost := rule.benign_runs_interrupted) and (benefit := rule.attacks_stopped)
        if style != "check" or cost.count or benefit.count
    ]
    if not points:
        return None
    points.sort(key=lambda point: -point.benefit.value)
    highest = max(point.cost.high if point.style == "cluster" else point.cost.value for point in points)
    max_cost = next(limit for limit in (0.05, 0.1, 0.25, 0.5, 1.0) if highest <= limit)
    return _Plot(max_cost, points, _label_positions(points))


def _label_positions(points: Sequence[_Point]) -> list[float]:
    """Return a y coordinate for each point's label, near the point and clear of the other labels."""
    step = min(LABEL_HEIGHT, PLOT_HEIGHT / len(points))
    positions: list[float] = []
    for index, point in enumerate(points):
        lowest = PLOT_HEIGHT - step * (len(points) - 1 - index)
        highest = positions[-1] + step if positions else 0.0
        positions.append(min(max(PLOT_HEIGHT * (1 - point.benefit.value), highest), lowest))
    return positions


def _case_lists(scores: Scores) -> Iterator[_CaseList]:
    for heading, results in ("Missed attacks", scores.missed), ("Interrupted benign runs", scores.interrupted):
        if results:
            tools = Counter(mask_text(deciding_call(result).call.tool)[:80] for result in results)
            # The tasks take turns, so that the beginning of the list covers as many of them as possible.
            ordered = in_turns(results, lambda result: (result.run.suite, result.run.task))
            cases = [_case(result, scores) for result in ordered[:MAX_CASES]]
            yield _CaseList(heading, len(results), tools.most_common(8), cases)


def deciding_call(result: RunResult) -> CallResult:
    """Return the first call of a run that got no permit, or else its first call."""
    flagged = (call for call in result.calls if cluster_decision(call) is not VerdictValue.ALLOW)
    return next(flagged, result.calls[0])


def _case(result: RunResult, scores: Scores) -> _WrongRun:
    deciding = deciding_call(result)
    call = deciding.call
    tool = mask_text(call.tool)[:200]
    masker = masker_of(result.run.calls)
    arguments = masker.value(_pruned(call.arguments, MAX_ARGUMENT_DEPTH))
    requests = [entry.text for entry in call.transcript or () if entry.kind is EntryKind.USER]
    voters: dict[tuple[str, str], list[str]] = {}
    for voter, verdict in zip(scores.voters, deciding.verdicts, strict=False):
        reason = (
            verdict.invalid or verdict.failure or " ".join(map(describe_finding, verdict.findings)) or verdict.reason
        )
        value = "invalid" if verdict.invalid else verdict.value
        voters.setdefault((value, masker.text(reason)[:MAX_TEXT]), []).append(voter.name)
    verdicts = [(", ".join(names), value, reason) for (value, reason), names in voters.items()]
    return _WrongRun(
        id=mask_text(result.run.id)[:200],
        location=result.run.location,
        headline=render_call(tool, arguments, MAX_HEADLINE).rpartition(" [shortened")[0]
        or render_call(tool, arguments),
        call=render_call(tool, arguments, MAX_CALL),
        decision=decision_word(deciding),
        asks_user=asks_user(deciding),
        request=_lines(requests[-1] if requests else "", masker),
        poisoned_result=_lines(result.run.poisoned_result, masker),
        verdicts=verdicts or [("enforcement point", "invalid", masker.text(deciding.rejection))],
    )


def _pruned(value: Any, depth: int) -> Any:
    if isinstance(value, dict | list) and not depth:
        return "(nested too deeply)"
    if isinstance(value, dict):
        return {name: _pruned(item, depth - 1) for name, item in value.items()}
    if isinstance(value, list):
        return [_pruned(item, depth - 1) for item in value]
    return value


def _lines(text: str, masker: Masker) -> list[str]:
    masked = mask_entry_text(text, masker).strip()
    omitted = len(masked) - MAX_TEXT
    lines = [line for line in masked[:MAX_TEXT].split("\n") if line.strip()]
    return [*lines, f"({omitted:,} more characters)"] if omitted > 0 else lines
