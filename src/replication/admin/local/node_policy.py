"""Installs a policy on the nodes of a local cluster, and makes the running nodes load it.

The user edits one *source*: the file or directory given to --policy, or the default file in the cluster directory. Each
node runs its own *copy* of the source, so that a broken edit cannot keep the node from restarting.

`acp policy reload`, `acp up` and `acp dev` call `apply_cluster_policy`. It first makes a `_Plan` for each node, which
changes no copy, and then installs the plans. A node that rejects the new policy gets its previous copy back.

Python modules that do not lie beside the source are not copied. While such a module fails to load, a node keeps running
the last policy that it accepted, but cannot restart.
"""

from __future__ import annotations

import fcntl
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from replication._util.addresses import is_loopback, split_address
from replication._util.files import read_if_present, require_owned, write_file
from replication._util.paths import open_file, remove_file
from replication._util.shell import shell_quote
from replication._util.tasks import map_in_threads
from replication.admin.enrollment.provision import list_node_dirs, parse_policy
from replication.admin.errors import PolicyCopyEditedError
from replication.admin.local.default_policy import in_shadow_mode, with_shipped_files
from replication.admin.local.dev_directory import is_development
from replication.admin.local.local_cluster import running_pid
from replication.api.client import Client, ClientConfig
from replication.api.messages.cluster import PolicyInfo, ReloadPolicyRequest
from replication.errors import (
    CallerError,
    DeadlineExceededError,
    OperatorError,
    ReplicationError,
    UnavailableError,
)
from replication.node.setup.config import NodeConfig, read_config, write_config
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.store import Store
from replication.policy.approvers import approver_policy_of, default_group, require_file_groups
from replication.policy.errors import PolicyError
from replication.policy.file.validation import validate_policy
from replication.policy.settings import COPY_DIRECTORY, RECORD_FILE, PolicyKind, PolicySettings
from replication.policy.source_files import SourceFiles, read_copy, temporary_copy, write_copy
from replication.policy.source_record import (
    digests,
    is_recorded_source,
    read_record,
    record_rejection,
    record_source,
)
from replication.policy.worker import LOAD_SECONDS, policy_evaluator
from replication.protocol.verify.genesis_file import load_genesis

RELOAD_SECONDS: Final = 5 * LOAD_SECONDS
"""The time limit for a node that responds to start all workers, and to finish the requests of its old policy."""


@dataclass(frozen=True, slots=True)
class PolicyChange:
    """The values of --policy and --approvers. Without either, the nodes keep their sources.

    Attributes:
        only_watches: Whether a development cluster runs the policy in shadow mode, until the next installation.
    """

    policy: str = ""
    approvers: str = ""
    only_watches: bool = False

    def __bool__(self) -> bool:
        return bool(self.policy or self.approvers)


@dataclass(frozen=True, slots=True)
class NodeReload:
    """The result of a reload for one node. With neither `policy` nor `error`, the node is not running.

    Attributes:
        policy: The policy that is now active.
        source: The source of the node's copy, or None if the node runs its own files.
        new_limits: The names of the limits that start from zero.
    """

    node: str
    policy: PolicyInfo | None = None
    previous_digest: str = ""
    error: ReplicationError | None = None
    source: SourceFiles | None = None
    new_limits: tuple[str, ...] = ()


class _Backup:
    """A snapshot of the node's files that an installation changes, for when the node rejects the new policy."""

    def __init__(self, node_dir: NodeDirectory, new_names: Iterable[str]) -> None:
        self._directory = node_dir.policy
        self._copy = read_copy(node_dir.policy, new_names)
        self._contents = {file: read_if_present(file) for file in (node_dir.path / RECORD_FILE, node_dir.config)}

    def restore(self) -> None:
        write_copy(self._directory, self._copy)
        for file, content in self._contents.items():
            if content is None:
                remove_file(file)
            elif content != read_if_present(file):
                write_file(file, content)


@dataclass(frozen=True, slots=True)
class _Plan:
    """The change of one node's policy, from its `current` configuration to the new `settings`.

    `files` is the content of the new copy of `source`. If `source` is None, the node's copy is left as it is.
    """

    node_dir: Path
    current: NodeConfig
    settings: PolicySettings
    source: SourceFiles | None = None
    files: dict[str, bytes] = field(default_factory=dict)

    @property
    def copy(self) -> Path:
        return NodeDirectory(self.node_dir).policy

    @property
    def content(self) -> tuple[PolicySettings, frozenset[tuple[str, bytes]]]:
        """A key that is equal for the plans that install the same policy."""
        return self.settings, frozenset(self.files.items())

    @property
    def was_installed(self) -> bool:
        """Whether the last installation wrote the same files, even if the copy has been edited since."""
        return read_record(self.node_dir).installed == digests(self.files)

    @property
    def changes_files(self) -> bool:
        """Whether `install` has anything to write: the settings, the copy, or the record of the copy's source."""
        if self.settings != self.current.policy:
            return True
        if self.source is None:
            return False
        is_recorded = is_recorded_source(self.node_dir, self.source.path) and self.was_installed
        return not is_recorded or read_copy(self.copy, self.files) != self.files

    @property
    def overwrites_edit(self) -> bool:
        """Whether the copy has a file whose content comes neither from the last installation nor from this one."""
        present = {} if self.source is None else read_copy(self.copy, self.files)
        known = {*read_record(self.node_dir).installed.items(), *digests(self.files).items()}
        return not known.issuperset(digests(present).items())

    def install(self) -> None:
        if not self.changes_files:
            return
        if self.source is not None:
            write_copy(self.copy, self.files)
            record_source(self.node_dir, self.source)
        if self.settings != self.current.policy:
            write_config(NodeDirectory(self.node_dir).config, replace(self.current, policy=self.settings))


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


