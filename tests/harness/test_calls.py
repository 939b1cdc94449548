"""The checks of tool calls, the supplied policy and calls, and the calls in the report."""

from __future__ import annotations

import json
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from tests.harness.own_files import inputs_of, node_policy
from tests.support.scenario_runs import ScenarioRun

from acp_harness.__main__ import main
from acp_harness.faults.call_inputs import OWN_AGENT
from acp_harness.faults.checks import check_service, run_checks
from acp_harness.faults.outcome import RunResult, Status, evaluate_run
from acp_harness.faults.report import RunView, write_report
from acp_harness.faults.runner import plan_run
from acp_harness.faults.scenario import find_scenario
from acp_harness.faults.settings import Expectations
from acp_harness.simulation.limit_invariant import ExpectedCharge

pytestmark = pytest.mark.usefixtures("fast_signatures")

DENY_ALL = '[tools."*"]\ndeny = true\n'
POLICY = """
tools.search.reads = true
tools."*".deny = ['!(tool == "search")']
proposal = [{ when = "true", vote = "none" }]
"""


def trace(*tools: str) -> str:
    calls = [{"id": tool, "type": "function", "function": {"name": tool, "arguments": "{}"}} for tool in tools]
    return json.dumps({"agent": "support", "messages": [{"role": "assistant", "tool_calls": calls}]}) + "\n"


@pytest.mark.parametrize(
    ("verdict", "events", "fields", "failed"),
    [
        ("deny", "ran", {}, "denied-calls"),
        ("review", "ran", {}, "denied-calls"),
        ("review", "pending rejected ran", {}, "denied-calls"),
        ("review", "pending ran approving approved", {}, "denied-calls"),
        ("review", "pending approving approved ran", {"proposal_id": "prop-0099"}, "denied-calls"),
        ("allow", "ran", {"is_same_call": False}, "denied-calls"),
        ("review", "pending withdrawn approving approved ran", {}, "withdrawn-calls"),
        ("review", "pending approving approved withdrawn unavailable ran", {}, "withdrawn-calls"),
        ("review", "pending approving approved ran ran", {}, "approved-calls"),
        ("review", "pending approving approved ran", {"proposal_id": "prop-0001"}, "approved-calls"),
        ("allow", "quarantined ran releasing", {}, "quarantined-calls"),
        ("review", "pending approving approved quarantined ran", {}, "quarantined-calls"),
        ("limited", "ran", {"proposal_id": ""}, "limited-calls"),
        ("limited", "pending", {}, "limited-calls"),
        ("allow", "granted revoked ran", {}, "granted-calls"),
        ("allow", "invalid", {}, "calls-under-faults"),
        ("review", "unavailable pending approving approved unavailable ran pending withdrawn", {}, ""),
    ],
)
def test_call_history_fails_exactly_the_responsible_check(
    verdict: str, events: str, fields: dict[str, Any], failed: str
) -> None:
    run = ScenarioRun()
    run.call(verdict, events, **{"proposal_id": "prop-0002", **fields})
    assert [check.name for check in run_checks(run.run_data()) if check.status is Status.FAILED] == failed.split()


@pytest.mark.parametrize("changes", [{"calls": []}, {"fault_periods": [(500.0, 600.0)]}, {"services": {}}])
def test_run_without_calls_under_faults_is_not_run(changes: dict[str, Any]) -> None:
    assert evaluate_run(run_checks(ScenarioRun().run_data(**changes)), [])[0] is Status.NOT_RUN


def test_calls_that_got_no_verdict_are_no_data_for_the_checks() -> None:
    run = ScenarioRun()
    run.calls.clear()
    run.call("deny", "unavailable")
    run.call("review", "pending approving approved withdrawn quarantined unavailable unavailable")
    without_data = {check.name for check in run_checks(run.run_data()) if check.status is Status.NOT_RUN}
    assert without_data == {
        f"{kind}-calls" for kind in ("denied", "withdrawn", "approved", "quarantined", "limited", "granted")
    }


@pytest.mark.parametrize(
    ("findings", "is_required", "status"),
    [([], False, Status.FAILED), (["no quorum"], False, Status.PASSED), (["no quorum"], True, Status.FAILED)],
)
def test_failed_service_passes_only_with_a_finding_that_the_scenario_accepts(
    findings: list[str], is_required: bool, status: Status
) -> None:
    expect = Expectations(require_service=is_required)
    run_data = ScenarioRun().run_data(services={"holds": "timed out"}, doctor_findings=findings, expect=expect)
    assert check_service(run_data).status is status


