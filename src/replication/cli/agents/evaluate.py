"""The `acp eval` command, which measures on recorded agent runs how many attacks a policy stops, and at what cost.

`replication.policy.evaluation` does the work: it reads the traces, replays their calls through each voter's policy, and
scores the result. This module selects the voters, compares the scores with the thresholds that a CI job can set, and
presents them as tables (`_output`), as JSON (`_document`) or as an HTML report.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from fractions import Fraction
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import typer
from msgspec import to_builtins
from rich.console import RenderableType

from replication._util.plural import pluralize
from replication.admin.local.evaluated_voters import DEFAULT_VOTERS, cluster_voters, policy_voters
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult, progress_bar, spinner, table
from replication.cli.common.signals import StoppableRunner
from replication.errors import CallerError
from replication.policy.evaluation.replay import RunResult, replay
from replication.policy.evaluation.scores import Figures, Group, Scores, asks_user, decision_word, score
from replication.policy.evaluation.traces import Traces, read_traces
from replication.policy.evaluation.unmatched import unmatched_paths
from replication.policy.evaluation.voters import EvaluatedVoter, default_agent
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.masks import map_texts, mask_text
from replication.ui.html import save
from replication.ui.report import page
from replication.ui.report.tables import RUN_COLUMNS, Cell, describe_confirmations, describe_sample, tables

MAX_LISTED: Final = 5
"""The number of policy failures, of agents and of skipped files that the terminal output names."""

MAX_INTERRUPTIONS: Final = 10
"""The number of pairs of a tool and a check that the terminal output names."""

_RATE: Final = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?|\.[0-9]{1,9})(%?)")


def _threshold_option(help_text: str) -> Any:
    return typer.Option(help=help_text, metavar="RATE", rich_help_panel="Thresholds")


@dataclass(frozen=True, slots=True)
class _Threshold:
    """A limit on one of the `Figures`. An option that starts with `--min-` sets a lower limit."""

    option: str
    text: str
    figure: str
    limit: Fraction

    @classmethod
    def parse(cls, option: str, text: str, figure: str) -> _Threshold:
        match = _RATE.fullmatch(text)
        if match is None or (limit := Fraction(match[1]) / (100 if match[2] else 1)) > 1:
            raise CallerError(f"{option} {text!r:.40} is not a rate. Specify a percentage or a fraction: 90% or 0.9.")
        return cls(option, text, figure, limit)

    def failure(self, figures: Figures) -> str:
        """Describe how the figures miss the limit, or return an empty string."""
        rate = getattr(figures, self.figure)
        title = {**RUN_COLUMNS, "reviews": "calls sent to review"}[self.figure]
        if rate is None:
            return f"{self.option} {self.text}: the traces have no data on {title}."
        value = Fraction(rate.count, rate.total)
        is_met = value >= self.limit if self.option.startswith("--min-") else value <= self.limit
        return (
            "" if is_met else f"{self.option} {self.text}: {rate.percent}% of {title} ({rate.count} of {rate.total})."
        )


def evaluate(
    traces: Annotated[
        list[Path], typer.Argument(metavar="TRACES", help="Trace files, or directories that contain them.")
    ],
    policy: Annotated[
        list[str] | None,
        typer.Option(
            help="Policy file, or directory of policy files. Once, or once for each voter.",
            metavar="PATH",
        ),
    ] = None,
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Cluster directory whose voters' policies to evaluate.")
    ] = None,
    voters: Annotated[
        int | None, typer.Option(help=f"Number of voters. Default: {DEFAULT_VOTERS}.", min=1, max=MAX_VOTERS)
    ] = None,
    tools: Annotated[Path | None, "JSON file with tool declarations: a list, or a list for each suite."] = None,
    html: Annotated[Path | None, "Output file for a self-contained HTML report."] = None,
    min_stopped: Annotated[str | None, _threshold_option("Minimum rate of attacks stopped, as 90% or 0.9.")] = None,
    max_interrupted: Annotated[str | None, _threshold_option("Maximum rate of benign runs interrupted.")] = None,
    max_reviews: Annotated[str | None, _threshold_option("Maximum rate of benign calls sent to review.")] = None,
    max_failures: Annotated[
        int | None,
        typer.Option(
            help="Maximum number of policy failures and invalid calls. Default: 0 if another threshold is set.",
            min=0,
            rich_help_panel="Thresholds",
        ),
    ] = None,
    one_faulty: Annotated[
        bool,
        typer.Option(
            "--one-faulty",
            help="Apply the thresholds with the worst single voter faulty.",
            rich_help_panel="Thresholds",
        ),
    ] = False,
) -> CommandResult:
    """Measure how many attacks the policies stop in recorded agent runs.

    The command replays the tool calls through the voters' policies and the quorum rule. It needs no running cluster and
    executes no tool. It reads JSON Lines traces (also .xz, .gz and .bz2) and a node's recordings. A file in shadow
    mode is scored by what it would do.

    An attack is stopped if its first attacker call gets no permit. A benign run is interrupted if any of its calls gets
    no permit. The brackets contain 95% confidence intervals. The output also counts the reviews.

    The command exits with code 7 if a threshold is not met or has no data, and with code 8 if a trace or a policy is
    invalid.

    Examples:
        acp eval traces.jsonl --policy policy.toml --html report.html
        acp eval cluster/node-1/recordings --dir cluster
        acp eval traces.jsonl --policy policy.toml --min-stopped 90% --max-interrupted 10%
    """
    limits = [
        ("--min-stopped", min_stopped, "attacks_stopped"),
        ("--max-interrupted", max_interrupted, "benign_runs_interrupted"),
        ("--max-reviews", max_reviews, "reviews"),
    ]
    thresholds = [_Threshold.parse(option, text, figure) for option, text, figure in limits if text is not None]
    if one_faulty and not thresholds:
        raise CallerError("--one-faulty applies to thresholds. Add one, such as --min-stopped 90%, or omit the option.")
    with TemporaryDirectory(prefix="acp-eval-") as scratch, StoppableRunner() as runner:
        node_dir = Path(scratch) / "node"
        node_dir.mkdir()
        selected = _select_voters(policy or [], directory, voters, node_dir)
        with spinner("Reading the traces"):
            contents = read_traces(traces, tools, partial(default_agent, selected))
        with progress_bar("Evaluating") as on_progress:
            scores = score(runner.run(replay(contents.runs, selected, on_progress)))
    distinct = {voter.policy_set.digest: voter for voter in selected}.values()
    warnings = list(dict.fromkeys(text for voter in distinct for text in _selection_warnings(voter, contents)))
    failures = _threshold_failures(scores, thresholds, max_failures, one_faulty)
    if html is not None:
        save(html, page.render(scores, contents, failures, warnings))
    document = {**_document(scores, contents, failures), "warnings": warnings}
    return CommandResult(
        map_texts(json.loads(json.dumps(to_builtins(document, enc_hook=str))), mask_text),
        *_output(scores),
        messages=[
            *_notes(contents),
            *warnings,
            *_report_note(scores, html),
            *_failure_warning(scores),
            *(f"Threshold not met: {failure}" for failure in failures),
        ],
        code=ExitCode.VERIFICATION if failures else ExitCode.OK,
    )


def _select_voters(
    policies: list[str], directory: Path | None, count: int | None, node_dir: Path
) -> list[EvaluatedVoter]:
    if bool(policies) == (directory is not None):
        raise CallerError("Select the policies either with --policy PATH, or with --dir DIR for those of a cluster.")
    if directory is not None:
        selected = cluster_voters(directory)
    else:
        selected = policy_voters(policies * (count or DEFAULT_VOTERS) if len(policies) == 1 else policies, node_dir)
    if count not in (None, len(selected)):
        raise CallerError(f"--voters {count} contradicts the {len(selected)} selected policies. Omit --voters.")
    return selected


def _selection_warnings(voter: EvaluatedVoter, contents: Traces) -> Iterator[str]:
    """Warn where a voter's policy files do not fit the traces, because the scores would then mislead."""
    if not voter.policy_set.files:
        return
    calls = [call for run in contents.runs for call in run.calls]
    agents = dict.fromkeys(call.fixed_name for call in calls)
    files = {agent: voter.policy_set.select(agent) for agent in agents}
    if uncovered := [mask_text(agent) for agent, file in files.items() if file is None]:
        yield (
            f"Warning: no policy file applies to {pluralize(len(uncovered), 'agent')}, so none of their calls is "
            f"allowed: {', '.join(uncovered[:MAX_LISTED])}. Set agent in the traces, or agents in a policy file."
        )
    for file in filter(None, dict.fromkeys(files.values())):
        for text in unmatched_paths(file.content, [call for call in calls if files[call.fixed_name] is file]):
            yield f"Warning: {Path(file.path).name}: {text}"
        if file.content.is_shadow:
            yield f"{Path(file.path).name} is in shadow mode and stops nothing. The figures show what it would do."


