"""Comparing and replacing the policy in an existing node directory."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from replication._util.files import write_file
from replication.admin.provision import configure
from replication.errors import CallerError
from replication.node.config import read_config
from replication.node.directory import NodeDirectory
from replication.policy.engine import load_cel_policy, load_python_policy, read_rules
from replication.policy.settings import PolicyKind, PolicySettings


def validate_policy(policy: PolicySettings) -> None:
    """Load a policy as a node would, and raise `PolicyError` if that fails."""
    if policy.kind == PolicyKind.MONITOR:
        from replication.policy.monitor.monitor import load_monitor  # imports the parsers

        load_monitor(read_rules(Path(policy.file)) if policy.file else "", policy.file or "the monitor")
    elif policy.file is not None:
        load_cel_policy(Path(policy.file))
    if policy.entry is not None:
        load_python_policy(policy.entry)


def require_same_approvers(node_dir: Path, policy: PolicySettings) -> None:
    """Raise `CallerError` if `policy` would add, change or remove the group of approvers that a node follows."""
    current = _approvers_of(_current(node_dir))
    if current != _approvers_of(policy):
        follows = f"the approvers {current}" if current else "no approvers"
        fix = f"Specify --approvers {current}" if current else "Omit the approvers"
        raise CallerError(
            f"{node_dir.name} follows {follows}, and the options specify {_approvers_of(policy) or 'none'}. {fix}, or "
            f"change the [policy] table in {NodeDirectory(node_dir).config}."
        )


def has_policy(node_dir: Path, policy: PolicySettings) -> bool:
    """Return whether a node has the settings of `policy`, and a policy file with the same content."""
    current = _current(node_dir)
    if (current.kind, current.entry, _approvers_of(current)) != (policy.kind, policy.entry, _approvers_of(policy)):
        return False
    if current.file is None or policy.file is None:
        return current.file == policy.file
    copy = node_dir / current.file
    return copy.is_file() and copy.read_bytes() == Path(policy.file).read_bytes()


def install_policy(node_dir: Path, policy: PolicySettings) -> None:
    """Give a stopped node a validated policy that follows the same approvers, and copy the policy's file."""
    current = _current(node_dir)
    settings = replace(policy, vote_on_governance=current.vote_on_governance)
    if policy.file is not None:
        copy = NodeDirectory(node_dir).policy_file(policy.kind)
        write_file(copy, Path(policy.file).read_bytes())
        settings = replace(settings, file=copy.name)
    if settings != current:  # Rewriting config.toml drops the operator's comments.
        configure(node_dir, policy=settings)


def with_approvers_of(node_dir: Path, policy: PolicySettings) -> PolicySettings:
    """Return `policy` with the group of approvers that a node follows now."""
    current = _current(node_dir)
    return replace(
        policy, group=current.group, min_approvals=current.min_approvals, min_rejections=current.min_rejections
    )


def _current(node_dir: Path) -> PolicySettings:
    return read_config(NodeDirectory(node_dir).config).policy


def _approvers_of(policy: PolicySettings) -> str:
    return f"{policy.group}:{policy.min_approvals}:{policy.min_rejections}" if policy.group else ""
