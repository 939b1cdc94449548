"""What is changed in a node's process: that it is the right place, acts only when armed, and leaves a trace."""

from __future__ import annotations

import json
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tests.support.ledger_builder import LedgerBuilder

from acp_harness.faults.instrumented_node import Control, InsideDirectory
from acp_harness.faults.node_faults import _SQLITE, Clock, Crash, DiskError, InsideFault, Late, SlowDisk, Withholding


def test_what_is_armed_is_seen_inside_and_what_happens_there_outside(tmp_path: Path) -> None:
    directory = InsideDirectory(tmp_path / "node-1")
    control = Control(directory.path)
    assert control.armed == []
    directory.arm("silent 1", Withholding(messages=("offer",)))
    directory.arm("late 2", Late())
    time.sleep(0.02)  # it looks now and then
    silent, late = control.armed
    assert (silent, late) == (Withholding(messages=("offer",)), Late())
    for number in range(500):
        silent.tell(f"did not speak {number}")
    assert directory.effects("silent 1")[0] == "did not speak 0"
    assert len(directory.effects("silent 1")) == 100, "they are bounded"
    assert directory.effects("late 2") == []
    directory.disarm("silent 1")
    time.sleep(0.02)
    assert control.armed == [late]
    assert control.armed[0] is late, "it keeps count"


STORE = """
import time
from acp_harness.simulation.signatures import fast_signatures
from replication._util.codec import encode
from replication.schema.genesis import parse_genesis
from replication.storage.database import Store, Write
from replication.ordering.safety_rules import SafetyState
with fast_signatures():
    store = Store.open(control.path / 'ledger.db', parse_genesis((control.path / 'genesis.json').read_bytes()))
def promise(number):
    began = time.monotonic()
    try:
        store.write(Write(promises={'signed': encode(SafetyState(number))}))
    except Exception as error:
        print(type(error).__name__, error)
    return time.monotonic() - began
"""


def run_inside(directory: Path, code: str, *faults: InsideFault) -> subprocess.CompletedProcess[str]:
    """Run code in a process that is changed as a node under test is; its store has nothing in it yet."""
    inside = InsideDirectory(directory)
    for fault in faults:
        inside.arm(fault.kind, fault)
    program = (
        "from pathlib import Path\nfrom acp_harness.faults.instrumented_node import Control, install\n"
        f"control = Control(Path({str(directory)!r}))\ninstall(control)\n{code}"
    )
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)


@pytest.fixture
def store(tmp_path: Path, fast_signatures: None) -> Path:
    """A directory with a new store."""
    from replication.storage.database import Store

    genesis = LedgerBuilder().genesis
    (tmp_path / "genesis.json").write_bytes(genesis.raw)
    Store.create(tmp_path / "ledger.db", genesis)
    return tmp_path


@pytest.mark.parametrize(("point", "kept"), [("before-promise", 1), ("torn-promise", 1), ("after-promise", 2)])
def test_a_crash_at_a_point_is_a_kill_that_was_written_down(store: Path, point: str, kept: int) -> None:
    fault = Crash(point=point, passes=2)  # type: ignore[arg-type]  # one of its words
    done = run_inside(store, STORE + "promise(1)\npromise(2)\nprint('survived')", fault)
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert "survived" not in done.stdout
    assert InsideDirectory(store).effects("crash") == [f"SIGKILL: {point}"]
    again = run_inside(store, STORE + "print(store.promise('signed').decode())")
    assert json.loads(again.stdout)["epoch"] == kept, again.stderr


@pytest.mark.parametrize(("error", "words"), [("EIO", "disk I/O error"), ("ENOSPC", "database or disk is full")])
def test_a_failing_disk_stops_the_store(store: Path, error: str, words: str) -> None:
    fault = DiskError(operation="write", error=error)  # type: ignore[arg-type]  # one of its words
    done = run_inside(store, STORE + "promise(1)\npromise(2)", fault)
    first, second = done.stdout.splitlines()
    assert first.startswith("StoreError")
    assert words in first
    assert "not usable any more" in second
    assert InsideDirectory(store).effects("disk-error") == [f"{error} on write"]


def test_a_slow_disk_takes_its_time_and_nothing_happens_unarmed(store: Path) -> None:
    assert float(run_inside(store, STORE + "print(promise(1))", SlowDisk(sync_ms=300.0)).stdout) >= 0.3
    assert InsideDirectory(store).effects("slow-disk")
    assert run_inside(store, STORE + "promise(1)\nprint('survived')").stdout == "survived\n"


@pytest.mark.parametrize(("jump", "low", "high"), [(3600.0, 3590, 3800), (-60.0, -70, 60)])
def test_a_wrong_clock_is_off_while_it_is_armed(tmp_path: Path, jump: float, low: float, high: float) -> None:
    program = (
        "import time\nprint(time.time())\n"
        "from replication.node.driver import NodeClock\nprint(NodeClock()() / 1000)\n"
        "(control.path / 'armed.json').write_text('{}')\ntime.sleep(0.02)\nprint(time.time_ns() / 1e9)"
    )
    now = time.time()
    done = run_inside(tmp_path, program, Clock(jump_seconds=jump))
    wrong, node, right = (float(word) - now for word in done.stdout.split())
    assert low < wrong < high
    assert low < node < high
    assert -1 < right < 120
    assert InsideDirectory(tmp_path).effects("clock")


def test_the_errors_are_those_of_sqlite() -> None:
    """The store tells a disk that refuses from damage by these numbers."""
    assert {code for code, _ in _SQLITE.values()} == {sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL}
