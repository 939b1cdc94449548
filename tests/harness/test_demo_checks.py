"""Tests that the checks of `acp-harness demo` never report a wrong outcome as correct.

The tests use a fake cluster and a stub verifier. The end-to-end tests cover the real verifier with real nodes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from tests.integration.cli.fake_cluster import FakeCluster

from acp_harness import demo_checks
from acp_harness.__main__ import main
from acp_harness.demo import report
from replication.api.messages import Decision, ProposalStatus
from replication.cli.incidents import Expected, IncidentCase
from replication.cli.main import ExitCode
from replication.cli.output import CommandResult, print_results
from replication.errors import VerificationError
from replication.schema.genesis import Genesis


@dataclass
class Verifier:
    """A stub for the offline verifier. `proves` is the decision that it reports for every certificate."""

    fake: FakeCluster
    proves: str = "approved"
    broken: bool = False
    heads: int = 1
    exports: int = 0

    def certificate(self, text: bytes, genesis: Genesis, known: object = None) -> Any:
        """Return a verification report for the most recent proposal."""
        if self.broken:
            raise VerificationError("broken on purpose")
        proposal = list(self.fake.state.proposals.values())[-1]
        return Proof(proposal.id, proposal.digest, self.proves, self.proves == "approved")

    def export(self, lines: object, genesis: Genesis) -> Any:
        """Return a verification report for an export, cycling through `heads` different head hashes."""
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
        action="escalate",
        target="agent-1",
        evidence={},
        proposer="node-2",
        expect=expect,
        execute=execute,
    )


def run_demo(verifier: Verifier, *incidents: IncidentCase) -> CommandResult:
    steps: list[str] = []
    work = demo_checks.DemoRun(verifier.fake.directory, steps.append)
    outcomes, checks = asyncio.run(work.run(incidents))
    assert len(steps) == len(incidents) + 4
    return report(outcomes, checks, 1.0)


def failed(result: CommandResult) -> set[str]:
    return {check["name"] for check in document(result)["checks"] if not check["passed"]}


def document(result: CommandResult) -> Any:
    return result.document


def test_demo_with_expected_outcomes_passes(verifier: Verifier, capsys: pytest.CaptureFixture[str]) -> None:
    result = run_demo(verifier, incident(), incident(execute=False))
    first, second = (item["proposal"] for item in document(result)["incidents"])
    assert (first.proposer_id, first.status, second.status) == ("node-2", "executed", "decided")
    assert document(result)["passed"] is True
    assert print_results(result, as_json=False) == 0
    out = capsys.readouterr().out
    assert "All checks passed." in out
    assert "FAILED" not in out


def test_demo_with_unexpected_decision_fails(verifier: Verifier, capsys: pytest.CaptureFixture[str]) -> None:
    result = run_demo(verifier, incident(), incident(Decision.REJECTED, execute=False))
    problem = "approved and decided, expected rejected and decided"
    assert [item["problems"] for item in document(result)["incidents"]] == [[], [problem]]
    assert print_results(result, as_json=False) == 1
    assert "Some checks FAILED" in capsys.readouterr().out


def test_demo_submits_no_receipt_if_decision_certificate_is_invalid(verifier: Verifier) -> None:
    verifier.broken = True
    result = run_demo(verifier, incident())
    assert "broken on purpose" in document(result)["incidents"][0]["problems"][0]
    assert [method for method, _ in verifier.fake.calls if method == "RecordExecution"] == []
    assert {"certificates verified offline", "executions with a signed receipt"} <= failed(result)


def test_demo_submits_no_receipt_for_mismatched_certificate(verifier: Verifier) -> None:
    verifier.proves = "rejected"
    result = run_demo(verifier, incident())
    assert "does not match" in document(result)["incidents"][0]["problems"][0]
    assert [method for method, _ in verifier.fake.calls if method == "RecordExecution"] == []


def test_demo_fails_if_audit_logs_differ_between_nodes(verifier: Verifier) -> None:
    verifier.heads = 2
    assert failed(run_demo(verifier, incident())) == {"audit log heads identical on all nodes"}


def test_demo_rejects_incident_without_expected_decision_and_status(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "incidents.jsonl"
    file.write_text('{"action": "restrict", "evidence": {}, "expect": "reject"}')
    assert main(["demo", "--incidents", str(file)]) == ExitCode.OPERATOR
    assert "line 1: 'expect' must be" in capsys.readouterr().err


def test_demo_with_missing_examples_directory_exits_with_operator_code(tmp_path: Path) -> None:
    assert main(["demo", "--examples", str(tmp_path / "missing")]) == ExitCode.OPERATOR
