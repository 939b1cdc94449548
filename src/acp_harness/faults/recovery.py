"""The end of a `lose-cluster` fault: destroy the cluster, found a successor, and check what it has carried over.

When a cluster is lost, operators found a successor from backups that are older than its last decisions. The successor
must still stop every agent that was stopped, and must honor no approval of the old cluster, nor any *grant*, which is a
remembered approval of one value, such as a recipient. `runner` tests this in three steps, after the fault has made its
backups:

* `prepare_loss` makes decisions that no backup has, and notes the status of each agent.
* `replace_cluster` deletes the data of all nodes, and runs `acp admin recover` and `acp init` as an operator would.
* `run_successor` starts the new cluster, compares it with the notes, and runs the workload again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from shutil import copyfile
from typing import Final

from msgspec import structs

from acp_harness.faults.call_inputs import BUILT_IN_LIMIT, CallInputs
from acp_harness.faults.calls import CallPlan, Event
from acp_harness.faults.checks import RunData
from acp_harness.faults.cluster_run import ClusterRun, ProgressCallback, cluster_run
from acp_harness.faults.kinds.cluster_faults import backup_file
from acp_harness.faults.kinds.fault import Effect
from acp_harness.faults.kinds.storage_faults import remove_files
from acp_harness.faults.outcome import SUCCESSOR_DIR, RunPlan
from acp_harness.faults.scenario import FaultLog
from acp_harness.faults.settings import Expectations
from acp_harness.faults.testbed.cluster import CommandError
from acp_harness.faults.workload import SAMPLE_PREFIX
from agent_consensus.calls import ToolCall
from agent_consensus.formats.names import EVERY_TARGET, is_agent
from agent_consensus.results import AgentStatus
from replication.admin.enrollment.provision import configure
from replication.enforcer.permits.store import STORE_FILE
from replication.node.setup.directory import NodeDirectory
from replication.policy.source_files import SourceFiles, write_copy

LATE_AGENT: Final = "quarantined-after-the-backups"


@dataclass(frozen=True, slots=True)
class LastState:
    """What the old cluster's sidecar knew when the cluster was lost.

    Attributes:
        statuses: The status of each agent that the workload has named.
        approved_call: A call that was approved, but has not run.
        granted_call: A call whose grant was in force, if the policy is the built-in one.
    """

    statuses: Mapping[str, AgentStatus]
    approved_call: ToolCall
    granted_call: ToolCall | None


async def prepare_loss(run: ClusterRun, log: FaultLog) -> LastState | None:
    """Make decisions that no backup has: a release, an approval, a grant and a hold. Return None after a timeout."""
    try:
        async with asyncio.timeout(run.expect.recovery_seconds):
            statuses = await _statuses(run)
            for agent in [name for name, status in statuses.items() if status is not AgentStatus.ACTIVE][:1]:
                await run.operators.enact("release", agent)
            call = run.agents.new_call(CallPlan.APPROVE)
            if call.needs_restriction:
                await run.operators.enact("restrict", call.record.agent, review=["*"])
            await call.approve((await call.request()).proposal_id)
            granted = run.agents.new_call(CallPlan.GRANT) if run.agents.has_built_in_policy else None
            if granted:
                await granted.grant()
            await run.operators.enact("quarantine", LATE_AGENT)
            await run.agents.wait_for_status(LATE_AGENT, AgentStatus.QUARANTINED)
            return LastState(await _statuses(run), call.call, granted.call if granted else None)
    except TimeoutError:
        log.problem = "the cluster stopped working before it could be destroyed"
        return None


async def _statuses(run: ClusterRun) -> dict[str, AgentStatus]:
    requests = (operation.request for operation in run.workload.operations)
    targets = dict.fromkeys(request["target"] for request in requests if "target" in request)
    # A slow voter function can approve a hold on a sample's target at any moment.
    planned = (
        target for target in targets if is_agent(target) and not target.startswith((SAMPLE_PREFIX, EVERY_TARGET))
    )
    return {target: (await run.agents.permits.acheck(target)).status for target in planned}


async def replace_cluster(run: ClusterRun, log: FaultLog) -> bool:
    """Destroy all nodes, and create the files of a successor. If a command fails, add a violation and return False."""
    nodes = run.cluster.nodes.values()
    await asyncio.gather(*(node.keep_down(log.fault.kind) for node in nodes))
    for node in nodes:
        remove_files(list(node.node_dir.data.iterdir()))
    record_effect(run, log, "killed all nodes and deleted their data")
    await run.cluster.sidecar.keep_down(log.fault.kind)
    try:
        await _found(run, log, run.cluster.directory.with_name(SUCCESSOR_DIR))
    except CommandError as error:
        log.node_violations.append(str(error))
        return False
    return True


async def run_successor(
    old: ClusterRun, last: LastState, log: FaultLog, inputs: CallInputs, progress: ProgressCallback
) -> RunData:
    """Start and test the successor, and return the data for its checks."""
    directory = old.cluster.directory.with_name(SUCCESSOR_DIR)
    async with cluster_run(without_faults(old.plan), inputs, directory, progress, old) as run:
        run.agents.first_id = len(old.agents.records) + 1
        try:
            async with asyncio.timeout(run.expect.recovery_seconds):
                await _check_carried(run, last, log.node_violations)
        except TimeoutError:
            log.node_violations.append("the successor did not answer calls and release its first holds in time")
        log.ended_ms = run.cluster.now_ms()
        await run.inject_and_recover()
        return replace(await run.collect(), fault_periods=[(0.0, log.ended_ms)])


def without_faults(plan: RunPlan) -> RunPlan:
    """Return the plan for the part of a run that follows a loss, in which everything must work."""
    expect = Expectations(recovery_seconds=plan.scenario.expect.recovery_seconds, require_service=True)
    return structs.replace(plan, scenario=structs.replace(plan.scenario, expect=expect), schedule=())


async def _found(old: ClusterRun, log: FaultLog, directory: Path) -> None:
    """Found the successor in `directory`, from the backups and the status list that the sidecar has stored."""
    cluster = old.cluster
    genesis = cluster.directory / "genesis.json"
    output = cluster.directory.with_name("recovery")
    sources = [*(backup_file(cluster, voter) for voter in cluster.voters), cluster.directory / "gate"]
    recovery = await cluster.acp("admin", "recover", *sources, "--genesis", genesis, "--output-dir", output)
    await cluster.acp("verify", output / "old-audit-log.jsonl", "--genesis", genesis)
    carried = recovery["predecessor"]
    record_effect(old, log, f"acp admin recover took {len(carried['holds'])} holds from block {carried['list_height']}")
    options = ("--nodes", str(len(cluster.voters)), "--policy", "manual", "--recovery", recovery["file"])
    await cluster.acp("init", directory / "cluster", *options)
    for voter in cluster.voters:
        if file := (policy := cluster.policy_of(voter)).file:
            node_dir = NodeDirectory(directory / "cluster" / voter)
            write_copy(node_dir.policy, SourceFiles.read(Path(file)).copy)
            configure(node_dir.path, policy=replace(policy, file=node_dir.policy.name))
    # A careless operator keeps the old sidecar's pending calls, which must not become usable.
    copyfile(cluster.directory / STORE_FILE, directory / "cluster" / STORE_FILE)


async def _check_carried(run: ClusterRun, last: LastState, violations: list[str]) -> None:
    """Check the successor before its first decision, and again after the release of its initial restriction."""
    agents = run.agents

    async def compare(unheld: AgentStatus, when: str) -> None:
        for agent, before in last.statuses.items():
            expected = unheld if before is AgentStatus.ACTIVE else before
            if (status := (await agents.permits.acheck(agent)).status) is not expected:
                violations.append(f"{agent} is {status} in the successor {when}, but must be {expected}")

    # A successor starts with a restriction on all agents, which the release of "*" below ends.
    await compare(AgentStatus.RESTRICTED, "at its start")
    blocked = agents.add_call(CallPlan.QUARANTINE, structs.replace(last.approved_call, agent=LATE_AGENT), "review")
    blocked.note(Event.QUARANTINED)
    await blocked.request()
    # The old approval must not count. If this call runs, the check `denied-calls` fails.
    await agents.add_call(CallPlan.WITHDRAW, last.approved_call, "review").follow_plan()
    if agents.has_built_in_policy:  # The limit has forgotten its calls, so even a call that fits needs a review.
        await agents.add_call(CallPlan.WITHDRAW, BUILT_IN_LIMIT.call(1, "recovery"), "review").follow_plan()
    await run.operators.enact("release", "*", seen=1)
    await agents.wait_for_status("never-held", AgentStatus.ACTIVE)
    await compare(AgentStatus.ACTIVE, "after the first release")
    if last.granted_call:
        await agents.add_call(CallPlan.WITHDRAW, last.granted_call, "review").follow_plan()
    blocked.note(Event.RELEASING)
    await run.operators.enact("release", LATE_AGENT)
    await agents.wait_for_status(LATE_AGENT, AgentStatus.ACTIVE)
    blocked.record.is_complete = True


def record_effect(run: ClusterRun, log: FaultLog, text: str) -> None:
    """Record an effect of a fault that the injector has already ended."""
    log.effects.append(Effect(run.cluster.now_ms(), text))
    run.cluster.log_event(f"{log.fault.kind} effect: {text}")
