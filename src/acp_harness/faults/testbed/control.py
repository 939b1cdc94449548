"""The file-based channel through which the harness arms faults inside a node process.

Each node has a control directory outside its node directory. `ControlDirectory` is the harness's end of the channel,
and `FaultControl` is the node's end. The directory contains these files:

    armed.json        The faults that are armed now. The harness replaces this file while the node runs.
    effects.jsonl     The effects of the armed faults. Each line is written first, because the effect may be a crash.
    statements.jsonl  Every binding statement that the voter has signed and sent, in canonical JSON.
    rehearsal.json    With a supplied policy, what the node must know about the run (`rehearsal.node_side`).
    answers.jsonl     The answers and the failures of a supplied policy.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

if TYPE_CHECKING:  # A node must import this module before the product, to patch the clock first.
    from acp_harness.lies import Style
    from acp_harness.simulation.host import Pairs
    from replication.protocol.ordering.messages import Message

ARMED_FILE: Final = "armed.json"
EFFECTS_FILE: Final = "effects.jsonl"
STATEMENTS_FILE: Final = "statements.jsonl"
SCRIPT_FILE: Final = "rehearsal.json"
ANSWERS_FILE: Final = "answers.jsonl"

MAX_EFFECTS: Final = 100
"""The maximum number of distinct effects that a node logs for one armed fault."""

POLL_SECONDS: Final = 0.005
"""The minimum interval at which a node rereads `armed.json`."""


class ArmedFault(Protocol):
    """The callbacks that an instrumented node invokes on each armed fault. `InProcessFault` documents them."""

    def arm(self, control: FaultControl, fault_id: str) -> None: ...
    def reached(self, point: str) -> None: ...
    def clock_error_ns(self) -> int: ...
    def outgoing(self, to: str, message: Message) -> Sequence[Message]: ...
    def ignores(self, sender: str, message: Message) -> bool: ...
    def serve(self, page: Pairs) -> Pairs: ...
    def lying_style(self) -> Style | None: ...
    def report_effect(self, text: str) -> None: ...


class ControlDirectory:
    """The harness's end of a node's control channel, which arms faults and reads their effects."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir(parents=True, exist_ok=True)
        self._armed: dict[str, ArmedFault] = {}
        self._write()

    def command(self, *arguments: str) -> list[str]:
        """Return the command that runs `acp` with the given arguments and with instrumentation."""
        options = ("--control-dir", str(self.path.resolve()), "--parent-pid", str(os.getpid()))
        return [sys.executable, "-P", "-m", "acp_harness.faults.instrumented_node", *options, *arguments]

    @property
    def sent_statements(self) -> list[bytes] | None:
        """The signed statements that the node has sent, or None if the node ran without instrumentation."""
        log = self.path / STATEMENTS_FILE
        return log.read_bytes().splitlines() if log.exists() else None

    def arm(self, fault_id: str, fault: ArmedFault) -> None:
        """Activate a fault in the node process."""
        self._armed[fault_id] = fault
        self._write()

    def disarm(self, fault_id: str) -> None:
        """Deactivate a fault in the node process, if the fault is armed."""
        if self._armed.pop(fault_id, None) is not None:
            self._write()

    def effects(self, fault_id: str) -> list[str]:
        """Return the effects that the node has logged for a fault."""
        log = self.path / EFFECTS_FILE
        lines = log.read_text(encoding="utf-8").splitlines() if log.exists() else []
        return [text for name, text in map(json.loads, lines) if name == fault_id]

    def _write(self) -> None:
        draft = self.path / ".armed.new"
        draft.write_bytes(msgspec.json.encode(self._armed))
        draft.replace(self.path / ARMED_FILE)


class FaultControl:
    """The node's end of the control channel, which tracks the armed faults.

    Any thread may read `armed`, and the read is cheap enough for every message and SQL statement.

    Args:
        path: The control directory.
        decode: The function that parses the content of `armed.json` into faults by fault ID.
    """

    def __init__(self, path: Path, decode: Callable[[bytes], Mapping[str, ArmedFault]]) -> None:
        self.path = path
        self.next_poll = 0.0
        """The monotonic time at which `armed.json` is read again. Infinity suspends polling."""
        self.driver: Any = None
        """The node's driver, or None until the node has started."""
        self.send: Callable[[str | None, Any], None]
        """The function that sends a message to a peer without passing it through the armed faults again."""
        self._decode = decode
        self._text = b"{}"
        self._armed: dict[str, ArmedFault] = {}
        self._recorded: dict[str, set[str]] = {}
        self._monotonic = time.monotonic
        self._logs = {
            name: os.open(path / name, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            for name in (EFFECTS_FILE, STATEMENTS_FILE, ANSWERS_FILE)
        }

    @property
    def armed(self) -> list[ArmedFault]:
        """The faults that are armed now. A fault stays the same object while armed, so it can keep counters."""
        now = self._monotonic()
        if now >= self.next_poll:
            # A fault may read the patched clock while it is being armed, which would reenter this property.
            self.next_poll = float("inf")
            text = (self.path / ARMED_FILE).read_bytes()
            if text != self._text:
                self._armed = self._read(text)
                self._text = text
            self.next_poll = now + POLL_SECONDS
        return list(self._armed.values())

    def _read(self, text: bytes) -> dict[str, ArmedFault]:
        faults = self._decode(text)
        for fault_id, fault in faults.items():
            fault.arm(self, fault_id)
        return {fault_id: self._armed.get(fault_id, fault) for fault_id, fault in faults.items()}

    def record_effect(self, fault_id: str, text: str) -> None:
        """Log an imminent effect of a fault, skipping duplicates. The unbuffered write survives a SIGKILL."""
        recorded = self._recorded.setdefault(fault_id, set())
        if text not in recorded and len(recorded) < MAX_EFFECTS:
            recorded.add(text)
            self.write(EFFECTS_FILE, json.dumps([fault_id, text]).encode())

    def write(self, log: str, line: bytes) -> None:
        """Append a line to a log file in the control directory."""
        os.write(self._logs[log], line + b"\n")

    def reach(self, point: str) -> None:
        """Notify the armed faults of a named code point, at which they may sleep, raise or kill the process."""
        for fault in self.armed:
            fault.reached(point)
