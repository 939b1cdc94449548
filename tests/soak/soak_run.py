"""One run of the soak test: paced tool calls, the harness's call plans, faults and archives, and their record.

A restart would hide a leak, so faults only pause `SURVIVORS`, and never touch the first sidecar. The nodes have the
smallest caches that they accept. A sidecar's cache has a fixed size, so each conversation has a new agent, whose
transcripts expire after 15 minutes. The new names also expose any state that is kept for each agent.

Several caches would take hours to fill at the pace of the run, so a faster warm-up comes first.
"""

from __future__ import annotations

import asyncio
import csv
import math
import random
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count, cycle, islice, product, takewhile
from pathlib import Path
from typing import TypeVar

from tests.support.enforcer.fleet_load import TIGHT_LIMIT, Load, RunningFleet, mixed_calls, now_ms, running_fleet
from tests.support.protocol.checkpoints import ARCHIVING_RULES, archives_in
from tests.support.real_cluster import until
from tests.support.resources import PLATEAUS, Usage, levels

from acp_harness.faults.calls import CallPlan
from acp_harness.faults.checks import AuditLogExport, RunData
from acp_harness.faults.kinds.storage_faults import (
    REFUSAL_EXIT_CODES,
    checkpoint_wal,
    ledger_files,
    remove_files,
    truncate,
)
from acp_harness.faults.settings import Expectations
from acp_harness.simulation.limit_invariant import AMOUNTS
from replication.node.setup.config import PermitSettings
from replication.node.setup.directory import NodeDirectory

T = TypeVar("T")

CALLS_PER_SECOND = 6
CONVERSATIONS = 100
SURVIVORS = ("node-1", "node-2")
VICTIMS = ("node-3", "node-4")

SHARES = 6
"""The number of conversations at the busier sidecar for each conversation at the other sidecar."""

WARM_UP_SECONDS = 3600
"""The planned time of the warm-up, unless the run itself is shorter.

The warm-up makes 64,800 calls. A node's caches of recent audit entries and of ballots are full after about 50,000.
A sidecar's hash tables of `MAX_SENT_HEADS` grow for the last time, by 4 MiB, after 21,845 of its own calls. The busier
sidecar reaches that number about ten minutes after the warm-up.
"""

CYCLE_SECONDS = 600
"""The time in which every fault occurs once. A shorter run has one faster cycle."""

OUTAGE_SECONDS = 5
SAMPLES_PER_CYCLE = 20

OVERTIME_SECONDS = 900
"""The time after the planned end at which a call or a fault counts as stuck."""


class Faults:
    """The faults of a cycle. Each method returns when all voters sign again, so at most one voter is ever faulty."""

    def __init__(self, fleet: RunningFleet) -> None:
        self.all: list[Callable[[], None]] = [
            self.kill_node,
            self.pause_node,
            self.kill_sidecar,
            self.archive,
            self.corrupt_database,
            self.kill_coordinator,
        ]
        self._fleet = fleet
        self._cluster = fleet.cluster
        self._rng = random.Random(0)

    def kill_node(self) -> None:
        with self._killed(self._rng.choice(VICTIMS)):
            time.sleep(OUTAGE_SECONDS)

    def pause_node(self) -> None:
        with self._paused(self._rng.choice(self._cluster.ids)):
            time.sleep(OUTAGE_SECONDS)

    def kill_sidecar(self) -> None:
        host = self._fleet.hosts[-1]
        host.kill()
        host.start()
        host.wait_until_ready()

    def archive(self) -> None:
        self._fleet.archive()

    def corrupt_database(self) -> None:
        """Truncate a database. The node must refuse the file, and then recover from a checkpoint without the file."""
        node = self._rng.choice(VICTIMS)
        directory = NodeDirectory(self._cluster.node_dir(node))
        with self._killed(node):
            checkpoint_wal(directory.ledger)
            truncate(directory.ledger, keep_fraction=0.5)
            self._cluster.start_node(node)
            assert self._cluster.wait_for_exit(node) in REFUSAL_EXIT_CODES
            remove_files(ledger_files(directory))

    def kill_coordinator(self) -> None:
        """Pause each survivor that coordinates until it is replaced, and kill the first other coordinator."""
        while (coordinator := self._cluster.coordinator()) in SURVIVORS:
            with self._paused(coordinator):
                self._wait_for_successor(coordinator)
        with self._killed(coordinator):
            self._wait_for_successor(coordinator)

    def require_running(self) -> None:
        """Fail if a process has exited by itself."""
        self._cluster.local.require_alive()
        assert [host.name for host in self._fleet.hosts if host.process.poll() is not None] == []

    def _wait_for_successor(self, coordinator: str) -> None:
        until(lambda: self._cluster.coordinator() != coordinator, f"{coordinator} is replaced")

    @contextmanager
    def _killed(self, node: str) -> Iterator[None]:
        self._cluster.kill(node)
        yield
        exited = [path.name for path, child in self._cluster.local.children.items() if child.poll() is not None]
        assert exited == [node]
        self._cluster.local.start()
        self._wait_until_all_sign()

    @contextmanager
    def _paused(self, node: str) -> Iterator[None]:
        self._cluster.signal(node, signal.SIGSTOP)
        yield
        self._cluster.signal(node, signal.SIGCONT)
        self._wait_until_all_sign()

    def _wait_until_all_sign(self) -> None:
        def count_signers() -> int:
            self.require_running()
            time.sleep(1)  # Faster polling would add to the load.
            return sum(not status.signing_disabled_reason for status in client.survey().values())

        with self._cluster.client() as client:
            until(lambda: count_signers() == len(self._cluster.ids), "all voters sign", CYCLE_SECONDS)


