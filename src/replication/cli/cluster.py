"""A cluster as a whole: `acp init`, `up`, `down` and `status`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import asdict

from replication._util.addresses import is_loopback, split_address
from replication._util.escape import quoted
from replication.admin.ca import is_authority
from replication.admin.enrollment import renew_ending
from replication.admin.local_cluster import LocalCluster, is_gate, running_pid, stop_pids
from replication.admin.provision import local_node_dirs, node_node_dirs, parse_policy, provision_cluster
from replication.admin.rules_file import read_rules
from replication.api.messages import ClusterStatus, ExecutorInfo, Summary, VoterState
from replication.cli.options import Connection, PolicyOption, RequiredDirectoryOption, RulesOption
from replication.cli.output import Answer, note, table
from replication.cli.signals import StoppableRunner
from replication.client import Client, ClusterOverview, RemoteError, merge, open_directory, wait_until_ready
from replication.errors import CallerError, OperatorError, ReplicationError
from replication.gate.gate import Gate, GateState
from replication.node.config import read_config
from replication.schema.genesis import Genesis
from replication.ui.text.status import ago, count_of
from replication.verify import EpochChain, VerificationError

FIRST_RULES = Path(__file__).parents[1] / "examples" / "first_rules.toml"

WATCH_SECONDS = 0.5
"""Interval at which `acp up` checks whether a node has exited."""

OF_ONE_NODE = {
    *("counters", "signing_disabled_reason", "suspected", "can_progress", "version"),
    *("clock_ms", "clock_skew_ms", "certificate_expires_ms"),
}
"""Fields of `ClusterStatus` that describe only the answering node; `acp status --json` omits them."""

SURVEY_SECONDS = 2.0
"""How long to wait for a voter's own status before showing another voter's view of it."""


def init(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory to make; must be empty or missing.")],
    nodes: Annotated[int, "How many voters. 4 survive one fault, 7 two."] = 4,
    name: Annotated[str, "The cluster's name, for approvers."] = "agent-consensus",
    hosts: Annotated[
        str, "Hosts of the nodes, separated by commas: HOST or HOST:PORT for each node, or one for all."
    ] = "",
    base_port: Annotated[int | None, "First port. Default: free ports of this machine; 7001 with --hosts."] = None,
    policy: PolicyOption = "manual",
    rules: RulesOption = None,
    executor: Annotated[
        list[str] | None, "Id of an executor, who gets a node directory of its own; may be repeated."
    ] = None,
    metrics: Annotated[
        bool, "Nodes serve metrics and health in plain HTTP: on loopback here, at port 9101 with --hosts."
    ] = False,
) -> Answer:
    """Make the files of a new cluster.

    That is its authority, the genesis file, a node directory for each node, and client certificates. This machine makes, and has
    seen, the keys of all nodes. `acp enroll` has each host make its own.
    """
    genesis = provision_cluster(
        directory,
        nodes=nodes,
        name=name,
        hosts=[host.strip() for host in hosts.split(",")] if hosts else (),
        base_port=base_port,
        policy=parse_policy(policy),
        executors=executor or (),
        rules=read_rules(rules),
        metrics=metrics,
    )
    voters = [{"id": voter.id, "address": voter.address} for voter in genesis.epoch.voters]
    if metrics:
        for voter, node_dir in zip(voters, node_node_dirs(directory), strict=True):
            voter["metrics"] = read_config(node_dir / "config.toml").monitoring.listen
    document = {"cluster_id": genesis.cluster, "directory": directory, "voters": voters}
    return Answer(document, said=_introduction(directory, genesis, voters))


def _introduction(directory: Path, genesis: Genesis, voters: Sequence[Mapping[str, str]]) -> Iterator[str]:
    """What was made, and what to do with it."""
    yield f"Cluster {genesis.name} ({genesis.cluster[:16]}…) with {len(voters)} nodes in {directory}:"
    yield from (f"  {voter['id']}  {voter['address']}" for voter in voters)
    if "metrics" in voters[0]:
        yield "Metrics, in plain HTTP without authentication: only operators should reach these ports."
        yield from (f"  {voter['id']}  http://{voter['metrics']}/metrics" for voter in voters)
    yield from (f"  executor {one.id}: {directory / 'executors' / one.id}" for one in genesis.epoch.executors)
    yield f"Keep {directory / 'ca' / 'ca.key'} safe and off the nodes."
    if all(is_loopback(split_address(voter.address)[0]) for voter in genesis.epoch.voters):
        yield f"Start the cluster with: acp up --dir {quoted(directory)}"
    else:
        yield "Copy each node directory to its host, then delete it here: this machine has every key, and so every vote."
        yield "Start each there: acp node run --node-dir NODE_DIR"


def up(
    directory: RequiredDirectoryOption,
    nodes: Annotated[int | None, "How many voters, for a new cluster (default 4)."] = None,
    policy: PolicyOption = "",
    base_port: Annotated[int | None, "First port, for a new cluster."] = None,
    detach: Annotated[bool, "Return once the cluster answers."] = False,
    seconds: Annotated[float, "How long the cluster may take to be ready."] = 30.0,
) -> Iterator[Answer]:
    """Start a cluster on this machine.

    If the directory does not exist, the cluster is made first. Ctrl-C stops it, or `acp down` after --detach.
    Without --policy, tools that only read get their permit, and approvers decide all else.
    """
    _make_if_missing(directory, nodes, policy, base_port)
    node_dirs = local_node_dirs(directory)
    _renew(directory)
    cluster = LocalCluster(node_dirs)
    with StoppableRunner() as runner:
        try:
            started = cluster.start()
            status = runner.run(wait_until_ready(open_directory(directory), cluster.require_alive, seconds)).status
            runner.run(_wait_for_gate(directory, cluster, seconds))
        except BaseException:
            cluster.stop(note)
            raise
        pids = {node_dir.name: pid for node_dir, pid in cluster.pids().items()}
        document = {"cluster_id": status.cluster_id, "directory": directory, "started": pids}
        nodes_started = sum(not is_gate(node_dir) for node_dir in started)
        yield Answer(document, said=_invitation(directory, status, nodes_started, detach))
        if not detach:
            _keep_running(cluster, runner)


async def _wait_for_gate(directory: Path, cluster: LocalCluster, seconds: float) -> None:
    gate = Gate.of(directory)
    give_up = time.monotonic() + seconds
    while (answer := gate.check_all()).state is GateState.UNVERIFIABLE:
        cluster.require_alive()
        if time.monotonic() > give_up:
            raise OperatorError(f"The gate has no list after {seconds:g} s: {answer.why}.")
        await asyncio.sleep(0.05)


def _make_if_missing(directory: Path, nodes: int | None, policy: str, base_port: int | None) -> None:
    if not (directory / "genesis.json").exists():
        count = 4 if nodes is None else nodes
        chosen = parse_policy(policy or f"cel:{FIRST_RULES}")
        provision_cluster(directory, nodes=count, policy=chosen, base_port=base_port)
        note(f"Made a new cluster in {directory}.")
        return
    existing = len(node_node_dirs(directory))
    if nodes is not None and nodes != existing:
        raise CallerError(
            f"{directory} holds a cluster of {existing} nodes, not {nodes}. Leave --nodes out, or choose another --dir."
        )
    if policy or base_port is not None:
        note("The cluster exists; --policy and --base-port are only for new ones and change nothing.")


def _renew(directory: Path) -> None:
    """Renew certificates that end soon, if the authority's key is here too. Nodes take them up while they run."""
    renewed = renew_ending(directory, node_node_dirs(directory)) if is_authority(directory) else []
    if renewed:
        note(f"Renewed the certificates of {', '.join(node_dir.name for node_dir in renewed)}.")
    if directory in renewed and (pid := running_pid(directory / "gate")) is not None:
        stop_pids({directory / "gate": pid})  # it reads its client certificate at the start


