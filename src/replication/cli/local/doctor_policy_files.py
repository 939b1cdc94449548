"""The check of `acp doctor` for the policies of the local nodes that are not running."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path

from replication.admin.doctor.checks import DoctorFinding, Severity
from replication.admin.local.node_policy import require_loadable
from replication.errors import OperatorError
from replication.node.setup.config import read_config
from replication.policy.errors import PolicyError
from replication.policy.settings import PolicySettings
from replication.policy.source_files import SourceFiles


def check_stopped_policies(directory: Path, running: Collection[str]) -> Iterator[DoctorFinding]:
    """Report the policies that would keep a stopped node from starting. A running node reports its own policy.

    Args:
        directory: A cluster directory or a node directory.
        running: The nodes that responded.
    """
    loaded: set[tuple[PolicySettings, frozenset[tuple[str, bytes]]]] = set()
    for config_file in sorted([*directory.glob("config.toml"), *directory.glob("*/config.toml")]):
        try:
            config = read_config(config_file)
        except OperatorError:
            continue  # The node reports this at startup, and another user's node may be unreadable.
        if config.id in running:
            continue
        node_dir = config_file.parent
        try:
            files = SourceFiles.read(node_dir / config.policy.file).copy if config.policy.file else {}
            key = config.policy, frozenset(files.items())
            if key not in loaded:  # Local nodes usually have identical policies, which are loaded only once.
                require_loadable(config.policy, node_dir)
            loaded.add(key)
        except PolicyError as error:
            advice = "Correct it, and start the node."
            yield DoctorFinding(
                Severity.CRITICAL, config.id, f"the policy cannot be loaded: {str(error).rstrip('.')}", advice
            )
