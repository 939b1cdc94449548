"""Execution of a fault scenario: start the cluster, apply load, inject and heal faults, and run the checks.

Each run writes a run directory:

    run.json       The scenario, seed and schedule, for `acp-harness replay`.
    history.jsonl  Every client operation.
    samples.jsonl  Each node's view, height and memory, several times per second.
    exports/       Each node's exported audit log.
    control/       Each node's armed faults, their effects, and the statements that the node sent.
    logs/          Each node's log.
    result.json    The result. `report.html` presents it with a timeline.
    cluster/       The node directories, including keys. Kept only with `--keep-cluster`.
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
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, Protocol

from acp_harness.bugs import find_bug
from acp_harness.faults.checks import AuditLogExport, RunData, run_checks
from acp_harness.faults.cluster import ClusterUnderTest, Sample, running, sample
from acp_harness.faults.errors import InjectionError
from acp_harness.faults.fault import Requirement
from acp_harness.faults.injector import FaultInjector
from acp_harness.faults.namespaces import fresh_network_command, namespaces_unavailable_reason
from acp_harness.faults.outcome import (
    RESULT_FILE,
    RunPlan,
    RunResult,
    Status,
    evaluate_run,
    read_file,
    read_result,
    write_file,
    write_lines,
)
from acp_harness.faults.scenario import FaultScenario, make_schedule
from acp_harness.faults.workload import Workload, decision_times
from replication import __version__
from replication.client import AsyncClient, ClientConfig, merge
from replication.errors import OperatorError, RemoteError, ResponseError, VerificationError

RUN_FILE: Final = "run.json"
IN_NAMESPACE_VARIABLE: Final = "ACP_HARNESS_IN_NAMESPACE"
"""The environment variable that marks a harness process that already runs in its own network namespace."""

TICK_SECONDS: Final = 0.1
SURVEY_SECONDS: Final = 3.0
EXPORT_SECONDS: Final = 60.0
CERTIFICATE_SECONDS: Final = 5.0
CERTIFICATES: Final = 12
"""The approximate number of decision certificates to fetch after a run, spread over the audit log and the nodes."""


class ProgressCallback(Protocol):
    """A receiver of progress messages. A `transient` message is a status line that the next status line replaces."""

    def __call__(self, text: str, *, transient: bool = False) -> None: ...


def plan_run(scenario: FaultScenario, seed: int | None = None, bug: str | None = None) -> RunPlan:
    """Return the plan for a run of a scenario. The seed defaults to the scenario's seed."""
    chosen = scenario.seed if seed is None else seed
    return RunPlan(scenario, chosen, make_schedule(scenario, chosen), bug)


def write_plan(plan: RunPlan, directory: Path) -> None:
    """Create the run directory and write the plan into it."""
    directory.mkdir(parents=True, exist_ok=True)
    write_file(directory / RUN_FILE, plan)


def read_plan(directory: Path) -> RunPlan:
    """Read the plan from a run directory, raising OperatorError if it is missing or invalid."""
    return read_file(directory / RUN_FILE, RunPlan, "run plan")


def save_result(plan: RunPlan, directory: Path, status: Status, reasons: Sequence[str], **fields: Any) -> RunResult:
    """Build the result of a run, write it to the run directory, and return it."""
    result = RunResult(plan=plan, status=status, reasons=tuple(reasons), **fields)
    write_file(directory / RESULT_FILE, result)
    return result


async def execute_in_namespace(plan: RunPlan, directory: Path, *, keep: bool = False) -> RunResult:
    """Execute a plan in a child process that has its own network namespace and prints its own progress.

    The result is NOT RUN if this machine cannot create network namespaces.
    """
    if reason := await asyncio.to_thread(namespaces_unavailable_reason):
        write_plan(plan, directory)
        return save_result(plan, directory, Status.NOT_RUN, [reason])
    with TemporaryDirectory(prefix="acp-plan-") as plan_dir:
        write_plan(plan, Path(plan_dir))
        command = [*fresh_network_command(), sys.executable, "-P", "-m", "acp_harness", "replay", plan_dir]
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
            f"The run in a separate network namespace exited with code {code} without a result. See the output above."
        )
    return read_result(directory)


