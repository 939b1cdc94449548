"""Execution of a fault scenario: start the cluster, apply load, inject and heal faults, and run the checks.

Each run writes a run directory:

    run.json       The scenario, seed and schedule, for `acp-harness replay`.
    inputs/        The copies of the supplied policies, voting rules, proposals and calls.
    history.jsonl  Every client operation.
    calls.jsonl    Every tool call, with its events.
    decisions.jsonl  With `--proposals`, each proposal of a test, with its outcome and votes.
    actions.jsonl  With executors, every decision that was made for them, with the runs of their command.
    samples.jsonl  Each node's view, height and memory, several times per second.
    exports/       Each node's exported audit log.
    control/       Each node's armed faults, their effects, the statements that it sent, and its policy's answers.
    logs/          The log of each node, of the sidecar and of each executor.
    result.json    The result. `report.html` presents it with a timeline.
    cluster/       The node directories, including keys. Kept only with `--keep-cluster`.
    recovery/      After a `lose-cluster` fault, the output of `acp admin recover`.
    successor/     After a `lose-cluster` fault, the histories, exports and logs of the successor cluster.
    restored/      After a `restore-voter` fault, the histories and exports from after the restore.
"""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from msgspec import structs

from acp_harness.bench import percentile
from acp_harness.faults import recovery, restore
from acp_harness.faults.answers import check_answers
from acp_harness.faults.call_inputs import CallInputs, load_inputs
from acp_harness.faults.checks import RunData, run_checks
from acp_harness.faults.cluster_run import ClusterRun, ProgressCallback, cluster_run
from acp_harness.faults.errors import InjectionError
from acp_harness.faults.kinds.cluster_faults import LoseCluster, RestoreVoter
from acp_harness.faults.kinds.fault import Requirement
from acp_harness.faults.kinds.network_faults import LinkFault
from acp_harness.faults.outcome import (
    RESULT_FILE,
    SUCCESSOR_DIR,
    CheckResult,
    RunPlan,
    RunResult,
    Status,
    Supplied,
    evaluate_run,
    read_file,
    read_result,
    write_file,
)
from acp_harness.faults.rehearsal.decisions import faults_with_proposals
from acp_harness.faults.rehearsal.findings import check_decisions, check_voters, lacks_network, unmatched_rules
from acp_harness.faults.rehearsal.node_side import AnswerLog
from acp_harness.faults.rehearsal.supplied import copy_inputs
from acp_harness.faults.scenario import FaultScenario, make_schedule
from acp_harness.faults.testbed.cluster import ClusterUnderTest, Sample, provision
from acp_harness.faults.testbed.namespaces import namespaces_unavailable_reason, unshare_command
from acp_harness.faults.testbed.volumes import volumes_unavailable_reason
from acp_harness.faults.workload import decision_times
from replication import __version__
from replication._util.paths import claim_directory
from replication.errors import OperatorError

RUN_FILE: Final = "run.json"
IN_NAMESPACE_VARIABLE: Final = "ACP_HARNESS_IN_NAMESPACE"
"""The environment variable that marks a harness process that already runs in its own namespaces."""


def plan_run(
    scenario: FaultScenario, seed: int | None = None, bug: str | None = None, supplied: Supplied | None = None
) -> RunPlan:
    """Return the plan for a run of a scenario. The seed defaults to the scenario's seed."""
    chosen = scenario.seed if seed is None else seed
    return RunPlan(scenario, chosen, make_schedule(scenario, chosen), bug, **structs.asdict(supplied or Supplied()))


def write_plan(plan: RunPlan, directory: Path, source: Path = Path()) -> None:
    """Create the run directory, and write the plan and its files from the directory `source` into it."""
    claim_directory(directory, parents=True)
    write_file(directory / RUN_FILE, plan)
    copy_inputs(plan, source, directory)


def read_plan(directory: Path) -> RunPlan:
    """Read the plan from a run directory, raising OperatorError if it is missing or invalid."""
    return read_file(directory / RUN_FILE, RunPlan, "run plan")


def save_result(plan: RunPlan, directory: Path, status: Status, reasons: Sequence[str], **fields: Any) -> RunResult:
    """Build the result of a run, write it to the run directory, and return it."""
    result = RunResult(plan=plan, status=status, reasons=tuple(reasons), **fields)
    write_file(directory / RESULT_FILE, result)
    return result


def required_namespaces(scenario: FaultScenario) -> dict[str, Callable[[], str | None]]:
    """Return the options of `unshare` that a scenario needs, each with a function that says why it is unavailable."""
    required = {}
    if scenario.cluster.namespaces:
        required["--net"] = namespaces_unavailable_reason
    if any(fault.requires is Requirement.VOLUMES for fault in scenario.all_faults):
        required["--mount"] = volumes_unavailable_reason
    return required


