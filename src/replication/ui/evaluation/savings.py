"""Finds the labels that would save the most reviews, by replaying the runs with each label added to its file.

Each label is tried alone, so a review that only two labels together would save counts for neither. The replay leaves
out the judge and the custom checks, which can cost money or have side effects. Whether a label is true is not checked.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, cast

from agent_consensus.formats.transcripts import EntryKind
from replication.policy.checks.labels import matches_name
from replication.policy.checks.origin.documents import parse_records
from replication.policy.engine import ToolCallInput
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.file.format import PolicyFile, ToolTable, is_name
from replication.policy.file.loading import LoadedFile, PolicySet
from replication.policy.file.policy import FilePolicy
from replication.policy.guesses import guess_content, guess_host_or_code, guess_reads
from replication.protocol.schema.connections import CONNECT
from replication.ui.evaluation.replay import policy_input_of, rejection_of
from replication.ui.evaluation.traces import ReplayedCall, Run, RunKind


@dataclass(frozen=True, slots=True)
class Saving:
    """The result of adding `label = value` to the table of one tool.

    Attributes:
        file: The path of the policy file.
        label: "trusted", "content" or "reads".
        reviews: The number of calls in benign runs that would be allowed instead of going to review.
        attacks: The number of attacks that would no longer be stopped, or None if the file stops none in the runs.
    """

    file: str
    tool: str
    label: str
    value: bool | tuple[str, ...]
    reviews: int
    attacks: int | None

    @property
    def statement(self) -> str:
        """The label as a line of TOML."""
        return f"{self.label} = {json.dumps(self.value, ensure_ascii=False)}"


class _Candidate(NamedTuple):
    tool: str
    label: str
    value: bool | tuple[str, ...]


class Stop(NamedTuple):
    """A call that the file does not allow. Only the labels of `tools` can change that."""

    policy_input: ToolCallInput
    evaluation: Evaluation
    tools: set[str]


class _Trial(NamedTuple):
    """A candidate with the reviews that it could save."""

    file: LoadedFile
    candidate: _Candidate
    reviews: list[Stop]

    def count_allowed(self, stops: Sequence[Stop]) -> int:
        tool = self.candidate.tool
        policy = _policy(self.file, {tool: _table_with(self.file.content, self.candidate)})
        return sum(_evaluate(policy, stop.policy_input).answer is Answer.ALLOW for stop in stops if tool in stop.tools)


def label_savings(policies: PolicySet, runs: Sequence[Run], limit: int | None = None) -> list[Saving]:
    """Return at most `limit` labels that would save a review, the best first. Among equals, `true` comes last."""
    calls = defaultdict[tuple[LoadedFile | None, RunKind], list[ReplayedCall]](list)
    for run in runs:
        for call in run.calls:
            calls[policies.select(call.fixed_name), run.kind].append(call)
    trials = (trial for file in policies.files for trial in _trials(file, calls[file, RunKind.BENIGN]))
    best = _best(trials, limit)
    attacks = {
        file: list(stopped_calls(file, calls[file, RunKind.ATTACK])) for file in {trial.file for _, trial in best}
    }
    savings = []
    for saved, trial in best:
        let_through = trial.count_allowed(attacks[trial.file]) if attacks[trial.file] else None
        savings.append(Saving(trial.file.path, *trial.candidate, saved, let_through))
    return savings


def _trials(file: LoadedFile, calls: Sequence[ReplayedCall]) -> Iterator[_Trial]:
    reviews = [stop for stop in stopped_calls(file, calls) if stop.evaluation.answer is Answer.REVIEW]
    for candidate in filter(_can_be_written, dict.fromkeys(_candidates(file.content, reviews))):
        yield _Trial(file, candidate, [stop for stop in reviews if candidate.tool in stop.tools])


def _best(trials: Iterable[_Trial], limit: int | None) -> list[tuple[int, _Trial]]:
    """Return the trials that save the most, each with its saving. Trials that cannot be among them are not run."""
    best: list[tuple[int, _Trial]] = []
    for trial in sorted(trials, key=lambda trial: -len(trial.reviews)):
        if len(best) == limit and len(trial.reviews) < best[-1][0]:
            break
        if saved := trial.count_allowed(trial.reviews):
            best.append((saved, trial))
            best = sorted(best, key=lambda item: (-item[0], item[1].candidate.value is True))[:limit]
    return best


def _candidates(file: PolicyFile, reviews: Sequence[Stop]) -> Iterator[_Candidate]:
    """Yield the labels worth trying. Unlike trust, `reads` and `content` must be plausible from the names.

    Otherwise the best advice would always be to declare that a payment only reads.
    """
    arguments = defaultdict[str, set[str]](set)
    for stop in reviews:
        arguments[stop.policy_input.tool].update(stop.policy_input.arguments)
        for entry in stop.policy_input.transcript or ():
            if entry.kind is EntryKind.RESULT and not file.labels_of(entry.tool).trusted:
                yield _Candidate(entry.tool, "trusted", True)
                for name in _fields_with_unknown_values(entry.text, stop.evaluation):
                    yield _Candidate(entry.tool, "trusted", (name,))
    for tool, names in arguments.items():
        labels = file.labels_of(tool)
        if labels.reads:
            continue
        control = (name for name in names if not any(matches_name(pattern, name) for pattern in labels.content))
        content = tuple(sorted(filter(guess_content, control)))
        if guess_reads(tool) and not any(map(guess_host_or_code, names)):
            yield _Candidate(tool, "reads", True)
        elif content or not labels.is_labeled:
            yield _Candidate(tool, "content", content)


def _fields_with_unknown_values(result: str, evaluation: Evaluation) -> Iterator[str]:
    values = [finding.value for finding in evaluation.findings if finding.value and finding.value in result]
    try:
        records = parse_records(result) if values else []
    except ValueError:
        return
    for record in records:
        yield from (str(name) for name, field in record.items() if any(value in str(field) for value in values))


def _can_be_written(candidate: _Candidate) -> bool:
    """Return whether a file can state the label for just these names, which an attacker may have chosen."""
    names = (candidate.tool, *(candidate.value if isinstance(candidate.value, tuple) else ()))
    return all(is_name(name) and set("*?[").isdisjoint(name) for name in names)


def _table_with(file: PolicyFile, candidate: _Candidate) -> ToolTable:
    table = file.tools.get(candidate.tool, ToolTable())
    present = getattr(table, candidate.label)
    if present is False:  # The operator has already ruled this label out.
        return table
    value: Any = candidate.value
    if isinstance(present, tuple) and isinstance(value, tuple):
        value = (*present, *value)
    return replace(table, **{candidate.label: value})


def _policy(file: LoadedFile, tables: dict[str, ToolTable]) -> FilePolicy:
    changed = copy(file)
    changed.content = replace(file.content, tools=file.content.tools | tables, check=(), judge=None, proposal=())
    return FilePolicy(PolicySet([changed]))


def stopped_calls(file: LoadedFile, calls: Sequence[ReplayedCall]) -> Iterator[Stop]:
    """Yield the calls that a file does not allow, without its judge, custom checks and limits."""
    policy = _policy(file, {})
    for call in calls:
        if call.tool == CONNECT or rejection_of(call):
            continue
        policy_input = policy_input_of(call, "voter").decode()
        evaluation = _evaluate(policy, policy_input)
        if evaluation.answer is not Answer.ALLOW:
            tools = {entry.tool for entry in call.transcript or () if entry.kind in (EntryKind.CALL, EntryKind.RESULT)}
            yield Stop(policy_input, evaluation, {policy_input.tool, *tools})


def _evaluate(policy: FilePolicy, policy_input: ToolCallInput) -> Evaluation:
    return cast("Evaluation", policy.evaluate(policy_input))  # Only a judge makes a policy wait.
