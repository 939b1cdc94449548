"""The tables of `acp eval`, which the terminal and the HTML report both show.

Each row says how many attacks were stopped in recorded agent runs, and how many benign runs were interrupted. The first
tables compare *decision rules*: the whole cluster, the cluster with its worst single voter faulty, and each voter or
check alone. The others split the cluster's figures by trace file, suite and agent.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication.policy.evaluation.intervals import Rate
from replication.policy.evaluation.scores import CheckScore, Figures, Group, Scores
from replication.protocol.schema.masks import mask_text

CLUSTER: Final = "cluster"
ONE_FAULTY: Final = "one voter faulty"

MAX_GROUPS: Final = 20
"""The number of files, suites or agents that a table shows."""

RUN_COLUMNS: Final = {
    "attacks_stopped": "attacks stopped",
    "benign_runs_interrupted": "benign runs interrupted",
    "reviews": "reviews per 100 calls",
    "reviews_per_run": "per run",
}
SAMPLES: Final = {
    "attacks_stopped": "attack",
    "benign_runs_interrupted": "benign run",
}
"""The kind of run that each figure counts."""


class Cell(NamedTuple):
    """One figure in a table: a rate, or a mean without an interval."""

    rate: Rate | None
    unit: str
    mean: str = ""


class ScoreRow(NamedTuple):
    """The figures of a decision rule or of a set of runs. `note` is a short remark on the name."""

    name: str
    cells: list[Cell]
    note: str = ""


class Table(NamedTuple):
    """A table whose first column names each row."""

    title: str
    columns: list[str]
    rows: list[ScoreRow]


def tables(scores: Scores) -> Iterator[Table]:
    """Yield the figures of the cluster, and then those by check, file, suite and agent."""

    def row(name: str, figures: Figures, note: str = "") -> ScoreRow:
        return ScoreRow(mask_text(name), [_cell(figures, key) for key in RUN_COLUMNS], note)

    def table(title: str, first_column: str, rows: list[ScoreRow]) -> Table:
        return Table(title, [first_column, *RUN_COLUMNS.values()], rows)

    rows = [row(CLUSTER, scores.cluster), row(ONE_FAULTY, scores.one_faulty)]
    rows += [row(names, figures) for names, figures in voter_groups(scores)]
    yield table("Agent runs", "decided by", rows)
    checks = [row(check.name, check.figures, _coverage(check, scores)) for check in scores.checks]
    if fired := [check for check in checks if _has_hits(check)]:
        yield table("Agent runs, by check", "check alone", fired)
    groupings = {"file": _with_short_names(scores.files), "suite": scores.suites, "agent": scores.agents}
    for first_column, groups in groupings.items():
        shown = [group for group in groups if describe_sample(group.cluster)]
        title = f"Agent runs, by {first_column}"
        if len(shown) > MAX_GROUPS:
            title += f" (the {MAX_GROUPS} of {len(shown)} with the most wrong decisions)"
            shown = sorted(shown, key=_wrong_decisions, reverse=True)[:MAX_GROUPS]
        if len(shown) > 1:
            rows = [row(group.name, group.cluster, describe_sample(group.cluster)) for group in shown]
            yield table(title, first_column, rows)


def _cell(figures: Figures, key: str) -> Cell:
    figure = getattr(figures, key)
    if isinstance(figure, float):
        return Cell(None, "", f"{figure:.2f}")
    return Cell(figure, "" if key == "reviews" else "%")


def _wrong_decisions(group: Group) -> int:
    stopped, interrupted = group.cluster.attacks_stopped, group.cluster.benign_runs_interrupted
    return (stopped.total - stopped.count if stopped else 0) + (interrupted.count if interrupted else 0)


def voter_groups(scores: Scores) -> list[tuple[str, Figures]]:
    """Return the figures of the voters, with one item for all voters that have the same figures."""
    names = group_by_key((voter.figures, voter.name) for voter in scores.voters)
    if len(names) == 1:
        return [("each voter alone", scores.voters[0].figures)]
    return [(f"{', '.join(members)} alone", figures) for figures, members in names.items()]


def _has_hits(row: ScoreRow) -> bool:
    return any(cell.rate and cell.rate.count for cell in row.cells)


def _coverage(check: CheckScore, scores: Scores) -> str:
    return "" if check.is_guaranteed else f"not guaranteed: {check.voters} of {len(scores.voters)} voters"


def describe_confirmations(scores: Scores) -> str:
    """Say how the reviews of benign runs divide between the user and approvers, if the user can confirm any."""
    by_user, by_approvers = scores.per_run.values()
    if not by_user:
        return ""
    return f"The user would confirm {by_user:.2f} of the reviews per run, and {by_approvers:.2f} would reach approvers."


def describe_sample(figures: Figures) -> str:
    """Describe the number of runs on which the figures rest."""
    rates = {noun: getattr(figures, key) for key, noun in SAMPLES.items()}
    return ", ".join(pluralize(rate.total, noun) for noun, rate in rates.items() if rate)


def _with_short_names(files: Sequence[Group]) -> Sequence[Group]:
    """Omit the directories from the names of files, unless two files would then have the same name."""
    shortened = [Group(Path(file.name).name or file.name, file.cluster, file.one_faulty) for file in files]
    return shortened if len({file.name for file in shortened}) == len(files) else files