async def execute_in_namespace(
    plan: RunPlan, directory: Path, *, source: Path = Path(), keep: bool = False
) -> RunResult:
    """Execute a plan in a child process that has its own namespaces and prints its own progress.

    The result is NOT RUN if this machine cannot create the namespaces.
    """
    with suppress(InjectionError):  # The child reports that as NOT RUN.
        await load_inputs(plan, source, directory / "policy")  # Reports bad input with its own error code.
    required = required_namespaces(plan.scenario)
    for unavailable_reason in required.values():
        if reason := await asyncio.to_thread(unavailable_reason):
            write_plan(plan, directory, source)
            return save_result(plan, directory, Status.NOT_RUN, [reason])
    with TemporaryDirectory(prefix="acp-plan-") as plan_dir:
        write_plan(plan, Path(plan_dir), source)
        command = [*unshare_command(*required), sys.executable, "-P", "-m", "acp_harness", "replay", plan_dir]
        command += ["--output-dir", str(directory), *(["--keep-cluster"] if keep else [])]
        child = await asyncio.create_subprocess_exec(
            *command,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
            env={**os.environ, IN_NAMESPACE_VARIABLE: "yes"},
        )
        try:
            code = await child.wait()
        finally:
            if child.returncode is None:
                child.terminate()
                await child.wait()
    if not (directory / RESULT_FILE).exists():
        raise OperatorError(
            f"The run in a separate namespace exited with code {code} without a result. See the output above."
        )
    return read_result(directory)


async def execute_plan(
    plan: RunPlan, directory: Path, progress: ProgressCallback, *, source: Path = Path(), keep: bool = False
) -> RunResult:
    """Execute a plan and return its result.

    Args:
        plan: The scenario, seed and schedule.
        directory: The run directory, which must be empty or not exist yet.
        progress: The receiver of progress messages.
        source: The directory that has the plan's files.
        keep: Whether to keep the node directories after the run.

    Raises:
        OperatorError: A supplied file is invalid, or the cluster could not be started.
    """
    began = time.monotonic()
    try:
        inputs = await load_inputs(plan, source, directory / "policy")
    except InjectionError as error:
        write_plan(plan, directory, source)
        return save_result(plan, directory, Status.NOT_RUN, [str(error)])
    write_plan(plan, directory, source)
    known = tuple(inputs.rehearsal.checks)
    if any(check.status is Status.FAILED for check in known):  # A cluster would only repeat these failures.
        return save_result(plan, directory, *evaluate_run(known, ()), checks=known)
    fields: dict[str, Any] = {}
    try:
        fields["checks"], fields["metrics"] = await _run_and_check(plan, inputs, directory, progress)
        status, reasons = evaluate_run(fields["checks"], plan.schedule)
    except InjectionError as error:
        status, reasons = Status.NOT_RUN, [str(error)]
    finally:
        for part in filter(Path.exists, (directory, directory / SUCCESSOR_DIR)):
            _clean_up(part, keep)
    return save_result(plan, directory, status, reasons, seconds=round(time.monotonic() - began, 3), **fields)


async def _run_and_check(
    plan: RunPlan, inputs: CallInputs, directory: Path, progress: ProgressCallback
) -> tuple[tuple[CheckResult, ...], dict[str, Any]]:
    """Create the cluster, run the workload and the faults, and return the results of the checks and the metrics."""
    for key, value in plan.scenario.cluster.rules.items() if plan.rules else ():
        progress(f"  the scenario sets the voting rule {key} = {value}, whatever --rules says")
    if inputs.rehearsal.may_stall:
        progress("  the voting rules make every action wait for a voter that is down, so a stall is no failure")
    inputs.write_policies()
    await asyncio.to_thread(
        provision, plan.scenario.cluster, directory / "cluster", inputs.policies, inputs.rehearsal.rules
    )
    successor = restored = None
    async with cluster_run(plan, inputs, directory, progress) as run:
        await run.inject_and_recover()
        checks = await check_answers(run)
        # These two faults have only made their backups so far. The loss follows once the data for the checks is safe.
        losses = (log for log in plan.schedule if isinstance(log.fault, LoseCluster | RestoreVoter))
        loss = next((log for log in losses if log.took_effect), None)
        last_state = await recovery.prepare_loss(run, loss) if loss else None
        run_data = await run.collect()
        is_replaced = False
        if loss and last_state and isinstance(loss.fault, RestoreVoter):
            restored = await restore.run_restored(run, last_state, loss, inputs)
        elif loss and last_state:
            is_replaced = await recovery.replace_cluster(run, loss)
    if loss and last_state and is_replaced:
        successor = await recovery.run_successor(run, last_state, loss, inputs, progress)
    run_data = replace(run_data, node_violations=[text for log in plan.schedule for text in log.node_violations])
    if plan.calls:
        progress(f"  sent {len(run.agents.sent)} of the {len(inputs.calls)} distinct calls")
    checks += _check_rehearsal(run, run_data, inputs, progress)
    progress("running checks", transient=True)
    for prefix, part in (("", run_data), ("successor ", successor), ("restored ", restored)):
        results = await asyncio.to_thread(run_checks, part) if part else []
        checks += [structs.replace(check, name=prefix + check.name) for check in results]
    return tuple(checks), _compute_metrics(run_data, run.samples, run.cluster)


