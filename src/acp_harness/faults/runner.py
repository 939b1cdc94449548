"""Execution of a fault scenario: start the cluster, apply load, inject and heal faults, and run the checks.

Each run writes a run directory:

    run.json       The scenario, seed and schedule, for `acp-harness replay`.
    history.jsonl  Every client operation.
    calls.jsonl    Every tool call, with its events.
    samples.jsonl  Each node's view, height and memory, several times per second.
    exports/       Each node's exported audit log.
    control/       Each node's armed faults, their effects, and the statements that the node sent.
    logs/          The log of each node and of the sidecar.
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
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, Protocol

from acp_harness.bugs import find_bug
from acp_harness.faults.agents import Agents
from acp_harness.faults.call_inputs import CallInputs, absolute_policy, load_inputs
from acp_harness.faults.checks import AuditLogExport, RunData, run_checks
from acp_harness.faults.cluster import ClusterUnderTest, CommandError, Sample, provision, running, sample
from acp_harness.faults.errors import InjectionError
from acp_harness.faults.fault import Requirement
from acp_harness.faults.injector import FaultInjector
from acp_harness.faults.namespaces import namespaces_unavailable_reason, unshare_command
from acp_harness.faults.operators import Operators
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
from acp_harness.faults.volumes import volumes_unavailable_reason
from acp_harness.faults.workload import Workload, decision_times
from agent_consensus import PermitClient
from replication import __version__
from replication.client import AsyncClient, ClientConfig, merge
from replication.errors import OperatorError, RemoteError, ResponseError, VerificationError

RUN_FILE: Final = "run.json"
IN_NAMESPACE_VARIABLE: Final = "ACP_HARNESS_IN_NAMESPACE"
"""The environment variable that marks a harness process that already runs in its own namespaces."""

TICK_SECONDS: Final = 0.1
SURVEY_SECONDS: Final = 3.0
EXPORT_SECONDS: Final = 60.0
CERTIFICATE_SECONDS: Final = 5.0
CERTIFICATES: Final = 12
"""The approximate number of decision certificates to fetch after a run, spread over the audit log and the nodes."""


class ProgressCallback(Protocol):
    """A receiver of progress messages. A `transient` message is a status line that the next status line replaces."""

    def __call__(self, text: str, *, transient: bool = False) -> None: ...


def plan_run(
    scenario: FaultScenario,
    seed: int | None = None,
    bug: str | None = None,
    policy: str = "",
    calls: Sequence[Path] = (),
) -> RunPlan:
    """Return the plan for a run of a scenario. The seed defaults to the scenario's seed."""
    chosen = scenario.seed if seed is None else seed
    paths = tuple(str(path.absolute()) for path in calls)
    # The built-in policy knows only the built-in tools, so supplied calls get the default policy of `acp eval`.
    policy = absolute_policy(policy or "monitor") if policy or calls else ""
    return RunPlan(scenario, chosen, make_schedule(scenario, chosen), bug, policy, paths)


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


def required_namespaces(scenario: FaultScenario) -> dict[str, Callable[[], str | None]]:
    """Return the options of `unshare` that a scenario needs, each with a function that says why it is unavailable."""
    required = {}
    if scenario.cluster.namespaces:
        required["--net"] = namespaces_unavailable_reason
    if any(fault.requires is Requirement.VOLUMES for fault in scenario.all_faults):
        required["--mount"] = volumes_unavailable_reason
    return required


async def execute_in_namespace(plan: RunPlan, directory: Path, *, keep: bool = False) -> RunResult:
    """Execute a plan in a child process that has its own namespaces and prints its own progress.

    The result is NOT RUN if this machine cannot create the namespaces.
    """
    await load_inputs(plan, directory / "policy.toml")  # Reports bad input with its own error code.
    required = required_namespaces(plan.scenario)
    for unavailable_reason in required.values():
        if reason := await asyncio.to_thread(unavailable_reason):
            write_plan(plan, directory)
            return save_result(plan, directory, Status.NOT_RUN, [reason])
    with TemporaryDirectory(prefix="acp-plan-") as plan_dir:
        write_plan(plan, Path(plan_dir))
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


async def execute_plan(plan: RunPlan, directory: Path, progress: ProgressCallback, *, keep: bool = False) -> RunResult:
    """Execute a plan and return its result.

    Args:
        plan: The scenario, seed and schedule.
        directory: The run directory, which must be empty or not exist yet.
        progress: The receiver of progress messages.
        keep: Whether to keep the node directories after the run.

    Raises:
        OperatorError: The supplied policy or calls are invalid, or the cluster could not be started.
    """
    began = time.monotonic()
    inputs = await load_inputs(plan, directory / "policy.toml")
    write_plan(plan, directory)
    fields: dict[str, Any] = {}
    try:
        inputs.write_policy()
        await asyncio.to_thread(provision, plan.scenario.cluster, directory / "cluster", inputs.policy)
        run_data, fields["metrics"] = await _run_cluster(plan, inputs, directory, progress)
        progress("running checks", transient=True)
        fields["checks"] = tuple(await asyncio.to_thread(run_checks, run_data))
        status, reasons = evaluate_run(fields["checks"], plan.schedule)
    except InjectionError as error:
        status, reasons = Status.NOT_RUN, [str(error)]
    finally:
        _clean_up(directory, keep)
    return save_result(plan, directory, status, reasons, seconds=round(time.monotonic() - began, 3), **fields)