async def execute_plan(plan: RunPlan, directory: Path, progress: ProgressCallback, *, keep: bool = False) -> RunResult:
    """Execute a plan and return its result.

    Args:
        plan: The scenario, seed and schedule.
        directory: The run directory, which must be empty or not exist yet.
        progress: The receiver of progress messages.
        keep: Whether to keep the node directories after the run.

    Raises:
        OperatorError: The cluster could not be started.
    """
    began = time.monotonic()
    write_plan(plan, directory)
    fields: dict[str, Any] = {}
    try:
        run_data, fields["metrics"] = await _run_cluster(plan, directory, progress)
        progress("running checks", transient=True)
        fields["checks"] = tuple(await asyncio.to_thread(run_checks, run_data))
        status, reasons = evaluate_run(fields["checks"], plan.schedule)
    except InjectionError as error:
        status, reasons = Status.NOT_RUN, [str(error)]
    finally:
        _clean_up(directory, keep)
    return save_result(plan, directory, status, reasons, seconds=round(time.monotonic() - began, 3), **fields)


async def _run_cluster(plan: RunPlan, directory: Path, progress: ProgressCallback) -> tuple[RunData, dict[str, Any]]:
    """Start the cluster, run the workload and the faults, and return the data for the checks and the run's metrics."""
    scenario = plan.scenario
    samples = list[Sample]()
    progress(f"starting {scenario.cluster.nodes} nodes", transient=True)
    requirements = {fault.requires for fault in scenario.all_faults}
    async with running(
        scenario.cluster,
        directory,
        plan.seed,
        find_bug(plan.bug) if plan.bug else None,
        proxies=Requirement.PROXIES in requirements,
        instrumented=Requirement.INSTRUMENTATION in requirements,
    ) as cluster:
        cluster.log_event = lambda text: progress(f"  {cluster.now_ms() / 1000:7.2f} s  {text}")
        injector = FaultInjector(
            plan.schedule, cluster, plan.seed, scenario.random.max_concurrent if scenario.random else 1
        )
        workload = Workload(cluster.operator, scenario, plan.seed, cluster.now_ms)
        background = asyncio.gather(sample(cluster, samples), _monitor(cluster, workload, injector, progress))
        try:
            run_data = await _inject_and_recover(plan, cluster, workload, injector, directory / "exports")
        finally:
            background_failed = background.done() and not background.cancelled()
            background.cancel()
            await asyncio.gather(background, workload.abandon(), injector.close(), return_exceptions=True)
            write_lines(directory / "history.jsonl", workload.operations)
            write_lines(directory / "samples.jsonl", samples)
        if background_failed:
            background.result()  # Re-raises the background task's exception.
    return run_data, _compute_metrics(run_data, samples, cluster)


async def _inject_and_recover(
    plan: RunPlan, cluster: ClusterUnderTest, workload: Workload, injector: FaultInjector, export_dir: Path
) -> RunData:
    """Run the fault phase under load, heal the cluster, wait for it to recover, and collect the data for the checks."""
    expect = plan.scenario.expect.scaled(cluster.slowdown)
    workload.start()
    injector.start()
    await asyncio.sleep(max(plan.scenario.workload.duration_seconds - cluster.now_ms() / 1000, 0))
    await injector.heal()
    healed_ms = cluster.now_ms()
    cluster.log_event("fault phase ended; waiting for recovery")
    while cluster.now_ms() < healed_ms + expect.recovery_seconds * 1000:
        if len(decision_times(workload.operations, healed_ms)) >= expect.decisions_after_healing:
            break
        await asyncio.sleep(TICK_SECONDS)
    await workload.stop()
    abandoned = injector.affected_voters(lambda fault: fault.permanent)
    expected = [voter for voter in cluster.voters if voter not in abandoned]
    is_settled = await wait_for_convergence(cluster.observer, expected, expect.recovery_seconds)
    exits = [(voter, ended) for voter, node in cluster.nodes.items() for ended in node.exits]
    return RunData(
        genesis=cluster.genesis,
        operations=workload.operations,
        expect=expect,
        healed_ms=healed_ms,
        end_ms=cluster.now_ms() if is_settled else None,
        host_pauses=cluster.host_pauses,
        byzantine_voters=injector.affected_voters(lambda fault: fault.may_equivocate),
        data_loss_voters=injector.affected_voters(lambda fault: fault.destroys_data),
        sent_statements={voter: node.control_dir.sent_statements for voter, node in cluster.nodes.items()},
        unexpected_exits=[f"{voter} exited unexpectedly: {ended}" for voter, ended in exits if not ended.expected],
        node_violations=[text for log in plan.schedule for text in log.node_violations],
        **await _fetch_results(cluster, expected, export_dir),
    )