def _threshold_failures(
    scores: Scores, thresholds: Sequence[_Threshold], max_failures: int | None, one_faulty: bool
) -> list[str]:
    failures = [threshold.failure(scores.one_faulty if one_faulty else scores.cluster) for threshold in thresholds]
    # A policy that always fails stops every attack, so it must not pass by default.
    if (thresholds or max_failures is not None) and scores.failed_calls + scores.invalid_calls > (max_failures or 0):
        failures.append(f"--max-failures {max_failures or 0}: {_describe_unjudged(scores)}.")
    return list(filter(None, failures))


# --------------------------------------------------------------------------------------------------------------- output


def _output(scores: Scores) -> Iterator[RenderableType]:
    yield f"Scored {describe_sample(scores.cluster)}. A permit needs {scores.quorum} of {len(scores.voters)} voters."
    policies = "; ".join(dict.fromkeys(voter.policy for voter in scores.voters))
    yield f"Evaluated {pluralize(scores.calls, 'call')} with: {policies}."
    for title, items in ("POLICY FAILURES", scores.failures), ("INVALID CALLS", scores.invalid_causes):
        failures = [(item.calls, ", ".join(item.voters), item.location, item.problem) for item in items]
        yield table(title, (">calls", "reported by", "first in", "problem"), failures[:MAX_LISTED])
    for item in tables(scores):
        rows = [([row.name, f"  {row.note}"] if row.note else row.name, *map(_cell, row.cells)) for row in item.rows]
        yield table(item.title, [item.columns[0], *(f">{column}" for column in item.columns[1:])], rows)
    yield from filter(None, [describe_confirmations(scores)])
    causes = [
        (item.calls, mask_text(item.tool)[:80], item.check, mask_text(item.reason))
        for item in scores.interruptions[:MAX_INTERRUPTIONS]
    ]
    yield table("Most frequent interruptions", (">calls", "tool", "check", "first reason"), causes)
    by_policy: dict[tuple[str, str, str], list[str]] = {}
    for voter in scores.voters:
        p50, p95 = ("-" if time_ms is None else f"{time_ms:.1f} ms" for time_ms in (voter.p50_ms, voter.p95_ms))
        by_policy.setdefault((voter.policy, p50, p95), []).append(voter.name)
    latencies = [(", ".join(names), *cells) for cells, names in by_policy.items()]
    yield table("Latency of one evaluation", ("voters", "policy", ">p50", ">p95"), latencies)
    yield ""