class SoakRun:
    """A run of `seconds`, and what it has observed.

    Attributes:
        samples: The use of resources over time, by the names of `RunningFleet.usage`.
        injected: The number of times that each fault has occurred.
        plans: The number of the harness's calls that completed each plan.
        started_ms: The time at which the run began, after the warm-up.
        data: The history and the audit logs, once the run has ended.
    """

    data: RunData

    def __init__(self, fleet: RunningFleet, seconds: float) -> None:
        survivor, victim = fleet.hosts
        self.seconds = seconds
        self.load = Load([*SHARES * [survivor], victim], CONVERSATIONS, lambda _, number: f"agent-{number}")
        self.faults = Faults(fleet)
        self.samples = defaultdict[str, list[Usage]](list)
        self.injected = Counter[str]()
        self.plans = Counter[CallPlan]()
        self._fleet = fleet
        self._cycle_seconds = min(CYCLE_SECONDS, seconds)
        self._fault_periods: list[tuple[float, float]] = []
        self.started_ms = now_ms()

    @property
    def survivors(self) -> dict[str, list[Usage]]:
        """The samples of the processes that were never restarted."""
        return {
            name: samples
            for name, samples in sorted(self.samples.items())
            if samples[-1].pid and len({sample.pid for sample in samples}) == 1
        }

    async def run(self, samples_file: Path) -> None:
        self.load.age()
        async with asyncio.timeout(self.seconds + OVERTIME_SECONDS), asyncio.TaskGroup() as group:
            group.create_task(self._follow_plans())
            group.create_task(self._inject_faults())
            group.create_task(self._call_and_sample(samples_file))
        self.faults.require_running()
        self._print_summary()
        self.data = await asyncio.to_thread(self._collect)

    @property
    def _elapsed(self) -> float:
        return (now_ms() - self.started_ms) / 1000

    def _until_end(self, items: Iterable[T]) -> Iterator[T]:
        """Yield items until the time is up. A short run continues until it has had every fault and every plan."""

        def is_running(_: T) -> bool:
            is_incomplete = len(self.injected) < len(self.faults.all) or len(+self.plans) < len(CallPlan)
            return self._elapsed < self.seconds or is_incomplete

        return takewhile(is_running, items)

    def _print(self, text: str) -> None:
        print(f"{self._elapsed / 60:5.1f} min  {text}", flush=True)

    async def _follow_plans(self) -> None:
        hosts = self._fleet.hosts
        for host, plan in self._until_end(cycle(product(hosts, CallPlan))):
            if plan is CallPlan.LIMIT:
                racers = product(hosts, AMOUNTS)
                calls = [racer.agents.add_call(plan, TIGHT_LIMIT.call(amount), "limited") for racer, amount in racers]
            else:
                calls = [host.agents.new_call(plan)]
            await asyncio.gather(*(call.follow_plan() for call in calls))
            self.plans[plan] += sum(call.record.is_complete for call in calls)
            await asyncio.sleep(self._cycle_seconds / 100)

    async def _inject_faults(self) -> None:
        interval = self._cycle_seconds / len(self.faults.all)
        for number, fault in enumerate(self._until_end(cycle(self.faults.all))):
            if (due := (number + 0.5) * interval) > self.seconds:
                return
            await asyncio.sleep(due - self._elapsed)
            self.faults.require_running()
            started_ms = now_ms()
            await asyncio.to_thread(fault)
            self._fault_periods.append((started_ms, now_ms()))
            self.injected[fault.__name__] += 1
            self._print(f"{fault.__name__} took {(now_ms() - started_ms) / 1000:.0f} s")

    async def _call_and_sample(self, path: Path) -> None:
        """Take each sample between two batches of calls, because every call in progress has an open connection."""
        kinds = mixed_calls()
        batch_size = math.ceil(CALLS_PER_SECOND * self._cycle_seconds / SAMPLES_PER_CYCLE)
        with path.open("w", buffering=1) as file:
            writer = csv.writer(file)
            writer.writerow(("seconds", "calls", "process", *Usage._fields))
            for number in self._until_end(count()):
                await self.load.run(islice(kinds, batch_size), CALLS_PER_SECOND)
                calls = self.load.completed.total()
                usages = self._fleet.usage()
                for name, usage in usages.items():
                    self.samples[name].append(usage)
                    writer.writerow((round(self._elapsed), calls, name, *(round(value, 2) for value in usage)))
                if number % 2:
                    shown = (
                        f"{name}: {usage.memory_mib:.0f} MiB, {usage.files} files, {usage.threads} threads"
                        for name, usage in usages.items()
                        if name.endswith("-1")
                    )
                    self._print(f"{calls} calls; {'; '.join(shown)}")

    def _print_summary(self) -> None:
        for title, counts in (
            ("Calls", self.load.completed.items()),
            ("Diverted calls", self.load.diverted.items()),
            ("Plans", self.plans.items()),
            ("Faults", self.injected.items()),
        ):
            print(f"{title}: {', '.join(f'{number} {name}' for name, number in counts) or 'none'}")
        print("Medians of each period, for the processes that were never restarted:")
        for resource, (name, samples) in product(PLATEAUS, self.survivors.items()):
            medians = levels([getattr(sample, resource) for sample in samples])
            print(f"  {resource:10} {name:9}", *(f"{value:6.1f}" for value in medians), flush=True)

    def _collect(self) -> RunData:
        cluster = self._fleet.cluster
        exports = cluster.verify()
        return RunData(
            cluster.genesis,
            self._fleet.workload.operations,
            {node: AuditLogExport.after(archives_in(cluster), lines, node) for node, lines in exports.items()},
            Expectations(),
            healed_ms=now_ms(),
            end_ms=now_ms(),
            calls=self._fleet.calls,
            fault_periods=self._fault_periods,
        )


