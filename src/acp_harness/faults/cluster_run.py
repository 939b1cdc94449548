"""The part of a run that concerns one cluster: apply load, inject and heal faults, and collect the data to check.

`runner` enters the context `cluster_run`, which starts the processes, and then calls `inject_and_recover` and
`collect`. Most runs do this once. A scenario that destroys its cluster goes through the same steps again without
faults, on the successor cluster (`recovery`) or on the restored voter (`restore`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Protocol

from msgspec import structs

from acp_harness.bugs import find_bug
from acp_harness.faults.actions import ActionWorkload
from acp_harness.faults.agents import Agents
from acp_harness.faults.call_inputs import CallInputs
from acp_harness.faults.checks import AuditLogExport, RunData
from acp_harness.faults.injector import FaultInjector
from acp_harness.faults.kinds.cluster_faults import RestoreVoter
from acp_harness.faults.kinds.fault import Requirement
from acp_harness.faults.kinds.node_faults import LieToClients
from acp_harness.faults.operators import Operators
from acp_harness.faults.outcome import RunPlan, write_lines
from acp_harness.faults.rehearsal.decisions import DecisionHistory, DecisionTester
from acp_harness.faults.testbed.cluster import ClusterUnderTest, CommandError, Sample, running, sample
from acp_harness.faults.workload import Operation, Workload, decision_times
from agent_consensus import PermitClient
from replication.api.client import AsyncClient, merge
from replication.errors import RemoteError, ResponseError, VerificationError
from replication.protocol.schema.audit_chain import AuditEventType

TICK_SECONDS: Final = 0.1
SURVEY_SECONDS: Final = 3.0
EXPORT_SECONDS: Final = 60.0
CERTIFICATE_SECONDS: Final = 5.0
CERTIFICATES: Final = 12
"""The approximate number of decision certificates to fetch after a run, spread over the audit log and the nodes."""


class ProgressCallback(Protocol):
    """A receiver of progress messages. A `transient` message is a status line that the next status line replaces."""

    def __call__(self, text: str, *, transient: bool = False) -> None: ...


class ClusterRun:
    """A running cluster with its clients and its faults. The histories and exports go into `directory`."""

    def __init__(
        self,
        plan: RunPlan,
        inputs: CallInputs,
        cluster: ClusterUnderTest,
        admin: AsyncClient,
        directory: Path,
        decisions: DecisionHistory,
    ) -> None:
        scenario = plan.scenario
        rehearsal = inputs.rehearsal
        self.plan = plan
        self.decisions = decisions
        self.cluster = cluster
        self.directory = directory
        self.expect = scenario.expect.scaled(cluster.slowdown)
        if rehearsal.may_stall:
            self.expect = structs.replace(self.expect, max_stall_seconds=None)
        self.samples: list[Sample] = []
        self.injector = FaultInjector(
            plan.schedule, cluster, plan.seed, scenario.random.max_concurrent if scenario.random else 1
        )
        self.workload = Workload(
            cluster.workload_config,
            scenario.workload,
            plan.seed,
            cluster.now_ms,
            is_manual=not inputs.approves_proposals,
            has_manual_voter=any(not policy.file for policy in inputs.policies.values()),
            has_samples=bool(rehearsal.deciding) and not rehearsal.tests,
            actions=rehearsal.actions,
        )
        self.operators = Operators(admin, self.workload)
        self.agents = Agents(PermitClient(cluster.sidecar_address), self.operators, inputs, cluster.now_ms)
        self.actions = ActionWorkload(cluster)
        self.tester = DecisionTester(
            rehearsal,
            cluster,
            decisions,
            lambda: self._healed_voters,
            self.agents.turn_for_holds,
            self.expect.recovery_seconds,
        )
        cluster.workload, cluster.operators, cluster.test_plan = self.workload, self.operators, self.agents.test_plan
        cluster.copy_during_approval = self.agents.copy_during_approval
        self.services: dict[str, str] = {}
        """For permits, reviews, holds and governance, why each failed after healing, or an empty string if it works."""
        self._healed_ms = 0.0
        self._converged_ms: float | None = None

    async def test_without_faults(self) -> None:
        """Propose the user's tests. The run's clock starts afterwards, so that a slow voter shortens no fault."""
        await self.tester.before()
        self.cluster.began = time.monotonic()
        for operation in self.workload.operations:
            operation.start_ms = operation.end_ms = 0.0

    async def inject_and_recover(self) -> None:
        """Run the fault phase under load, heal the cluster, wait for it to recover, and test its services."""
        cluster = self.cluster
        settings = self.plan.scenario.workload
        self.workload.set_voters(cluster.workload_config("voters"))
        self.workload.start()
        self.agents.start(settings.agents, self.plan.seed)
        self.actions.start(self.plan.seed)
        self.injector.start()
        self.tester.start(self.plan.schedule)
        await asyncio.sleep(max(settings.duration_seconds - cluster.now_ms() / 1000, 0))
        await self.injector.heal()
        self._healed_ms = cluster.now_ms()
        self.tester.end_fault_phase()
        self.agents.stop()
        self.actions.stop()
        cluster.log_event("fault phase ended; waiting for recovery")
        while cluster.now_ms() < self._healed_ms + self.expect.recovery_seconds * 1000:
            if len(decision_times(self.workload.operations, self._healed_ms)) >= self.expect.decisions_after_healing:
                break
            await asyncio.sleep(TICK_SECONDS)
        await self.workload.stop()
        self._converged_ms = cluster.now_ms() if await self._converge() else None
        await self.actions.finish(self.expect.recovery_seconds)
        await self.tester.finish()
        # A change of the voting rules begins an epoch, after which `acp node restore` refuses the earlier copy.
        keeps_epoch = any(isinstance(log.fault, RestoreVoter) for log in self.plan.schedule)
        self.services = await self.agents.test_services(self.expect.recovery_seconds, keeps_epoch=keeps_epoch)

    async def collect(self) -> RunData:
        """Return the data for the checks, after `inject_and_recover`."""
        cluster = self.cluster
        schedule = self.plan.schedule
        doctor_findings = await _consult_doctor(cluster, self.services)
        is_settled = self._converged_ms is not None and await self._converge()
        exits = [(process.voter, ended) for process in cluster.processes for ended in process.exits]
        lying = self.injector.affected_voters(lambda fault: isinstance(fault, LieToClients))
        return RunData(
            genesis=replace(cluster.genesis, homes=()),  # A restore can end the stored epochs before this history.
            operations=[item for item in self.workload.operations if not _is_admitted_lie(item, lying)],
            expect=self.expect,
            healed_ms=self._healed_ms,
            end_ms=self._converged_ms if is_settled else None,
            host_pauses=cluster.host_pauses,
            byzantine_voters=self.injector.affected_voters(lambda fault: fault.may_equivocate),
            data_loss_voters=self.injector.affected_voters(lambda fault: fault.destroys_data),
            sent_statements={voter: node.control_dir.sent_statements for voter, node in cluster.nodes.items()},
            unexpected_exits=[f"{voter} exited unexpectedly: {ended}" for voter, ended in exits if not ended.expected],
            calls=self.agents.records,
            actions=self.actions.records(),
            fault_periods=[
                (log.began_ms, log.ended_ms or self._healed_ms) for log in schedule if log.began_ms is not None
            ],
            services=self.services,
            doctor_findings=doctor_findings,
            commanded_proposals=frozenset(cluster.commanded_proposals),
            has_built_in_policy=self.agents.has_built_in_policy,
            **await _fetch_results(cluster, self._healed_voters, self.directory / "exports"),
        )

    async def close(self) -> None:
        """Cancel the clients and the faults, and save the histories."""
        clients = self.workload.abandon(), self.agents.abandon(), self.actions.abandon(), self.tester.abandon()
        await asyncio.gather(*clients, self.injector.close(), return_exceptions=True)
        write_lines(self.directory / "history.jsonl", self.workload.operations)
        write_lines(self.directory / "calls.jsonl", self.agents.records)
        write_lines(self.directory / "samples.jsonl", self.samples)
        if self.decisions.attempts:
            write_lines(self.directory / "decisions.jsonl", self.decisions.attempts)
        if self.cluster.executors:
            write_lines(self.directory / "actions.jsonl", self.actions.records())

    async def monitor(self, progress: ProgressCallback) -> None:
        """Periodically detect exits of processes and pauses of the machine, and update the status line."""
        cluster = self.cluster
        while True:
            for process in cluster.processes:
                process.poll_exit()
            status_line = f"{cluster.now_ms() / 1000:.1f} s, {len(decision_times(self.workload.operations))} decisions"
            progress("; ".join([status_line, *self.injector.active.values()]), transient=True)
            due_ms = cluster.now_ms() + TICK_SECONDS * 1000
            await asyncio.sleep(TICK_SECONDS)
            cluster.record_wakeup(due_ms)

    @property
    def _healed_voters(self) -> list[str]:
        abandoned = self.injector.affected_voters(lambda fault: fault.permanent)
        return [voter for voter in self.cluster.voters if voter not in abandoned]

    async def _converge(self) -> bool:
        return await wait_for_convergence(self.cluster.observer, self._healed_voters, self.expect.recovery_seconds)


@asynccontextmanager
async def cluster_run(
    plan: RunPlan,
    inputs: CallInputs,
    directory: Path,
    progress: ProgressCallback,
    predecessor: ClusterRun | None = None,
) -> AsyncIterator[ClusterRun]:
    """Start the cluster in `directory`/cluster. When the context exits, stop the cluster and save its histories.

    The histories count from the time when the cluster is ready, or else continue those of `predecessor`.
    """
    scenario = plan.scenario
    progress(f"starting {scenario.cluster.nodes} nodes", transient=True)
    requirements = {fault.requires for fault in scenario.all_faults}
    async with running(
        scenario.cluster,
        directory,
        plan.seed,
        find_bug(plan.bug) if plan.bug else None,
        proxies=Requirement.PROXIES in requirements,
        instrumented=Requirement.INSTRUMENTATION in requirements,
        volumes=Requirement.VOLUMES in requirements,
        new_nodes=Requirement.NEW_NODES in requirements,
        script=inputs.rehearsal.script,
    ) as cluster:
        cluster.policies = dict(inputs.policies)
        admin = await cluster.connect("admin", timeout_seconds=scenario.workload.timeout_seconds)
        cluster.log_event = lambda text: progress(f"  {cluster.now_ms() / 1000:7.2f} s  {text}")
        run = ClusterRun(
            plan, inputs, cluster, admin, directory, predecessor.decisions if predecessor else DecisionHistory()
        )
        if predecessor:
            cluster.began = predecessor.cluster.began
        elif inputs.rehearsal.tests:
            progress("proposing the tests without faults", transient=True)
            await run.test_without_faults()
        background = asyncio.gather(sample(cluster, run.samples), run.monitor(progress))
        try:
            yield run
        finally:
            background_failed = background.done() and not background.cancelled()
            background.cancel()
            await asyncio.gather(background, return_exceptions=True)
            await run.close()
        if background_failed:
            background.result()  # Re-raises the background task's exception.


def _is_admitted_lie(operation: Operation, lying_voters: Collection[str]) -> bool:
    """Return whether the client has marked a lying node's answer as unverified, or has refused it as invalid."""
    if not lying_voters or operation.node not in ("", *lying_voters):
        return False
    is_unverified = bool(operation.node) and operation.response.get("verified") is False
    return bool(operation.response.get("problem")) or (is_unverified and operation.kind in ("head", "read"))


