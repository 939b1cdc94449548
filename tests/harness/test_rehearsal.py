"""How a user's policies, voting rules and tests enter a run, and the checks and JUnit cases that come out of it."""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xml.etree import ElementTree

import pytest
from tests.harness.own_files import inputs_of, node_policy
from tests.support.scenario_runs import ScenarioRun

from acp_harness.__main__ import main
from acp_harness.faults.checks import run_checks
from acp_harness.faults.errors import InjectionError
from acp_harness.faults.junit import write_junit
from acp_harness.faults.outcome import RunResult, Status, check_result, not_run
from acp_harness.faults.rehearsal.decisions import AFTER, BEFORE, TRIAL, Attempt, DecisionHistory
from acp_harness.faults.rehearsal.findings import check_decisions, check_voters
from acp_harness.faults.rehearsal.node_side import PolicyAnswer
from acp_harness.faults.rehearsal.setup import ExpectedDecision, all_voters
from acp_harness.faults.runner import plan_run
from acp_harness.faults.scenario import find_scenario
from replication.cli.common.main import ExitCode
from replication.policy.engine import ProposalInput

DURING = "during fault 1 (kill)"


def trace(tool: str, **arguments: str) -> str:
    call = {"id": "1", "type": "function", "function": {"name": tool, "arguments": json.dumps(arguments)}}
    return json.dumps({"agent": "support", "messages": [{"role": "assistant", "tool_calls": [call]}]}) + "\n"