async def _run_cluster(
    plan: RunPlan, inputs: CallInputs, directory: Path, progress: ProgressCallback
) -> tuple[RunData, dict[str, Any]]:
    """Start the cluster, run the workload and the faults, and return the data for the checks and the run's metrics."""
    scenario = plan.scenario
    samples = list[Sample]()
    progress(f"starting {scenario.cluster.nodes} nodes", transient=True)
    requirements = {fault.requires for fault in scenario.all_faults}
    async with (
        running(
            scenario.cluster,
            directory,
            plan.seed,
            find_bug(plan.bug) if plan.bug else None,
            proxies=Requirement.PROXIES in requirements,
            instrumented=Requirement.INSTRUMENTATION in requirements,
            volumes=Requirement.VOLUMES in requirements,
        ) as cluster,
        AsyncClient.from_directory(
            cluster.directory, "admin", timeout_seconds=scenario.workload.timeout_seconds
        ) as admin,
    ):
        cluster.log_event = lambda text: progress(f"  {cluster.now_ms() / 1000:7.2f} s  {text}")
        injector = FaultInjector(
            plan.schedule, cluster, plan.seed, scenario.random.max_concurrent if scenario.random else 1
        )
        workload = Workload(
            cluster.operator, scenario.workload, plan.seed, cluster.now_ms, is_manual=not inputs.approves_proposals
        )
        agents = Agents(PermitClient(cluster.sidecar_address), Operators(admin, workload), inputs.calls, cluster.now_ms)
        background = asyncio.gather(sample(cluster, samples), _monitor(cluster, workload, injector, progress))
        try:
            run_data = await _inject_and_recover(plan, cluster, workload, agents, injector, directory / "exports")
        finally:
            background_failed = background.done() and not background.cancelled()
            background.cancel()
            await asyncio.gather(
                background, workload.abandon(), agents.abandon(), injector.close(), return_exceptions=True
            )
            write_lines(directory / "history.jsonl", workload.operations)
            write_lines(directory / "calls.jsonl", agents.records)
            write_lines(directory / "samples.jsonl", samples)
        if background_failed:
            background.result()  # Re-raises the background task's exception.
    if plan.calls:
        progress(f"  sent {len(agents.sent)} of the {len(inputs.calls)} supplied calls")
    return run_data, _compute_metrics(run_data, samples, cluster)


async def _inject_and_recover(
    plan: RunPlan,
    cluster: ClusterUnderTest,
    workload: Workload,
    agents: Agents,
    injector: FaultInjector,
    export_dir: Path,
) -> RunData:
    """Run the fault phase under load, heal the cluster, wait for it to recover, and collect the data for the checks."""
    expect = plan.scenario.expect.scaled(cluster.slowdown)
    workload.start()
    agents.start(plan.scenario.workload.agents, plan.seed)
    injector.start()
    await asyncio.sleep(max(plan.scenario.workload.duration_seconds - cluster.now_ms() / 1000, 0))
    await injector.heal()
    healed_ms = cluster.now_ms()
    agents.stop()
    cluster.log_event("fault phase ended; waiting for recovery")
    while cluster.now_ms() < healed_ms + expect.recovery_seconds * 1000:
        if len(decision_times(workload.operations, healed_ms)) >= expect.decisions_after_healing:
            break
        await asyncio.sleep(TICK_SECONDS)
    await workload.stop()
    abandoned = injector.affected_voters(lambda fault: fault.permanent)
    expected = [voter for voter in cluster.voters if voter not in abandoned]
    is_settled = await wait_for_convergence(cluster.observer, expected, expect.recovery_seconds)
    end_ms = cluster.now_ms()
    services = await agents.test_services(expect.recovery_seconds)
    doctor_findings = await _consult_doctor(cluster, services)
    is_settled = is_settled and await wait_for_convergence(cluster.observer, expected, expect.recovery_seconds)
    exits = [(process.voter, ended) for process in cluster.processes for ended in process.exits]
    return RunData(
        genesis=cluster.genesis,
        operations=workload.operations,
        expect=expect,
        healed_ms=healed_ms,
        end_ms=end_ms if is_settled else None,
        host_pauses=cluster.host_pauses,
        byzantine_voters=injector.affected_voters(lambda fault: fault.may_equivocate),
        data_loss_voters=injector.affected_voters(lambda fault: fault.destroys_data),
        sent_statements={voter: node.control_dir.sent_statements for voter, node in cluster.nodes.items()},
        unexpected_exits=[f"{voter} exited unexpectedly: {ended}" for voter, ended in exits if not ended.expected],
        node_violations=[text for log in plan.schedule for text in log.node_violations],
        calls=agents.records,
        fault_periods=[(log.began_ms, log.ended_ms or healed_ms) for log in plan.schedule if log.began_ms is not None],
        services=services,
        doctor_findings=doctor_findings,
        commanded_proposals=frozenset(cluster.commanded_proposals),
        **await _fetch_results(cluster, expected, export_dir),
    )


async def _consult_doctor(cluster: ClusterUnderTest, services: dict[str, str]) -> list[str]:
    """Return the critical findings of `acp doctor` if a service does not work."""
    failed = [service for service, problem in services.items() if problem]
    cluster.log_event(f"not working: {', '.join(failed)}" if failed else f"working: {', '.join(services)}")
    try:
        return await cluster.critical_findings() if failed else []
    except CommandError as error:  # A doctor that fails has reported nothing.
        cluster.log_event(str(error))
        return []


async def _monitor(
    cluster: ClusterUnderTest, workload: Workload, injector: FaultInjector, progress: ProgressCallback
) -> None:
    """Periodically detect node exits and pauses of the machine, and update the status line."""
    while True:
        for process in cluster.processes:
            process.poll_exit()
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
        "calls": sum(bool(call.steps) for call in run_data.calls),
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
