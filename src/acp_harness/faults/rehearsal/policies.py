"""The policy files that a node gets in a run, and the tests in those files.

A node gets the user's files unchanged, except for the two keys that a run cannot always keep in force. A check that is
NOT RUN then names each such key, so that PASSED always covers the policy as given.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any, Final

import tomlkit

from acp_harness.faults.outcome import CheckResult, check_result, not_run
from replication._util.toml import TomlError, parse_toml
from replication.admin.local.evaluated_voters import policy_voters
from replication.consensus.rules import VotingRules
from replication.policy.evaluation.cases import cases_in, read_without_pins
from replication.policy.evaluation.voters import default_agent
from replication.policy.file.document import Document
from replication.policy.file.loading import LoadedFile, PolicySet, read_policy
from replication.policy.file.validation import validate_policy
from replication.policy.source_files import SourceFiles
from replication.policy.worker import policy_evaluator

MAX_KEY_LINES: Final = 12
"""The number of lines that one removed key may span, for the lines after it to keep their numbers."""

_KeyPath = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SuppliedPolicy:
    """One of the user's policies.

    Attributes:
        source: The files that a node gets.
        policy_set: The parsed policy files.
    """

    source: SourceFiles
    policy_set: PolicySet

    @classmethod
    def read(cls, path: Path) -> SuppliedPolicy:
        """Read a policy, and raise `PolicyError` if it is invalid or in shadow mode."""
        policy_set = validate_policy(read_policy(path))
        for file in policy_set.files:
            if file.content.is_shadow:
                raise file.error(
                    ("mode",),
                    "in shadow mode the voters allow every call, so a run would prove nothing about this file. "
                    "Remove the key, to test what the file does once you enforce it.",
                )
        return cls(SourceFiles.read(path), policy_set)

    def composed(self, attackers: Collection[str] = (), *, has_limits: bool = True) -> dict[str, bytes]:
        """Return the files for a node, by name. `attackers` are the agents whose calls count toward a quarantine."""
        files = self.source.copy
        for file in self.policy_set.files:
            keys = [*_approvers(file), *self._quarantine(file, attackers)]
            keys += [
                ("tools", name, "limit")
                for name, table in file.content.tools.items()
                if table.limits and not has_limits
            ]
            if keys:
                files[self.source.name_of(Path(file.path))] = reduce(_without, keys, file.text).encode()
        return files

    def omissions(self, attackers: Collection[str]) -> Iterator[CheckResult]:
        """Yield a check that is NOT RUN for each kind of key that `composed` removes from each file."""
        for file in self.policy_set.files:
            if keys := _approvers(file):
                yield not_run(
                    f"approvers {file.location(keys[0])}",
                    "Only the named approvers decide on calls in review.",
                    "a run has no approvers, so its operators decided on these calls. To test the rest of the policy "
                    "alone, remove the keys approvers",
                )
            if keys := self._quarantine(file, attackers):
                yield not_run(
                    f"quarantine {file.location(keys[0])}",
                    "Repeated attacks lead to a quarantine.",
                    "a run repeats each call, and some supplied calls are attacks, so the automatic quarantine was "
                    "off. To keep it on, leave out the calls that name protected files or leak secrets",
                )

    def _quarantine(self, file: LoadedFile, attackers: Collection[str]) -> list[_KeyPath]:
        is_attacked = any(self.policy_set.select(agent) is file for agent in attackers)
        return [("quarantine",)] if file.content.quarantine.threshold and is_attacked else []


def check_own_tests(policies: Mapping[str, SuppliedPolicy], voting: VotingRules) -> list[CheckResult]:
    """Run the tests in the policy files as `acp policy test` does. They state one voter's answer, and no decision.

    `policies` has each policy under the name of a node that runs it.
    """
    failures = []
    count = 0
    for node, policy in policies.items():
        (voter,) = policy_voters([str(policy.source.path)], policy.source.directory / ".node")
        files = policy.policy_set.files
        cases = [case for file in files for case in cases_in(file, default_agent([voter]), node, voting)]
        if not cases:
            continue
        count += len(cases)
        with (
            voter.as_on_a_node() as settings,
            policy_evaluator(settings, voter.node_dir, voter.timeout_seconds, read_without_pins) as evaluate,
        ):
            for case in cases:
                evaluation = case.with_limits(policy.policy_set, evaluate(case.policy_input))
                if case.fails_with(evaluation.answer):
                    answer = f"{evaluation.answer} ({evaluation.reason})"
                    failures.append(f"{case.location} ({case.name}): {node} answered {answer}, not {case.expected}")
    description = "Each policy gives the answers that the tests in its own files expect."
    return [check_result("policy-tests", description, f"{count} tests", failures)] if count else []


def tested_texts(policies: Iterable[SuppliedPolicy]) -> set[str]:
    """Return the text of each file whose tests `check_own_tests` runs."""
    return {file.text for policy in policies for file in policy.policy_set.files}


def _approvers(file: LoadedFile) -> list[_KeyPath]:
    keys: list[_KeyPath] = [("approvers",)] if file.content.approvers else []
    return keys + [("tools", name, "approvers") for name, table in file.content.tools.items() if table.approvers]


def _without(text: str, keys: Sequence[str]) -> str:
    """Return a TOML text without a key. Its lines become blank if possible, because errors name the other lines."""
    table: dict[str, Any] = parse_toml(text)
    del reduce(getitem, keys[:-1], table)[keys[-1]]
    lines = text.split("\n")
    start = Document("", text).line(tuple(keys)) - 1
    for count in range(1, MAX_KEY_LINES + 1):
        blanked = "\n".join([*lines[:start], *[""] * count, *lines[start + count :]])
        with suppress(TomlError):
            if parse_toml(blanked) == table:
                return blanked
    return tomlkit.dumps(table)
