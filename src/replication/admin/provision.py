"""`acp init`: a whole cluster by one command. That is enrollment (`enrollment`) with all hosts in one directory:

    DIR/genesis.json            what everybody trusts; its SHA-256 is the cluster's id
    DIR/ca/, clients/           the authority, whose key belongs off the nodes, and a client certificate for each role
    DIR/executors/NAME/         one node directory an executor
    DIR/node-K/                 one node directory a node, K from 1
    DIR/ID/                     the same for a voter that came later (`acp enroll`)

Where all nodes are on this machine, every operator may have each of them vote (`may_vote`): there is one
approver to trust. A node for another host votes as told there, until its configuration says who else may.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from replication._util.addresses import is_loopback, split_address
from replication._util.escape import quoted
from replication.admin.addresses import ClusterPlanError, plan_addresses, plan_metrics
from replication.admin.enrollment import BY_HAND, DEFAULT_RULES, finish, found, invite, request, require_empty
from replication.crypto.roles import Role
from replication.errors import OperatorError
from replication.node.config import MonitoringSettings, Timing, read_config, write_config
from replication.node.directory import NodeDirectory
from replication.policy.settings import PolicySettings
from replication.schema.epochs import MAX_VOTERS
from replication.schema.genesis import Genesis, load_genesis
from replication.schema.voting_rules import Rules

__all__ = ["DEFAULT_RULES", "PolicySettings"]  # for whoever makes clusters: what it takes comes from here

CLIENT_ROLES: Final = (Role.VIEWER, Role.OPERATOR, Role.ADMIN, Role.EXECUTOR, Role.ENFORCER)


def parse_policy(text: str) -> PolicySettings:
    """A policy as the option --policy writes it. Raises `ClusterPlanError`."""
    kind, _, value = text.partition(":")
    if kind == "manual" and not value:
        return BY_HAND
    if kind == "cel" and value:
        if not Path(value).is_file():
            raise ClusterPlanError(f"The policy file {value} does not exist. Give the path of a CEL policy (TOML).")
        return PolicySettings("cel", value)
    if kind == "python" and ":" in value:
        return PolicySettings("python", entry=value)
    if kind == "approvers" and (found := re.fullmatch(r"([a-z0-9][a-z0-9_.-]{0,63}):([1-9]\d?):([1-9]\d?)", value)):
        return PolicySettings("approvers", group=found[1], approve=int(found[2]), reject=int(found[3]))
    raise ClusterPlanError(
        f"{text!r:.200} is not a policy. Write manual, cel:FILE or python:package.module:callable; or "
        "approvers:GROUP:YES:NO, with how many of the group must say either."
    )


def provision_cluster(
    directory: Path,
    *,
    nodes: int,
    name: str = "agent-consensus",
    hosts: Sequence[str] = (),
    base_port: int | None = None,
    policy: PolicySettings = BY_HAND,
    policies: Mapping[str, PolicySettings] | None = None,
    rules: Rules = DEFAULT_RULES,
    executors: Sequence[str] = (),
    metrics: bool = False,
) -> Genesis:
    """Make a cluster of `nodes` voters in `directory`, which must be empty or missing, and return its
    genesis.

    `hosts` is one host, or HOST:PORT, for each node, or one host for all; without, all are on this machine.
    Ports count up from `base_port`; without it, free ones are chosen (7001 and up with `hosts`). `policies`
    overrides `policy` by voter id. `executors` are the ids of executors, who get node_dirs of their own. With
    `metrics` every node serves them: on this machine at a free port of loopback, on another host at 9101, or
    above where several nodes share one. If anything fails, what was made is removed again.

    Raises:
        ClusterPlanError: impossible numbers, hosts, ports or ids.
        OperatorError: the directory is not empty or cannot be written, or a policy file is wrong.
    """
    if not 1 <= nodes <= MAX_VOTERS:
        raise ClusterPlanError(
            f"A cluster of {nodes} nodes is not possible. Choose 1 to {MAX_VOTERS}; 4 survive one fault."
        )
    addresses = plan_addresses(nodes, hosts, base_port)
    voters = {f"node-{number}": address for number, address in enumerate(addresses, 1)}
    chosen = {**dict.fromkeys(voters, policy), **(policies or {})}
    if unknown := sorted(set(chosen) - set(voters)):
        raise ClusterPlanError(f"There is no node {unknown[0]} to give a policy to. Nodes are {', '.join(voters)}.")
    require_empty(directory)
    existed = directory.exists()
    try:
        genesis = _enroll(directory, name, voters, chosen, executors, rules)
        timing = Timing() if hosts else _timing_on_one_machine(nodes)
        metrics_at = plan_metrics(addresses) if metrics else [""] * nodes
        for (voter, address), listen in zip(voters.items(), metrics_at, strict=True):
            may_vote = None if is_loopback(split_address(address)[0]) else ()
            configure(directory / voter, may_vote=may_vote, monitoring=MonitoringSettings(listen), timing=timing)
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        if existed:
            directory.mkdir(exist_ok=True)
        raise
    return genesis


def _timing_on_one_machine(nodes: int) -> Timing:
    """Longer timeouts and rarer retransmissions for large clusters whose nodes share a few processors."""
    usual = Timing()
    crowd = max(1, nodes // 8)
    return replace(usual, idle_timeout_ms=crowd * usual.idle_timeout_ms, repeat_ms=crowd * usual.repeat_ms)


def _enroll(
    directory: Path,
    name: str,
    voters: Mapping[str, str],
    policies: Mapping[str, PolicySettings],
    executors: Sequence[str],
    rules: Rules,
) -> Genesis:
    """Run all steps of enrollment for every host, then delete the invitation and the bundles."""
    invitation = invite(directory, name)
    bundles = directory / "bundles"
    node_dirs = {id: directory / id for id in voters} | {id: directory / "executors" / id for id in executors}
    asked = {
        id: request(node_dir, invitation, Role.NODE if id in voters else Role.EXECUTOR, id, voters.get(id, ""))
        for id, node_dir in node_dirs.items()
    }
    genesis = found(directory, [asked[id] for id in voters], [asked[id] for id in executors], rules, CLIENT_ROLES)
    for id, node_dir in node_dirs.items():
        finish(node_dir, bundles / f"{id}.bundle.json", policies.get(id, BY_HAND))
    shutil.rmtree(bundles)
    invitation.unlink()
    return genesis


def configure(node_dir: Path, **settings: Any) -> None:
    """Change settings (fields of `NodeConfig`) of the node of `node_dir`, from its next start on. Raises
    `ConfigError`.
    """
    file = NodeDirectory(node_dir).config
    write_config(file, replace(read_config(file), **settings))


def local_node_dirs(directory: Path) -> list[Path]:
    """The node_dirs of all processes that `acp up` runs. Raises `OperatorError`."""
    return [*node_node_dirs(directory), directory / "gate"]


def node_node_dirs(directory: Path) -> list[Path]:
    """The node_dirs of a cluster directory's nodes, in the order of the genesis file, and then those of voters that
    were added later. Raises `OperatorError`.
    """
    genesis_file = directory / "genesis.json"
    if not genesis_file.is_file():
        raise OperatorError(
            f"{directory} is not a cluster directory: it has no genesis.json. Make one with: acp init "
            f"{quoted(directory)} --nodes 4"
        )
    node_dirs = [directory / voter for voter in load_genesis(genesis_file).epoch.ids]
    later = (file.parent for file in sorted(directory.glob("*/config.toml")) if file.parent not in node_dirs)
    return [*node_dirs, *(node_dir for node_dir in later if read_config(node_dir / "config.toml").joins)]