async def warm_up(fleet: RunningFleet, seconds: float) -> None:
    """Fill the caches with the calls of `seconds` at three times the pace of the run.

    The sidecar that will be killed takes the additional calls. In the other sidecar, their transcripts would expire
    during the run, and the freed memory would hide a leak.
    """
    survivor, victim = fleet.hosts
    speedup = 3
    hosts = SHARES * [survivor] + (speedup * (SHARES + 1) - SHARES) * [victim]
    load = Load(hosts, CONVERSATIONS, lambda _, number: f"warm-up-{number}")
    load.age()
    calls_per_second = speedup * CALLS_PER_SECOND
    calls = round(calls_per_second * seconds)
    print(f"Warming up with {calls} calls, which take at least {seconds / 60:g} minutes.", flush=True)
    async with asyncio.timeout(2 * seconds + OVERTIME_SECONDS):
        await load.run(islice(mixed_calls(), calls), calls_per_second)
    assert load.diverted.total() <= calls / 100, load.diverted


async def soak(directory: Path, seconds: float, samples_file: Path) -> SoakRun:
    """Run a cluster in `directory` for `seconds`, and write the samples to a CSV file as they are taken."""
    rules = replace(ARCHIVING_RULES, audit_log_mib=512, checkpoint_interval_ms=60_000)
    async with running_fleet(directory, 2, rules, memory_mib=440, permits=PermitSettings(max_log_mib=16)) as fleet:
        await warm_up(fleet, min(WARM_UP_SECONDS, seconds))
        run = SoakRun(fleet, seconds)
        await run.run(samples_file)
    return run
