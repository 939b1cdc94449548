"""The knowledge that Byzantine voters share, and the certificates that they can assemble from it.

The protocol must be safe even if all faulty voters work together. The `Coalition` therefore pools every signature,
timeout and block that any of them has seen, and can sign with all of their keys. `attacks` uses it to build
certificates that a correct coordinator would never form, such as a timeout certificate from the voters that know the
least.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from acp_harness.simulation.host import Environment
from replication.protocol.ordering.messages import (
    Heartbeat,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
    timeout_rank,
)
from replication.protocol.schema.blocks import Block, Commit, Prepare, Propose, Timeout
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.signatures import QuorumCertificate, Signable, Signed

KEPT: Final = 64
"""The number of recent statements, views, blocks and certificates that a coalition retains."""


class Coalition:
    """The shared knowledge of the Byzantine voters.

    The coalition observes the messages that its members receive, or all messages if `Scenario.wiretap` is set.
    """

    def __init__(self, world: Environment) -> None:
        self._world = world
        self.signatures: dict[Signable, dict[str, bytes]] = {}
        """The known PROPOSE, PREPARE and COMMIT signatures, by record and signer."""
        self.reports: dict[tuple[int, int], dict[str, list[TimeoutMessage]]] = {}
        """The known timeouts, by epoch and view and then by signer. An equivocating signer can have several."""
        self.blocks: dict[str, Block] = {}
        self.certificates: dict[Signable, QuorumCertificate] = {}
        self.messages: deque[Message] = deque(maxlen=4 * KEPT)

    # Observing messages.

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
        """Add a block to the coalition's known blocks."""
        self.blocks[block.hash] = block
        _trim(self.blocks)

    def _learn(self, signed: Signed | QuorumCertificate | None) -> None:
        if signed is None or not isinstance(signed.record, Propose | Prepare | Commit):
            return
        known = self.signatures.setdefault(signed.record, {})
        for statement in signed.statements if isinstance(signed, QuorumCertificate) else [signed]:
            known.setdefault(statement.signer, statement.signature)
        if isinstance(signed, QuorumCertificate):
            self.certificates.setdefault(signed.record, signed)
            _trim(self.certificates)
        _trim(self.signatures)

    def learn_report(self, report: TimeoutMessage) -> None:
        record = report.timeout.record
        known = self.reports.setdefault((record.epoch, report.view), {}).setdefault(report.timeout.signer, [])
        if len(known) < 4 and all(item.timeout.record != record for item in known):
            known.append(report)
        self._learn(report.lock)
        _trim(self.reports)

    # Assembling certificates.

    def signed_by(self, record: Signable) -> dict[str, bytes]:
        """Return the observed signatures for a record, plus a new signature from every Byzantine voter."""
        keys = self._world.keys
        own = {name: Signed.by(name, keys[name], record).signature for name in sorted(self._world.byzantine)}
        return self.signatures.get(record, {}) | own

    def assemble(self, record: Any, epoch: Epoch) -> QuorumCertificate | None:
        """Return a quorum certificate for a record, or None if too few signatures are available."""
        signatures = self.signed_by(record)
        present = [name for name in epoch.ids if name in signatures][: epoch.quorum]
        return (
            QuorumCertificate(record, {name: signatures[name] for name in present})
            if len(present) == epoch.quorum
            else None
        )

    def certified(self, kind: type[Prepare | Commit]) -> list[QuorumCertificate]:
        return [proof for record, proof in self.certificates.items() if isinstance(record, kind)]

    def records_at(self, epoch: int, height: int) -> list[Signable]:
        """Return the known PREPARE and COMMIT records for an epoch and height."""
        return [
            record
            for record in self.signatures
            if isinstance(record, Prepare | Commit) and (record.epoch, record.height) == (epoch, height)
        ]

    def lowest_timeout_certificate(self, view: int, epoch: Epoch) -> TimeoutCertificate | None:
        """Return a timeout certificate for a view from the timeouts that report the least progress, or None."""

        def rank(report: TimeoutMessage) -> tuple[int, int]:
            return timeout_rank(report.timeout)

        known = self.reports.get((epoch.number, view), {})
        if not known:
            return None
        lowest = min((report for reports in known.values() for report in reports), key=rank)
        height: int = lowest.timeout.record.height
        choices: list[TimeoutMessage] = []
        for name in epoch.ids:
            reports = list(known.get(name, ()))
            if name in self._world.byzantine:
                empty = Timeout(self._world.genesis.cluster, epoch.number, view, height, None)
                reports.append(TimeoutMessage(Signed.by(name, self._world.keys[name], empty), lowest.committed))
            if reports:
                choices.append(min(reports, key=rank))
        if len(choices) < epoch.quorum:
            return None
        chosen = sorted(choices, key=rank)[: epoch.quorum]
        highest = max(chosen, key=rank)
        return TimeoutCertificate(tuple(report.timeout for report in chosen), highest.committed, highest.lock)


def _trim(known: dict[Any, Any]) -> None:
    while len(known) > KEPT:
        del known[next(iter(known))]
