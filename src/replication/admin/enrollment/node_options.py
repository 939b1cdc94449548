"""The options with which `acp join` configures a node, and how they become the node's config.toml.

An operator can repeat `acp join` on a node that already exists, so `NodeOptions` handles both cases. An option must
never be ignored silently. If it cannot take effect, for example because the node's settings file has a table that
overrides it, the command fails and says which file to edit instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from replication._util.files import require_protected
from replication.admin.errors import EnrollmentError
from replication.node.setup.config import (
    MonitoringSettings,
    NodeConfig,
    adopt_settings,
    file_with,
    input_files,
    read_config,
    read_settings,
    write_config,
)
from replication.node.setup.directory import NodeDirectory
from replication.policy.file.loading import read_policy
from replication.policy.settings import PolicySettings
from replication.policy.source_files import SourceFiles


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """The values of --policy, --metrics, --pin and --settings. None keeps the node's current value.

    Attributes:
        policy: The policy of a new node. For an existing node, it must equal the current policy.
        metrics: The HOST:PORT address at which the node serves metrics.
        pinned_keys: The digests of the client keys that may cast the node's vote, by name. They replace all pins.
        settings_file: The node's settings file. Its tables replace the same tables of config.toml.
    """

    policy: PolicySettings | None = None
    metrics: str | None = None
    pinned_keys: Mapping[str, str] | None = None
    settings_file: Path | None = None

    def __bool__(self) -> bool:
        return self != NodeOptions()

    def check(self, node_dir: Path) -> None:
        """Validate the options and the files that they name, before the node exists. This changes nothing.

        Raises:
            OperatorError: The options contradict each other, or a file is invalid or can be changed by other users.
        """
        if self.policy is not None:
            validate_policy_file(self.policy)
        self.for_new_node(node_dir, NodeConfig("-", "localhost:1"))  # A trial with a placeholder ID and address.

    def apply(self, node_dir: Path) -> None:
        """Apply the options to an existing node's config.toml, or raise `OperatorError` and change nothing."""
        if self:
            write_config(NodeDirectory(node_dir).config, self.for_existing_node(node_dir))

    def for_new_node(self, node_dir: Path, config: NodeConfig) -> NodeConfig:
        """Return the configuration of a new node, which already has `policy`, with the other options applied."""
        if self.settings_file is not None:
            file = self.settings_file.absolute()
            config = replace(config, **read_settings(file), settings_file=str(file))
        return self._complete(node_dir, config)

    def for_existing_node(self, node_dir: Path) -> NodeConfig:
        """Return the configuration of an existing node with the options applied."""
        path = NodeDirectory(node_dir).config
        if self.settings_file is not None:
            return self._complete(node_dir, adopt_settings(path, self.settings_file.absolute()))
        config = read_config(path)
        if self.policy is not None and not _is_same_policy(node_dir, config.policy, self.policy):
            raise EnrollmentError(
                f"--policy and --approvers apply only to a new node, and {node_dir} has another policy. Omit them. To "
                f"change the policy, use --settings FILE, or edit {file_with('policy', path, config)} and run acp "
                "policy reload. Nothing was changed."
            )
        return self._complete(node_dir, config)

    def _complete(self, node_dir: Path, config: NodeConfig) -> NodeConfig:
        tables: dict[str, Any] = {}
        if self.metrics is not None:
            tables["monitoring"] = MonitoringSettings(self.metrics)
        if self.pinned_keys is not None:
            tables["pinned_keys"] = dict(self.pinned_keys)
        if config.settings_file is not None:
            self._check_settings_file(node_dir, config)
        return replace(config, **tables)

    def _check_settings_file(self, node_dir: Path, config: NodeConfig) -> None:
        path = NodeDirectory(node_dir).config
        for option, table, value in (
            ("--policy and --approvers", "policy", self.policy),
            ("--metrics", "monitoring", self.metrics),
            ("--pin", "pinned_keys", self.pinned_keys),
        ):
            if value is not None and (file := file_with(table, path, config)) != path:
                raise EnrollmentError(
                    f"{option} cannot take effect, because {file} has [{table}]. Edit that table instead. Nothing "
                    "was changed."
                )
        validate_policy_file(config.policy)
        require_protected(node_dir, *input_files(node_dir, config))


def validate_policy_file(policy: PolicySettings) -> None:
    """Raise `PolicyError` if a policy has an invalid file. Python code is validated only when the node starts."""
    if policy.file is not None:
        from replication.policy.file.validation import validate_policy  # Most commands need no CEL.

        validate_policy(read_policy(Path(policy.file)))


def _is_same_policy(node_dir: Path, current: PolicySettings, policy: PolicySettings) -> bool:
    """Return whether a node already has a policy, as it does when an installation is repeated."""
    if current.file is None or policy.file is None:
        return current == policy
    # `copy` has each file's content by the name that it gets in a node's copy, so the directories may differ.
    has_same_files = SourceFiles.read(node_dir / current.file).copy == SourceFiles.read(Path(policy.file)).copy
    return has_same_files and current == replace(policy, file=current.file)
