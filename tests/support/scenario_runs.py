"""A finished drill in which nothing went wrong, and means to plant lies in it. Use it below `fast_signatures`."""

from __future__ import annotations

from typing import Any

from tests.support.ledger_builder import LedgerBuilder

from acp_harness.faults.checks import ExportedRecord, Material
from acp_harness.faults.scenario import Bounds
from acp_harness.faults.workload import Operation, OperationOutcome
from replication._util.codec import encode
from replication.schema.records import Entry, Signable, Signed

VOTERS = ("m1", "m2", "m3", "m4")


class ScenarioRun:
    """Four clients had a proposal decided each, one was carried out, some reads and a certificate: all as the record
    has it.
    """

    def __init__(self) -> None:
        self.book = LedgerBuilder()
        self.operations: list[Operation] = []
        self.said: dict[str, list[bytes]] = {voter: [] for voter in VOTERS}
        proposals = [self.book.decide("quarantine", f"agent-{number}", by=voter) for number, voter in enumerate(VOTERS)]
        self.book.block(self.book.receipt("m2", proposals[0]))
        self.record = ExportedRecord(tuple(self.book.export()))
        for number in range(4):
            self.propose(number)
        self.add("execute", {"proposal_id": "prop-0001"}, self.answer(0))
        self.add("read", {"proposal_id": "prop-0002"}, self.answer(1), node="m2")
        self.add("head", {}, self.head(3), node="m2")
        self.add("head", {}, self.head(len(self.record.headers) - 1), node="m2")
        self.certificate = self.book.certificate(3).decode()
        found = {"proposal_id": "prop-0003", "text": self.certificate, "problem": ""}
        self.add("certificate", {"proposal_id": "prop-0003"}, found, node="m3")

    def propose(self, number: int, **changes: Any) -> Operation:
        """A client proposed and was told the decision."""
        proposal = self.record.proposals[f"prop-{number + 1:04d}"]
        request = {"request_id": proposal.request_id, "action": "quarantine", "target": f"agent-{number}", "score": 1}
        return self.add("propose", request, {**self.answer(number), **changes})

    def answer(self, number: int) -> dict[str, Any]:
        """What an honest node says about a proposal."""
        name = f"prop-{number + 1:04d}"
        proposal = self.record.proposals[name]
        return {
            "proposal_id": name,
            "digest": proposal.digest,
            "proposer": proposal.proposer,
            "request_id": proposal.request_id,
            "action": "quarantine",
            "target": f"agent-{number}",
            "decision": "approved",
            "votes": {voter: value for about, voter, value in self.record.votes if about == name},
            "receipts": 0,
        }

    def head(self, height: int) -> dict[str, Any]:
        """What an honest node shows as its head after this block."""
        header = self.record.headers[height]
        return {"height": height, "block_hash": header.hash, "audit_size": header.size, "audit_head": header.head}

    def add(
        self,
        kind: str,
        request: dict[str, Any],
        answer: dict[str, Any],
        *,
        node: str = "",
        outcome: OperationOutcome = OperationOutcome.OK,
    ) -> Operation:
        """An operation after the last one; 100 ms from start to end."""
        start = 100.0 + 200.0 * len(self.operations)
        operation = Operation(
            len(self.operations), "client", kind, node, request, start, start + 100.0, outcome, answer
        )
        self.operations.append(operation)
        return operation

    def say(self, voter: str, *records: Signable) -> None:
        """A voter has said something."""
        self.said[voter] += [encode(Signed.by(voter, self.book.keys[voter], record)) for record in records]

    def material(self, **changes: Any) -> Material:
        """The run as the checks get it."""
        everything: dict[str, Any] = {
            "genesis": self.book.genesis,
            "operations": self.operations,
            "records": dict.fromkeys(VOTERS, self.record),
            "bounds": Bounds(decisions_after_healing=1, recover_seconds=5.0),
            "healed_ms": 0.0,
            "end_ms": 2_000.0,
            "said": self.said,
            "certificates": {("prop-0003", "m1"): self.certificate},
        }
        return Material(**{**everything, **changes})

    def with_record(self, **facts: Any) -> Material:
        """The run in which the nodes' records say something else in these points."""
        return self.material(records={"m1": planted(self.record, **facts)})


def planted(record: ExportedRecord, **facts: Any) -> ExportedRecord:
    """The same lines, of which something else is believed: the checks compare, and leave it to the judge whether it is
    signed.
    """
    changed = ExportedRecord(record.lines)
    vars(changed).update(facts)
    return changed


def without(record: ExportedRecord, event_type: str) -> list[Entry]:
    """The entries, but for the first of a type."""
    place = next(place for place, entry in enumerate(record.entries) if entry.event_type == event_type)
    return record.entries[:place] + record.entries[place + 1 :]
