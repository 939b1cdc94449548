"""Tests of the hooks in an instrumented node process: where they act, when they act, and what they log."""

from __future__ import annotations

import json
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder

from acp_harness.faults.instrumented_node import decode_faults
from acp_harness.faults.kinds.node_faults import (
    _SQLITE_ERRORS,
    ClockSkew,
    Crash,
    DelayOutgoing,
    DiskError,
    DropOutgoing,
    InProcessFault,
    SlowDisk,
)
from acp_harness.faults.testbed.control import ControlDirectory, FaultControl

pytestmark = pytest.mark.slow


def test_control_channel_delivers_faults_and_reports_their_effects(tmp_path: Path) -> None:
    directory = ControlDirectory(tmp_path / "node-1")
    control = FaultControl(directory.path, decode_faults)
    assert control.armed == []
    directory.arm("silent 1", DropOutgoing(messages=("offer",)))
    directory.arm("late 2", DelayOutgoing())
    time.sleep(0.02)  # longer than the polling interval
    silent, late = control.armed
    assert isinstance(silent, InProcessFault)
    assert (silent, late) == (DropOutgoing(messages=("offer",)), DelayOutgoing())
    for number in range(500):
        silent.report_effect(f"dropped message {number}")
    assert directory.effects("silent 1")[0] == "dropped message 0"
    assert len(directory.effects("silent 1")) == 100, "the number of logged effects is limited"
    assert directory.effects("late 2") == []
    directory.disarm("silent 1")
    time.sleep(0.02)
    assert control.armed == [late]
    assert control.armed[0] is late, "an armed fault keeps its state"


STORE = """
import time
from acp_harness.simulation.signatures import fast_signatures
from replication._util.codec import encode
from replication.protocol.schema.genesis import parse_genesis
from replication.node.storage.store import Store, Write
from replication.protocol.ordering.safety_rules import SafetyState
with fast_signatures():
    store = Store.open(control.path / 'ledger.db', parse_genesis((control.path / 'genesis.json').read_bytes()))
def write_state(number):
    began = time.monotonic()
    try:
        store.write(Write(hard_state={'signed': encode(SafetyState(number))}))
    except Exception as error:
        print(type(error).__name__, error)
    return time.monotonic() - began
"""


def run_instrumented(directory: Path, code: str, *faults: InProcessFault) -> subprocess.CompletedProcess[str]:
    """Run Python code in an instrumented process with the given faults armed."""
    control_dir = ControlDirectory(directory)
    for fault in faults:
        control_dir.arm(fault.kind, fault)
    program = (
        "from pathlib import Path\nfrom acp_harness.faults.instrumented_node import install\n"
        f"control = install(Path({str(directory)!r}))\n{code}"
    )
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)


@pytest.fixture
def store(tmp_path: Path, fast_signatures: None) -> Path:
    """Return a directory that contains a new, empty store."""
    from replication.node.storage.store import Store

    genesis = LedgerBuilder().genesis
    (tmp_path / "genesis.json").write_bytes(genesis.raw)
    Store.create(tmp_path / "ledger.db", genesis)
    return tmp_path


@pytest.mark.parametrize(
    ("point", "kept"), [("before-safety-write", 1), ("during-safety-write", 1), ("after-safety-write", 2)]
)
def test_crash_fault_kills_process_at_configured_crash_point(store: Path, point: str, kept: int) -> None:
    fault = Crash(point=point, occurrence=2)  # type: ignore[arg-type]  # the parameter is a valid literal
    process = run_instrumented(store, STORE + "write_state(1)\nwrite_state(2)\nprint('survived')", fault)
    assert process.returncode == -signal.SIGKILL, process.stderr
    assert "survived" not in process.stdout
    assert ControlDirectory(store).effects("crash") == [f"SIGKILL: {point}"]
    again = run_instrumented(store, STORE + "print(store.hard_state.get('signed').decode())")
    assert json.loads(again.stdout)["epoch"] == kept, again.stderr


@pytest.mark.parametrize(("error", "fragment"), [("EIO", "disk I/O error"), ("ENOSPC", "database or disk is full")])
def test_disk_error_fault_makes_store_unusable(store: Path, error: str, fragment: str) -> None:
    fault = DiskError(operation="write", error=error)  # type: ignore[arg-type]  # the parameter is a valid literal
    process = run_instrumented(store, STORE + "write_state(1)\nwrite_state(2)", fault)
    first, second = process.stdout.splitlines()
    assert first.startswith("StoreError")
    assert fragment in first
    assert "no longer usable" in second
    assert ControlDirectory(store).effects("disk-error") == [f"{error} on write"]


def test_slow_disk_fault_delays_writes_while_active(store: Path) -> None:
    assert float(run_instrumented(store, STORE + "print(write_state(1))", SlowDisk(sync_ms=300.0)).stdout) >= 0.3
    assert ControlDirectory(store).effects("slow-disk")
    assert run_instrumented(store, STORE + "write_state(1)\nprint('survived')").stdout == "survived\n"


@pytest.mark.parametrize(("jump", "low", "high"), [(3600.0, 3590, 3800), (-60.0, -70, 60)])
def test_clock_skew_fault_shifts_clock_only_while_active(tmp_path: Path, jump: float, low: float, high: float) -> None:
    program = (
        "import time\nprint(time.time())\n"
        "from replication.node.runtime.driver import NodeClock\nprint(NodeClock()() / 1000)\n"
        "(control.path / 'armed.json').write_text('{}')\ntime.sleep(0.02)\nprint(time.time_ns() / 1e9)"
    )
    now = time.time()
    process = run_instrumented(tmp_path, program, ClockSkew(jump_seconds=jump))
    wrong, node, right = (float(word) - now for word in process.stdout.split())
    assert low < wrong < high
    assert low < node < high
    assert -1 < right < 120
    assert ControlDirectory(tmp_path).effects("clock-skew")


def test_arming_the_first_fault_imports_no_module(tmp_path: Path) -> None:
    """An import would pause the node, and a scenario could mistake the resulting view change for the fault's effect."""
    armed = json.dumps({"fault": {"kind": "byzantine", "attacks": ["bad-block"]}})
    program = (
        "import sys\nbefore = set(sys.modules)\n"
        f"(control.path / 'armed.json').write_text({armed!r})\n"
        "print(len(control.armed), sorted(set(sys.modules) - before))"
    )
    assert run_instrumented(tmp_path, program).stdout == "1 []\n"


def test_disk_error_fault_uses_sqlite_error_codes() -> None:
    """The store uses these codes to distinguish a failing disk from a corrupt database."""
    assert {code for code, _ in _SQLITE_ERRORS.values()} == {sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL}