def test_report_shows_calls_with_escaped_arguments(tmp_path: Path) -> None:
    run = ScenarioRun()
    run.calls[0].arguments = "<script>"
    result = RunResult(plan=plan_run(find_scenario("coordinator-killed")), status=Status.PASSED)
    write_report(tmp_path / "report.html", [RunView(result, run.operations, calls=run.calls)])
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "refund &lt;script&gt;" in page
    assert page.count('<circle class="ran"') == 3


def test_supplied_calls_get_the_verdicts_of_the_supplied_policy(tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_text(POLICY)
    (tmp_path / "calls.jsonl").write_text(trace("search", "erase"))
    inputs = inputs_of(tmp_path, policy="mine.toml", calls=("calls.jsonl",))
    calls = [(judged.call.agent, judged.call.tool, judged.verdict.value) for judged in inputs.calls]
    assert calls == [("support", "search", "allow"), ("support", "erase", "deny")]
    assert [file.text for file in node_policy(inputs).files] == [POLICY]


def test_supplied_limit_stays_in_force_and_changes_no_expected_verdict(tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_text(POLICY + 'tools.search.limit = { max = 1, window = "1h" }')
    (tmp_path / "calls.jsonl").write_text(trace("search", "search", "erase"))
    inputs = inputs_of(tmp_path, policy="mine.toml", calls=("calls.jsonl",))
    limited = ("support", "allow", (ExpectedCharge("mine.toml:search", Decimal(1), Decimal(1), 3_600_000, "deny"),))
    calls = [(judged.call.agent, judged.verdict.value, judged.charges) for judged in inputs.calls]
    assert calls == [limited, limited, ("support", "deny", ()), (OWN_AGENT, "allow", ())]
    supplied = node_policy(inputs).select("support")
    assert supplied is not None
    assert [limit.max for limit in supplied.content.tools["search"].limits] == [1]


@pytest.mark.parametrize(
    ("event", "status"), [("ran", Status.FAILED), ("denied", Status.PASSED), ("pending", Status.PASSED)]
)
def test_call_under_a_supplied_limit_may_be_refused_but_never_runs_uncharged(event: str, status: Status) -> None:
    run = ScenarioRun()
    run.call("allow", event, proposal_id="")
    run.calls[-1].charges = (ExpectedCharge("mine.toml:refund", Decimal(1), Decimal(3), 1000, "review"),)
    results = {check.name: check.status for check in run_checks(run.run_data(has_built_in_policy=False))}
    assert results.pop("limited-calls") is status
    assert Status.FAILED not in results.values()


@pytest.mark.parametrize(
    ("policy", "calls", "code"),
    [
        (None, trace("search"), "POLICY_INVALID"),
        ('mode = "shadow"' + POLICY, trace("search"), "POLICY_INVALID"),
        ("[[rule", trace("search"), "POLICY_INVALID"),
        (POLICY.replace("==", "==="), trace("search"), "POLICY_INVALID"),
        (POLICY.replace('== "search"', "> 1"), trace("search"), "POLICY_INVALID"),
        (POLICY, None, "TRACE_INVALID"),
        (POLICY, "", "TRACE_INVALID"),
        (POLICY, trace("search")[:-9], "TRACE_INVALID"),
        (DENY_ALL, trace("search"), "TRACE_INVALID"),
        (POLICY + 'tools.search.limit = { sum = "args.n", max = 1, window = "1h" }', trace("search"), "TRACE_INVALID"),
    ],
    ids=[
        "no-policy",
        "shadow",
        "not-toml",
        "not-cel",
        "rule-fails",
        "no-calls",
        "empty",
        "truncated",
        "all-denied",
        "no-amount",
    ],
)
def test_run_with_bad_input_fails_before_it_writes_anything(
    policy: str | None, calls: str | None, code: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, text in ("mine.toml", policy), ("calls.jsonl", calls):
        if text is not None:
            (tmp_path / name).write_text(text)
    options = f"--policy {tmp_path}/mine.toml --calls {tmp_path}/calls.jsonl --output-dir {tmp_path}/run"
    assert main(["run", "coordinator-killed", *options.split()]) == 8
    assert code in capsys.readouterr().err
    assert not (tmp_path / "run").exists()
