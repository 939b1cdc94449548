"""The invariant that no gate sees a rollback while at most f voters are faulty.

A gate is the sidecar's check of an agent against the signed status list. If a list proves that the cluster has lost
committed blocks, which is a *rollback*, the gate refuses all calls. A false alarm would therefore stop every agent, and
this module tries to provoke one.

Each correct node has a gate that follows only that node and uses its clock, so the gate lags whenever the node does.
A stale mirror or a faulty voter can also show a gate any status list that a quorum has ever signed.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass

from acp_harness.simulation.engine import Engine
from replication.protocol.schema.blocks import Header
from replication.protocol.schema.epochs import Epoch
from replication.protocol.verify.status_list import StatusListReport, shows_rollback


def report_of(epoch: Epoch, header: Header, attested_ms: int = 0) -> StatusListReport:
    """Return what a gate learns from a block. `epoch` is the epoch after the block.

    `attested_ms` is a time at which a quorum signed that the block was still the newest, or 0.
    """
    # A block from before a clock repair may have a false time, so it counts as having none.
    time_ms = 0 if header.epoch < epoch.repaired else max(header.time_ms, attested_ms)
    return StatusListReport(epoch, header.height, time_ms, header.state, header if header.height else None)


@dataclass
class _Gate:
    """A gate's clock, the newest status list that it has `kept`, and the time since which it has had that block."""

    clock: Callable[[], int]
    kept: StatusListReport
    since_ms: int


class RollbackChecker:
    """The gates of a simulation, which apply the product's `shows_rollback` to the status lists that they are shown."""

    def __init__(self, engine: Engine, seed: int) -> None:
        self._engine = engine
        self._rng = random.Random(f"rollbacks/{seed}")
        self._gates: dict[str, _Gate] = {}
        self._signed: dict[tuple[int, int], StatusListReport] = {}
        self._latest: StatusListReport | None = None
        """The list with the latest time, which is ahead of all others after a correction of the clocks."""

    def signed(self, report: StatusListReport) -> None:
        """Note that a quorum has signed a status list, and show the list to every gate if it is new."""
        if self._signed.setdefault((report.height, report.time_ms), report) is report:
            if self._latest is None or report.time_ms > self._latest.time_ms:
                self._latest = report
            for node in self._gates:
                self._show(node, report)

    def served(self, node: str, clock: Callable[[], int], report: StatusListReport) -> None:
        """Give a node's status list to its gate, and then replay some other lists. `clock` returns milliseconds."""
        self.signed(report)
        gate = self._gates.setdefault(node, _Gate(clock, report, clock()))
        if report.height > gate.kept.height:
            gate.since_ms = clock()
        if report.height >= gate.kept.height:
            gate.kept = report
        # Replaying every list each time would take longer than the rest of the simulation.
        for other in filter(None, (self._latest, self._rng.choice(list(self._signed.values())))):
            self._show(node, other)

    def _show(self, node: str, other: StatusListReport) -> None:
        gate = self._gates[node]
        kept = gate.kept
        if shows_rollback(kept, gate.since_ms, other, gate.clock()):
            self._engine.violate(
                "rollback",
                f"the gate of {node} has block {kept.height} as of {kept.time_ms} ms, and takes block {other.height} "
                f"as of {other.time_ms} ms for a rollback",
            )
