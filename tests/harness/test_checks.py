"""Tests that each check detects the violations that it is responsible for, using tampered run data."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.scenario_runs import VOTERS, ScenarioRun, entries_without, tampered

from acp_harness.faults.checks import (
    CHECKS,
    AuditLogExport,
    RunData,
    check_accountability,
    check_agreement,
    check_certificates,
    check_durability,
    check_exports,
    check_idempotency,
    check_immutability,
    check_liveness,
    check_no_equivocation,
    check_no_phantom_proposals,
    check_processes,
    check_reads,
    check_view_changes,
    run_checks,
)
from acp_harness.faults.outcome import CheckResult, Status
from acp_harness.faults.settings import Expectations
from acp_harness.faults.workload import OperationOutcome
from replication.protocol.schema.audit_chain import AuditEventType, Entry, Equivocation
from replication.protocol.schema.blocks import Commit, Lock, Prepare, Propose, Timeout
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.voting_rules import ClusterRules

pytestmark = pytest.mark.usefixtures("fast_signatures")

Check = Callable[[RunData], CheckResult]


@pytest.fixture
def run() -> ScenarioRun:
    return ScenarioRun()


def violations_of(check: Check, run_data: RunData) -> str:
    """Assert that a check fails, and return its violations as one string."""
    result = check(run_data)
    assert result.status is Status.FAILED
    return " ".join(result.violations)


def test_all_checks_pass_on_consistent_run(run: ScenarioRun) -> None:
    results = run_checks(run.run_data())
    assert [(result.name, result.status, result.violations) for result in results] == [
        (result.name, Status.PASSED, ()) for result in results
    ]
    assert len(results) == len(CHECKS)


@pytest.mark.parametrize(
    "check",
    [check_durability, check_immutability, check_no_phantom_proposals, check_agreement, check_exports, check_reads],
)
def test_check_reports_not_run_when_it_has_no_data(run: ScenarioRun, check: Check) -> None:
    assert check(run.run_data(operations=[], exports={})).status is Status.NOT_RUN


# ----------------------------------------------------------------------------------------------------------- audit logs


def test_agreement_check_detects_different_blocks_at_same_height(run: ScenarioRun) -> None:
    headers = list(run.export.headers)
    headers[3] = replace(headers[3], time_ms=5)
    other = tampered(run.export, headers=headers)
    result = check_agreement(run.run_data(exports={**dict.fromkeys(VOTERS, run.export), "m2": other}))
    assert len(result.violations) == 3  # one violation for each of the other three nodes
    assert "height 3" in result.violations[0]
    behind = AuditLogExport(run.export.lines[:4])
    assert check_agreement(run.run_data(exports={"m1": run.export, "m2": behind})).status is Status.PASSED


def test_export_check_detects_modified_or_missing_audit_log_export(run: ScenarioRun) -> None:
    lines = list(run.export.lines)
    lines[2] = lines[2].replace(b"agent-0", b"agent-9")
    run_data = run.run_data(exports={"m4": AuditLogExport(tuple(lines))}, missing={"m3": "timed out"})
    assert check_exports(run_data).violations[0] == "m3: fetch failed: timed out"
    assert "m4: block" in violations_of(check_exports, run_data)


def test_certificate_check_detects_forged_or_mismatched_certificate(run: ScenarioRun) -> None:
    forged = run.certificate.replace('"decision":"approved"', '"decision":"rejected"')
    assert "m1: certificate of prop-0003" in violations_of(
        check_certificates, run.run_data(certificates={("prop-0003", "m1"): forged})
    )
    other = run.run_data(certificates={("prop-0001", "m1"): run.certificate})
    assert "proves approved of prop-0003" in violations_of(check_certificates, other)
    assert "the audit log has rejected" in violations_of(
        check_certificates, run.with_export(decisions={"prop-0003": "rejected"})
    )
    run.add("certificate", {}, {"proposal_id": "prop-0001", "text": "", "problem": "invalid signature"}, node="m2")
    assert "m2: certificate of prop-0001: invalid signature" in violations_of(check_certificates, run.run_data())


# -------------------------------------------------------------------------------------------------------- client writes


@pytest.mark.parametrize("lost", ["propose", "tally", "execute"])
def test_durability_check_detects_loss_of_acknowledged_write(run: ScenarioRun, lost: str) -> None:
    assert "m1 is missing" in violations_of(
        check_durability, run.with_export(entries=entries_without(run.export, lost))
    )


def test_durability_check_with_only_a_late_vote_reports_the_acknowledged_vote_as_lost(run: ScenarioRun) -> None:
    ledger = LedgerBuilder(rules=ClusterRules(protocol_version=3))
    proposal = ledger.proposal()
    ledger.block(ledger.batch(proposal), *ledger.votes(proposal, approve="m1 m2 m3"))
    ledger.block(*ledger.votes(proposal, approve="m4", late=True))
    export = AuditLogExport(tuple(ledger.export()))
    assert export.count("vote") == 4
    run.operations.clear()
    run.add("vote", {}, {"proposal_id": "prop-0001"}, node="m4")
    assert "vote of m4 on prop-0001" in violations_of(check_durability, run.run_data(exports={"m1": export}))


def test_durability_check_detects_loss_of_acknowledged_vote(run: ScenarioRun) -> None:
    run.add("vote", {}, {"proposal_id": "prop-0001", "voter": "m9", "value": "approve"}, node="m9")
    assert "vote of m9 on prop-0001" in violations_of(check_durability, run.run_data())


def test_durability_and_immutability_checks_detect_changed_decision(run: ScenarioRun) -> None:
    run_data = run.with_export(decisions={**run.export.decisions, "prop-0002": "rejected"})
    assert "approved of prop-0002 (its audit log has rejected)" in violations_of(check_durability, run_data)
    assert "but the audit log has rejected" in violations_of(check_immutability, run_data)


def test_phantom_check_detects_proposal_that_nobody_submitted(run: ScenarioRun) -> None:
    first, *others = run.operations
    assert "no client requested it" in violations_of(check_no_phantom_proposals, run.run_data(operations=others))
    assert (
        check_no_phantom_proposals(run.run_data(operations=others, byzantine_voters=frozenset({"m1"}))).status
        is Status.PASSED
    )
    first.request = {**first.request, "target": "other-agent"}
    assert "requested 'other-agent'" in violations_of(check_no_phantom_proposals, run.run_data())
    first.outcome = OperationOutcome.REFUSED
    first.response = {}
    assert "the request was rejected" in violations_of(check_no_phantom_proposals, run.run_data())
    run.add("propose", dict(first.request), run.proposal_response(0))  # A retry of the request succeeded.
    assert "rejected" not in " ".join(check_no_phantom_proposals(run.run_data()).violations)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("decision", "rejected"),
        ("digest", "00" * 32),
        ("action", "release"),
        ("target", "x"),
        ("votes", {"m1": "reject"}),
    ],
)
def test_immutability_check_detects_conflicting_responses_about_same_proposal(
    run: ScenarioRun, field: str, value: Any
) -> None:
    run.propose(2, **{field: value})
    assert ("m1 voted reject" if field == "votes" else field) in violations_of(check_immutability, run.run_data())


def test_immutability_check_allows_stale_response_from_lagging_node(run: ScenarioRun) -> None:
    run.add("read", {}, {**run.proposal_response(1), "decision": "pending", "votes": {}}, node="m4")
    assert check_immutability(run.run_data()).status is Status.PASSED


def test_idempotency_check_detects_duplicate_proposal_or_receipt(run: ScenarioRun) -> None:
    first = run.export.proposals["prop-0001"]
    doubled = {
        **run.export.proposals,
        "prop-0002": replace(run.export.proposals["prop-0002"], request_id=first.request_id),
    }
    assert "created 2 proposals: prop-0001, prop-0002" in violations_of(
        check_idempotency, run.with_export(proposals=doubled)
    )
    receipt = next(entry for entry in run.export.entries if entry.event_type == "execute")
    twice = run.with_export(entries=[*run.export.entries, receipt])
    assert "2 successful executions of prop-0001" in violations_of(check_idempotency, twice)
    run.add("propose", dict(run.operations[0].request), run.proposal_response(3))
    assert "returned 2 proposals: prop-0001, prop-0004" in violations_of(check_idempotency, run.run_data())


# --------------------------------------------------------------------------------------------------------- client reads


@pytest.mark.parametrize("change", [{"audit_head": "ab" * 32}, {"audit_size": 1_000}, {"block_hash": "cd" * 32}])
def test_read_consistency_check_detects_uncommitted_audit_log_head(run: ScenarioRun, change: dict[str, Any]) -> None:
    run.add("head", {}, {**run.head(5), **change}, node="m1")
    assert "m1" in violations_of(check_reads, run.run_data())


def test_read_consistency_check_detects_shrinking_audit_log(run: ScenarioRun) -> None:
    run.add("head", {}, run.head(2), node="m2")
    assert "m2 returned" in violations_of(check_reads, run.run_data())
    assert check_reads(run.run_data(data_loss_voters=frozenset({"m2"}))).status is Status.PASSED, (
        "a fault deleted the node's audit log"
    )


def test_read_consistency_check_allows_lagging_node_and_concurrent_reads(run: ScenarioRun) -> None:
    run.add("head", {}, run.head(2), node="m4")
    newer = run.add("head", {}, run.head(5), node="m3")
    older = run.add("head", {}, run.head(4), node="m3")
    older.start_ms = newer.start_ms
    assert check_reads(run.run_data()).status is Status.PASSED


@pytest.mark.parametrize(
    ("change", "fragment"),
    [
        ({"proposal_id": "prop-0099"}, "was never decided"),
        ({"digest": "ab" * 32}, "a digest that is not in the audit log"),
        ({"votes": {"m9": "approve"}}, "a vote of m9 on prop-0001"),
        ({"receipts": 2}, "returned 2 receipts"),
    ],
)
def test_read_consistency_check_detects_uncommitted_proposal_data(
    run: ScenarioRun, change: dict[str, Any], fragment: str
) -> None:
    run.add("read", {}, {**run.proposal_response(0), **change}, node="m1")
    assert fragment in violations_of(check_reads, run.run_data())


def test_read_consistency_check_detects_stale_read_of_decided_proposal(run: ScenarioRun) -> None:
    undecided = {**run.proposal_response(1), "decision": "pending"}
    run.add("read", {}, undecided, node="m4")  # m4 has not synced the decision yet.
    assert check_reads(run.run_data()).status is Status.PASSED
    run.add("read", {}, undecided, node="m2")
    assert "as pending" in violations_of(check_reads, run.run_data())


# ---------------------------------------------------------------------------------------------------- signed statements


def statements(run: ScenarioRun) -> dict[str, Any]:
    """Return consistent statements for two heights of one view, the view's timeout, and a proposal in the next view.

    The statements use a separate epoch, so that they cannot conflict with the audit log.
    """
    cluster_and_epoch = (run.ledger.genesis.cluster, 7)
    first, second = (replace(header, epoch=7) for header in run.export.headers[1:3])
    return {
        "prepare": Prepare(*cluster_and_epoch, 0, 2, second.hash),
        "first": Commit(first, 0),
        "commit": Commit(second, 0),
        "timeout": Timeout(*cluster_and_epoch, 0, 1, Lock(0, second.hash)),
        "propose": Propose(*cluster_and_epoch, 1, 2, second.hash),
    }


@pytest.mark.parametrize(
    ("kind", "change", "fragment"),
    [
        ("prepare", {"block": "ab" * 32}, "signed two blocks"),
        ("propose", {"block": "ab" * 32}, "signed two blocks"),
        ("timeout", {"height": 2, "lock": None}, "two different timeouts"),
        ("timeout", {"view": 1, "lock": None}, "omitted its lock"),
        ("timeout", {"view": 3, "height": 0, "lock": None}, "reported less"),
    ],
)
def test_equivocation_check_detects_conflicting_signed_messages_from_one_voter(
    run: ScenarioRun, kind: str, change: dict[str, Any], fragment: str
) -> None:
    honest = statements(run)
    run.send_statements("m2", *honest.values(), *honest.values())  # Repeated statements do not conflict.
    assert check_no_equivocation(run.run_data()).status is Status.PASSED
    # Statements in different epochs do not conflict.
    run.send_statements("m2", replace(honest[kind], epoch=8, **change))
    assert check_no_equivocation(run.run_data()).status is Status.PASSED
    run.send_statements("m2", replace(honest[kind], **change))
    assert f"m2 {fragment}" in violations_of(check_no_equivocation, run.run_data()) or fragment in violations_of(
        check_no_equivocation, run.run_data()
    )
    assert check_no_equivocation(run.run_data(byzantine_voters=frozenset({"m2"}))).status is Status.PASSED, (
        "a fault made the voter Byzantine"
    )


def test_equivocation_check_covers_voter_that_joined_later(run: ScenarioRun) -> None:
    prepare = statements(run)["prepare"]
    run.send_statements("m2", prepare, replace(prepare, block="f" * 64))
    sent = run.run_data().sent_statements["m2"]
    assert "m9 " in violations_of(check_no_equivocation, run.run_data(sent_statements={"m9": sent}))


def test_equivocation_check_works_without_recorded_messages(run: ScenarioRun) -> None:
    result = check_no_equivocation(run.run_data(sent_statements={"m1": None}))
    assert result.status is Status.PASSED
    assert "audit logs only" in result.detail


def equivocation_entry(run: ScenarioRun, accused: str) -> Entry:
    signed = Signed.by(accused, run.ledger.keys[accused], statements(run)["prepare"])
    return Entry(99, AuditEventType.EQUIVOCATION, "", "cluster", Equivocation(accused, signed, signed), 1, "")


def test_accountability_check_detects_unexpected_or_missing_equivocation_proof(run: ScenarioRun) -> None:
    run_data = run.with_export(entries=[*run.export.entries, equivocation_entry(run, "m3")])
    assert "proof against m3" in violations_of(check_accountability, run_data)
    vars(run_data)["byzantine_voters"] = frozenset({"m3"})
    assert check_accountability(run_data).status is Status.PASSED
    vars(run_data)["expect"] = Expectations(forbid_equivocation_proofs=True)
    assert check_accountability(run_data).status is Status.FAILED
    assert "expected at least 1" in violations_of(
        check_accountability, run.run_data(expect=Expectations(min_equivocation_proofs=1))
    )


# ------------------------------------------------------------------------------------------------------------- liveness


@pytest.mark.parametrize(
    ("expect", "times", "fragment"),
    [
        ({"decisions_after_healing": 5}, {"healed_ms": 300.0}, "of 5 required proposals"),
        ({}, {"end_ms": None}, "did not converge"),
        ({"min_decisions": 50}, {}, "expected at least 50"),
        (
            {"decisions_after_healing": 0, "max_stall_seconds": 4.0},
            {"healed_ms": 9_000.0, "end_ms": 9_500.0},
            "no decision for 8.",
        ),
    ],
)
def test_liveness_check_fails_when_time_limit_is_exceeded(
    run: ScenarioRun, expect: dict[str, Any], times: dict[str, Any], fragment: str
) -> None:
    run_data = run.run_data(
        expect=Expectations(**{"recovery_seconds": 2.0, "decisions_after_healing": 1, **expect}), **times
    )
    assert fragment in violations_of(check_liveness, run_data)


def test_liveness_check_excludes_machine_pauses_from_stall_time(run: ScenarioRun) -> None:
    expect = Expectations(decisions_after_healing=0, max_stall_seconds=6.0)
    times = {"expect": expect, "healed_ms": 9_000.0, "end_ms": 9_500.0}
    assert check_liveness(run.run_data(**times)).status is Status.FAILED
    assert (
        check_liveness(run.run_data(**times, host_pauses=[(1_500.0, 3_000.0), (4_000.0, 6_000.0)])).status
        is Status.PASSED
    )


def test_view_change_check_enforces_expected_number_of_view_changes(run: ScenarioRun) -> None:
    entry = replace(run.export.entries[-1], event_type="coordinator")
    run_data = run.with_export(entries=[*run.export.entries, entry])
    for limits, status in (((1, 1), Status.PASSED), ((0, 0), Status.FAILED), ((2,), Status.FAILED)):
        vars(run_data)["expect"] = Expectations(view_changes=limits)
        assert check_view_changes(run_data).status is status


def test_process_check_reports_unexpected_exits_and_node_violations(run: ScenarioRun) -> None:
    run_data = run.run_data(
        unexpected_exits=["m1 exited unexpectedly"], node_violations=["m2 started on a corrupt database"]
    )
    assert check_processes(run_data).violations == ("m1 exited unexpectedly", "m2 started on a corrupt database")
