"""Tests of the fault injector's timing: durations, extensions, ordering and pauses of the machine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from acp_harness.faults import injector
from acp_harness.faults.injector import FaultInjector
from acp_harness.faults.kinds.fault import Fault
from acp_harness.faults.scenario import FaultLog
from acp_harness.faults.testbed.cluster import ClusterState, ClusterUnderTest
from acp_harness.faults.testbed.namespaces import Namespaces
from acp_harness.faults.testbed.proxy import Links

pytestmark = pytest.mark.slow

VOTERS = ("node-1", "node-2", "node-3", "node-4")
GENESIS: Any = SimpleNamespace(epoch=SimpleNamespace(ids=VOTERS))
NODES: Any = {voter: SimpleNamespace(voter=voter, exits=[]) for voter in VOTERS}
UPPER_BOUND_MS = 10_000
"""A limit that is below every timeout in these tests, but generous enough for a busy machine."""


class StubFault(Fault):
    """A fault that takes effect after `effect_delay_seconds` and needs `heal_seconds` to heal."""

    effect_delay_seconds: float = 0.0
    heal_seconds: float = 0.0

    async def inject(self) -> None:
        self.effect_ms = self.cluster.now_ms() + self.effect_delay_seconds * 1000

    async def observe(self) -> None:
        if self.cluster.now_ms() >= self.effect_ms:
            self.record_effect("took effect")

    async def heal(self) -> None:
        await asyncio.sleep(self.heal_seconds)


class SlowToShow(StubFault):
    """A separate fault kind, used for faults that take effect late."""


class SlowToHeal(StubFault):
    """A separate fault kind, used for faults that heal slowly."""


class SlowToInject(StubFault):
    """A fault that takes effect at the end of a slow injection."""

    async def inject(self) -> None:
        await asyncio.sleep(0.3)
        await super().inject()
        await self.observe()


IMMEDIATE = StubFault(target="coordinator")
SLOW_TO_SHOW = SlowToShow(effect_delay_seconds=0.6)
NEVER_SHOWS = StubFault(effect_delay_seconds=1000.0)
SLOW_TO_HEAL = SlowToHeal(heal_seconds=0.5)
PLANNED = FaultLog(1, IMMEDIATE, 0, 200)


class StubCluster(ClusterUnderTest):
    """A cluster without nodes, whose state is supplied by the test."""

    now: Callable[[float], ClusterState] = staticmethod(lambda _now_ms: ClusterState("node-1"))

    async def current_state(self) -> ClusterState:
        return self.now(self.now_ms())


def stub_cluster(directory: Path, **options: Any) -> StubCluster:
    unused = cast("Any", None)
    return StubCluster(directory, GENESIS, NODES, unused, Links({}, 1), Namespaces(()), unused, "", **options)


@pytest.fixture(autouse=True)
def _fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(injector, "EFFECT_SECONDS", 30.0)
    monkeypatch.setattr(injector, "OBSERVE_SECONDS", 0.02)


def run_schedule(tmp_path: Path, *schedule: FaultLog, seconds: float = 0.0, **options: Any) -> list[FaultLog]:
    """Execute a schedule on a stub cluster, ending the fault phase after `seconds`."""

    async def main() -> list[FaultLog]:
        cluster = stub_cluster(tmp_path, **options.pop("cluster", {}))
        if "now" in options:
            cluster.now = options.pop("now")
        injector = FaultInjector(
            [replace(log, effects=[], node_violations=[]) for log in schedule], cluster, 1, **options
        )
        injector.start()
        await asyncio.sleep(seconds)
        async with asyncio.timeout(60):
            await injector.heal()
        await injector.close()
        return list(injector.logs)

    return asyncio.run(main())


def duration_ms(log: FaultLog) -> float:
    assert log.began_ms is not None
    assert log.ended_ms is not None
    return log.ended_ms - log.began_ms


def test_timed_fault_can_outlast_the_fault_phase(tmp_path: Path) -> None:
    (log,) = run_schedule(tmp_path, PLANNED)
    assert log.took_effect
    assert 200 <= duration_ms(log) < UPPER_BOUND_MS


def test_fault_is_extended_until_it_has_an_observable_effect(tmp_path: Path) -> None:
    (log,) = run_schedule(tmp_path, replace(PLANNED, fault=SLOW_TO_SHOW))
    assert log.took_effect
    assert 600 <= duration_ms(log) < UPPER_BOUND_MS


def test_ineffective_fault_ends_after_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(injector, "EFFECT_SECONDS", 0.3)
    (log,) = run_schedule(tmp_path, replace(PLANNED, fault=NEVER_SHOWS))
    assert not log.took_effect
    assert 500 <= duration_ms(log) < UPPER_BOUND_MS


def test_fault_without_duration_lasts_until_fault_phase_ends(tmp_path: Path) -> None:
    (log,) = run_schedule(tmp_path, replace(PLANNED, end_ms=None), seconds=0.4)
    assert 300 <= duration_ms(log) < UPPER_BOUND_MS


def test_fault_without_duration_is_healed_after_timed_faults(tmp_path: Path) -> None:
    open_ended, timed = run_schedule(
        tmp_path, replace(PLANNED, end_ms=None), replace(PLANNED, number=2, fault=SLOW_TO_HEAL)
    )
    assert (open_ended.ended_ms or 0) >= (timed.ended_ms or 0) >= 600


def test_fault_waits_until_earlier_faults_are_healed(tmp_path: Path) -> None:
    first = replace(PLANNED, fault=SLOW_TO_HEAL)
    overlapping = replace(PLANNED, number=2, start_ms=100, end_ms=900)
    later = replace(PLANNED, number=3, start_ms=200, end_ms=400)
    first_log, overlapping_log, later_log = run_schedule(tmp_path, first, overlapping, later)
    assert overlapping_log.began_ms is not None
    assert first_log.ended_ms is not None
    assert later_log.began_ms is not None
    assert overlapping_log.began_ms < first_log.ended_ms <= later_log.began_ms
    assert duration_ms(later_log) >= 200


def test_fault_waits_until_earlier_permanent_fault_is_injected(tmp_path: Path) -> None:
    permanent = replace(PLANNED, fault=SlowToInject(permanent=True), end_ms=None)
    permanent_log, later_log = run_schedule(tmp_path, permanent, replace(PLANNED, number=2, start_ms=100))
    assert permanent_log.effects[0].at_ms <= (later_log.began_ms or 0)


def test_random_faults_respect_max_concurrent(tmp_path: Path) -> None:
    schedule = [
        replace(PLANNED, number=1, fault=SLOW_TO_HEAL, end_ms=50, is_random=True),
        replace(PLANNED, number=2, fault=SLOW_TO_SHOW, start_ms=50, end_ms=100, is_random=True),
        replace(PLANNED, number=3, fault=IMMEDIATE, start_ms=100, end_ms=150, is_random=True),
    ]
    first, second, third = run_schedule(tmp_path, *schedule, seconds=0.3, max_concurrent=2)
    assert (first.ended_ms or 0) > (second.began_ms or 0)
    assert (third.began_ms or 0) >= (first.ended_ms or 0)


def test_late_random_fault_is_skipped_if_its_kind_already_ran(tmp_path: Path) -> None:
    schedule = [
        replace(PLANNED, number=1, fault=SLOW_TO_HEAL, end_ms=50, is_random=True),
        replace(PLANNED, number=2, fault=SLOW_TO_HEAL, start_ms=50, end_ms=100, is_random=True),
        replace(PLANNED, number=3, fault=IMMEDIATE, start_ms=100, end_ms=150, is_random=True),
    ]
    first, second, third = run_schedule(tmp_path, *schedule, seconds=0.2)
    assert (first.took_effect, second.took_effect, third.took_effect) == (True, False, True)
    assert second.problem == "skipped because the fault phase had ended"


@pytest.mark.parametrize(
    ("states", "slowdown", "min_end_ms"),
    [
        (
            {0: ClusterState("node-1"), 500: ClusterState("node-2", (0, 1), 7), 700: ClusterState("node-2", (0, 1), 8)},
            50.0,
            700,
        ),
        (
            {0: ClusterState("node-1"), 100: ClusterState("node-2", (0, 1), 7), 600: ClusterState("node-2", (0, 1), 8)},
            50.0,
            600,
        ),
        # The new coordinator commits nothing.
        ({0: ClusterState("node-1"), 500: ClusterState("node-2", (0, 1), 7)}, 2.0, 1_000),
        ({0: ClusterState("node-1")}, 2.0, 1_000),
    ],
)
def test_fault_can_last_until_view_change_completes(
    states: dict[int, ClusterState], slowdown: float, min_end_ms: int, tmp_path: Path
) -> None:
    """The extension is limited to the planned duration, scaled by the slowdown."""
    planned = replace(PLANNED, end_ms=500, fault=StubFault(target="coordinator", until_view_change=True))
    (log,) = run_schedule(tmp_path, planned, now=StateSequence(states).next, cluster={"slowdown": slowdown})
    assert min_end_ms <= (log.ended_ms or 0) < UPPER_BOUND_MS


class StateSequence:
    """Cluster states that become current in order, each at its time or later, so that a late caller skips no state."""

    def __init__(self, due: dict[int, ClusterState]) -> None:
        self._due = sorted(due.items(), key=lambda item: item[0])

    def next(self, now_ms: float) -> ClusterState:
        _, current_state = self._due[0]
        if len(self._due) > 1 and now_ms >= self._due[1][0]:
            del self._due[0]
        return current_state


def test_harness_clock_excludes_machine_pauses(tmp_path: Path) -> None:
    async def main() -> tuple[float, float]:
        cluster = stub_cluster(tmp_path)
        await asyncio.sleep(0.4)
        cluster.record_wakeup(100)
        cluster.record_wakeup(cluster.now_ms() - 50)  # A short delay is not a pause.
        return cluster.now_ms(), cluster.active_ms()

    now_ms, active_ms = asyncio.run(main())
    assert active_ms <= 150 < 400 <= now_ms


def test_fault_ordering_compares_scheduled_end_and_start_times() -> None:
    later = replace(PLANNED, number=2, start_ms=200, end_ms=200)
    assert PLANNED.ends_before(later)
    assert not later.ends_before(later)
    assert not replace(PLANNED, end_ms=201).ends_before(later)
    assert not replace(PLANNED, end_ms=None).ends_before(later)