def _invitation(directory: Path, status: ClusterStatus, started: int, detach: bool) -> Iterator[str]:
    """What runs now, and what to try with it."""
    news = f"{count_of(started, 'node')} started" if started else f"All {status.n} nodes run already"
    yield f"{news}; coordinator {status.coordinator}, f = {status.f}."
    yield "Try:" if detach else "Try, in another terminal:"
    yield f"  export ACP_DIR={quoted(directory.resolve())}"
    yield """  acp propose quarantine agent-7 --evidence '{"score": 0.97}'"""
    yield "  acp inbox"
    yield "  acp vote 1 approve --node node-1      # and so on, where the rules leave it to approvers"
    yield "  acp console --node node-1             # the same in the browser"
    yield "  acp show 1"
    yield "  acp gate agent-7                      # closed, once the quarantine is approved"
    yield f"Stop it with: acp down --dir {quoted(directory)}" if detach else "Stop it with Ctrl-C."


def _keep_running(cluster: LocalCluster, runner: StoppableRunner) -> None:
    """Wait for a signal or for the last node to exit. Nodes that exit are reported, not restarted."""
    reported: set[Path] = set()
    try:
        while not all(map(is_gate, cluster.pids())):
            for node_dir, code in cluster.ended().items():
                if node_dir not in reported:
                    reported.add(node_dir)
                    note(f"{node_dir.name} ended with exit code {code}; see {node_dir / 'node.log'}.")
            runner.run(asyncio.sleep(WATCH_SECONDS))
    except KeyboardInterrupt:
        note("Stopping …")
    finally:
        cluster.stop(note)
    note("All nodes are stopped.")


