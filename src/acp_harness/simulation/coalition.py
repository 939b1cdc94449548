"""What the faulty voters of a cluster know together, and what they can make of it."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from acp_harness.simulation.host import Environment
from replication.ordering.messages import (
    Heartbeat,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
    timeout_rank,
)
from replication.schema.epochs import Epoch
from replication.schema.records import Block, Commit, Prepare, Propose, QuorumCertificate, Signable, Signed, Timeout

KEPT: Final = 64
"""Statements, views, blocks and messages remembered of each sort: the newest."""


class Cabal:
    """Shared knowledge. Grows from what faulty voters receive, or from everything when they listen to the network."""

    def __init__(self, world: Environment) -> None:
        self._world = world
        self.signatures: dict[Signable, dict[str, bytes]] = {}
        """Who signed what, of PROPOSE, PREPARE and COMMIT."""
        self.reports: dict[tuple[int, int], dict[str, list[TimeoutMessage]]] = {}
        """Timeouts by epoch and view, and by signer: several of one who makes several."""
        self.blocks: dict[str, Block] = {}
        self.certificates: dict[Signable, QuorumCertificate] = {}
        self.messages: deque[Message] = deque(maxlen=4 * KEPT)

    # Learning.

    def observe(self, message: Message) -> None:
        self.messages.append(message)
        match message:
            case Proposed():
                self.keep(message.block)
                self._learn(message.statement)
                self._learn(message.parent)
            case Signed() | QuorumCertificate():
                self._learn(message)
            case TimeoutMessage():
                self.learn_report(message)
            case TimeoutCertificate():
                self._learn(message.lock)
            case NewViewMessage():
                self._learn(message.justification.lock)
            case Heartbeat():
                self._learn(message.latest)

    def keep(self, block: Block) -> None:
        """Remember a block, or make one known."""
        self.blocks[block.hash] = block
        _trim(self.blocks)

    def _learn(self, found: Signed | QuorumCertificate | None) -> None:
        if found is None or not isinstance(found.record, Propose | Prepare | Commit):
            return
        known = self.signatures.setdefault(found.record, {})
        for statement in found.statements if isinstance(found, QuorumCertificate) else [found]:
            known.setdefault(statement.signer, statement.signature)
        if isinstance(found, QuorumCertificate):
            self.certificates.setdefault(found.record, found)
            _trim(self.certificates)
        _trim(self.signatures)

    def learn_report(self, report: TimeoutMessage) -> None:
        record = report.timeout.record
        known = self.reports.setdefault((record.epoch, report.view), {}).setdefault(report.timeout.signer, [])
        if len(known) < 4 and all(item.timeout.record != record for item in known):
            known.append(report)
        self._learn(report.lock)
        _trim(self.reports)

    # Making.

    def signed_by(self, record: Signable) -> dict[str, bytes]:
        """All signatures of this record that can be had: those of correct voters that are known, and those of all
        faulty ones, whatever their replicas think of it.
        """
        keys = self._world.keys
        own = {name: Signed.by(name, keys[name], record).signature for name in sorted(self._world.guilty)}
        return self.signatures.get(record, {}) | own

    def assemble(self, record: Any, epoch: Epoch) -> QuorumCertificate | None:
        """A certificate for this record, if what can be had makes one."""
        found = self.signed_by(record)
        present = [name for name in epoch.ids if name in found][: epoch.quorum]
        return (
            QuorumCertificate(record, {name: found[name] for name in present}) if len(present) == epoch.quorum else None
        )

    def certified(self, kind: type[Prepare | Commit]) -> list[QuorumCertificate]:
        return [proof for record, proof in self.certificates.items() if isinstance(record, kind)]

    def at_issue(self, epoch: int, height: int) -> list[Signable]:
        """What is being voted on at a height: prepares and commits."""
        return [
            record
            for record in self.signatures
            if isinstance(record, Prepare | Commit) and (record.epoch, record.height) == (epoch, height)
        ]

    def lowest_closing(self, view: int, epoch: Epoch) -> TimeoutCertificate | None:
        """The timeout certificate for a view that reports the least, out of all that can be put together."""

        def promised(report: TimeoutMessage) -> tuple[int, int]:
            return timeout_rank(report.timeout)

        known = self.reports.get((epoch.number, view), {})
        if not known:
            return None
        lowest = min((report for reports in known.values() for report in reports), key=promised)
        height: int = lowest.timeout.record.height
        choices: list[TimeoutMessage] = []
        for name in epoch.ids:
            reports = list(known.get(name, ()))
            if name in self._world.guilty:
                empty = Timeout(self._world.genesis.cluster, epoch.number, view, height, None)
                reports.append(TimeoutMessage(Signed.by(name, self._world.keys[name], empty), lowest.committed))
            if reports:
                choices.append(min(reports, key=promised))
        if len(choices) < epoch.quorum:
            return None
        chosen = sorted(choices, key=promised)[: epoch.quorum]
        highest = max(chosen, key=promised)
        return TimeoutCertificate(tuple(report.timeout for report in chosen), highest.committed, highest.lock)


def _trim(known: dict[Any, Any]) -> None:
    while len(known) > KEPT:
        del known[next(iter(known))]
