"""Selects the policy of each voter in an evaluation."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Final

from replication.admin.enrollment.provision import list_node_dirs, parse_policy
from replication.admin.errors import ClusterPlanError
from replication.errors import OperatorError
from replication.node.setup.config import PermitSettings, read_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.errors import PolicyError
from replication.policy.file import loading
from replication.policy.settings import PolicyKind, PolicySettings
from replication.ui.evaluation.traces import DEFAULT_AGENT

DEFAULT_VOTERS: Final = 4


@dataclass(frozen=True)
class EvaluatedVoter:
    """A voter whose policy is evaluated.

    Attributes:
        description: The policy as reports name it.
        node_dir: The directory that contains the policy's files, and that the paths check protects.
    """

    name: str
    description: str
    settings: PolicySettings
    node_dir: Path
    timeout_seconds: float = PermitSettings().timeout_seconds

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

    That is the suite if a file names it as an agent, or else the first agent of the only file for tool calls.
    """
    lists = {file.content.agents for voter in voters for file in voter.policy_set.files} - {()}
    if any(suite in agents for agents in lists if agents):
        return suite
    only = lists.pop() if len(lists) == 1 else None
    return only[0] if only else DEFAULT_AGENT


def policy_voters(policies: Sequence[str], scratch_dir: Path) -> list[EvaluatedVoter]:
    """Return one voter for each policy, which is a value of `acp up --policy`.

    Raises:
        OperatorError: A policy is malformed, or its file is unreadable.
    """
    try:
        parsed = [parse_policy(policy) for policy in policies]
    except ClusterPlanError as error:
        raise PolicyError(str(error)) from error
    return [
        EvaluatedVoter(f"node-{number}", _describe(settings), _with_absolute_file(settings), scratch_dir)
        for number, settings in enumerate(parsed, 1)
    ]


def cluster_voters(directory: Path) -> list[EvaluatedVoter]:
    """Return the voters whose node directories are in a cluster directory, with their configured policies.

    Raises:
        OperatorError: A voter's configuration is missing or invalid.
    """
    return [node_voter(node_dir) for node_dir in list_node_dirs(directory)]


def node_voter(node_dir: Path) -> EvaluatedVoter:
    """Return the voter of a node directory, or raise `OperatorError` if its configuration is missing or invalid."""
    file = NodeDirectory(node_dir).config
    if not file.exists():
        raise OperatorError(f"{file} is missing, so its policy is unknown. Specify the policy with --policy.")
    config = read_config(file)
    return EvaluatedVoter(config.id, _describe(config.policy), config.policy, node_dir, config.permits.timeout_seconds)


def _describe(settings: PolicySettings) -> str:
    return settings.file or str(settings.kind)


def _with_absolute_file(settings: PolicySettings) -> PolicySettings:
    return replace(settings, file=str(Path(settings.file).absolute())) if settings.file else settings
