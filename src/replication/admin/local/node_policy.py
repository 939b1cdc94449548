"""Installs a policy on the nodes of a local cluster, and makes the running nodes load it.

The user edits one source file: monitor.toml in the cluster directory, or the file given to --policy. Each node runs
its own copy, which is restored if the node rejects the new policy. Python modules and data files are not copied, so a
node cannot restart while they fail to load, even though it keeps running the last policy that it accepted.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, TypeVar

from replication._util.addresses import is_loopback, split_address
from replication._util.files import require_owned, write_file
from replication._util.shell import shell_quote
from replication._util.toml import ConfigError
from replication.admin.enrollment.provision import list_node_dirs, parse_policy
from replication.admin.local.local_cluster import running_pid
from replication.admin.local.monitor_file import MonitorOptions, cluster_monitor_file, monitor_text, require_applicable
from replication.api.messages import PolicyInfo, ReloadPolicyRequest
from replication.client import Client, ClientConfig
from replication.errors import (
    CallCancelledError,
    CallerError,
    DeadlineExceededError,
    OperatorError,
    ReplicationError,
    UnavailableError,
    prefix_errors,
)
from replication.node.setup.config import NodeConfig, format_config, parse_config, read_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.approvers import ApproverPolicy
from replication.policy.engine import PolicyError, parse_cel_policy, read_rules
from replication.policy.monitor.rules import validate_monitor_file
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.source_record import RECORD_FILE, read_record, record_rejection, record_source
from replication.policy.worker import MONITOR_LOAD_SECONDS, policy_evaluator
from replication.verify.genesis_file import load_genesis

T = TypeVar("T")

RELOAD_SECONDS: Final = 2 * MONITOR_LOAD_SECONDS
"""The time limit for a node that responds to load a policy, and to finish the requests of its old policy."""

_POLICY_TABLE: Final = re.compile(r"^\[policy[].].*\n(?:(?!\[).*\n)*", re.MULTILINE)


class PolicyCopyEditedError(OperatorError, reason="POLICY_COPY_EDITED"):
    """A node's own copy of the policy file was edited, and installing the cluster's policy would overwrite the edit.

    Move the edit to the cluster's policy file, and then run `acp policy reload --force`.
    """


@dataclass(frozen=True, slots=True)
class PolicyChange:
    """The values of --policy, --approvers, --profile and --effects. Without any, the nodes keep their source files."""

    policy: str = ""
    approvers: str = ""
    monitor: MonitorOptions = field(default_factory=MonitorOptions)

    def __bool__(self) -> bool:
        return bool(self.policy or self.approvers or self.monitor)


@dataclass(frozen=True, slots=True)
class NodeReload:
    """The result of a reload for one node. With neither `policy` nor `error`, the node is not running.

    Attributes:
        policy: The policy that is now active.
        source: The source file that the node's policy file equals, or None if the node runs its own files.
    """

    node: str
    policy: PolicyInfo | None = None
    previous_digest: str = ""
    error: ReplicationError | None = None
    source: Path | None = None


class _Backup:
    """The contents of some files, for undoing an installation."""

    def __init__(self, files: Iterable[Path]) -> None:
        self._contents = {file: _content_of(file) for file in files}

    def restore(self) -> None:
        for file, content in self._contents.items():
            if content is None:
                file.unlink(missing_ok=True)
            elif content != _content_of(file):
                write_file(file, content)


@dataclass(frozen=True, slots=True)
class _Plan:
    """The policy that a node must run. `text` is the content of `source`, which is None if nothing is copied."""

    node_dir: Path
    current: NodeConfig
    settings: PolicySettings
    source: Path | None = None
    text: str = ""

    @property
    def copy(self) -> Path:
        return NodeDirectory(self.node_dir).policy_file(self.settings.kind)

    @property
    def content(self) -> tuple[PolicySettings, str]:
        return self.settings, self.text

    @property
    def changes_files(self) -> bool:
        if self.settings != self.current.policy:
            return True
        if self.source is None:
            return False
        record = read_record(self.node_dir)
        known_source = record.source_of(self.node_dir, self.copy.name)
        is_recorded = known_source is not None and known_source.resolve() == self.source.resolve()
        content = self.text.encode()
        return not (is_recorded and record.has_installed(self.copy.name, content) and _content_of(self.copy) == content)

    @property
    def overwrites_edit(self) -> bool:
        content = None if self.source is None else _content_of(self.copy)
        if content is None or content == self.text.encode():
            return False
        return not read_record(self.node_dir).has_installed(self.copy.name, content)

    def backup(self) -> _Backup:
        files = (self.copy, self.node_dir / RECORD_FILE, NodeDirectory(self.node_dir).config)
        return _Backup(files if self.changes_files else ())

    def install(self) -> None:
        if not self.changes_files:
            return
        if self.source is not None:
            write_file(self.copy, self.text.encode())
            record_source(self.copy, self.source)
        if self.settings != self.current.policy:
            _write_policy_table(NodeDirectory(self.node_dir).config, replace(self.current, policy=self.settings))


def local_node_dirs(directory: Path) -> list[Path]:
    """Return the node directories in a cluster directory, except for the leftover copies of nodes on other hosts."""
    addresses = {voter.id: voter.address for voter in load_genesis(directory / "genesis.json").epoch.voters}
    return [
        node_dir
        for node_dir in list_node_dirs(directory)
        if NodeDirectory(node_dir).config.is_file()
        and (
            node_dir.name not in addresses
            or is_loopback(split_address(addresses[node_dir.name])[0])
            or NodeDirectory(node_dir).lock.exists()
        )
    ]


def apply_cluster_policy(
    directory: Path,
    node_dirs: Sequence[Path],
    change: PolicyChange,
    *,
    client: Client | None = None,
    overwrite: bool = False,
    only_changes: bool = False,
) -> list[NodeReload]:
    """Install the cluster's policy on some of its nodes, and reload the nodes that are running.

    A node that rejects the policy gets its previous files back. A node that is stopped or does not respond keeps the
    new files only if the policy has been loaded successfully, by another node or by this process.

    Args:
        directory: The cluster directory.
        node_dirs: The nodes to change.
        change: The options that select another policy.
        client: The client for the nodes. Defaults to a client with the credentials in `directory`.
        overwrite: Whether to discard edits of the nodes' own copies.
        only_changes: Whether to skip the nodes whose files stay the same, and to tolerate a deleted source file.

    Raises:
        CallerError: The options contradict each other or the cluster.
        PolicyCopyEditedError: An edited copy would be overwritten.
        PolicyError: A policy file is invalid.
    """
    monitor_file = _Backup([cluster_monitor_file(directory)] if change.policy or change.monitor else [])
    results: list[NodeReload] = []
    try:
        requested = _requested_policy(directory, node_dirs, change)
        plans = [_plan(node_dir, requested, change.approvers, overwrite, only_changes) for node_dir in node_dirs]
        plans = [plan for plan in plans if plan.changes_files or not only_changes]
        _check(directory, plans, overwrite)
        if client is not None or not any(_may_run(plan.node_dir) for plan in plans):
            results = _apply(plans, client)
        else:
            with Client(ClientConfig.from_directory(directory), rounds=1) as own_client:
                results = _apply(plans, own_client)
    except BaseException:
        monitor_file.restore()
        raise
    if results and all(_is_rejection(result.error) for result in results):
        monitor_file.restore()
    return results


def reload_nodes(client: Client, nodes: Sequence[str]) -> list[NodeReload]:
    """Make nodes load their own files."""
    return _concurrently(lambda node: _reload_node(client, node), nodes)


def _concurrently(reload: Callable[[T], NodeReload], items: Sequence[T]) -> list[NodeReload]:
    """Reload all nodes at once, so that a slow or faulty node cannot keep the others on the old policy."""
    threads = ThreadPoolExecutor(len(items) or 1)
    try:
        return list(threads.map(reload, items))
    finally:
        threads.shutdown(wait=False)  # After Ctrl-C, the calls end when the client is closed.


def _reload_node(client: Client, node: str) -> NodeReload:
    """Make a node load its own files. The client's time limit applies until the node has responded once."""
    try:
        client.status(node=node)
        response = client.call(ReloadPolicyRequest(), node=node, timeout_seconds=RELOAD_SECONDS)
    except ReplicationError as error:
        return NodeReload(node, error=PolicyError(str(error)) if error.reason == PolicyError.reason else error)
    return NodeReload(node, response.policy, response.previous_digest)


