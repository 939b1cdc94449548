"""The `acp up` command, which runs all nodes of a cluster and a sidecar as processes on this machine.

It has three steps, which `acp dev` uses too. `prepare_cluster` creates the cluster, or applies the options to an
existing one. After the processes have started, `wait_for_cluster` waits until an agent could make a call. Without
--detach, `keep_running` then watches the processes, and stops them at the end.

The sidecar's directory is named `gate`, so `is_gate` tells its process from those of the nodes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

from agent_consensus.results import AgentStatus
from replication._util.addresses import split_address
from replication._util.files import read_if_present, write_file
from replication._util.listener import is_listening
from replication._util.paths import remove_file
from replication._util.plural import pluralize
from replication._util.shell import shell_quote
from replication.admin.enrollment.ca import is_ca_dir, renew_expiring
from replication.admin.enrollment.provision import list_node_dirs, list_process_dirs, parse_policy, provision_cluster
from replication.admin.local.copied_files import CopiedFiles
from replication.admin.local.default_policy import DEFAULT_NAME, DEFAULT_TEXT, GENERATED_SHADOW_TEXT, staged_default
from replication.admin.local.dev_directory import CLUSTER_NAME, is_development
from replication.admin.local.known_clusters import remember
from replication.admin.local.local_cluster import LocalCluster, is_gate, sidecar_address
from replication.admin.local.node_policy import (
    NodeReload,
    PolicyChange,
    apply_cluster_policy,
    followed_source,
    require_loadable_copy,
    require_same_approvers,
)
from replication.admin.local.rules_file import read_rules
from replication.api.client import ClientConfig, wait_until_ready
from replication.api.messages.cluster import ClusterStatus
from replication.cli.common.main import ExitCode
from replication.cli.common.options import ApproversOption, PolicyOption, RequiredDirectoryOption, RulesOption
from replication.cli.common.output import CommandResult, note
from replication.cli.common.signals import StoppableRunner, interruptible, until_first_ends
from replication.enforcer.errors import StatusListUnusableError
from replication.enforcer.gate.gate import Gate
from replication.errors import CallerError, OperatorError, ReplicationError
from replication.policy.settings import PolicySettings
from replication.policy.source_files import SourceFiles
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.genesis_file import load_genesis
from replication.ui.text.status import describe_shadow_mode

WATCH_SECONDS = 0.5
"""The interval in seconds at which `acp up` checks whether a node has exited."""

RESTART_SECONDS = 3.0
RESTARTED_CODES = (ExitCode.DISK, ExitCode.OPERATOR)
"""The exit codes after which a process is restarted.

`OPERATOR` is included because a node whose disk is still unusable exits with that code when it checks its directory.
"""

_COMMANDS_TO_TRY = (
    "  acp permits                           # lists the decisions on your agents' tool calls",
    """  acp propose quarantine agent-7 --evidence '{"score": 0.97}'""",
    "  acp proposal list --open              # lists the ID of each open proposal",
    "  acp show ID                           # read a proposal before you vote on it",
    "  acp vote ID approve --node node-1     # repeat for other nodes until it is decided",
    "  acp console --node node-1             # or vote in the browser",
    "  acp gate agent-7                      # blocked after the quarantine is approved",
)


def up(
    directory: RequiredDirectoryOption,
    nodes: Annotated[int | None, "Number of voters in a new cluster. Default: 4."] = None,
    policy: PolicyOption = "",
    approvers: ApproversOption = "",
    rules: RulesOption = None,
    base_port: Annotated[int | None, "Port of the first node in a new cluster. Default: free ports.", "PORT"] = None,
    detach: Annotated[bool, "Run the nodes in the background, and exit when the cluster is ready."] = False,
    timeout: Annotated[float, "Time to wait for the cluster to become ready."] = 30.0,
) -> Iterator[CommandResult]:
    """Start a cluster on this machine.

    If the directory does not contain a cluster, the command creates one. Stop the cluster with Ctrl-C, or with `acp
    down` if you used --detach.

    The command also runs a sidecar. Agents of your user reach it at DIR/agent.sock, where they can use any agent name.

    Without --policy, a new cluster enforces policy.toml in its directory. That file has no labels yet, so every call
    after untrusted text goes to review. To change the policy, edit its files and run `acp policy reload`.

    On an existing cluster, the command also activates edited policy files and --policy. The other options for a new
    cluster must match the existing cluster.

    Examples:
        acp up --dir cluster
        acp up --dir cluster --policy my_voter.py
        acp up --dir cluster --nodes 7 --policy policies --detach
        acp up --dir cluster --policy policy.toml --approvers oncall:2:1 --rules rules.toml
    """
    files = prepare_cluster(directory, policy, approvers, rules, nodes=nodes, base_port=base_port)
    cluster = LocalCluster(list_process_dirs(directory), is_attached=not detach)
    with StoppableRunner() as runner:
        try:
            started = cluster.start()
            status = runner.run(wait_for_cluster(directory, cluster, timeout))
        except BaseException:
            cluster.stop(note)
            raise
        pids = {node_dir.name: pid for node_dir, pid in cluster.pids().items()}
        document = {
            "cluster_id": status.cluster_id,
            "directory": directory,
            "started": pids,
            "sidecar": sidecar_address(directory),
            **asdict(files),
        }
        nodes_started = sum(not is_gate(node_dir) for node_dir in started)
        yield CommandResult(document, messages=_describe_running_cluster(directory, status, nodes_started, detach))
        if not detach:
            keep_running(cluster, runner)


def prepare_cluster(
    directory: Path,
    policy: str,
    approvers: str,
    rules: Path | None,
    *,
    name: str = "agent-consensus",
    nodes: int | None = None,
    base_port: int | None = None,
) -> CopiedFiles:
    """Create the cluster that the options of `acp up` describe, or apply the options to the existing cluster.

    Returns:
        The files that were copied to the nodes.
    """
    with interruptible():
        if (directory / "genesis.json").exists():
            _require_same_cluster(directory, nodes, rules, base_port)
            _replace_generated_shadow_file(directory)
            source = _update_policy(directory, policy, approvers)
        else:
            with nullcontext(policy) if policy else staged_default(directory) as chosen:
                settings = parse_policy(str(chosen), approvers)
                source = _create(directory, name, nodes, settings, read_rules(rules), base_port)
            if name == CLUSTER_NAME:  # This adds the policies of the sample agents.
                require_success(apply_cluster_policy(directory, list_node_dirs(directory), PolicyChange()))
            elif not policy:
                note(f"The voters enforce {directory / DEFAULT_NAME}. To change it, edit it and run: acp policy reload")
        remember(directory)
    files = CopiedFiles.of(source)
    note(*files.describe())
    _renew_certificates(directory)
    return files


async def wait_for_cluster(directory: Path, cluster: LocalCluster, seconds: float) -> ClusterStatus:
    """Wait until the nodes are ready and the sidecar can serve agents, and return the cluster's status."""
    survey = await wait_until_ready(
        ClientConfig.from_directory(directory), cluster.require_alive, seconds, cluster.is_early
    )
    await _wait_for_gate(directory, cluster, seconds)
    await _wait_for_socket(directory, cluster, seconds)
    return survey.status


