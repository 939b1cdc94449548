"""The demonstration's checks, on servers that decide at once and with a verifier that says what it is told.

What matters here is that a wrong outcome is never reported as a right one; that the real verifier and real
nodes agree is for the tests with a real cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from tests.integration.cli.fake_cluster import FakeCluster

from replication.api.messages import Decision, ProposalStatus
from replication.cli import demo_checks
from replication.cli.demo import report
from replication.cli.incidents import Expected, IncidentCase
from replication.cli.main import ExitCode, main
from replication.cli.output import Answer, print_answers
from replication.schema.genesis import Genesis
from replication.verify import VerificationError


@dataclass
class Verifier:
    """Stands in for the offline verifier. `proves` is the decision that every certificate proves."""

    fake: FakeCluster
    proves: str = "approved"
    broken: bool = False
    heads: int = 1
    exports: int = 0

    def certificate(self, text: bytes, genesis: Genesis, known: object = None) -> Any:
        """A report on the newest proposal."""
        if self.broken:
            raise VerificationError("broken on purpose")
        proposal = list(self.fake.state.proposals.values())[-1]
        return Proof(proposal.id, proposal.digest, self.proves, self.proves == "approved")

    def export(self, lines: object, genesis: Genesis) -> Any:
        """A report on an export; `heads` is how many different ones there are."""
        self.exports += 1
        return Record(len(self.fake.state.proposals), f"{self.exports % self.heads:064x}")


@dataclass
class Proof:
    proposal_id: str
    digest: str
    decision: str
    authorizes: bool


@dataclass
class Record:
    proposals: int
    head: str
    height: int = 3
    size: int = 7


@pytest.fixture
def verifier(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Verifier]:
    with FakeCluster(tmp_path / "cluster") as fake:
        stand_in = Verifier(fake)
        monkeypatch.setattr("replication.client.async_client.verify_certificate", stand_in.certificate)
        monkeypatch.setattr(demo_checks, "verify_export", stand_in.export)
        yield stand_in


def incident(decision: Decision = Decision.APPROVED, *, execute: bool = True) -> IncidentCase:
    expect = Expected(decision, ProposalStatus.DECIDED)
    return IncidentCase(
        name="a case",
        action="restrict",
        target="agent-1",
        evidence={},
        proposer="node-2",
        expect=expect,
        execute=execute,
    )


def rehearse(verifier: Verifier, *incidents: IncidentCase) -> Answer:
    steps: list[str] = []
    work = demo_checks.Rehearsal(verifier.fake.directory, steps.append)
    outcomes, checks = asyncio.run(work.run(incidents))
    assert len(steps) == len(incidents) + 4
    return report(outcomes, checks, 1.0)


def failed(verdict: Answer) -> set[str]:
    return {check["name"] for check in document(verdict)["checks"] if not check["passed"]}


def document(verdict: Answer) -> Any:
    return verdict.document


def test_when_all_is_well_it_passes(verifier: Verifier, capsys: pytest.CaptureFixture[str]) -> None:
    verdict = rehearse(verifier, incident(), incident(execute=False))
    first, second = (item["proposal"] for item in document(verdict)["incidents"])
    assert (first.proposer_id, first.status, second.status) == ("node-2", "executed", "decided")
    assert document(verdict)["passed"] is True
    assert print_answers(verdict, as_json=False) == 0
    out = capsys.readouterr().out
    assert "Everything came out as expected." in out
    assert "FAILED" not in out


def test_another_decision_than_expected_fails(verifier: Verifier, capsys: pytest.CaptureFixture[str]) -> None:
    verdict = rehearse(verifier, incident(), incident(Decision.REJECTED, execute=False))
    problem = "approved and decided, expected rejected and decided"
    assert [item["problems"] for item in document(verdict)["incidents"]] == [[], [problem]]
    assert print_answers(verdict, as_json=False) == 1
    assert "NOT everything" in capsys.readouterr().out


def test_without_a_proof_nothing_is_executed(verifier: Verifier) -> None:
    verifier.broken = True
    verdict = rehearse(verifier, incident())
    assert "broken on purpose" in document(verdict)["incidents"][0]["problems"][0]
    assert [method for method, _ in verifier.fake.calls if method == "RecordExecution"] == []
    assert {"certificates verified offline", "executions with a signed receipt"} <= failed(verdict)


def test_a_certificate_that_proves_something_else_is_found(verifier: Verifier) -> None:
    verifier.proves = "rejected"
    verdict = rehearse(verifier, incident())
    assert "another decision" in document(verdict)["incidents"][0]["problems"][0]
    assert [method for method, _ in verifier.fake.calls if method == "RecordExecution"] == []


def test_different_heads_are_found(verifier: Verifier) -> None:
    verifier.heads = 2
    assert failed(rehearse(verifier, incident())) == {"audit heads byte-equal on all nodes"}


def test_what_must_come_of_it_has_to_be_known(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "incidents.jsonl"
    file.write_text('{"action": "restrict", "evidence": {}, "expect": "reject"}')
    assert main(["demo", "--incidents", str(file)]) == ExitCode.OPERATOR
    assert "line 1: expect has to name the decision and the status" in capsys.readouterr().err