async def _monitor(
    cluster: ClusterUnderTest, workload: Workload, injector: FaultInjector, progress: ProgressCallback
) -> None:
    """Periodically detect node exits and pauses of the machine, and update the status line."""
    while True:
        for node in cluster.nodes.values():
            node.poll_exit()
        status_line = f"{cluster.now_ms() / 1000:.1f} s, {len(decision_times(workload.operations))} decisions"
        progress("; ".join([status_line, *injector.active.values()]), transient=True)
        due_ms = cluster.now_ms() + TICK_SECONDS * 1000
        await asyncio.sleep(TICK_SECONDS)
        cluster.record_wakeup(due_ms)


def _clean_up(directory: Path, keep: bool) -> None:
    """Copy the nodes' logs into the run directory, and delete the node directories with their keys unless `keep`."""
    cluster = directory / "cluster"
    logs = directory / "logs"
    logs.mkdir(exist_ok=True)
    for log in cluster.glob("*/node.log"):
        shutil.copyfile(log, logs / f"{log.parent.name}.log")
    if not keep:
        shutil.rmtree(cluster, ignore_errors=True)


async def wait_for_convergence(client: AsyncClient, voters: Collection[str], seconds: float) -> bool:
    """Wait until all `voters` respond with the same audit log head, and return False after `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        statuses = await client.survey(timeout_seconds=SURVEY_SECONDS)
        if set(voters) <= set(statuses) and merge({voter: statuses[voter] for voter in voters}).settled:
            return True
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(TICK_SECONDS)


async def _fetch_results(cluster: ClusterUnderTest, voters: Collection[str], export_dir: Path) -> dict[str, Any]:
    """Fetch and save each voter's audit log export, and fetch a sample of decision certificates from varying nodes."""
    exports: dict[str, AuditLogExport] = {}
    missing: dict[str, str] = {}
    certificates: dict[tuple[str, str], str] = {}
    export_dir.mkdir(exist_ok=True)
    # Without a genesis file the client does not verify responses, which leaves verification to the checks.
    async with AsyncClient(
        replace(ClientConfig.from_directory(cluster.directory, "viewer"), genesis=None), rounds=2
    ) as client:
        for voter in voters:
            try:
                lines = client.export_chain(node=voter, timeout_seconds=EXPORT_SECONDS)
                export = AuditLogExport(tuple([f"{line}\n".encode() async for line in lines]))
                await asyncio.to_thread((export_dir / f"{voter}.jsonl").write_bytes, b"".join(export.lines))
                export.headers  # noqa: B018  # Parse the export now to detect malformed lines.
                exports[voter] = export
            except (RemoteError, ResponseError, ValueError, VerificationError) as error:
                missing[voter] = f"{type(error).__name__}: {error}"
        decided = list(max(exports.values(), key=lambda export: len(export.lines), default=AuditLogExport()).decisions)
        for index, name in enumerate(decided[:: max(len(decided) // CERTIFICATES, 1)]):
            node = sorted(exports)[index % len(exports)]
            try:
                certificate = await client.certificate(
                    name, node=node, timeout_seconds=CERTIFICATE_SECONDS * cluster.slowdown
                )
                certificates[name, node] = certificate.text
            except (RemoteError, ResponseError) as error:
                missing[f"{node}, certificate of {name}"] = str(error)
    return {"exports": exports, "missing": missing, "certificates": certificates}


def _compute_metrics(run_data: RunData, samples: Sequence[Sample], cluster: ClusterUnderTest) -> dict[str, Any]:
    latencies = sorted(item.latency_ms for item in run_data.successful("propose") if item.latency_ms is not None)
    times = decision_times(run_data.operations)
    healed_ms = run_data.healed_ms
    recovered = [time - healed_ms for time in times if time >= healed_ms]
    return {
        "operations": len(run_data.operations),
        "outcomes": Counter(item.outcome for item in run_data.operations),
        "decisions": len(times),
        "latency_p50_ms": _percentile(latencies, 0.50),
        "latency_p99_ms": _percentile(latencies, 0.99),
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


def _percentile(ordered: Sequence[float], fraction: float) -> float | None:
    """Return the nearest-rank percentile of a sorted list, or None if the list is empty."""
    return round(ordered[min(int(len(ordered) * fraction), len(ordered) - 1)], 3) if ordered else None