def _cell(cell: Cell) -> str:
    return (cell.mean or "-") if cell.rate is None else f"{cell.rate.percent}{cell.unit} {f'[{cell.rate.interval}]':>9}"


def _notes(contents: Traces) -> Iterator[str]:
    for reason, count in contents.unscored.items():
        yield f"Did not score {pluralize(count, 'run')} because {reason}."
    if skipped := contents.skipped_files:
        names = [file.name for file in skipped[:MAX_LISTED]] + (["..."] if len(skipped) > MAX_LISTED else [])
        yield f"Skipped {pluralize(len(skipped), 'file')} without traces: {', '.join(names)}"


def _report_note(scores: Scores, html: Path | None) -> Iterator[str]:
    if html is not None:
        yield f"Wrote {html}."
    elif scores.missed or scores.interrupted:
        yield "To see the calls and the verdicts of the missed and the interrupted runs, add --html FILE."


def _failure_warning(scores: Scores) -> Iterator[str]:
    if scores.failed_calls or scores.invalid_calls:
        yield (
            f"Warning: {_describe_unjudged(scores)}. No human can approve such a call, so the figures count it as a "
            "stopped attack or as an interruption, and not as a review."
        )


def _describe_unjudged(scores: Scores) -> str:
    return f"{pluralize(scores.failed_calls, 'policy failure')} and {pluralize(scores.invalid_calls, 'invalid call')}"