async def _wait_for_socket(directory: Path, cluster: LocalCluster, seconds: float) -> None:
    """Wait for the sidecar's socket. A status list from the previous run does not show that the sidecar is ready."""
    address = sidecar_address(directory)
    deadline = time.monotonic() + seconds
    while not is_listening(address):
        cluster.require_alive()
        if time.monotonic() > deadline:
            raise OperatorError(f"The sidecar did not listen on {address} within {seconds:g} s. Raise --timeout.")
        await asyncio.sleep(0.05)


async def _wait_for_gate(directory: Path, cluster: LocalCluster, seconds: float) -> None:
    gate = Gate.from_directory(directory)
    deadline = time.monotonic() + seconds
    while (result := gate.check_all()).status is AgentStatus.UNVERIFIABLE:
        if _is_ahead(gate):  # The wait can be long, and a repair needs running nodes.
            note(f"All tool calls are blocked, because {result.reason}.")
            return
        cluster.require_alive()
        if time.monotonic() > deadline:
            raise OperatorError(f"No valid status list was published within {seconds:g} s: {result.reason}.")
        await asyncio.sleep(0.05)


def _is_ahead(gate: Gate) -> bool:
    """Return whether the status list is unusable because its time is ahead of this host's clock."""
    try:
        gate.voters()
    except ReplicationError as error:
        return isinstance(error, StatusListUnusableError) and error.cause == "ahead"
    return False


def _create(
    directory: Path, name: str, nodes: int | None, policy: PolicySettings, rules: ClusterRules, base_port: int | None
) -> SourceFiles | None:
    source = None if policy.file is None else SourceFiles.read(Path(policy.file))
    if source is not None:
        require_loadable_copy(source)  # An invalid policy leaves no cluster behind.
    count = 4 if nodes is None else nodes
    provision_cluster(directory, name=name, nodes=count, policy=policy, rules=rules, base_port=base_port)
    note(f"Created a new cluster in {directory}.")
    return source


def _require_same_cluster(directory: Path, nodes: int | None, rules: Path | None, base_port: int | None) -> None:
    """Raise `CallerError` if an option that applies only at creation differs from the existing cluster."""
    existing = len(list_node_dirs(directory))
    if nodes is not None and nodes != existing:
        raise CallerError(
            f"The cluster in {directory} has {existing} nodes, not {nodes}. Omit --nodes, or specify a different --dir."
        )
    genesis = load_genesis(directory / "genesis.json").document
    port = split_address(genesis.voters[0].address)[1]
    if base_port is not None and base_port != port:
        raise CallerError(
            f"The first port of the cluster in {directory} is {port}, not {base_port}. Omit --base-port, or specify a "
            "different --dir."
        )
    if rules is not None and read_rules(rules, genesis.rules.protocol_version, genesis.rules) != genesis.rules:
        raise CallerError(
            f"The cluster in {directory} was created with other voting rules than those in {rules}. Omit --rules, and "
            "change the rules of the running cluster with acp admin rules propose."
        )