def _is_rejection(error: ReplicationError | None) -> bool:
    """Return whether a reload certainly did not happen, because the node refused the policy or the caller."""
    return error is not None and not _is_unanswered(error)


def _is_unanswered(error: ReplicationError) -> bool:
    """Return whether a reload failed because the node did not respond."""
    return isinstance(error, UnavailableError | DeadlineExceededError | CallCancelledError)


def validate_policy(policy: PolicySettings, node_dir: Path = Path()) -> None:
    """Load a policy in a worker process as a node would, and raise `PolicyError` if that fails."""
    if policy.runs_in_worker:
        with policy_evaluator(policy, node_dir):
            pass


def require_same_approvers(node_dir: Path, policy: PolicySettings) -> None:
    """Raise `CallerError` if `policy` would add, change or remove the group of approvers that a node follows."""
    current = _approvers_of(read_config(NodeDirectory(node_dir).config).policy)
    if current != _approvers_of(policy):
        follows = f"the approvers {current}" if current else "no approvers"
        fix = f"Specify --approvers {current}" if current else "Omit the approvers"
        raise CallerError(
            f"{node_dir.name} follows {follows}, and the options specify {_approvers_of(policy) or 'none'}. {fix}, or "
            "change the approvers with acp policy reload."
        )


# ------------------------------------------------------------------------------------------------------------- planning


