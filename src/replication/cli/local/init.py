"""The `acp init` command, which creates the files of a new cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from replication._util.addresses import is_loopback, split_address
from replication._util.shell import shell_quote
from replication.admin.enrollment.provision import list_node_dirs, parse_policy, provision_cluster
from replication.admin.local.copied_files import CopiedFiles
from replication.admin.local.known_clusters import remember
from replication.admin.local.node_policy import require_loadable_copy
from replication.admin.local.rules_file import read_founding_options
from replication.cli.common.options import ApproversOption, PolicyOption, RecoveryOption, RulesOption
from replication.cli.common.output import CommandResult
from replication.node.setup.config import read_config
from replication.policy.source_files import SourceFiles
from replication.protocol.schema.genesis import Genesis
from replication.ui.text.recovery import describe_succession


def init(
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Cluster directory to create. Must be empty or not exist.")
    ],
    nodes: Annotated[int, "Number of voters. 4 voters tolerate one fault, and 7 tolerate two."] = 4,
    name: Annotated[str, "Display name of the cluster."] = "agent-consensus",
    hosts: Annotated[
        list[str] | None, "Address of each node, or one host for all nodes. Default: this machine.", "HOST[:PORT]"
    ] = None,
    base_port: Annotated[
        int | None, "Port of the first node. Default: free ports on this machine, or 7001 with --hosts.", "PORT"
    ] = None,
    policy: PolicyOption = "",
    approvers: ApproversOption = "",
    rules: RulesOption = None,
    recovery: RecoveryOption = None,
    executor: Annotated[
        list[str] | None, "ID of an executor to create, with its own directory. Can be repeated.", "ID"
    ] = None,
    metrics: Annotated[
        bool,
        ("Serve metrics and health checks over plain HTTP: on the loopback interface, or on port 9101 with --hosts."),
    ] = False,
) -> CommandResult:
    """Create the keys and configuration of a new cluster.

    The command creates a certificate authority (CA), the genesis file, a directory for each node, and client TLS
    certificates. All private keys are generated on this machine. To generate each node's keys on its own host, use `acp
    admin issuer create` and `acp join`.

    The default policy is manual. With --policy, each node gets a copy of the policy files, their Python
    modules and the files that they declare.

    Examples:
        acp init cluster
        acp init cluster --hosts host-a,host-b,host-c,host-d --policy policy.toml
    """
    voting_rules, predecessor = read_founding_options(rules, recovery)
    settings = parse_policy(policy or "manual", approvers)
    source = None if settings.file is None else SourceFiles.read(Path(settings.file))
    if source is not None and not hosts:  # Other hosts may have packages that this machine lacks.
        require_loadable_copy(source)
    genesis = provision_cluster(
        directory,
        nodes=nodes,
        name=name,
        hosts=hosts or (),
        base_port=base_port,
        policy=settings,
        executors=executor or (),
        rules=voting_rules,
        predecessor=predecessor,
        metrics=metrics,
    )
    remember(directory)
    voters = [{"id": voter.id, "address": voter.address} for voter in genesis.epoch.voters]
    if metrics:
        for voter, node_dir in zip(voters, list_node_dirs(directory), strict=True):
            voter["metrics"] = read_config(node_dir / "config.toml").monitoring.listen
    files = CopiedFiles.of(source)
    document = {"cluster_id": genesis.cluster, "directory": directory, "voters": voters, **asdict(files)}
    return CommandResult(document, messages=[*files.describe(), *_describe_new_cluster(directory, genesis, voters)])


def _describe_new_cluster(directory: Path, genesis: Genesis, voters: Sequence[Mapping[str, str]]) -> Iterator[str]:
    """Yield the lines that describe a new cluster and the next steps."""
    yield f"Created cluster {genesis.name} ({genesis.cluster[:16]}…) with {len(voters)} nodes in {directory}:"
    yield from (f"  {voter['id']}  {voter['address']}" for voter in voters)
    if "metrics" in voters[0]:
        yield "Metrics are served over plain HTTP without authentication. Restrict these ports to operators:"
        yield from (f"  {voter['id']}  http://{voter['metrics']}/metrics" for voter in voters)
    yield from (
        f"  executor {executor.id}: {directory / 'executors' / executor.id}" for executor in genesis.epoch.executors
    )
    yield from describe_succession(genesis)
    yield f"Store the CA key {directory / 'ca' / 'ca.key'} securely, and do not copy it to the nodes."
    if all(is_loopback(split_address(voter.address)[0]) for voter in genesis.epoch.voters):
        yield f"Start the cluster with: acp up --dir {shell_quote(directory)}"
    else:
        yield (
            "Copy each node directory to its host, then delete the local copy. Until then, this machine can cast "
            "every vote."
        )
        yield "Start each node on its host with: acp node run --node-dir NODE_DIR"