def _check_rehearsal(
    run: ClusterRun, run_data: RunData, inputs: CallInputs, progress: ProgressCallback
) -> list[CheckResult]:
    """Return the checks of the user's own files, once all processes have stopped.

    Raises:
        InjectionError: A policy needs a service that the scenario's nodes cannot reach.
    """
    cluster, rehearsal = run.cluster, inputs.rehearsal
    parts = (run.directory, run.directory / SUCCESSOR_DIR)
    answers = {
        node: [answer for part in parts for answer in AnswerLog(part / "control" / node).refresh().answers]
        for node in cluster.nodes
    }
    if run.plan.scenario.cluster.namespaces and lacks_network(answers):
        raise InjectionError("a policy asks a service, which nodes in their own network namespaces cannot reach")
    checks = [*rehearsal.checks]
    if rehearsal.deciding or rehearsal.has_code:
        deciding = {
            policy: [node for node in cluster.nodes if cluster.policy_of(node) == policy]
            for policy in rehearsal.deciding
        }
        disturbances = {node: _disturbances(run, run_data, node) for node in cluster.nodes}
        check = check_voters(answers, deciding.values(), disturbances, has_tests=bool(rehearsal.tests))
        for policy, locations in rehearsal.rule_locations.items():
            if unmatched := unmatched_rules(locations, (item for node in deciding[policy] for item in answers[node])):
                remark = f"no proposal matched the rules at {', '.join(unmatched)} on {', '.join(deciding[policy])}"
                progress(f"  {remark}")
                check = structs.replace(check, detail=f"{check.detail}; {remark}")
        checks.append(check)
    has_faults = bool(faults_with_proposals(run.plan.schedule))
    return [*checks, *check_decisions(rehearsal.tests, run.decisions, has_faults=has_faults)]


def _disturbances(run: ClusterRun, run_data: RunData, node: str) -> list[tuple[float, float]]:
    """Return the monotonic times in which a fault or a pause of the machine could hold up a node's policy."""
    own = (log for log in run.plan.schedule if node in log.voters and not isinstance(log.fault, LinkFault))
    faults = [(log.began_ms, log.ended_ms or run_data.healed_ms) for log in own if log.began_ms is not None]
    began = run.cluster.began
    return [(began + begin / 1000, began + end / 1000) for begin, end in (*faults, *run_data.host_pauses)]


def _clean_up(directory: Path, keep: bool) -> None:
    """Copy the nodes' logs into the run directory, and delete the node directories with their keys unless `keep`."""
    cluster = directory / "cluster"
    logs = directory / "logs"
    logs.mkdir(exist_ok=True)
    for log in (*cluster.glob("*/node.log"), *cluster.glob("executors/*/node.log")):
        shutil.copyfile(log, logs / f"{log.parent.name}.log")
    if not keep:
        shutil.rmtree(cluster, ignore_errors=True)


def _compute_metrics(run_data: RunData, samples: Sequence[Sample], cluster: ClusterUnderTest) -> dict[str, Any]:
    latencies = [item.latency_ms for item in run_data.successful("propose") if item.latency_ms is not None]
    times = decision_times(run_data.operations)
    healed_ms = run_data.healed_ms
    recovered = [time - healed_ms for time in times if time >= healed_ms]
    return {
        "operations": len(run_data.operations),
        "outcomes": Counter(item.outcome for item in run_data.operations),
        "calls": sum(bool(call.steps) for call in run_data.calls),
        "decisions": len(times),
        "latency_p50_ms": percentile(latencies, 0.50),
        "latency_p99_ms": percentile(latencies, 0.99),
        "healed_ms": healed_ms,
        "first_decision_after_healing_ms": round(recovered[0]) if recovered else None,
        "convergence_after_healing_ms": None if run_data.end_ms is None else round(run_data.end_ms - healed_ms),
        "height": len(run_data.longest.headers) - 1,
        "view_changes": run_data.longest.count("coordinator"),
        "highest_view": max((sample.view or 0 for sample in samples), default=0),
        "memory_max_mib": round(max((sample.memory_kib or 0 for sample in samples), default=0) / 1024, 1),
        "statements_logged": sum(len(statements or ()) for statements in run_data.sent_statements.values()),
        "slowdown": round(cluster.slowdown, 2),
        "host_paused_ms": round(sum(end - begin for begin, end in cluster.host_pauses)),
        "version": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
    }
