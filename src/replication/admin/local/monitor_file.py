"""The monitor file in a cluster directory, which `acp up` and `acp init` write and the user edits.

Each node runs its own copy, which `admin.local.node_policy` installs.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from replication._util.files import write_file
from replication.admin.enrollment.provision import list_node_dirs
from replication.errors import CallerError
from replication.node.setup.config import read_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.checks.findings import Profile
from replication.policy.engine import read_rules
from replication.policy.monitor.effects import EffectSettings
from replication.policy.monitor.settings import MonitorSettings, monitor_file_text, parse_monitor_file, read_effects
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.source_record import read_record, record_source


@dataclass(frozen=True, slots=True)
class MonitorOptions:
    """The values of --profile and --effects. None means that the option was not specified."""

    profile: Profile | None = None
    effects: EffectSettings | None = None

    @classmethod
    def read(cls, profile: Profile | None, effects: Path | None) -> MonitorOptions:
        """Read the effects file, and raise `PolicyError` if it is invalid."""
        return cls(profile, None if effects is None else read_effects(effects))

    def __bool__(self) -> bool:
        return self.profile is not None or self.effects is not None


def cluster_monitor_file(directory: Path) -> Path:
    """Return the path of the monitor file in a cluster directory."""
    return NodeDirectory(directory).monitor


def require_applicable(options: MonitorOptions, policy: PolicySettings) -> None:
    """Raise `CallerError` if --profile or --effects would have no effect on a policy."""
    is_monitor = policy.kind == PolicyKind.MONITOR
    if options and (not is_monitor or policy.file is not None):
        fix = f"Set the profile and the effects in {policy.file}" if is_monitor else "Omit them, or omit --policy"
        raise CallerError(f"--profile and --effects apply only to --policy monitor without a file. {fix}.")


@contextmanager
def with_monitor_file(directory: Path, policy: PolicySettings, options: MonitorOptions) -> Iterator[PolicySettings]:
    """Give a monitor without a file one while the caller creates a cluster, and then save it in the cluster directory.

    Other policies are yielded unchanged.

    Raises:
        CallerError: The options do not apply to the policy.
    """
    require_applicable(options, policy)
    if policy.kind != PolicyKind.MONITOR or policy.file is not None:
        yield policy
        return
    file = cluster_monitor_file(directory)
    content = monitor_text(options, file).encode()
    with TemporaryDirectory() as temporary:
        staged = Path(temporary).resolve() / file.name
        write_file(staged, content)
        yield replace(policy, file=str(staged))
    write_file(file, content)
    for node_dir in list_node_dirs(directory):
        if read_record(node_dir).source == str(staged):
            record_source(NodeDirectory(node_dir).monitor, file)


def monitor_text(options: MonitorOptions, file: Path) -> str:
    """Return the text of the cluster's monitor file with the options applied.

    Raises:
        CallerError: The options would discard the user's edits.
    """
    current = read_rules(file) if file.exists() else None
    settings = MonitorSettings() if current is None else parse_monitor_file(current, str(file))
    profile = options.profile or settings.profile
    effects = options.effects or settings.effects
    if current is not None and (profile, effects) == (settings.profile, settings.effects):
        return current
    if current not in (None, monitor_file_text(settings.profile, settings.effects)):
        raise CallerError(
            f"{file} was edited, and --profile and --effects would overwrite it. Set the profile and the effects in "
            "that file, and repeat this command without the options."
        )
    return monitor_file_text(profile, effects)


def is_followed(source: Path, node_dir: Path) -> bool:
    """Return whether a node runs a copy of a source file."""
    followed = read_record(node_dir).source_of(node_dir, read_config(NodeDirectory(node_dir).config).policy.file)
    return followed is not None and followed.resolve() == source.resolve()


def monitor_copy(node_dir: Path) -> Path | None:
    """Return the path of a node's monitor file, or None if the node has none."""
    policy = read_config(NodeDirectory(node_dir).config).policy
    return node_dir / policy.file if policy.kind == PolicyKind.MONITOR and policy.file is not None else None
