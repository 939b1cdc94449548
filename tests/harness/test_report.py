"""Results, verdicts, and the page: what approvers and programs read after a drill."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.html_page import Page

from acp_harness.faults.cluster import Sample
from acp_harness.faults.fault import Effect, Group
from acp_harness.faults.outcome import (
    RESULT_FILE,
    CheckResult,
    RunPlan,
    RunResult,
    Verdict,
    judge,
    read_result,
    total_verdict,
    write_file,
    write_lines,
)
from acp_harness.faults.process_faults import Kill, Pause
from acp_harness.faults.report import RunView, load_run, write_page
from acp_harness.faults.scenario import FaultLog, FaultScenario
from acp_harness.faults.workload import Operation, OperationOutcome
from replication.errors import OperatorError

PASSED = CheckResult("all is one", "A1", Verdict.PASSED, "4 records")
FAILED = CheckResult("nothing is lost", "A4", Verdict.FAILED, "9 writes", ("node-1 has lost <it>",))
UNSEEN = CheckResult("certificates verify", "A2", Verdict.NOT_RUN, "0 certificates")
PLANNED = FaultLog(1, Kill(target="coordinator"), 1_000, 3_000)
EVIL = '<script>alert("x")</script>'


def log(*, effect: bool = True, problem: str = "") -> FaultLog:
    effects = [Effect(1_010, "process 7 ended")] if effect else []
    hit = {"voters": ("node-2",), "began_ms": 1_001.0, "ended_ms": 3_005.0}
    return replace(PLANNED, **hit, effects=effects, problem=problem)


def plan(*faults: FaultLog) -> RunPlan:
    return RunPlan(FaultScenario(name="a-drill", group=Group.PROCESS, summary=f"It shows {EVIL}."), 5, faults)


def result(verdict: Verdict = Verdict.PASSED, **changes: Any) -> RunResult:
    values: dict[str, Any] = {
        "plan": plan(log()),
        "verdict": verdict,
        "reasons": (),
        "checks": (PASSED,),
        "figures": {"decisions": 12, "latency_p99_ms": 1250.5, "healed_ms": 4000},
        "seconds": 9.25,
    }
    return RunResult(**{**values, **changes})


@pytest.mark.parametrize(
    ("checks", "logs", "verdict", "words"),
    [
        ([PASSED], [log()], Verdict.PASSED, None),
        ([PASSED], [log(effect=False)], Verdict.NOT_RUN, "fault 1 (kill) had no effect that could be seen"),
        ([PASSED], [log(problem="no netem here")], Verdict.NOT_RUN, "fault 1 (kill): no netem here"),
        ([PASSED], [log(), log(effect=False)], Verdict.NOT_RUN, "no effect"),
        ([PASSED, UNSEEN], [log()], Verdict.NOT_RUN, "nothing to check: certificates verify"),
        ([PASSED, FAILED], [log()], Verdict.FAILED, "nothing is lost: node-1 has lost <it>"),
        ([FAILED], [log(effect=False)], Verdict.FAILED, "node-1 has lost"),
    ],
)
def test_verdicts(checks: list[CheckResult], logs: list[FaultLog], verdict: Verdict, words: str | None) -> None:
    found, reasons = judge(checks, logs)
    assert found is verdict
    assert words is None or any(words in reason for reason in reasons)
    assert bool(reasons) == (verdict is not Verdict.PASSED)


def test_a_drawn_fault_is_excused_by_another_one_of_its_kind() -> None:
    absent = replace(PLANNED, number=2, drawn=True)
    assert judge([PASSED], [log(), absent])[0] is Verdict.PASSED
    assert judge([PASSED], [absent])[0] is Verdict.NOT_RUN
    other = replace(PLANNED, number=3, fault=Pause(), drawn=True)
    assert judge([PASSED], [log(), other])[0] is Verdict.NOT_RUN
    planned = replace(PLANNED, number=4)
    assert judge([PASSED], [log(), planned])[0] is Verdict.NOT_RUN


def test_the_worst_run_decides() -> None:
    good = result()
    unseen = result(Verdict.NOT_RUN)
    bad = result(Verdict.FAILED)
    assert total_verdict([good, good]) is Verdict.PASSED
    assert total_verdict([good, unseen]) is Verdict.NOT_RUN
    assert total_verdict([unseen, bad, good]) is Verdict.FAILED
    assert total_verdict([]) is Verdict.NOT_RUN


def test_a_result_is_read_back_as_it_was_written(tmp_path: Path) -> None:
    written = result(Verdict.FAILED, checks=(PASSED, FAILED), reasons=("it gave way",))
    write_file(tmp_path / RESULT_FILE, written)
    assert read_result(tmp_path) == written


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"verdict": "fine", "checks": []}'])
def test_what_is_no_result_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "result.json").write_text(text)
    with pytest.raises(OperatorError, match="is not the result of a run"):
        read_result(tmp_path)
    with pytest.raises(OperatorError, match="directory of a run that has finished"):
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


def test_only_what_was_answered_took_a_time() -> None:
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
    found = load_run(tmp_path)
    assert found.operations == list(HISTORY), "it is read back as it was written"
    return found


def render(directory: Path, *runs: RunView) -> str:
    write_page(directory / "page.html", runs)
    return (directory / "page.html").read_text(encoding="utf-8")


def test_the_page_shows_the_run_and_needs_nothing_else(tmp_path: Path) -> None:
    run = view(tmp_path, verdict=Verdict.FAILED, checks=(PASSED, FAILED), reasons=("it gave way",))
    text = render(tmp_path, run)
    page = Page(text)
    assert page.loads == []
    assert "script" not in page.tags
    assert "http" not in re.sub(r"<title>.*?</title>", "", text).replace("http-equiv", "")
    assert "default-src 'none'" in text
    assert page.tags.count("svg") == 1
    for words in (
        "a-drill failed",
        "node-1 has lost <it>",
        "process 7 ended",
        "1.25 s",
        "it gave way",
        "healed",
        "A4",
    ):
        assert words in page.text, words
    assert text.count("&lt;script&gt;") == 3  # summary, error, plan: shown, never run


def test_a_page_of_several_runs_begins_with_an_overview(tmp_path: Path) -> None:
    (tmp_path / "one").mkdir()
    run = view(tmp_path / "one")
    target = tmp_path / "reports" / "all.html"
    write_page(target, [run, RunView(result(Verdict.NOT_RUN, figures={}, plan=plan()))])
    page = Page(target.read_text(encoding="utf-8"))
    assert "2 drills" in page.text
    assert "1 passed" in page.text
    assert "1 not run" in page.text
    assert page.tags.count("svg") == 1  # the other one has nothing to draw


def test_a_fault_that_was_not_there_is_said_to_be_absent(tmp_path: Path) -> None:
    text = render(tmp_path, view(tmp_path, plan=plan(log(effect=False))))
    assert 'class="fault absent"' in text
    assert "it had no effect that could be seen" in text


def test_a_page_that_cannot_be_written_is_an_error_of_the_operator(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(OperatorError, match="could not be written"):
        write_page(tmp_path / "file" / "report.html", [RunView(result())])
