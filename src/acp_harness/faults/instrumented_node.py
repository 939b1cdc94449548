"""The side of a drill that is inside of a node's process: the real server, changed from outside.

    python -m acp_harness.faults.instrumented_node --node-dir NODE_DIR --inside DIRECTORY --drill PID

runs what `acp node` runs, started in the same way; before, a few functions are replaced by ones that ask the faults
which the drill has armed (`inside_faults`). Nothing in a production node can be told to lie or to crash: what does that
is here, in code that production never imports.

The two sides talk by files in a directory of the node's own, outside of its node directory:

    armed.json      the faults that are armed now; replaced by the drill while the node runs
    effects.jsonl   what they did, one JSON object a line, written before the deed (it may be the last)
    said.jsonl      every binding statement of the voter that has left the process, signed, in canonical JSON
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import json
import os
import runpy
import signal
import sqlite3
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from acp_harness.faults.node_faults import InsideFault

MAX_EFFECTS: Final = 100
"""How many different deeds of one armed fault are written down."""

LOOK_SECONDS: Final = 0.005
"""How often the node looks whether something else is armed."""

PR_SET_PDEATHSIG: Final = 1
"""Of <linux/prctl.h>."""


class InsideDirectory:
    """The drill's view of one node's directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir(parents=True, exist_ok=True)
        self._armed: dict[str, InsideFault] = {}
        self._write()

    def command(self, node_dir: Path) -> list[str]:
        """What runs the node of this node directory so that faults can be armed in it."""
        options = ("--node-dir", node_dir.resolve(), "--inside", self.path.resolve(), "--drill", os.getpid())
        return [sys.executable, "-P", "-m", "acp_harness.faults.instrumented_node", *map(str, options)]

    @property
    def said(self) -> list[bytes] | None:
        """The statements that have left the node; None if nobody listened."""
        log = self.path / "said.jsonl"
        return log.read_bytes().splitlines() if log.exists() else None

    def arm(self, who: str, fault: InsideFault) -> None:
        self._armed[who] = fault
        self._write()

    def disarm(self, who: str) -> None:
        if self._armed.pop(who, None) is not None:
            self._write()

    def effects(self, who: str) -> list[str]:
        log = self.path / "effects.jsonl"
        lines = log.read_text(encoding="utf-8").splitlines() if log.exists() else []
        return [text for name, text in map(json.loads, lines) if name == who]

    def _write(self) -> None:
        draft = self.path / ".armed.new"
        draft.write_bytes(msgspec.json.encode(self._armed))
        draft.replace(self.path / "armed.json")


class Control:
    """The node's view: what is armed at this moment. Safe to ask from any thread, and cheap enough to ask always."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.look_at = 0.0
        self.driver: Any = None
        self.leave: Callable[[str | None, Any], None]
        """The node's driver, and how a message leaves it when no fault has anything more to say."""
        self._text = b"{}"
        self._armed: dict[str, InsideFault] = {}
        self._told: dict[str, set[str]] = {}
        self._monotonic = time.monotonic
        self._logs = {
            name: os.open(path / name, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            for name in ("effects.jsonl", "said.jsonl")
        }

    @property
    def armed(self) -> list[InsideFault]:
        """The faults that are armed now. Each stays one object while it is, and keeps count in it."""
        now = self._monotonic()
        if now >= self.look_at:
            self.look_at = float("inf")  # reading may import modules, which ask for the time, and so come here
            text = (self.path / "armed.json").read_bytes()
            if text != self._text:
                self._armed = self._read(text)
                self._text = text
            self.look_at = now + LOOK_SECONDS
        return list(self._armed.values())

    def _read(self, text: bytes) -> dict[str, InsideFault]:
        from acp_harness.faults.scenario import AnyFault

        found: dict[str, Any] = msgspec.json.decode(text, type=dict[str, AnyFault])
        for who, fault in found.items():
            fault.arm(self, who)
        return {who: self._armed.get(who, fault) for who, fault in found.items()}

    def effect(self, who: str, text: str) -> None:
        """Write down what is about to happen, the same words once. It survives SIGKILL, which may come next."""
        told = self._told.setdefault(who, set())
        if text not in told and len(told) < MAX_EFFECTS:
            told.add(text)
            self.write("effects.jsonl", json.dumps([who, text]).encode())

    def write(self, log: str, line: bytes) -> None:
        os.write(self._logs[log], line + b"\n")

    def reach(self, point: str) -> None:
        """The program is at a named point: whoever is armed may delay it, let it fail, or end it there."""
        for fault in self.armed:
            fault.reached(point)


def change_clock(control: Control) -> None:
    """Replace `time.time` and `time.time_ns`. Only the wall clock: `time.monotonic`, the dates by which TLS judges
    certificates, and the kernel's own timers stay right, as they do on a host whose wall clock is set.
    """
    right_ns = time.time_ns

    def time_ns() -> int:
        now_ns = right_ns()
        return now_ns + sum(fault.clock_error_ns() for fault in control.armed)

    time.time_ns = time_ns
    time.time = lambda: time_ns() / 1e9


def change_disk(control: Control) -> None:
    """Have every SQL statement of the store pass by here: "write" or "sync"."""
    points = {"INSERT": "write", "UPDATE": "write", "COMMIT": "sync"}

    class Watched(sqlite3.Connection):
        def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
            control.reach(points.get(sql.lstrip()[:6].upper(), ""))
            return super().execute(sql, *parameters)

        def executemany(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
            control.reach(points.get(sql.lstrip()[:6].upper(), ""))
            return super().executemany(sql, *parameters)

    connect = sqlite3.connect
    sqlite3.connect = lambda *arguments, **options: connect(*arguments, **{"factory": Watched, **options})


def main(arguments: Sequence[str] | None = None) -> None:
    """Become the node. Ends the process with the exit code of `acp node`."""
    parser = argparse.ArgumentParser(prog="inside", description="A node whose behavior a drill can change.")
    parser.add_argument("--node-dir", type=Path, required=True)
    parser.add_argument("--inside", type=Path, required=True)
    parser.add_argument("--drill", type=int, required=True, help="pid of the parent")
    options = parser.parse_args(arguments)
    _die_with(options.drill)
    install(Control(options.inside))
    sys.argv = ["acp", "node", "run", "--node-dir", str(options.node_dir)]
    runpy.run_module("replication.cli", run_name="__main__", alter_sys=True)


def install(control: Control) -> None:
    control.look_at = float("inf")  # nothing is armed until all is there
    change_clock(control)  # before anything is imported that keeps the function itself
    change_disk(control)
    from acp_harness.faults.byzantine import stand_between

    stand_between(control)
    control.look_at = 0.0


def _die_with(drill: int) -> None:
    """Have the kernel kill this process when its parent dies, so that no drill leaves a node behind."""
    # Where there is no such call (prctl is Linux's), the node works as well, and has to be stopped by hand.
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))
    if os.getppid() != drill:
        sys.exit("the drill is gone")  # before the kernel could be asked


if __name__ == "__main__":
    main()
