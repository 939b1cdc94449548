"""Planted lies in finished drills: each is found, by the check that is there for it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.scenario_runs import VOTERS, ScenarioRun, planted, without

from acp_harness.faults.checks import (
    CHECKS,
    ExportedRecord,
    Material,
    check_acknowledged,
    check_blame,
    check_certificates,
    check_changed,
    check_doubled,
    check_exports,
    check_forks,
    check_phantoms,
    check_processes,
    check_progress,
    check_reads,
    check_signatures,
    check_views,
    run_checks,
)
from acp_harness.faults.outcome import CheckResult, Verdict
from acp_harness.faults.scenario import Bounds
from acp_harness.faults.workload import OperationOutcome
from replication.schema.records import Commit, Entry, Equivocation, Lock, Prepare, Propose, Signed, Timeout

pytestmark = pytest.mark.usefixtures("fast_signatures")

Check = Callable[[Material], CheckResult]


@pytest.fixture
def run() -> ScenarioRun:
    return ScenarioRun()


def found(check: Check, material: Material) -> str:
    """What a check finds, which has to be something."""
    result = check(material)
    assert result.verdict is Verdict.FAILED
    return " ".join(result.violations)


def test_a_clean_run_passes_every_check(run: ScenarioRun) -> None:
    results = run_checks(run.material())
    assert [(result.name, result.verdict, result.violations) for result in results] == [
        (result.name, Verdict.PASSED, ()) for result in results
    ]
    assert len(results) == len(CHECKS)


@pytest.mark.parametrize(
    "check", [check_acknowledged, check_changed, check_phantoms, check_forks, check_exports, check_reads]
)
def test_a_check_that_sees_nothing_is_not_run(run: ScenarioRun, check: Check) -> None:
    assert check(run.material(operations=[], records={})).verdict is Verdict.NOT_RUN


# ---------------------------------------------------------------------------------------------------------- the records


def test_another_block_at_one_height_is_a_fork(run: ScenarioRun) -> None:
    headers = list(run.record.headers)
    headers[3] = replace(headers[3], time_ms=5)
    other = planted(run.record, headers=headers)
    result = check_forks(run.material(records={**dict.fromkeys(VOTERS, run.record), "m2": other}))
    assert len(result.violations) == 3  # against each of the three others
    assert "height 3" in result.violations[0]
    behind = ExportedRecord(run.record.lines[:4])
    assert check_forks(run.material(records={"m1": run.record, "m2": behind})).verdict is Verdict.PASSED


def test_an_export_with_a_changed_byte_is_found_and_one_that_is_missing(run: ScenarioRun) -> None:
    lines = list(run.record.lines)
    lines[2] = lines[2].replace(b"agent-0", b"agent-9")
    material = run.material(records={"m4": ExportedRecord(tuple(lines))}, missing={"m3": "it does not answer"})
    assert check_exports(material).violations[0] == "m3: no export: it does not answer"
    assert "m4: block" in found(check_exports, material)


def test_certificates_that_prove_nothing_or_something_else_are_found(run: ScenarioRun) -> None:
    forged = run.certificate.replace('"decision":"approved"', '"decision":"rejected"')
    assert "m1: certificate of prop-0003" in found(
        check_certificates, run.material(certificates={("prop-0003", "m1"): forged})
    )
    other = run.material(certificates={("prop-0001", "m1"): run.certificate})
    assert "proves approved of prop-0003" in found(check_certificates, other)
    assert "the record says rejected" in found(check_certificates, run.with_record(decisions={"prop-0003": "rejected"}))
    run.add("certificate", {}, {"proposal_id": "prop-0001", "text": "", "problem": "it is a lie"}, node="m2")
    assert "m2: certificate of prop-0001: it is a lie" in found(check_certificates, run.material())


# ----------------------------------------------------------------------------------------------- what clients were told


@pytest.mark.parametrize("lost", ["propose", "tally", "execute"])
def test_an_acknowledged_write_that_one_node_lost_is_found(run: ScenarioRun, lost: str) -> None:
    assert "m1 has not" in found(check_acknowledged, run.with_record(entries=without(run.record, lost)))


def test_an_acknowledged_vote_that_is_lost_is_found(run: ScenarioRun) -> None:
    run.add("vote", {}, {"proposal_id": "prop-0001", "voter": "m9", "value": "approve"}, node="m9")
    assert "vote of m9 on prop-0001" in found(check_acknowledged, run.material())


def test_another_decision_than_the_acknowledged_one_is_found(run: ScenarioRun) -> None:
    material = run.with_record(decisions={**run.record.decisions, "prop-0002": "rejected"})
    assert "approved of prop-0002 (it has rejected)" in found(check_acknowledged, material)
    assert "rejected in the record" in found(check_changed, material)


def test_proposals_that_nobody_made_or_that_were_refused_are_found(run: ScenarioRun) -> None:
    first, *others = run.operations
    assert "nobody asked for it" in found(check_phantoms, run.material(operations=others))
    assert check_phantoms(run.material(operations=others, culprits=frozenset({"m1"}))).verdict is Verdict.PASSED
    first.request = {**first.request, "target": "somebody-else"}
    assert "but 'somebody-else' was asked for" in found(check_phantoms, run.material())
    first.outcome = OperationOutcome.REFUSED
    first.answer = {}
    assert "told that it was refused" in found(check_phantoms, run.material())
    run.add("propose", dict(first.request), run.answer(0))  # another attempt was not refused
    assert "refused" not in " ".join(check_phantoms(run.material()).violations)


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
def test_two_answers_that_differ_are_found(run: ScenarioRun, field: str, value: Any) -> None:
    run.propose(2, **{field: value})
    assert ("m1 voted reject" if field == "votes" else field) in found(check_changed, run.material())


def test_an_undecided_answer_before_the_decision_is_no_contradiction(run: ScenarioRun) -> None:
    run.add("read", {}, {**run.answer(1), "decision": "pending", "votes": {}}, node="m4")
    assert check_changed(run.material()).verdict is Verdict.PASSED


def test_a_request_that_takes_effect_twice_is_found(run: ScenarioRun) -> None:
    first = run.record.proposals["prop-0001"]
    doubled = {
        **run.record.proposals,
        "prop-0002": replace(run.record.proposals["prop-0002"], request_id=first.request_id),
    }
    assert "made 2 proposals: prop-0001, prop-0002" in found(check_doubled, run.with_record(proposals=doubled))
    receipt = next(entry for entry in run.record.entries if entry.event_type == "execute")
    twice = run.with_record(entries=[*run.record.entries, receipt])
    assert "execution of prop-0001 is in the record 2 times" in found(check_doubled, twice)
    run.add("propose", dict(run.operations[0].request), run.answer(3))
    assert "was answered with prop-0001, prop-0004" in found(check_doubled, run.material())


# -------------------------------------------------------------------------------------------------------- what is shown


@pytest.mark.parametrize("change", [{"audit_head": "ab" * 32}, {"audit_size": 1_000}, {"block_hash": "cd" * 32}])
def test_a_head_that_is_not_in_the_record_is_found(run: ScenarioRun, change: dict[str, Any]) -> None:
    run.add("head", {}, {**run.head(5), **change}, node="m1")
    assert "m1" in found(check_reads, run.material())


def test_a_node_that_goes_back_is_found(run: ScenarioRun) -> None:
    run.add("head", {}, run.head(2), node="m2")
    assert "m2 showed" in found(check_reads, run.material())
    assert check_reads(run.material(robbed=frozenset({"m2"}))).verdict is Verdict.PASSED, (
        "the drill took its record away"
    )


def test_another_node_may_be_behind_and_reads_may_overtake_each_other(run: ScenarioRun) -> None:
    run.add("head", {}, run.head(2), node="m4")
    newer = run.add("head", {}, run.head(5), node="m3")
    older = run.add("head", {}, run.head(4), node="m3")
    older.start_ms = newer.start_ms
    assert check_reads(run.material()).verdict is Verdict.PASSED


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"proposal_id": "prop-0099"}, "was never decided"),
        ({"digest": "ab" * 32}, "a digest that is not in the record"),
        ({"votes": {"m9": "approve"}}, "a vote of m9 on prop-0001"),
        ({"receipts": 2}, "showed 2 receipts"),
    ],
)
def test_what_was_shown_and_never_committed_is_found(run: ScenarioRun, change: dict[str, Any], words: str) -> None:
    run.add("read", {}, {**run.answer(0), **change}, node="m1")
    assert words in found(check_reads, run.material())


def test_a_decision_that_a_node_forgot_is_found(run: ScenarioRun) -> None:
    undecided = {**run.answer(1), "decision": "pending"}
    run.add("read", {}, undecided, node="m4")  # it had not learnt of it yet
    assert check_reads(run.material()).verdict is Verdict.PASSED
    run.add("read", {}, undecided, node="m2")
    assert "as undecided" in found(check_reads, run.material())


# ---------------------------------------------------------------------------------------------------- what voters said


def statements(run: ScenarioRun) -> dict[str, Any]:
    """What a voter may say in two heights of one view, and when it gives that up. In an epoch of its own, so that
    nothing clashes with the record.
    """
    place = (run.book.genesis.cluster, 7)
    one, two = (replace(header, epoch=7) for header in run.record.headers[1:3])
    return {
        "prepare": Prepare(*place, 0, 2, two.hash),
        "first": Commit(one, 0),
        "commit": Commit(two, 0),
        "timeout": Timeout(*place, 0, 1, Lock(0, two.hash)),
        "propose": Propose(*place, 1, 2, two.hash),
    }


@pytest.mark.parametrize(
    ("said", "change", "words"),
    [
        ("prepare", {"block": "ab" * 32}, "signs two blocks"),
        ("propose", {"block": "ab" * 32}, "signs two blocks"),
        ("timeout", {"height": 2, "lock": None}, "in two ways"),
        ("timeout", {"view": 1, "lock": None}, "hides its lock"),
        ("timeout", {"view": 3, "height": 0, "lock": None}, "reports less"),
    ],
)
def test_a_contradiction_that_left_the_node_is_found(
    run: ScenarioRun, said: str, change: dict[str, Any], words: str
) -> None:
    honest = statements(run)
    run.say("m2", *honest.values(), *honest.values())  # what is said again is no contradiction
    assert check_signatures(run.material()).verdict is Verdict.PASSED
    run.say("m2", replace(honest[said], epoch=8, **change))  # and nothing is between epochs
    assert check_signatures(run.material()).verdict is Verdict.PASSED
    run.say("m2", replace(honest[said], **change))
    assert f"m2 {words}" in found(check_signatures, run.material()) or words in found(check_signatures, run.material())
    assert check_signatures(run.material(culprits=frozenset({"m2"}))).verdict is Verdict.PASSED, "it was made to"


def test_without_logs_the_records_are_still_looked_at(run: ScenarioRun) -> None:
    result = check_signatures(run.material(said={"m1": None}))
    assert result.verdict is Verdict.PASSED
    assert "only what is in the records" in result.detail


def accusation(run: ScenarioRun, accused: str) -> Entry:
    signed = Signed.by(accused, run.book.keys[accused], statements(run)["prepare"])
    return Entry(99, "evidence", "", "cluster", Equivocation(accused, signed, signed), 1, "")


def test_an_accusation_of_an_innocent_voter_is_found(run: ScenarioRun) -> None:
    material = run.with_record(entries=[*run.record.entries, accusation(run, "m3")])
    assert "accuses m3" in found(check_blame, material)
    vars(material)["culprits"] = frozenset({"m3"})
    assert check_blame(material).verdict is Verdict.PASSED
    vars(material)["bounds"] = Bounds(innocent=True)
    assert check_blame(material).verdict is Verdict.FAILED
    assert "1 provably lied" in found(check_blame, run.material(bounds=Bounds(accusations=1)))


# ---------------------------------------------------------------------------------------------------- was it of any use


@pytest.mark.parametrize(
    ("bounds", "times", "words"),
    [
        ({"decisions_after_healing": 5}, {"healed_ms": 300.0}, "of 5 proposals made after the healing"),
        ({}, {"end_ms": None}, "did not come to one record"),
        ({"decisions": 50}, {}, "50 were expected"),
        (
            {"decisions_after_healing": 0, "stall_seconds": 4.0},
            {"healed_ms": 9_000.0, "end_ms": 9_500.0},
            "no decision for 8.",
        ),
    ],
)
def test_a_cluster_that_does_not_go_on_is_found(
    run: ScenarioRun, bounds: dict[str, Any], times: dict[str, Any], words: str
) -> None:
    material = run.material(bounds=Bounds(**{"recover_seconds": 2.0, "decisions_after_healing": 1, **bounds}), **times)
    assert words in found(check_progress, material)


def test_time_in_which_the_machine_stood_still_is_no_stall(run: ScenarioRun) -> None:
    bounds = Bounds(decisions_after_healing=0, stall_seconds=6.0)
    times = {"bounds": bounds, "healed_ms": 9_000.0, "end_ms": 9_500.0}
    assert check_progress(run.material(**times)).verdict is Verdict.FAILED
    assert (
        check_progress(run.material(**times, lags=[(1_500.0, 3_000.0), (4_000.0, 6_000.0)])).verdict is Verdict.PASSED
    )


def test_view_changes_are_counted_in_the_record(run: ScenarioRun) -> None:
    entry = replace(run.record.entries[-1], event_type="coordinator")
    material = run.with_record(entries=[*run.record.entries, entry])
    for limits, verdict in (((1, 1), Verdict.PASSED), ((0, 0), Verdict.FAILED), ((2,), Verdict.FAILED)):
        vars(material)["bounds"] = Bounds(view_changes=limits)
        assert check_views(material).verdict is verdict


def test_processes_that_end_by_themselves_and_unmet_faults_are_found(run: ScenarioRun) -> None:
    material = run.material(unexpected_ends=["m1 ended by itself"], unmet=["m2 started on a damaged record"])
    assert check_processes(material).violations == ("m1 ended by itself", "m2 started on a damaged record")
