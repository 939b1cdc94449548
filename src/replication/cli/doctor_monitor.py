"""The checks of `acp doctor` for the monitor files in a local directory."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from replication._util.escape import shell_quote
from replication.admin.doctor import Finding, Severity
from replication.admin.monitor_file import cluster_monitor_file, outdated_nodes
from replication.api.messages import PolicyInfo
from replication.errors import OperatorError
from replication.node.config import read_config
from replication.policy.engine import PolicyError, read_rules
from replication.policy.monitor.rules import validate_monitor_file
from replication.policy.monitor.settings import digest_of
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.worker import policy_evaluator


def check_monitors(directory: Path | None, running: Mapping[str, PolicyInfo]) -> Iterator[Finding]:
    """Report monitors that cannot be loaded, and edits that the running nodes have not applied.

    Args:
        directory: A cluster directory or a node directory.
        running: The policy of each node that responded.
    """
    if directory is None:
        return
    load_errors: dict[str, str] = {}
    for config_file in sorted([*directory.glob("config.toml"), *directory.glob("*/config.toml")]):
        try:
            config = read_config(config_file)
        except OperatorError:
            continue  # The node reports this at startup, and another user's node may be unreadable.
        if config.policy.kind != PolicyKind.MONITOR:
            continue
        try:
            yield from _check_node(config.id, config_file.parent, config.policy, running.get(config.id), load_errors)
        except PolicyError as error:
            advice = f"Correct it, and run acp policy test --examples --node-dir {shell_quote(config_file.parent)}."
            severity = Severity.WARNING if config.id in running else Severity.CRITICAL
            yield Finding(severity, config.id, f"the monitor cannot be loaded: {str(error).rstrip('.')}", advice)
    if (directory / "ca").is_dir() and (outdated := outdated_nodes(directory)):
        yield Finding(
            Severity.WARNING,
            str(cluster_monitor_file(directory)),
            f"the file was edited, but is not installed on {', '.join(node_dir.name for node_dir in outdated)}",
            "Run acp down and then acp up.",
        )


def _check_node(
    node: str, node_dir: Path, policy: PolicySettings, running: PolicyInfo | None, load_errors: dict[str, str]
) -> Iterator[Finding]:
    """Check the monitor of one node. `load_errors` remembers the result of loading each distinct file."""
    file = node_dir / (policy.file or "")
    text = read_rules(file) if policy.file else ""
    validate_monitor_file(text, str(file))
    if running is None:  # A running node has loaded its checks and models, in an environment that may differ from ours.
        if text not in load_errors:
            load_errors[text] = _load_error(policy, node_dir)
        if load_errors[text]:
            raise PolicyError(load_errors[text])
    elif running.file_digest != digest_of(text):
        yield Finding(Severity.WARNING, node, "the monitor changed after the node started", "Restart the node.")


def _load_error(policy: PolicySettings, node_dir: Path) -> str:
    try:
        with policy_evaluator(policy, node_dir):
            return ""
    except PolicyError as error:
        return str(error)
