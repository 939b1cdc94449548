"""The entry point of a node or sidecar process into which the harness can inject faults.

    python -m acp_harness.faults.instrumented_node --control-dir DIR --parent-pid PID node run --node-dir DIR

This module patches the clock, SQLite and a few methods of the node so that they consult the armed faults (see
`control`), and then runs the `acp` command unchanged. Production code never imports this module, so a production node
cannot be made to crash or equivocate on request.
"""

from __future__ import annotations

import argparse
import runpy
import sqlite3
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from acp_harness.faults.testbed.control import SCRIPT_FILE, ArmedFault, FaultControl
from acp_harness.lifetime import attaching_children, end_with_parent


def decode_faults(text: bytes) -> dict[str, ArmedFault]:
    """Parse the content of `armed.json` into faults by fault ID."""
    from acp_harness.faults.scenario import AnyFault  # Imports the product, so it must follow `patch_clock`.

    faults: dict[str, Any] = msgspec.json.decode(text, type=dict[str, AnyFault])
    return faults


def patch_clock(control: FaultControl) -> None:
    """Replace `time.time` and `time.time_ns` with versions that add the armed faults' clock error.

    `time.monotonic`, TLS certificate validation and kernel timers are unaffected.
    """
    real_time_ns = time.time_ns

    def time_ns() -> int:
        now_ns = real_time_ns()
        return now_ns + sum(fault.clock_error_ns() for fault in control.armed)

    time.time_ns = time_ns
    time.time = lambda: time_ns() / 1e9


def patch_sqlite(control: FaultControl) -> None:
    """Patch SQLite connections so that each statement reaches the code point "write" or "sync" before it runs."""
    points = {"INSERT": "write", "UPDATE": "write", "COMMIT": "sync"}

    class InstrumentedConnection(sqlite3.Connection):
        def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
            control.reach(points.get(sql.lstrip()[:6].upper(), ""))
            return super().execute(sql, *parameters)

        def executemany(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
            control.reach(points.get(sql.lstrip()[:6].upper(), ""))
            return super().executemany(sql, *parameters)

    connect = sqlite3.connect
    sqlite3.connect = lambda *arguments, **options: connect(
        *arguments, **{"factory": InstrumentedConnection, **options}
    )


def main(arguments: Sequence[str] | None = None) -> None:
    """Run an `acp` command with instrumentation, and exit with its exit code."""
    parser = argparse.ArgumentParser(prog="instrumented_node", description="Run a node with fault-injection hooks.")
    parser.add_argument("--control-dir", type=Path, required=True, help="Directory in which the harness arms faults.")
    parser.add_argument("--parent-pid", type=int, required=True, help="Process ID of the harness.")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="Arguments of acp.")
    options = parser.parse_args(arguments)
    end_with_parent(options.parent_pid)
    install(options.control_dir)
    sys.argv = ["acp", *options.command]
    with attaching_children():
        runpy.run_module("replication.cli", run_name="__main__", alter_sys=True)


def install(control_dir: Path) -> FaultControl:
    """Install all patches in this process, and return the control that they consult."""
    control = FaultControl(control_dir, decode_faults)
    control.next_poll = float("inf")  # No fault may be armed until all patches are in place.
    patch_clock(control)
    patch_sqlite(control)
    # The product is imported only now, because its modules may keep references to the original clock functions.
    from acp_harness.faults.hooks import install_hooks

    install_hooks(control)
    if (control_dir / SCRIPT_FILE).exists():
        from acp_harness.faults.rehearsal.node_side import install_rehearsal

        install_rehearsal(control)
    # The first call imports every fault class. In a running coordinator, that pause could cause a view change.
    decode_faults(b"{}")
    control.next_poll = 0.0
    return control


if __name__ == "__main__":
    main()
