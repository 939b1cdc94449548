"""Finds the labels that would save the most reviews, by replaying the runs with each label added to its file.

Each label is tried alone, so a review that only two labels together would save counts for neither. The replay leaves
out the judge and the custom checks, which can cost money or have side effects. Whether a label is true is not checked.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, cast

import msgspec

from agent_consensus.formats.transcripts import EntryKind
from replication.evaluation.replay import policy_input_of, rejection_of
from replication.evaluation.traces import ReplayedCall, Run, RunKind
from replication.policy.checks.documents import parse_records
from replication.policy.engine import PolicyInput
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.file.format import PolicyFile, ToolTable, is_name
from replication.policy.file.loading import LoadedFile, PolicySet
from replication.policy.file.policy import FilePolicy
from replication.policy.guesses import guess_content, guess_reads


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


class _Stop(NamedTuple):
    """A call that the file does not allow. Only the labels of `tools` can change that."""

    policy_input: PolicyInput
    evaluation: Evaluation
    tools: set[str]


def label_savings(policies: PolicySet, runs: Sequence[Run]) -> list[Saving]:
    """Return the labels that would save a review, the best first. Of equal ones, a field precedes a result."""
    calls = defaultdict[tuple[LoadedFile | None, RunKind], list[ReplayedCall]](list)
    for run in runs:
        for call in run.calls:
            calls[policies.select(call.fixed_name), run.kind].append(call)
    savings: list[Saving] = []
    for file in policies.files:
        savings += _savings_in(file, calls[file, RunKind.BENIGN], calls[file, RunKind.ATTACK])
    return sorted(savings, key=lambda saving: (-saving.reviews, saving.attacks or 0, saving.value is True))


def _savings_in(file: LoadedFile, benign: list[ReplayedCall], hostile: list[ReplayedCall]) -> Iterator[Saving]:
    policy = _policy(file, {})
    reviews = [stop for stop in _stops(policy, benign) if stop.evaluation.answer is Answer.REVIEW]
    attacks = list(_stops(policy, hostile)) if reviews else []
    for candidate in filter(_can_be_written, dict.fromkeys(_candidates(file.content, reviews))):
        changed = _policy(file, {candidate.tool: _table_with(file.content, candidate)})
        if saved := _count_allowed(changed, reviews, candidate.tool):
            yield Saving(
                file.path, *candidate, saved, _count_allowed(changed, attacks, candidate.tool) if attacks else None
            )


def _candidates(file: PolicyFile, reviews: Sequence[_Stop]) -> Iterator[_Candidate]:
    """Yield the labels worth trying. Unlike trust, `reads` and `content` must be plausible from the names.

    Otherwise the best advice would always be to declare that a payment only reads.
    """
    arguments = defaultdict[str, set[str]](set)
    for stop in reviews:
        evidence = stop.policy_input.evidence
        arguments[evidence["tool"]].update(evidence["arguments"])
        for entry in stop.policy_input.transcript or ():
            if entry.kind is EntryKind.RESULT and not file.labels_of(entry.tool).trusted:
                yield _Candidate(entry.tool, "trusted", True)
                for name in _fields_with_unknown_values(entry.text, stop.evaluation):
                    yield _Candidate(entry.tool, "trusted", (name,))
    for tool, names in arguments.items():
        if guess_reads(tool):
            yield _Candidate(tool, "reads", True)
        else:
            yield _Candidate(tool, "content", tuple(sorted(filter(guess_content, names))))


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


def _stops(policy: FilePolicy, calls: Sequence[ReplayedCall]) -> Iterator[_Stop]:
    for call in calls:
        if rejection_of(call):
            continue
        encoded = policy_input_of(call, "voter")
        policy_input = replace(encoded, evidence=json.loads(msgspec.json.encode(encoded.evidence)))
        evaluation = _evaluate(policy, policy_input)
        if evaluation.answer is not Answer.ALLOW:
            tools = {entry.tool for entry in call.transcript or () if entry.kind in (EntryKind.CALL, EntryKind.RESULT)}
            yield _Stop(policy_input, evaluation, {policy_input.evidence["tool"], *tools})


def _count_allowed(policy: FilePolicy, stops: Sequence[_Stop], tool: str) -> int:
    return sum(_evaluate(policy, stop.policy_input).answer is Answer.ALLOW for stop in stops if tool in stop.tools)


def _evaluate(policy: FilePolicy, policy_input: PolicyInput) -> Evaluation:
    return cast("Evaluation", policy.evaluate(policy_input))  # Only a judge makes a policy wait.