def _requested_policy(directory: Path, node_dirs: Sequence[Path], change: PolicyChange) -> PolicySettings | None:
    """Return the policy that the options select, and write the cluster's monitor file if that policy needs it."""
    if not (change.policy or change.monitor):
        return None
    policy = parse_policy(change.policy or "monitor", change.approvers)
    require_applicable(change.monitor, policy)
    if policy.kind != PolicyKind.MONITOR or policy.file is not None:
        return policy
    file = cluster_monitor_file(directory)
    for node_dir in () if change.policy else node_dirs:
        current = read_config(NodeDirectory(node_dir).config).policy
        source = read_record(node_dir).source_of(node_dir, current.file)
        if current.kind != PolicyKind.MONITOR or (source is not None and source.resolve() != file.resolve()):
            raise CallerError(
                f"--profile and --effects change {file}, but {node_dir.name} runs {source or current.kind} instead. To "
                "replace that policy, add --policy monitor."
            )
    text = monitor_text(change.monitor, file)
    if _content_of(file) != text.encode():
        write_file(file, text.encode())
    return replace(policy, file=str(file))


def _plan(node_dir: Path, requested: PolicySettings | None, approvers: str, overwrite: bool, is_lenient: bool) -> _Plan:
    config = read_config(NodeDirectory(node_dir).config)
    settings = _with_approvers(requested or config.policy, config.policy, approvers)
    if config.settings_file is not None and (requested is not None or settings != config.policy):
        raise CallerError(
            f"The policy of {config.id} is set in {node_dir / config.settings_file}. Edit that file, and then run acp "
            "policy reload without the options that select a policy."
        )
    if requested is not None:
        if requested.file is None:
            return _Plan(node_dir, config, settings)
        settings = replace(settings, file=NodeDirectory(node_dir).policy_file(settings.kind).name)
        return _Plan(node_dir, config, settings, Path(requested.file), read_rules(Path(requested.file)))
    plan = _Plan(node_dir, config, settings)
    record = read_record(node_dir)
    source = record.source_of(node_dir, settings.file)
    if source is None or record.copy != plan.copy.name or (is_lenient and not source.is_file()):
        return plan
    if not source.is_file():
        raise PolicyError(
            f"The policy file {source} no longer exists. Restore it from {plan.copy}, or select another with --policy."
        )
    require_owned(source, is_unreachable=True)  # Another user may have taken the path, for example in /tmp.
    copying = replace(plan, source=source, text=read_rules(source))
    has_only_own_edit = copying.overwrites_edit and record.has_installed(record.copy, copying.text.encode())
    return plan if has_only_own_edit and not overwrite else copying


def _with_approvers(policy: PolicySettings, current: PolicySettings, approvers: str) -> PolicySettings:
    """Return `policy` with the approvers that the options name, or else with those that the node follows now."""
    chosen = parse_policy("manual", approvers) if approvers else policy if policy.group else current
    if not chosen.group or (policy.kind == PolicyKind.MANUAL and not approvers):
        return policy
    return replace(
        policy,
        kind=policy.kind if policy.runs_in_worker else PolicyKind.APPROVERS,
        group=chosen.group,
        min_approvals=chosen.min_approvals,
        min_rejections=chosen.min_rejections,
        vote_on_governance=current.vote_on_governance and chosen.group == current.group,
    )