async def _consult_doctor(cluster: ClusterUnderTest, services: dict[str, str]) -> list[str]:
    """Return the critical findings of `acp doctor` if a service does not work."""
    failed = [service for service, problem in services.items() if problem]
    cluster.log_event(f"not working: {', '.join(failed)}" if failed else f"working: {', '.join(services)}")
    try:
        return await cluster.critical_findings() if failed else []
    except CommandError as error:  # A doctor that fails has reported nothing.
        cluster.log_event(str(error))
        return []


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
    async with AsyncClient(replace(cluster.own_config("viewer"), genesis=None), rounds=2) as client:
        for voter in voters:
            try:
                lines = client.export_chain(node=voter, timeout_seconds=EXPORT_SECONDS)
                rest = [f"{line}\n".encode() async for line in lines]
                export = await asyncio.to_thread(AuditLogExport.after, cluster.archives(), rest, voter)
                await asyncio.to_thread((export_dir / f"{voter}.jsonl").write_bytes, b"".join(export.lines))
                export.headers  # noqa: B018  # Parse the export now to detect malformed lines.
                exports[voter] = export
            except (RemoteError, ResponseError, ValueError, VerificationError) as error:
                missing[voter] = f"{type(error).__name__}: {error}"
        longest = max(exports.values(), key=lambda export: len(export.blocks), default=AuditLogExport())
        # Ask only for proposals that were made after the last archive, because the nodes delete archived blocks.
        archived = max((archive.last for archive in cluster.archives()), default=0)
        remaining = (entry for block in longest.blocks[archived + 1 :] for entry in block.entries)
        proposed = {entry.proposal_id for entry in remaining if entry.event_type == AuditEventType.PROPOSE}
        decided = [name for name in longest.decisions if name in proposed]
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