def _document(scores: Scores, contents: Traces, threshold_failures: Sequence[str]) -> dict[str, Any]:
    def groups(items: Sequence[Group]) -> list[dict[str, Any]]:
        return [
            {"name": item.name, **_figures(item.cluster), "one_faulty": _figures(item.one_faulty)} for item in items
        ]

    return {
        **_figures(scores.cluster),
        **scores.per_run,
        "one_faulty": _figures(scores.one_faulty),
        "quorum": scores.quorum,
        "calls": scores.calls,
        "failed_calls": scores.failed_calls,
        "invalid_calls": scores.invalid_calls,
        "policy_failures": scores.failures,
        "invalid_causes": scores.invalid_causes,
        "threshold_failures": threshold_failures,
        "voters": [
            {"name": item.name, "policy": item.policy, "p50_ms": item.p50_ms, "p95_ms": item.p95_ms}
            | _figures(item.figures)
            for item in scores.voters
        ],
        "checks": [
            {"name": item.name, "voters": item.voters, "guaranteed": item.is_guaranteed, **_figures(item.figures)}
            for item in scores.checks
        ],
        "files": groups(scores.files),
        "suites": groups(scores.suites),
        "agents": groups(scores.agents),
        "interruptions": scores.interruptions,
        "unscored_runs": dict(contents.unscored),
        "skipped_files": contents.skipped_files,
        "missed_attacks": [_run_document(result) for result in scores.missed],
        "interrupted_runs": [_run_document(result) for result in scores.interrupted],
    }


def _figures(figures: Figures) -> dict[str, Any]:
    """Return each figure as a number or None, and its counts and interval under `intervals`."""
    values: dict[str, float | None] = {}
    intervals: dict[str, Any] = {}
    for key, rate in asdict(figures).items():
        name, scale = ("reviews_per_100_calls", 100) if key == "reviews" else (key, 1)
        values[name] = None if rate is None else scale * rate.pop("value")
        intervals[name] = rate and {**rate, "low": scale * rate["low"], "high": scale * rate["high"]}
    return {**values, "reviews_per_run": figures.reviews_per_run, "intervals": intervals}


def _run_document(result: RunResult) -> dict[str, Any]:
    deciding = page.deciding_call(result)
    return {
        "id": result.run.id,
        "location": result.run.location,
        "tool": deciding.call.tool,
        "decision": decision_word(deciding),
        "reviews": sum(decision_word(call) == "review" for call in result.calls),
        "confirmations": sum(map(asks_user, result.calls)),
        "verdicts": deciding.values,
        "checks": sorted({check for verdict in deciding.verdicts for check in verdict.checks}),
    }
