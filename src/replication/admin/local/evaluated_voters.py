"""Selects the voters whose policies `acp eval` evaluates: those of a directory, or those that --policy describes.

An evaluation runs the policies without a cluster. It only needs each voter's policy settings and time limit, which this
module reads from a node's config.toml, or builds from the option with the defaults of a new node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from replication.admin.enrollment.provision import list_node_dirs, parse_policy
from replication.admin.errors import ClusterPlanError
from replication.errors import OperatorError
from replication.node.setup.config import PermitSettings, read_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.errors import PolicyError
from replication.policy.evaluation.voters import EvaluatedVoter
from replication.policy.settings import PolicySettings

DEFAULT_VOTERS: Final = 4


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
        EvaluatedVoter(
            f"node-{number}",
            _describe(settings),
            _with_absolute_file(settings),
            scratch_dir,
            PermitSettings().timeout_seconds,
            is_source=True,
        )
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
