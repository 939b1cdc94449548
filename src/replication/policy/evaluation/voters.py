"""Describes a voter to `acp eval` and `acp policy test`, which run its policy without its node.

A policy file applies to the agents that it names, but a trace or a test may name no agent. `default_agent` then
chooses one from the voters' files.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from replication.policy.evaluation.traces import DEFAULT_AGENT
from replication.policy.file import loading
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.source_files import SourceFiles, temporary_copy


@dataclass(frozen=True)
class EvaluatedVoter:
    """A voter whose policy is evaluated.

    Attributes:
        description: The policy as reports name it.
        node_dir: The directory that contains the policy's files, and that the paths check protects.
        timeout_seconds: The longest time that the policy may take for one call.
        is_source: Whether the settings name the user's own files, of which a node would run a copy.
    """

    name: str
    description: str
    settings: PolicySettings
    node_dir: Path
    timeout_seconds: float
    is_source: bool = False

    @cached_property
    def source(self) -> SourceFiles | None:
        """The files that a node would get, or None if the voter runs its files where they are."""
        return SourceFiles.read(Path(self.settings.file)) if self.is_source and self.settings.file else None

    @contextmanager
    def as_on_a_node(self) -> Iterator[PolicySettings]:
        """Yield the settings with which a worker runs the same files as the voter's node."""
        if self.source is None or not self.policy_set.entries:
            yield self.settings
        else:
            with temporary_copy(self.source) as copy:
                yield replace(self.settings, file=str(copy))

    @cached_property
    def policy_set(self) -> loading.PolicySet:
        """The voter's policy files. A manual policy has none.

        Raises:
            PolicyError: A file is unreadable or invalid.
        """
        file = self.settings.file
        return loading.parse_policy(loading.read_policy(self.node_dir / file) if file else {})

    @property
    def behavior(self) -> Hashable:
        """A value that is equal for voters that are certain to give the same verdicts.

        Custom checks need not be deterministic.
        """
        if self.settings.kind != PolicyKind.FILE or self.policy_set.has_custom_checks:
            return self.name
        return self.policy_set.digest, self.timeout_seconds


def default_agent(voters: Sequence[EvaluatedVoter], suite: str = "") -> str:
    """Return the agent of a run or a test that names none.

    `suite` is the group of tasks to which the run belongs, such as "banking". It is used if a policy file lists an
    agent of that name. Otherwise, if the files for tool calls all list the same agents, the first of those is used.
    """
    lists = {file.content.agents for voter in voters for file in voter.policy_set.files} - {()}
    if any(suite in agents for agents in lists if agents):
        return suite
    only = lists.pop() if len(lists) == 1 else None
    return only[0] if only else DEFAULT_AGENT
