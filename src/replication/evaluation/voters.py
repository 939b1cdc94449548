"""Selects the policy of each voter in an evaluation."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from replication.admin.enrollment.addresses import ClusterPlanError
from replication.admin.enrollment.provision import list_node_dirs, parse_policy
from replication.errors import OperatorError
from replication.node.setup.config import PermitSettings, read_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.checks.findings import Profile
from replication.policy.engine import PolicyError, parse_cel_policy, read_rules
from replication.policy.monitor.effects import EffectSettings
from replication.policy.monitor.settings import MonitorSettings, monitor_file_text, parse_monitor_file, read_effects
from replication.policy.settings import PolicyKind, PolicySettings

DEFAULT_VOTERS: Final = 4


@dataclass(frozen=True, slots=True)
class Voter:
    """A voter whose policy is evaluated.

    Attributes:
        description: The policy as reports name it.
        node_dir: The directory that contains the policy's files, and that the monitor protects.
    """

    name: str
    description: str
    settings: PolicySettings
    node_dir: Path
    timeout_seconds: float = PermitSettings().timeout_seconds

    @property
    def uses_network(self) -> bool:
        """Whether the policy waits for a server or an LLM judge, so that it should get several calls at once."""
        if self.settings.kind == PolicyKind.MONITOR:
            return self._monitor().judge is not None
        return self.settings.kind == PolicyKind.HTTP

    @property
    def effects(self) -> EffectSettings | None:
        """The declared effects of tools, or None if the policy is not the monitor."""
        return self._monitor().effects if self.settings.kind == PolicyKind.MONITOR else None

    @property
    def behavior(self) -> Hashable:
        """A value that is equal for voters that are certain to give the same verdicts.

        Python code, judges and servers need not be deterministic, and a CEL rule can read the voter's name.
        """
        kind = self.settings.kind
        if kind == PolicyKind.CEL:
            conditions = parse_cel_policy(self._text(), self._origin).rules
        elif kind == PolicyKind.MONITOR and not (self._monitor().check or self.uses_network):
            conditions = tuple(str(rule.get("when")) for rule in self._monitor().rule)
        else:
            return self.name
        reads_name = any("voter" in condition for condition in conditions)
        return self.name if reads_name else (kind, self._text(), self.timeout_seconds)

    @property
    def _origin(self) -> str:
        return str(self.node_dir / (self.settings.file or ""))

    def _text(self) -> str:
        return read_rules(self.node_dir / self.settings.file) if self.settings.file else ""

    def _monitor(self) -> MonitorSettings:
        return parse_monitor_file(self._text(), self._origin)


def profile_voters(profile: Profile, effects: Path | None, count: int, scratch_dir: Path) -> list[Voter]:
    """Return voters that all run the built-in monitor with the file that `acp up` would write.

    Raises:
        PolicyError: The effects file is invalid.
    """
    file = scratch_dir / "monitor.toml"
    file.write_text(monitor_file_text(profile, None if effects is None else read_effects(effects)), encoding="utf-8")
    description = f"monitor, {profile}" + (f", {effects.name}" if effects else "")
    return _numbered([(description, PolicySettings(PolicyKind.MONITOR, str(file)))] * count, scratch_dir)


def policy_voters(policies: Sequence[str], scratch_dir: Path) -> list[Voter]:
    """Return one voter for each policy, which is a value of `acp up --policy`.

    Raises:
        OperatorError: A policy is malformed, or its file is unreadable.
    """
    try:
        parsed = [parse_policy(policy) for policy in policies]
    except ClusterPlanError as error:
        raise PolicyError(str(error)) from error
    return _numbered([(_describe(settings), _with_absolute_file(settings)) for settings in parsed], scratch_dir)


def cluster_voters(directory: Path) -> list[Voter]:
    """Return the voters whose node directories are in a cluster directory, with their configured policies.

    Raises:
        OperatorError: A voter's configuration is missing or invalid.
    """
    voters = []
    for node_dir in list_node_dirs(directory):
        file = NodeDirectory(node_dir).config
        if not file.exists():
            raise OperatorError(f"{file} is missing, so its policy is unknown. Specify --policy once for each voter.")
        config = read_config(file)
        description = _describe(config.policy)
        voters.append(Voter(config.id, description, config.policy, node_dir, config.permits.timeout_seconds))
    return voters


def _numbered(policies: Sequence[tuple[str, PolicySettings]], scratch_dir: Path) -> list[Voter]:
    return [Voter(f"node-{number}", *policy, scratch_dir) for number, policy in enumerate(policies, 1)]


def _describe(settings: PolicySettings) -> str:
    source = settings.entry or settings.file
    return f"{settings.kind}, {source}" if source else str(settings.kind)


def _with_absolute_file(settings: PolicySettings) -> PolicySettings:
    return replace(settings, file=str(Path(settings.file).resolve())) if settings.file else settings
