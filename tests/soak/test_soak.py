"""The soak test: after `SOAK_MINUTES` of tool calls, faults and archives, nothing has leaked and no invariant broke.

The samples and the logs of each run stay in a new directory in `SOAK_DIR`.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import time
import traceback
from pathlib import Path

import pytest
from tests.soak.soak_run import CALLS_PER_SECOND, CYCLE_SECONDS, SURVIVORS, SoakRun, soak
from tests.support.enforcer.fleet_load import TIGHT_LIMIT, Kind
from tests.support.resources import PLATEAUS, levels

from acp_harness.faults import checks
from acp_harness.faults.calls import CallPlan, Event
from acp_harness.faults.outcome import Status
from acp_harness.simulation.limit_invariant import LimitInvariant

MINUTES = float(os.environ.get("SOAK_MINUTES", "0"))

pytestmark = [
    pytest.mark.timeout(0),
    pytest.mark.skipif(not MINUTES, reason="NOT RUN: use `make soak-cluster`, which sets SOAK_MINUTES"),
]


@pytest.fixture(scope="module")
def run() -> SoakRun:
    output = Path(os.environ.get("SOAK_DIR", ".soak"), time.strftime("cluster-%Y%m%d-%H%M%S"))
    output.mkdir(parents=True)
    print(f"\nRunning for {MINUTES:g} minutes. The samples and logs are kept in {output}.", flush=True)
    with tempfile.TemporaryDirectory(prefix="acp-soak-") as scratch:
        try:
            return asyncio.run(soak(Path(scratch), 60 * MINUTES, output / "samples.csv"))
        except Exception:  # Otherwise every test would repeat the traceback.
            traceback.print_exc()
            pytest.exit("the soak test did not reach its end", pytest.ExitCode.TESTS_FAILED)
        finally:
            for log in Path(scratch).rglob("node.log"):
                shutil.copy(log, output / f"{log.parent.name}.log")


def test_soak_did_at_least_half_of_each_kind_of_work(run: SoakRun) -> None:
    cycles = max(1, run.seconds / CYCLE_SECONDS)
    assert run.load.completed.total() >= CALLS_PER_SECOND * run.seconds / 2
    assert run.load.diverted.total() <= run.load.completed.total() / 100
    assert min(run.load.completed[kind] for kind in Kind) >= cycles
    assert min(run.plans[plan] for plan in CallPlan) >= cycles
    assert min(run.injected[fault.__name__] for fault in run.faults.all) >= cycles / 2


def test_soak_kept_working_until_its_end(run: SoakRun) -> None:
    """A cluster that stalls has level resources too."""
    times = [step.end_ms for call in run.data.calls for step in call.find(Event.RAN)]
    last_third_ms = run.started_ms + 1000 * run.seconds * 2 / 3
    assert sum(time_ms > last_third_ms for time_ms in times) >= CALLS_PER_SECOND * run.seconds / 3 / 2


def test_soak_never_restarted_one_process_of_each_kind(run: SoakRun) -> None:
    assert run.survivors.keys() >= {*SURVIVORS, "sidecar-1"}
    assert any(name.startswith("policy") for name in run.survivors)


@pytest.mark.skipif(MINUTES < 60, reason="NOT RUN: the caches need the warm-up and half an hour to fill")
@pytest.mark.parametrize("resource", PLATEAUS)
def test_soak_resource_levels_off(run: SoakRun, resource: str) -> None:
    series = {name: [getattr(sample, resource) for sample in samples] for name, samples in run.survivors.items()}
    assert {name: levels(values) for name, values in series.items() if not PLATEAUS[resource].is_reached(values)} == {}


@pytest.mark.parametrize(
    "check",
    [
        checks.check_agreement,
        checks.check_exports,  # Each export begins with the archives.
        checks.check_durability,
        checks.check_immutability,
        checks.check_no_equivocation,
        checks.check_denied_calls,  # This includes the emails to addresses without a trusted origin.
        checks.check_withdrawn_calls,
        checks.check_approved_calls,
        checks.check_quarantined_calls,
        checks.check_granted_calls,
        checks.check_calls_under_faults,
    ],
)
def test_soak_invariant_holds(run: SoakRun, check: checks.Check) -> None:
    result = check(run.data)
    print(f"\n{result.name}: {result.detail}")
    assert result.status is Status.PASSED, result.violations


def test_soak_limit_is_reached_and_never_exceeded(run: SoakRun) -> None:
    log = run.data.longest
    invariant = LimitInvariant(TIGHT_LIMIT, run.data.genesis.epoch.max_faulty)
    assert list(log.limit_violations(invariant)) == []
    print(f"\nlimit: {len(invariant.calls)} calls; the fullest window has {invariant.fullest} of {TIGHT_LIMIT.max}")
    calls = [call for call in run.data.calls if call.plan is CallPlan.LIMIT]
    assert {step.request for call in calls for step in call.find(Event.RAN)} <= log.approved_requests.keys()
    assert invariant.calls
    assert any(call.tool == TIGHT_LIMIT.tool and call.find(Event.DENIED) for call in calls)