def run_with(files: dict[str, str], options: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.chdir(tmp_path)
    for name, text in files.items():
        Path(name).write_text(text)
    return main(["run", "coordinator-killed", "--output-dir", "run", *options.split()])


GUARDED = """approvers = { group = "oncall", count = 1 }
protected_paths = ["/srv/keys"]

[quarantine]
threshold = 3

[tools.read_file]
reads = true
approvers = { group = "oncall", count = 2 }

[[proposal]]
when = "true"
vote = "none"
"""


@pytest.mark.parametrize(("path", "threshold"), [("/srv/notes", 3), ("/srv/keys", 0)])
def test_each_removed_key_is_a_named_not_run_and_keeps_the_line_numbers(
    path: str, threshold: int, tmp_path: Path
) -> None:
    (tmp_path / "mine.toml").write_text(GUARDED)
    (tmp_path / "calls.jsonl").write_text(trace("read_file", path="notes") + trace("read_file", path=path))
    inputs = inputs_of(tmp_path, policy="mine.toml", calls=("calls.jsonl",))
    (file,) = node_policy(inputs).files
    assert (file.content.approvers, file.content.tools["read_file"].approvers) == (None, None)
    assert (file.content.quarantine.threshold, file.location(("proposal", 0, "when"))) == (threshold, "mine.toml:12")
    names = ["approvers mine.toml:1", *([] if threshold else ["quarantine mine.toml:4"])]
    assert [(check.name, check.status) for check in inputs.rehearsal.checks] == [
        (name, Status.NOT_RUN) for name in names
    ]


def test_failing_custom_check_and_own_test_fail_the_run_without_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {
        "mine.toml": 'check = [{ name = "mine", entry = "mine:check" }]\n[[test]]\ntool = "search"\nexpect = "deny"\n',
        "mine.py": "def check(call):\n    if call.tool == 'refund':\n        raise KeyError('amount')\n",
    }
    assert run_with(files, "--policy mine.toml", tmp_path, monkeypatch) == ExitCode.VERIFICATION
    output = " ".join(capsys.readouterr().out.split())
    assert (
        "voter-function: 64 failures on node-1, node-2, node-3, node-4: the mine check raised KeyError at mine.py:3"
        in output
    )
    assert "policy-tests: mine.toml:2 (search): node-1 answered review" in output
    assert not Path("run/logs").exists()


@pytest.mark.parametrize(
    ("name", "text", "fragment"),
    [
        ("tests.toml", "", "tests.toml has no [[test]] table"),
        ("tests.toml", '[[test]]\naction = "isolate"\ntarget = "a"\nexpect = "none"', "tests.toml:"),
        (
            "tests.toml",
            'tools.a.deny = true\ntest = [{ action = "escalate", expect = "none" }]',
            "tests.toml:1: --proposals",
        ),
        ("rules.toml", "majority = 1", "Invalid voting rules in rules.toml"),
    ],
)
def test_invalid_file_is_refused_under_its_own_name(
    name: str,
    text: str,
    fragment: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    files = {"rules.toml": "", "tests.toml": 'test = [{ action = "escalate", expect = "none" }]', name: text}
    options = "--policy manual --rules rules.toml --proposals tests.toml"
    assert run_with(files, options, tmp_path, monkeypatch) == ExitCode.OPERATOR
    message = " ".join(capsys.readouterr().err.split())
    assert fragment in message
    assert "inputs" not in message
    assert not Path("run").exists()


def test_test_that_cannot_be_proposed_is_a_named_not_run(tmp_path: Path) -> None:
    (tmp_path / "tests.toml").write_text(
        'test = [{ tool = "search", expect = "allow" },\n'
        '{ action = "escalate", proposer = "node-9", expect = "none" },\n'
        '{ action = "escalate", expect = "abstain" }]'
    )
    rehearsal = inputs_of(tmp_path, policy="manual", proposals=("tests.toml",)).rehearsal
    assert [(check.description, check.status) for check in rehearsal.checks] == [
        ("search", Status.NOT_RUN),
        ("escalate", Status.NOT_RUN),
    ]
    assert [test.decision for test in rehearsal.tests] == ["undecided"]


def test_voting_rules_apply_with_the_changes_that_the_scenario_needs(tmp_path: Path) -> None:
    (tmp_path / "rules.toml").write_text('[approval.actions]\nterminate.threshold = "1"\npage.window_ms = 5')
    rehearsal = inputs_of(tmp_path, "process-executor-failures", rules="rules.toml").rehearsal
    assert set(rehearsal.rules.approval.actions) == {"terminate", "page", "isolate", "reconnect"}
    assert set(rehearsal.actions) == {"quarantine", "restrict", "release", "escalate"}


@pytest.mark.parametrize(
    ("scenario", "rules"),
    [
        ("coordinator-killed", 'groups.oncall = ["@anna"]\nactions.release.requires.oncall = 1'),
        ("cluster-all-voters-replaced", 'groups.core = ["node-1"]\nactions.terminate.requires.core = 1'),
        ("cluster-restore-backup", "proposer_counts = false"),
    ],
)
def test_scenario_that_cannot_work_under_the_voting_rules_is_not_run(scenario: str, rules: str, tmp_path: Path) -> None:
    (tmp_path / "rules.toml").write_text(f"[approval]\n{rules}")
    with pytest.raises(InjectionError):
        inputs_of(tmp_path, scenario, rules="rules.toml")


def test_all_voters_has_the_nodes_that_a_scenario_adds_or_puts_in_place_of_others() -> None:
    voters = all_voters(find_scenario("cluster-all-voters-replaced"))
    assert voters == {f"node-{number}": number > 4 for number in range(1, 9)}
    assert list(all_voters(find_scenario("cluster-first-voter-lost")).items())[:2] == [
        ("node-1", False),
        ("node-2", False),
    ]


@pytest.mark.usefixtures("fast_signatures")
def test_run_with_one_voter_needs_no_agreement() -> None:
    run_data = ScenarioRun().run_data()
    assert "agreement" in {check.name for check in run_checks(run_data)}
    vars(run_data)["voters"] = run_data.voters[:1]
    assert "agreement" not in {check.name for check in run_checks(run_data)}


def answer(value: str = "error", error: str = "", at: float = 15.0, **fields: Any) -> PolicyAnswer:
    return PolicyAnswer("digest", value, "", at - 1, at, error, error, **fields)


TIMEOUT = "did not answer within 1 s"


@pytest.mark.parametrize(
    ("answers", "has_tests", "status"),
    [
        ([answer("reject")], False, Status.PASSED),
        ([answer("none")], False, Status.NOT_RUN),
        ([answer("none")], True, Status.PASSED),
        ([], True, Status.NOT_RUN),
        ([answer("reject"), answer(error="raised KeyError at mine.py:3")], True, Status.FAILED),
        ([answer("reject", error="mine.toml:3: division by zero")], True, Status.FAILED),
        ([answer("reject"), answer(error="terminated its worker process", is_lost=True)], True, Status.FAILED),
        ([answer("reject"), answer(error=TIMEOUT, is_lost=True)], True, Status.PASSED),
        ([answer("reject"), answer(error="raised ReadTimeout at mine.py:3")], True, Status.PASSED),
        ([answer("reject"), answer(error=TIMEOUT, is_lost=True, at=9)], True, Status.FAILED),
        ([answer("reject"), answer(error=TIMEOUT, is_lost=True, at=22)], True, Status.FAILED),
        ([answer(error=TIMEOUT, is_lost=True)], True, Status.NOT_RUN),
    ],
)
def test_voter_function_fails_on_every_error_but_a_timeout_during_a_fault(
    answers: list[PolicyAnswer], has_tests: bool, status: Status
) -> None:
    by_node = {"node-1": [answer("approve")], "node-2": answers}
    assert check_voters(by_node, [["node-1"], ["node-2"]], {"node-2": [(10, 20)]}, has_tests=has_tests).status is status


def test_timeout_during_the_fault_of_another_node_is_a_failure():
    by_node = {"node-2": [answer("reject"), answer(error=TIMEOUT, is_lost=True)]}
    assert check_voters(by_node, [["node-2"]], {"node-1": [(10, 20)]}, has_tests=True).status is Status.FAILED


@pytest.mark.parametrize(
    ("expect", "outcomes", "status"),
    [
        ("approve", {BEFORE: "approved", TRIAL: "rejected", DURING: "approved", AFTER: "approved"}, Status.PASSED),
        ("approve", {BEFORE: "approved", DURING: "rejected", AFTER: "approved"}, Status.FAILED),
        ("reject", {BEFORE: "rejected", DURING: "rejected", AFTER: "undecided"}, Status.FAILED),
        ("none", {BEFORE: "undecided", DURING: "approved"}, Status.FAILED),
        ("abstain", {BEFORE: "undecided", DURING: "undecided"}, Status.PASSED),
        ("approve", {BEFORE: "approved", AFTER: "approved"}, Status.NOT_RUN),
    ],
)
def test_expected_decision_must_hold_in_every_part_of_the_run(
    expect: str, outcomes: dict[str, str], status: Status
) -> None:
    proposal = ProposalInput("node-1", "quarantine", "agent-7", {}, False, 0, 0, 0, "node-1")
    history = DecisionHistory()
    history.attempts = [Attempt(0, when, "agent-7", "prop-0001", outcome) for when, outcome in outcomes.items()]
    test = ExpectedDecision(0, "a leak", "tests.toml:1", expect, proposal)
    assert [check.status for check in check_decisions([test], history, has_faults=True)] == [status]


def test_junit_keeps_any_text_and_has_a_case_for_each_check(tmp_path: Path) -> None:
    text = '<a b="&">]]>\x00\x1b\ud800\uffff\U0001f600'
    checks = (check_result("good", "", "", []), check_result(text, text, text, [text]), not_run("later", "", text))
    plan = plan_run(find_scenario("coordinator-killed"))
    results = [
        RunResult(plan=plan, status=Status.FAILED, checks=checks),
        RunResult(plan=plan, status=Status.NOT_RUN, reasons=("no ip",)),
    ]
    write_junit(tmp_path / "new/junit.xml", results)
    root = ElementTree.parse(tmp_path / "new/junit.xml").getroot()
    shown = '<a b="&">]]>\\x00\\x1b\\ud800\\uffff\U0001f600'
    assert [(case.attrib["name"], case[0].tag, case[0].get("message")) for case in root.iter("testcase")] == [
        ("fault-injection", "skipped", "NOT RUN: fault 1 (kill) had no observable effect"),
        ("good", "system-out", None),
        (shown, "failure", shown),
        ("later", "skipped", f"NOT RUN: {shown}"),
        ("fault-injection", "skipped", "NOT RUN: no ip"),
    ]
    assert [root.attrib[key] for key in ("tests", "failures", "skipped")] == ["5", "1", "3"]


def test_seed_of_a_failure_repeats_its_scenario_without_other_options(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    scenarios = []

    def fail(scenario: Any, **_options: Any) -> Any:
        scenarios.append(scenario)
        return SimpleNamespace(
            failed=True,
            violations=["a fork"],
            fired=Counter(),
            lines=[],
            digest="",
            height=0,
            events=0,
            views=0,
            progress_ms=0,
        )

    monkeypatch.setattr("acp_harness.simulation.runner.run", fail)
    monkeypatch.setattr("acp_harness.simulation_commands.run", fail)
    main(["simulate", "--first-seed", "55", "--seeds", "1", "--nodes", "4..7", "--workers", "1"])
    (command,) = re.findall(r"to reproduce: acp-harness (.*)", capsys.readouterr().err)
    main(command.split())
    main(["simulate", "--seed", "55"])
    assert scenarios[0] == scenarios[1] != scenarios[2]
