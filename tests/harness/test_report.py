"""Tests of run evaluation, result files and the HTML report."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.ui.html_page import Page

from acp_harness.faults.kinds.fault import Effect
from acp_harness.faults.kinds.process_faults import Kill, Pause
from acp_harness.faults.outcome import (
    RESULT_FILE,
    CheckResult,
    RunPlan,
    RunResult,
    Status,
    evaluate_run,
    overall_status,
    read_result,
    write_file,
    write_lines,
)
from acp_harness.faults.report import RunView, load_run, write_report
from acp_harness.faults.scenario import FaultLog, FaultScenario
from acp_harness.faults.settings import Group
from acp_harness.faults.testbed.cluster import Sample
from acp_harness.faults.workload import Operation, OperationOutcome
from replication.errors import OperatorError

PASSED = CheckResult("agreement", "All nodes agree.", Status.PASSED, "4 records")
FAILED = CheckResult("durability", "No write is lost.", Status.FAILED, "9 writes", ("node-1 has lost <it>",))
UNSEEN = CheckResult("certificate-validity", "Certificates verify.", Status.NOT_RUN, "0 certificates")
PLANNED = FaultLog(1, Kill(target="coordinator"), 1_000, 3_000)
EVIL = '<script>alert("x")</script>'


def log(*, effect: bool = True, problem: str = "") -> FaultLog:
    effects = [Effect(1_010, "process 7 ended")] if effect else []
    hit = {"voters": ("node-2",), "began_ms": 1_001.0, "ended_ms": 3_005.0}
    return replace(PLANNED, **hit, effects=effects, problem=problem)


def plan(*faults: FaultLog) -> RunPlan:
    return RunPlan(FaultScenario(name="a-scenario", group=Group.PROCESS, description=f"It shows {EVIL}."), 5, faults)


def result(status: Status = Status.PASSED, **changes: Any) -> RunResult:
    values: dict[str, Any] = {
        "plan": plan(log()),
        "status": status,
        "reasons": (),
        "checks": (PASSED,),
        "metrics": {"decisions": 12, "latency_p99_ms": 1250.5, "healed_ms": 4000},
        "seconds": 9.25,
    }
    return RunResult(**{**values, **changes})


@pytest.mark.parametrize(
    ("checks", "logs", "status", "fragment"),
    [
        ([PASSED], [log()], Status.PASSED, None),
        ([PASSED], [log(effect=False)], Status.NOT_RUN, "fault 1 (kill) had no observable effect"),
        ([PASSED], [log(problem="no netem here")], Status.NOT_RUN, "fault 1 (kill): no netem here"),
        ([PASSED], [log(), log(effect=False)], Status.NOT_RUN, "no observable effect"),
        ([PASSED, UNSEEN], [log()], Status.NOT_RUN, "check certificate-validity had no data"),
        ([PASSED, FAILED], [log()], Status.FAILED, "durability: node-1 has lost <it>"),
        ([FAILED], [log(effect=False)], Status.FAILED, "node-1 has lost"),
    ],
)
def test_run_status_reflects_check_results_and_fault_effects(
    checks: list[CheckResult], logs: list[FaultLog], status: Status, fragment: str | None
) -> None:
    actual, reasons = evaluate_run(checks, logs)
    assert actual is status
    assert fragment is None or any(fragment in reason for reason in reasons)
    assert bool(reasons) == (status is not Status.PASSED)


def test_run_needs_only_one_effective_random_fault_per_kind() -> None:
    absent = replace(PLANNED, number=2, is_random=True)
    assert evaluate_run([PASSED], [log(), absent])[0] is Status.PASSED
    assert evaluate_run([PASSED], [absent])[0] is Status.NOT_RUN
    other = replace(PLANNED, number=3, fault=Pause(), is_random=True)
    assert evaluate_run([PASSED], [log(), other])[0] is Status.NOT_RUN
    planned = replace(PLANNED, number=4)
    assert evaluate_run([PASSED], [log(), planned])[0] is Status.NOT_RUN


def test_overall_status_is_worst_run_status() -> None:
    good = result()
    unseen = result(Status.NOT_RUN)
    bad = result(Status.FAILED)
    assert overall_status([good, good]) is Status.PASSED
    assert overall_status([good, unseen]) is Status.NOT_RUN
    assert overall_status([unseen, bad, good]) is Status.FAILED
    assert overall_status([]) is Status.NOT_RUN


def test_result_file_round_trips(tmp_path: Path) -> None:
    written = result(Status.FAILED, checks=(PASSED, FAILED), reasons=("a check failed",))
    write_file(tmp_path / RESULT_FILE, written)
    assert read_result(tmp_path) == written


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"status": "fine", "checks": []}'])
def test_read_result_with_invalid_or_missing_file_fails(tmp_path: Path, text: str) -> None:
    (tmp_path / "result.json").write_text(text)
    with pytest.raises(OperatorError, match="is not a valid run result"):
        read_result(tmp_path)
    with pytest.raises(OperatorError, match="Cannot read the run result"):
        read_result(tmp_path / "nowhere")


DECIDED = {"proposal_id": "prop-0001", "decision": "approved"}
HISTORY = (
    Operation(0, "proposer-1", "propose", "", {"request_id": "a"}, 10.0, 60.5, OperationOutcome.OK, DECIDED),
    Operation(1, "proposer-2", "propose", "", {"request_id": "b"}, 20.0, 900.0, error=f"TimeoutError: {EVIL}"),
    Operation(2, "proposer-1", "propose", "", {"request_id": "c"}, 70.0),
    Operation(
        3, "reader-1", "read", "node-1", {"proposal_id": "prop-0009"}, 80.0, 90.0, OperationOutcome.REFUSED, error="no"
    ),
)


def test_operation_has_latency_and_decision_only_if_successful() -> None:
    assert [item.latency_ms for item in HISTORY] == [50.5, None, None, None]
    assert [item.is_decided for item in HISTORY] == [True, False, False, False]


def view(tmp_path: Path, **changes: Any) -> RunView:
    write_lines(tmp_path / "history.jsonl", HISTORY)
    samples = [
        Sample(at, f"node-{node}", None if at == 500 else at // 500, at, 90_000)
        for at in range(0, 2_000, 250)
        for node in range(1, 5)
    ]
    write_lines(tmp_path / "samples.jsonl", samples)
    write_file(tmp_path / RESULT_FILE, result(**changes))
    loaded = load_run(tmp_path)
    assert loaded.operations == list(HISTORY), "the history must round-trip"
    return loaded


def render(directory: Path, *runs: RunView) -> str:
    write_report(directory / "page.html", runs)
    return (directory / "page.html").read_text(encoding="utf-8")


def test_report_shows_run_and_loads_no_external_resources(tmp_path: Path) -> None:
    run = view(tmp_path, status=Status.FAILED, checks=(PASSED, FAILED), reasons=("a check failed",))
    text = render(tmp_path, run)
    page = Page(text)
    assert page.loads == []
    assert "script" not in page.tags
    assert "http" not in re.sub(r"<title>.*?</title>", "", text).replace("http-equiv", "")
    assert "default-src 'none'" in text
    assert page.tags.count("svg") == 1
    for fragment in (
        "a-scenario failed",
        "node-1 has lost <it>",
        "process 7 ended",
        "1.25 s",
        "a check failed",
        "healed",
        "No write is lost.",
    ):
        assert fragment in page.text, fragment
    assert text.count("&lt;script&gt;") == 3  # escaped in the description, the error and the plan


def test_report_of_several_runs_has_overview(tmp_path: Path) -> None:
    (tmp_path / "one").mkdir()
    run = view(tmp_path / "one")
    target = tmp_path / "reports" / "all.html"
    write_report(target, [run, RunView(result(Status.NOT_RUN, metrics={}, plan=plan()))])
    page = Page(target.read_text(encoding="utf-8"))
    assert "2 fault scenario runs" in page.text
    assert "1 passed" in page.text
    assert "1 not run" in page.text
    assert page.tags.count("svg") == 1  # The second run has no operations to chart.


def test_report_marks_fault_without_effect(tmp_path: Path) -> None:
    text = render(tmp_path, view(tmp_path, plan=plan(log(effect=False))))
    assert 'class="fault absent"' in text
    assert "no observable effect" in text


def test_write_report_to_unwritable_path_raises_operator_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(OperatorError, match="could not be written"):
        write_report(tmp_path / "file" / "report.html", [RunView(result())])
