"""Creation of a whole cluster in one directory, as `acp init` does it.

Provisioning runs the steps of `enroll` for all hosts and produces this layout:

    DIR/genesis.json            the root of trust; its SHA-256 hash is the cluster ID
    DIR/epochs.json             the membership changes since the genesis file
    DIR/ca/                     the CA, whose key must not be copied to the nodes
    DIR/clients/                a client TLS certificate for each role
    DIR/executors/NAME/         a directory for each executor
    DIR/node-K/                 a node directory for each node, numbered from 1
    DIR/ID/                     a node directory for each voter added later (`acp join --dir DIR/ID`)

No node lists a remote operator under `[pinned_keys]`, so the user who owns DIR votes through the local sockets in the
node directories.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from replication._util.files import write_file
from replication._util.names import is_voter_id
from replication._util.paths import require_exclusive
from replication._util.shell import shell_quote
from replication.admin.enrollment.addresses import plan_addresses, plan_metrics
from replication.admin.enrollment.ca import INVITATION_FILE, load_ca
from replication.admin.enrollment.enroll import (
    DEFAULT_RULES,
    MANUAL_POLICY,
    create_root_ca,
    found,
    generate_keys,
    install,
    request_for,
    require_empty,
)
from replication.admin.enrollment.join_request import parse_request
from replication.admin.enrollment.node_options import NodeOptions
from replication.admin.errors import ClusterPlanError
from replication.api.credentials import credential_paths
from replication.errors import OperatorError
from replication.node.setup.config import MonitoringSettings, TimingSettings, read_config, write_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.source_files import SourceFiles
from replication.policy.source_record import record_source
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.recovery import Predecessor
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.genesis_file import EPOCHS_FILE, load_genesis

_APPROVERS = re.compile(r"([a-z0-9][a-z0-9_.-]{0,63}):([1-9]\d?):([1-9]\d?)")

CLIENT_ROLES: Final = (Role.VIEWER, Role.OPERATOR, Role.ADMIN, Role.EXECUTOR, Role.ENFORCER)


def parse_policy(text: str, approvers: str = "") -> PolicySettings:
    """Parse the values of the --policy and --approvers options.

    Raises:
        ClusterPlanError: A value is malformed, or the policy file does not exist.
    """
    policy = _parse_policy_option(text)
    if not approvers:
        return policy
    if (match := _APPROVERS.fullmatch(approvers)) is None:
        raise ClusterPlanError(
            f"Invalid --approvers {approvers!r:.200}. Use GROUP:APPROVALS:REJECTIONS, as in oncall:2:1."
        )
    return replace(policy, group=match[1], min_approvals=int(match[2]), min_rejections=int(match[3]))


def _parse_policy_option(text: str) -> PolicySettings:
    if text == PolicyKind.MANUAL:
        return MANUAL_POLICY
    if os.path.exists(text):  # noqa: PTH110  # `Path.exists` can raise.
        return PolicySettings(PolicyKind.FILE, text)
    raise ClusterPlanError(
        f"The policy {text!r:.200} does not exist. Specify a policy file, a directory of policy files, a Python file "
        "with a voter function, or manual."
    )


def provision_cluster(
    directory: Path,
    *,
    nodes: int,
    name: str = "agent-consensus",
    hosts: Sequence[str] = (),
    base_port: int | None = None,
    policy: PolicySettings = MANUAL_POLICY,
    policies: Mapping[str, PolicySettings] | None = None,
    rules: ClusterRules = DEFAULT_RULES,
    executors: Sequence[str] = (),
    metrics: bool = False,
    predecessor: Predecessor | None = None,
) -> Genesis:
    """Create the CA, the genesis file and all node directories of a new cluster.

    If any step fails, everything that was created is removed.

    Args:
        directory: The cluster directory, which must be empty or missing.
        nodes: The number of voters.
        name: The name of the cluster.
        hosts: One HOST or HOST:PORT per node, or a single host for all nodes. By default, all nodes use loopback.
        base_port: The first port on each host. The default is 7001 with `hosts`, and random free ports without.
        policy: The default policy of the nodes.
        policies: Policies that override `policy`, by voter ID.
        rules: The voting rules.
        executors: The IDs of the executors. Each executor gets its own directory.
        metrics: Whether nodes serve metrics. A loopback node uses a free loopback port. Other nodes use port 9101,
            counting up if they share a host.
        predecessor: What a successor cluster carries over, or None.

    Returns:
        The genesis file of the new cluster.

    Raises:
        ClusterPlanError: The node count, a host, a port or an ID is invalid.
        OperatorError: The directory is not empty or not writable, or a policy file is invalid.
    """
    if not 1 <= nodes <= MAX_VOTERS:
        raise ClusterPlanError(
            f"Invalid node count {nodes}. Choose 1 to {MAX_VOTERS} nodes. It takes 4 nodes to tolerate one fault."
        )
    addresses = plan_addresses(nodes, hosts, base_port)
    voters = {f"node-{number}": address for number, address in enumerate(addresses, 1)}
    policy_by_voter = {**dict.fromkeys(voters, policy), **(policies or {})}
    if unknown := sorted(set(policy_by_voter) - set(voters)):
        raise ClusterPlanError(f"Cannot set a policy for unknown node {unknown[0]}. The nodes are {', '.join(voters)}.")
    names = [*voters, *executors]
    for executor in executors:  # The ID names a directory, so it is checked before anything is written.
        if not is_voter_id(executor) or executor.startswith(".") or names.count(executor) > 1:
            raise ClusterPlanError(
                f"Invalid executor ID {executor!r:.100}. Use a name that no other voter or executor has, with 1 to 64 "
                "characters from A-Z a-z 0-9 . _ -, and do not start it with a dot."
            )
    require_empty(directory)
    require_exclusive(directory)  # A failure removes the directory.
    existed = directory.exists()
    try:
        genesis = _enroll(directory, name, voters, policy_by_voter, executors, rules, predecessor)
        timing = TimingSettings() if hosts else _timing_on_one_machine(nodes)
        metrics_addresses = plan_metrics(addresses) if metrics else [""] * nodes
        for voter, listen in zip(voters, metrics_addresses, strict=True):
            configure(directory / voter, monitoring=MonitoringSettings(listen), timing=timing)
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        if existed:
            directory.mkdir(exist_ok=True)
        raise
    return genesis


def _timing_on_one_machine(nodes: int) -> TimingSettings:
    """Return timing settings that are slowed down for large clusters whose nodes share a few CPUs."""
    scale = max(1, nodes // 8)
    return TimingSettings(scale * TimingSettings().idle_timeout_ms)


def _enroll(
    directory: Path,
    name: str,
    voters: Mapping[str, str],
    policies: Mapping[str, PolicySettings],
    executors: Sequence[str],
    rules: ClusterRules,
    predecessor: Predecessor | None,
) -> Genesis:
    """Create the CA, the genesis file, the directory of every founder, and the client certificates."""
    invitation = create_root_ca(directory, name)
    ca = load_ca(directory)
    founders = [(directory / id, Role.NODE, id) for id in voters]
    founders += [(directory / "executors" / id, Role.EXECUTOR, id) for id in executors]
    requests = {}
    for node_dir, role, id in founders:
        generate_keys(node_dir, role)
        requests[node_dir] = parse_request(request_for(node_dir, role, id, invitation, voters.get(id, "")))
    genesis = found(invitation, list(requests.values()), rules, predecessor)
    for node_dir, request in requests.items():
        identity = Identity(genesis.cluster, request.role, request.name)
        certificate = ca.certify(request.tls_request.encode(), identity, signing_key=request.public_key)
        write_file(credential_paths(node_dir, request.role).ca_bundle, ca.certificates)
        policy = policies.get(request.name)
        write_file(node_dir / EPOCHS_FILE, EpochChain(genesis).text)
        install(node_dir, genesis, request, certificate, NodeOptions(policy))
        if policy is not None and policy.file is not None:
            record_source(node_dir, SourceFiles.read(Path(policy.file)))
    ca.issue_clients(genesis, CLIENT_ROLES)
    write_file(directory / EPOCHS_FILE, EpochChain(genesis).text)
    write_file(directory / "genesis.json", genesis.raw)
    (directory / INVITATION_FILE).unlink()
    return genesis


def configure(node_dir: Path, **settings: Any) -> None:
    """Update fields of `NodeConfig` in a node's config.toml. The changes apply when the node next starts.

    Raises:
        ConfigError: The existing configuration or a new value is invalid.
    """
    file = NodeDirectory(node_dir).config
    write_config(file, replace(read_config(file), **settings))


def list_process_dirs(directory: Path) -> list[Path]:
    """Return the directories of all processes that `acp up` runs: the nodes and the sidecar."""
    return [*list_node_dirs(directory), directory / "gate"]


def list_node_dirs(directory: Path) -> list[Path]:
    """Return the node directories in a cluster directory.

    The voters of the genesis file come first, in its order, followed by the voters that were added later.

    Raises:
        OperatorError: The directory is not a cluster directory.
    """
    genesis_file = directory / "genesis.json"
    if not genesis_file.is_file():
        raise OperatorError(
            f"{directory} is not a cluster directory: it has no genesis.json. To create a cluster, run: acp "
            f"init {shell_quote(directory)} --nodes 4"
        )
    node_dirs = [directory / voter for voter in load_genesis(genesis_file).epoch.ids]
    added = (file.parent for file in sorted(directory.glob("*/config.toml")) if file.parent not in node_dirs)
    return [*node_dirs, *(node_dir for node_dir in added if read_config(node_dir / "config.toml").join_existing)]