def down(
    directory: RequiredDirectoryOption,
    seconds: Annotated[float, "How long nodes may take before they are killed."] = 10.0,
) -> Answer:
    """Stop all nodes of a cluster on this machine."""
    running = {node_dir: pid for node_dir in local_node_dirs(directory) if (pid := running_pid(node_dir)) is not None}
    stop_pids(running, seconds=seconds, report=note)
    names = [node_dir.name for node_dir in running]
    said = f"Stopped {', '.join(names)}." if names else f"No node of {directory} is running on this machine."
    return Answer({"stopped": names}, said=said)


def status(options: Connection) -> Answer:
    """Show whether the cluster can decide, and how each node is."""
    # With --node, that voter is the one asked first; the others still speak for themselves.
    with replace(options, node=None).open() as client:
        answers = client.survey(timeout_seconds=min(SURVEY_SECONDS, options.timeout), up_to_date=True)
        if options.node is not None or not answers:
            # Unlike a survey, an ordinary call retries, and raises an error that says why nobody answers.
            answer = client.status(node=options.node)
            answers = {**answers, answer.node_id: answer}
        summary = None
        executors = tuple[ExecutorInfo, ...]()
        with suppress(RemoteError):
            summary = client.summary(node=options.node)
            executors = client.voters(node=options.node).executors
        pin = _epoch_pin(client, list(answers))
    picture = merge(answers, preferred=options.node)
    versions = {name: answer.version for name, answer in answers.items()}
    rows = [
        (one.id, one.address, versions.get(one.id, ""), one.height, one.audit_head[:12], _state(picture, one))
        for one in picture.voters
    ]
    voters = table("", ("voter", "address", "version", ">height", "head", "state"), rows)
    document = {**_document(picture, versions, summary), "epoch_pin": pin, "executors": executors}
    return Answer(document, *_figures(picture, summary), voters, *_hosts(pin, executors))


def _epoch_pin(client: Client, nodes: Sequence[str]) -> str:
    """The newest epoch that any of the nodes proves, since one alone could withhold that keys were retired. Empty
    without the genesis file, and if their proofs contradict each other.
    """
    if (genesis := client.handle.genesis) is None:
        return ""
    known = EpochChain(genesis)
    pin = ""
    for node in nodes:
        proven = EpochChain(genesis)
        try:
            client.follow_epochs(proven, node=node, timeout_seconds=SURVEY_SECONDS)
        except ReplicationError:
            continue
        try:
            known.learn(proven)
        except VerificationError as error:
            note(f"No --epoch can be given: {error}.")
            return ""
        pin = known.pins[-1]
    return pin


def _hosts(pin: str, executors: Sequence[ExecutorInfo]) -> Iterator[str]:
    now_ms = time.time_ns() // 1_000_000
    for one in executors:
        yield f"executor {one.id} {f'last asked {ago(one.requested_ms, now_ms)}' if one.requested_ms else 'has not asked'}"
    if pin:
        yield "For new hosts of agents:"
        yield f"--epoch {pin}"


def _document(picture: ClusterOverview, versions: Mapping[str, str], summary: Summary | None) -> dict[str, object]:
    voters = [
        {
            **asdict(voter),
            "version": versions.get(voter.id, ""),
            "answered": voter.id in picture.answered,
            "signing_disabled_reason": picture.signing_disabled_reason.get(voter.id, ""),
            "suspected": picture.suspected.get(voter.id, ""),
        }
        for voter in picture.voters
    ]
    facts = {name: value for name, value in asdict(picture.status).items() if name not in OF_ONE_NODE}
    more = {"settled": picture.settled, "can_decide": picture.can_decide, "voters": voters, "summary": summary}
    return facts | more


def _figures(picture: ClusterOverview, summary: Summary | None) -> Iterator[str]:
    state = picture.status
    reachable = sum(voter.reachable for voter in picture.voters)
    yield f"{reachable} of {state.n} voters reachable: {'can decide' if picture.can_decide else 'CANNOT DECIDE'}"
    yield (
        f"{state.name} ({state.cluster_id[:16]}), epoch {state.epoch}, view {state.view}, "
        f"coordinator {state.coordinator}; {state.commit_quorum} voters are needed, {state.f} may fail"
    )
    if summary is not None:
        counts = {name: getattr(summary, name) for name in ("open", "approved", "rejected", "no_quorum", "expired")}
        listed = ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in counts.items() if count)
        yield f"{count_of(summary.total_proposals, 'proposal')}{': ' if listed else ''}{listed}"
        if summary.unconfirmed:
            yield f"{summary.unconfirmed} approved and not carried out: acp proposals --unconfirmed"


def _state(picture: ClusterOverview, voter: VoterState) -> str:
    if voter.id in picture.signing_disabled_reason:
        return f"signs nothing: {picture.signing_disabled_reason[voter.id]}"
    if voter.id in picture.suspected:
        return f"suspects the coordinator: {picture.suspected[voter.id]}"
    if voter.id in picture.answered:
        return "up"
    return "does not answer here, but to others" if voter.reachable else "DOWN"