def followed_source(node_dir: Path) -> Path | None:
    """Return the file or directory of which a node runs a copy, or None."""
    return read_record(node_dir).source_of(node_dir, read_config(NodeDirectory(node_dir).config).policy.file)


def read_source(path: Path, node_dir: Path) -> SourceFiles:
    """Read the source that a node follows, and raise `OperatorError` if it is gone or belongs to another user."""
    try:
        require_owned(path, is_unreachable=True)  # Another user may have taken the path, for example in /tmp.
        source = SourceFiles.read(path)
        for file in source.contents:
            require_owned(file, is_unreachable=True)
    except OSError as error:
        raise PolicyError(
            f"The policy {path} cannot be read: {error.strerror}. Restore it from {NodeDirectory(node_dir).policy}, or "
            "select another with --policy."
        ) from error
    return source


def apply_cluster_policy(
    directory: Path,
    node_dirs: Sequence[Path],
    change: PolicyChange,
    *,
    client: Client | None = None,
    overwrite: bool = False,
    only_changes: bool = False,
    saved: SourceFiles | None = None,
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
        only_changes: Whether to skip the nodes whose files stay the same.
        saved: A reading of the source to install, because a new reading could catch the next save halfway.

    Raises:
        CallerError: The options contradict each other or the cluster.
        PolicyCopyEditedError: An edited copy would be overwritten.
        PolicyError: A policy file is invalid.
    """
    requested = parse_policy(change.policy, change.approvers) if change.policy else None
    with _installing(directory):
        sources = _Sources(directory, node_dirs, saved, change.only_watches)
        plans = [_plan(node_dir, requested, change.approvers, overwrite, sources) for node_dir in node_dirs]
        plans = [plan for plan in plans if plan.changes_files or not only_changes]
        if not overwrite and (edited := [str(plan.copy) for plan in plans if plan.overwrites_edit]):
            raise PolicyCopyEditedError(
                f"Installing the policy would overwrite edits in {', '.join(edited)}. Move the edits to the cluster's "
                f"policy file, and then run: acp policy reload --force --dir {shell_quote(directory)}. To leave a node "
                "as it is, reload the other nodes with --node."
            )
        if client is not None or not any(_may_run(plan.node_dir) for plan in plans):
            results = _apply(plans, client)
        else:
            with Client(ClientConfig.from_directory(directory), rounds=1) as own_client:
                results = _apply(plans, own_client)
    return results


def reload_nodes(client: Client, nodes: Sequence[str]) -> list[NodeReload]:
    """Make nodes load their own files."""
    return map_in_threads(lambda node: _reload_node(client, node), nodes)


def _reload_node(client: Client, node: str) -> NodeReload:
    """Make a node load its own files. The client's time limit applies until the node has responded once."""
    try:
        client.status(node=node)
        response = client.call(ReloadPolicyRequest(), node=node, timeout_seconds=RELOAD_SECONDS)
    except ReplicationError as error:
        return NodeReload(node, error=PolicyError(str(error)) if error.reason == PolicyError.reason else error)
    return NodeReload(node, response.policy, response.previous_digest, new_limits=response.new_limits)


def _is_rejection(error: ReplicationError | None) -> bool:
    """Return whether a reload certainly did not happen, because the node refused the policy or the caller."""
    return error is not None and not _is_unanswered(error)


def _is_unanswered(error: ReplicationError) -> bool:
    """Return whether a reload failed because the node did not respond."""
    return isinstance(error, UnavailableError | DeadlineExceededError)


def require_loadable(policy: PolicySettings, node_dir: Path = Path()) -> None:
    """Load a policy in a worker process as a node would, and raise `PolicyError` if that fails."""
    if policy.runs_in_worker:
        with policy_evaluator(policy, node_dir):
            pass


def require_loadable_copy(source: SourceFiles) -> None:
    """Raise `PolicyError` if a node could not load a copy of a source. Only Python functions need a worker."""
    if not validate_policy(source.texts).entries:
        return
    with temporary_copy(source) as copy:
        require_loadable(PolicySettings(PolicyKind.FILE, str(copy)))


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


class _Sources:
    """Reads and validates each source once, so that all of its nodes get the same version."""

    def __init__(
        self, directory: Path, node_dirs: Sequence[Path], saved: SourceFiles | None, only_watches: bool
    ) -> None:
        self._only_watches = only_watches
        self._is_development = is_development(directory)
        self._node_dirs = node_dirs
        self._readings = {} if saved is None else {saved.path: saved}
        self._copies: dict[Path, dict[str, bytes]] = {}

    def add_to(self, plan: _Plan, path: Path, read: Callable[[Path], SourceFiles]) -> _Plan:
        """Return a plan that also installs a copy of `path`."""
        if path not in self._copies:
            self._readings[path] = self._readings.get(path) or read(path)
            self._copies[path] = self._valid_copy(self._readings[path])
        return replace(plan, source=self._readings[path], files=self._copies[path])

    def _valid_copy(self, source: SourceFiles) -> dict[str, bytes]:
        try:
            policy = validate_policy(source.texts)
            watched = in_shadow_mode(source, policy) if self._only_watches else {}
            return with_shipped_files(source, policy) | watched if self._is_development else source.copy
        except PolicyError as error:
            for node_dir in self._node_dirs:  # The nodes never see this version, but must report the failed reload.
                record_rejection(node_dir, source, str(error))
            raise


def _plan(
    node_dir: Path, requested: PolicySettings | None, approvers: str, overwrite: bool, sources: _Sources
) -> _Plan:
    config = read_config(NodeDirectory(node_dir).config)
    settings = _with_approvers(requested or config.policy, config.policy, approvers)
    if config.settings_file is not None and (requested is not None or settings != config.policy):
        raise CallerError(
            f"The policy of {config.id} is set in {node_dir / config.settings_file}. Edit that file, and then run acp "
            "policy reload without the options that select a policy."
        )
    if requested is not None and requested.file is not None:
        plan = _Plan(node_dir, config, replace(settings, file=COPY_DIRECTORY))
        return sources.add_to(plan, Path(requested.file), SourceFiles.read)
    plan = _Plan(node_dir, config, settings)
    source = read_record(node_dir).source_of(node_dir, settings.file)
    if source is None:
        return plan
    copying = sources.add_to(plan, source, lambda path: read_source(path, node_dir))
    has_only_own_edit = copying.overwrites_edit and copying.was_installed
    return plan if has_only_own_edit and not overwrite else copying


def _with_approvers(policy: PolicySettings, current: PolicySettings, approvers: str) -> PolicySettings:
    """Return `policy` with the approvers that the options name, or else with those that the node follows now."""
    chosen = parse_policy("manual", approvers) if approvers else current
    if not chosen.group or (policy.kind == PolicyKind.MANUAL and not approvers):
        return policy
    return replace(
        policy,
        group=chosen.group,
        min_approvals=chosen.min_approvals,
        min_rejections=chosen.min_rejections,
        vote_on_governance=current.vote_on_governance and chosen.group == current.group,
    )


# ----------------------------------------------------------------------------------------------------------- installing


@contextmanager
def _installing(directory: Path) -> Iterator[None]:
    """Wait for any other installation, as when a user runs `acp policy reload` while `acp dev` reacts to the save."""
    with open_file(directory / "genesis.json") as file:  # `acp dev` holds the lock of the directory itself.
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _apply(plans: Sequence[_Plan], client: Client | None) -> list[NodeReload]:
    """Reload the running nodes first, and then install the policy on the others if it has proved to be valid."""
    results = map_in_threads(lambda plan: _install_and_reload(plan, client), plans)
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
        backup = _Backup(NodeDirectory(plan.node_dir), plan.files) if plan.changes_files else None
        try:
            plan.install()
            result = _reload_node(client, plan.current.id)
        finally:
            if result.policy is None and backup is not None:
                backup.restore()
    is_stopped = result.error is not None and _is_unanswered(result.error) and running_pid(plan.node_dir) is None
    return replace(result, source=plan.source, error=None if is_stopped else result.error)


def _may_run(node_dir: Path) -> bool:
    return running_pid(node_dir) is not None or NodeDirectory(node_dir).socket.exists()


def _load_error(plan: _Plan) -> ReplicationError | None:
    """Validate the policy of a node that cannot validate it itself."""
    if default_group(plan.settings) not in (None, default_group(plan.current.policy)):
        return PolicyError("Only a running node can check a group of approvers. Start the cluster, and try again.")
    try:
        if plan.source is None:
            require_loadable(plan.settings, plan.node_dir)
        else:
            require_loadable_copy(plan.source)
            _require_stored_groups(plan.source, NodeDirectory(plan.node_dir))
    except OperatorError as error:
        return error
    return None


def _require_stored_groups(source: SourceFiles, node: NodeDirectory) -> None:
    """Check the approvers that the files name against the voting rules in the database of a stopped node."""
    policy = validate_policy(source.texts)
    if approver_policy_of(PolicySettings(), policy) and node.ledger.exists() and running_pid(node.path) is None:
        with closing(Store.open(node.ledger, load_genesis(node.path / "genesis.json"))) as store:
            require_file_groups(policy, store.state.epoch)


def _approvers_of(policy: PolicySettings) -> str:
    return f"{policy.group}:{policy.min_approvals}:{policy.min_rejections}" if policy.group else ""
