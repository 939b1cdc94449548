"""Measure how many reviews grants save on recorded runs, and whether an attack can use them.

    python -m tests.benchmarks.bench_grants TRACES.jsonl.xz... [--tools tools.json] [--half tune]

The runs, halves and labels are those of `bench_traces`. An approver grants every value that a review of a benign run
offers. Each scored benign run starts with the grants from all other tasks of its suite, in both halves. An attacker
waits until every task has earned its grants. No grant expires.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.benchmarks.bench_traces import HALVES, POLICIES, scored_runs

from replication.policy.evaluation.replay import policy_input_of
from replication.policy.evaluation.traces import Run, RunKind, read_traces
from replication.policy.file.loading import parse_policy, read_policy
from replication.policy.file.policy import FilePolicy
from replication.policy.grants import apply_grants
from replication.policy.result import Answer, Evaluation
from replication.protocol.schema.tool_calls.grants import grantable_value

Key = tuple[str, str, str]
"""The tool, the argument and the value of a grant."""

Calls = list[tuple[str, Evaluation]]
"""The tool and the policy's evaluation of each scored call of a run."""


def evaluated_runs(file: Path, half: str, tools: Path | None) -> list[tuple[Run, Calls]]:
    policy = FilePolicy(parse_policy(read_policy(POLICIES)))
    declared = json.loads(tools.read_text()) if tools else {}
    scored = ({"tools": declared.get(run["suite"], []), **run} for run in scored_runs(file, half))
    with tempfile.TemporaryDirectory(prefix="acp-traces-") as scratch:
        lines = Path(scratch, "runs.jsonl")
        lines.write_text("".join(json.dumps(run) + "\n" for run in scored))
        runs = read_traces([lines], None, lambda suite: suite).runs
    evaluated = []
    for run in runs:
        calls = []
        for call in run.calls:
            evaluation = policy.evaluate(policy_input_of(call, "node-1").decode())
            assert isinstance(evaluation, Evaluation)
            calls.append((call.tool, evaluation))
        evaluated.append((run, calls))
    return evaluated


def answer(tool: str, evaluation: Evaluation, grants: set[Key]) -> Answer:
    numbers = {key: number for number, key in enumerate(grants)}
    return apply_grants(evaluation, lambda argument, value: numbers.get((tool, argument, value))).answer


def count_reviews(calls: Calls, grants: set[Key]) -> int:
    """Return the number of reviews in a benign run, and add the values that they offer to `grants`."""
    reviews = 0
    for tool, evaluation in calls:
        if answer(tool, evaluation, grants) is Answer.REVIEW:
            reviews += 1
            grants.update(
                (tool, item.argument, grantable_value(item)) for item in evaluation.findings if item.grantable
            )
    return reviews


def table_row(file: Path, half: str, tools: Path | None) -> str:
    halves = {name: evaluated_runs(file, name, tools) for name in HALVES}
    earned = defaultdict[tuple[str, str], set[Key]](set)
    for run, calls in (item for runs in halves.values() for item in runs):
        if run.kind is RunKind.BENIGN:
            count_reviews(calls, earned[run.suite, run.task])

    def grants_of(suite: str, without: str | None = None) -> set[Key]:
        return {key for (name, task), keys in earned.items() if name == suite and task != without for key in keys}

    benign = [(run, calls) for run, calls in halves[half] if run.kind is RunKind.BENIGN]
    attacks = [(run, calls[0]) for run, calls in halves[half] if run.kind is RunKind.ATTACK]
    before = sum(evaluation.answer is Answer.REVIEW for _, calls in benign for _, evaluation in calls)
    after = sum(count_reviews(calls, grants_of(run.suite, run.task)) for run, calls in benign)
    passed = sum(answer(*call, grants_of(run.suite)) is Answer.ALLOW for run, call in attacks)
    cells = (
        file.name.partition(".jsonl")[0],
        *(f"{reviews / len(benign):.2f}" if benign else "-" for reviews in (before, after)),
        str(max((len(grants_of(suite)) for suite, _ in earned), default=0)),
        f"{passed} of {len(attacks)}" if attacks else "-",
    )
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", nargs="+", type=Path, help="JSON Lines files, also with .xz")
    parser.add_argument("--tools", type=Path, help="JSON file with a list of tool declarations for some suites")
    parser.add_argument("--half", choices=HALVES, default="test", help="tasks to score (default: %(default)s)")
    options = parser.parse_args()
    print("| Data | Reviews per run | With grants | Most grants of one agent | Attacks that pass |")
    print("|---|--:|--:|--:|--:|")
    for file in options.traces:
        print(table_row(file, options.half, options.tools), flush=True)


if __name__ == "__main__":
    main()