def _replace_generated_shadow_file(directory: Path) -> None:
    """Move the nodes that follow an unedited `shadow.toml` to the default file, because no user chose shadow mode."""
    shadow, default = directory.resolve() / "shadow.toml", directory.resolve() / DEFAULT_NAME
    if read_if_present(shadow) == GENERATED_SHADOW_TEXT.encode():
        if not default.exists():
            write_file(default, DEFAULT_TEXT.encode())
        followers = [node_dir for node_dir in list_node_dirs(directory) if followed_source(node_dir) == shadow]
        require_success(apply_cluster_policy(directory, followers, PolicyChange(str(default))))
        remove_file(shadow)


def _update_policy(directory: Path, policy: str, approvers: str) -> SourceFiles | None:
    """Install the requested policy, or the edits of the cluster's policy file, on the nodes that lack them."""
    node_dirs = list_node_dirs(directory)
    if policy or approvers:
        requested = parse_policy(policy or "manual", approvers)
        for node_dir in node_dirs:
            require_same_approvers(node_dir, requested)
    if not policy and not is_development(directory):  # Without its source, a node starts from its copy.
        node_dirs = [node_dir for node_dir in node_dirs if (source := followed_source(node_dir)) and source.exists()]
    results = apply_cluster_policy(directory, node_dirs, PolicyChange(policy, approvers), only_changes=True)
    if installed := [result for result in results if result.error is None]:
        name = installed[0].source.path if installed[0].source else policy
        note(f"Installed the policy {name} on {', '.join(result.node for result in installed)}.")
    require_success(results)
    return installed[0].source if installed else None


def require_success(results: Iterable[NodeReload]) -> None:
    """Raise the error of the first node that has not taken a policy."""
    for result in results:
        if result.error is not None:
            raise result.error


def _renew_certificates(directory: Path) -> None:
    """Renew TLS certificates that expire soon, if the directory contains the CA key.

    Running nodes and the sidecar reload their certificates without a restart.
    """
    renewed = renew_expiring(directory, list_node_dirs(directory)) if is_ca_dir(directory) else []
    if renewed:
        note(f"Renewed the TLS certificates of {', '.join(node_dir.name for node_dir in renewed)}.")


def _describe_running_cluster(directory: Path, status: ClusterStatus, started: int, detach: bool) -> Iterator[str]:
    """Yield the lines that describe the running cluster and suggest commands to try."""
    summary = f"{pluralize(started, 'node')} started" if started else f"All {status.n} nodes are already running"
    yield f"{summary}; coordinator {status.coordinator}, f = {status.f}."
    if status.policy is not None and status.policy.shadow_agents:
        yield f"SHADOW MODE: {describe_shadow_mode(status.policy.shadow_agents)}"
    yield "Next steps:" if detach else "Next steps, in another terminal:"
    yield f"  export ACP_DIR={shell_quote(directory.resolve())}"
    yield f"  export ACP_SIDECAR={shell_quote(sidecar_address(directory))}    # for PermitClient() in your agents"
    yield from _COMMANDS_TO_TRY
    yield (
        f"Stop the cluster with: acp down --dir {shell_quote(directory)}" if detach else "Stop the cluster with Ctrl-C."
    )


def keep_running(cluster: LocalCluster, runner: StoppableRunner, *services: Coroutine[Any, Any, None]) -> None:
    """Run `services` until a signal arrives, a service fails or the last node exits. Then stop the cluster."""
    try:
        runner.run(until_first_ends(_watch(cluster), *services))
    except KeyboardInterrupt:
        note("Stopping …")
    finally:
        cluster.stop(note)
    note("All nodes have stopped.")


async def _watch(cluster: LocalCluster) -> None:
    """Return when the last node has exited for good. Only a process that a disk or a file has stopped is restarted."""
    reported: set[tuple[Path, int]] = set()
    restarted_at = time.monotonic()
    while True:
        ended = cluster.ended()
        for node_dir, code in sorted(ended.items() - reported):
            note(*_describe_exit(node_dir, code))
        reported |= ended.items()
        restartable = [node_dir for node_dir, code in ended.items() if code in RESTARTED_CODES]
        if all(map(is_gate, (*cluster.pids(), *restartable))):
            return
        if time.monotonic() > restarted_at + RESTART_SECONDS:
            restarted_at = time.monotonic()
            with suppress(OperatorError, OSError):  # The disk may still be unwritable.
                cluster.start(restartable)
        await asyncio.sleep(WATCH_SECONDS)


def _describe_exit(node_dir: Path, code: int) -> Iterator[str]:
    name = "The sidecar" if is_gate(node_dir) else node_dir.name
    ending = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
    yield f"{name} {ending}. See {node_dir / 'node.log'}."
    if code in RESTARTED_CODES:
        yield f"It is restarted every {RESTART_SECONDS:g} s until it runs."
    elif is_gate(node_dir):
        yield "To restart it, press Ctrl-C and run this command again."
    else:
        yield "To restart it, run this in another terminal:"
        yield f"  acp node run --node-dir {shell_quote(node_dir.resolve())}"