def _check(directory: Path, plans: Sequence[_Plan], overwrite: bool) -> None:
    """Check each distinct source file once, before any node's files change."""
    for plan in plans:
        with prefix_errors(NodeDirectory(plan.node_dir).config):
            plan.current.quarantine.require_effective(plan.settings.kind)
    for (kind, source), text in {(plan.settings.kind, plan.source): plan.text for plan in plans}.items():
        if source is not None:
            validate = validate_monitor_file if kind == PolicyKind.MONITOR else parse_cel_policy
            try:
                validate(text, str(source))
            except PolicyError as error:
                for plan in plans:  # The nodes never see this version, but must report that its reload failed.
                    record_rejection(plan.node_dir, source, text.encode(), str(error))
                raise
    if not overwrite and (edited := [str(plan.copy) for plan in plans if plan.overwrites_edit]):
        raise PolicyCopyEditedError(
            f"Installing the policy would overwrite edits of {', '.join(edited)}. Move the edits to the cluster's "
            f"policy file, and then run: acp policy reload --force --dir {shell_quote(directory)}. To leave a node as "
            "it is, reload the other nodes with --node."
        )


# ----------------------------------------------------------------------------------------------------------- installing


def _apply(plans: Sequence[_Plan], client: Client | None) -> list[NodeReload]:
    results = _concurrently(lambda plan: _install_and_reload(plan, client), plans)
    # The result of loading each distinct policy. One node that runs the policy proves it valid.
    errors = {
        plan.content: result.error for plan, result in zip(plans, results, strict=True) if _is_rejection(result.error)
    }
    errors |= {plan.content: None for plan, result in zip(plans, results, strict=True) if result.policy is not None}
    for index, (plan, result) in enumerate(zip(plans, results, strict=True)):
        if result.policy is not None or _is_rejection(result.error) or not plan.changes_files:
            continue
        if plan.content not in errors:
            errors[plan.content] = _load_error(plan)
        if errors[plan.content] is None:
            plan.install()
        else:
            results[index] = NodeReload(result.node, error=errors[plan.content])
    return results


def _install_and_reload(plan: _Plan, client: Client | None) -> NodeReload:
    """Install a policy on a running node and reload it. Unless that succeeds, the node's files stay as they were."""
    result = NodeReload(plan.current.id)
    if client is not None and _may_run(plan.node_dir):
        backup = plan.backup()
        try:
            plan.install()
            result = _reload_node(client, plan.current.id)
        finally:
            if result.policy is None:
                backup.restore()
    is_stopped = result.error is not None and _is_unanswered(result.error) and running_pid(plan.node_dir) is None
    return replace(result, source=plan.source, error=None if is_stopped else result.error)


def _may_run(node_dir: Path) -> bool:
    return running_pid(node_dir) is not None or NodeDirectory(node_dir).socket.exists()


def _load_error(plan: _Plan) -> ReplicationError | None:
    """Validate the policy of a node that cannot validate it itself."""
    approvers = ApproverPolicy.of(plan.settings)
    if approvers not in (None, ApproverPolicy.of(plan.current.policy)):
        return PolicyError("Only a running node can check a group of approvers. Start the cluster, and try again.")
    file = plan.settings.file if plan.source is None else str(plan.source.absolute())
    try:
        validate_policy(replace(plan.settings, file=file), plan.node_dir)
    except OperatorError as error:
        return error
    return None


def _write_policy_table(file: Path, config: NodeConfig) -> None:
    """Write a configuration that differs from the file only in `[policy]`, and keep the other tables' comments."""
    generated = format_config(config)
    tables = iter(["".join(_POLICY_TABLE.findall(generated))])
    edited = _POLICY_TABLE.sub(lambda _: next(tables, ""), file.read_text(encoding="utf-8") + "\n")
    text = generated
    with suppress(ConfigError):
        if parse_config(edited, str(file)) == config:
            text = edited.rstrip("\n") + "\n"
    write_file(file, text.encode(), ConfigError)


def _content_of(file: Path) -> bytes | None:
    return file.read_bytes() if file.is_file() else None


def _approvers_of(policy: PolicySettings) -> str:
    return f"{policy.group}:{policy.min_approvals}:{policy.min_rejections}" if policy.group else ""
