"""`acp-harness run` with a user's own voters, voting rules and expected decisions, on real clusters."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.support.policy.services import VOTERS, opa_server, scripted_model

from acp_harness.__main__ import main
from acp_harness.faults.outcome import read_lines
from acp_harness.faults.rehearsal.decisions import BEFORE, Attempt
from replication.cli.common.main import ExitCode

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]

GUIDE = DOCS / "cluster/fault-injection.md"

SHORT = """
name = "short"
group = "process"
description = "Kills a node for a moment."
workload.duration_seconds = 1.5
expect.decisions_after_healing = 1
faults = [{ kind = "kill", target = "node-1", start_seconds = 0.3, duration_seconds = 0.5 }]
"""


@pytest.fixture(autouse=True)
def work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("short.toml").write_text(SHORT)


@pytest.fixture
def guide_command(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Save the files of the guides, start real OPA and a scripted model, and yield the guide's arguments."""
    for page, name in (DOCS / "cluster/voter.md", "my_voter.py"), (GUIDE, "decisions.toml"):
        Path(name).write_text(next(code for _, code in code_blocks(page) if code.startswith(f"# {name}\n")))
    for file in VOTERS.glob("*_voter.py"):
        shutil.copy(file, file.name)
    (command,) = (code for language, code in code_blocks(GUIDE) if language == "sh" and "--proposals" in code)

    def reply(evidence: str) -> str:
        return json.dumps({"vote": "approve" if "stranger" in evidence else "reject"})

    with opa_server(VOTERS / "voter.rego") as opa_url, scripted_model(reply) as model_url:
        for name, value in {"OPA_URL": opa_url, "MODEL_URL": model_url, "MODEL_NAME": "scripted"}.items():
            monkeypatch.setenv(name, value)
        yield shlex.split(command.replace("\\\n", " "))[1:]


def harness(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, dict[str, Any]]:
    """Run the harness, and return its exit code and the checks that did not pass, by name."""
    code = main([*arguments, "--output-dir", "run", "--json"])
    captured = capsys.readouterr()
    assert captured.out, captured.err
    (run,) = json.loads(captured.out)["runs"]
    assert run["checks"], run["reasons"]
    return code, {check["name"]: check for check in run["checks"] if check["status"] != "passed"}


def edit(name: str, old: str, new: str) -> None:
    text = Path(name).read_text()
    assert old in text
    Path(name).write_text(text.replace(old, new))


def write_tests(*tests: str) -> None:
    Path("tests.toml").write_text("test = [\n" + "".join(f"{{ {test} }},\n" for test in tests) + "]\n")


def attempts() -> list[Attempt]:
    return read_lines(Path("run/decisions.jsonl"), Attempt)


@pytest.mark.slow
def test_four_voters_of_the_guide_pass_with_a_killed_coordinator(
    guide_command: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert harness(capsys, *guide_command) == (ExitCode.OK, {})
    during = {attempt.test: attempt for attempt in attempts() if attempt.when == "during fault 1 (kill)"}
    assert [during[test].outcome for test in range(3)] == ["approved", "rejected", "undecided"]
    assert len(Path("run/control/node-4/answers.jsonl").read_text().splitlines()) <= len(attempts())
    (before,) = (attempt for attempt in attempts() if (attempt.test, attempt.when) == (1, BEFORE))
    assert {node: re.sub(", (late|not counted)", "", vote) for node, vote in before.votes.items()} == {
        "node-1": "approve (the score is 0.95)",
        "node-2": "approve (the score 0.95 reaches 0.8)",
        "node-3": "reject (fewer than three calls were denied)",
        "node-4": "reject (the answer of scripted)",
    }
    report = ElementTree.parse("junit.xml").getroot()
    names = {case.attrib["name"] for case in report.iter("testcase")}
    assert {"voter-function", "agreement", *(f"expected-decision decisions.toml:{line}" for line in (2, 9, 16))} < names
    assert (report.attrib["failures"], report.attrib["skipped"]) == ("0", "0")


def change_expectation() -> None:
    edit("decisions.toml", 'expect = "reject"', 'expect = "approve"')


def break_voter() -> None:
    """Break a voter on the one test that the other three decide without it."""
    line = "    if score >= threshold:\n"
    edit("threshold_voter.py", line, f'    if score > 0.96:\n        raise RuntimeError("a bug")\n{line}')


def require_wrong_decision(check: dict[str, Any]) -> None:
    first = '"a false alarm from the score" must be approved, but before the faults, '
    assert check["violations"][0].startswith(first)
    assert re.search(r"was rejected; node-1: approve.* \(the score is 0.95\); node-2: approve", check["violations"][0])
    assert any("during fault 1 (kill)" in violation for violation in check["violations"])


def require_crash(check: dict[str, Any]) -> None:
    (violation,) = check["violations"]
    line = Path("threshold_voter.py").read_text().splitlines().index('        raise RuntimeError("a bug")') + 1
    assert re.fullmatch(rf"\d+ failures on node-2: raised RuntimeError at threshold_voter.py:{line}: a bug", violation)


@pytest.mark.slow
def test_changed_expectation_and_raising_voter_each_fail_their_check(
    guide_command: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    change_expectation()
    break_voter()
    guide_command[1] = "short.toml"
    code, checks = harness(capsys, *guide_command)
    failed = {name for name, check in checks.items() if check["status"] == "failed"}
    assert (code, failed) == (ExitCode.VERIFICATION, {"expected-decision decisions.toml:9", "voter-function"})
    require_wrong_decision(checks["expected-decision decisions.toml:9"])
    require_crash(checks["voter-function"])
    assert ElementTree.parse("junit.xml").getroot().attrib["failures"] == "2"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "name", "require"),
    [
        (change_expectation, "expected-decision decisions.toml:9", require_wrong_decision),
        (break_voter, "voter-function", require_crash),
    ],
)
def test_command_of_the_guide_fails_after_one_change(
    change: Any, name: str, require: Any, guide_command: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    change()
    code, checks = harness(capsys, *guide_command)
    assert (code, list(checks)) == (ExitCode.VERIFICATION, [name])
    require(checks[name])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("return proposal.evidence['missing']", "raised KeyError at my-voter.py:4"),
        ("return 'maybe'", "returned maybe"),
        ("os._exit(3)", "terminated its worker process (exit code 3)"),
    ],
)
def test_voter_that_fails_on_some_samples_fails_the_run(
    statement: str, error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    source = f"import os\ndef vote(proposal):\n if proposal.target.endswith('2'):\n  {statement}\n return 'reject'"
    Path("my-voter.py").write_text(source)
    code, checks = harness(capsys, "run", "coordinator-killed", "--policy", "my-voter.py")
    assert (code, list(checks)) == (ExitCode.VERIFICATION, ["voter-function"])
    assert error in checks["voter-function"]["violations"][0].replace("'", "")


RULES = """
allow_vote_change = true

[approval]
reason_required = true
groups.security = ["node-1"]
actions.terminate.requires.security = 1
actions.isolate.threshold = "1"
"""

VOTING_POLICY = """
tools.read_ticket.reads = true
quarantine.threshold = 2
proposal = [
    { when = 'released_holds.exists(hold, hold.age_ms >= 86400000)', vote = "approve", reason = "old" },
    { when = 'action == "release"', vote = "reject", reason = "too early" },
    { when = 'action == "restrict"', vote = "abstain", reason = "not mine" },
    { when = 'target == "*" || target == "read-agent-1"', vote = "approve", reason = "named" },
    { when = 'evidence.score > THRESHOLD', vote = "approve", reason = "high" },
    { when = 'true', vote = "reject", reason = "low" },
]
test = [{ tool = "read_ticket", expect = "allow" }]
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario", ["coordinator-killed", "voter-manual-votes", "cluster-recovery", "cluster-clock-step"]
)
def test_rules_decide_every_kind_of_proposal_under_the_supplied_voting_rules(
    scenario: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """node-1 is stricter than the others, and the voting rules give it a veto on two actions."""
    Path("rules.toml").write_text(RULES)
    Path("lax.toml").write_text(VOTING_POLICY.replace("THRESHOLD", "0.5"))
    Path("strict.toml").write_text(VOTING_POLICY.replace("THRESHOLD", "0.9"))
    scored = 'action = "{}", target = "agent-7", evidence = {{ score = {} }}, expect = "{}"'
    released = 'action = "release", target = "agent-8", released_holds = [{{ {} }}], expect = "{}"'
    write_tests(
        scored.format("quarantine", 0.7, "approve"),
        scored.format("terminate", 0.7, "reject"),
        scored.format("isolate", 0.7, "reject"),
        scored.format("terminate", 0.95, "approve"),
        released.format('action = "terminate", age_ms = 90000000', "approve"),
        released.format('action = "restrict", deny = ["send_*"]', "reject"),
        'action = "restrict", target = "agent-9", restriction = { deny = ["send_*"] }, expect = "abstain"',
        'action = "quarantine", target = "*", expect = "approve"',
        'action = "quarantine", target = "read-agent-1", expect = "approve"',
    )
    options = "--policy lax.toml --policy node-1=strict.toml --rules rules.toml --proposals tests.toml"
    assert harness(capsys, "run", scenario, *options.split()) == (ExitCode.OK, {})


REMEMBERING_VOTER = """
import sqlite3

def vote(proposal):
    with sqlite3.connect("DIRECTORY/" + proposal.voter) as seen:
        seen.execute("CREATE TABLE IF NOT EXISTS seen (key PRIMARY KEY, digest)")
        key = proposal.evidence.get("incident", proposal.target)
        seen.execute("INSERT OR IGNORE INTO seen VALUES (?, ?)", (key, proposal.digest))
        (first,) = seen.execute("SELECT digest FROM seen WHERE key = ?", (key,)).fetchone()
    return "approve" if first == proposal.digest else ("reject", "a repeat")
"""


@pytest.mark.slow
def test_voter_that_rejects_repeats_gets_new_targets_or_a_named_not_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("voter.py").write_text(REMEMBERING_VOTER.replace("DIRECTORY", str(tmp_path)))
    write_tests(
        'action = "quarantine", target = "agent-7", expect = "approve"',
        'action = "quarantine", target = "agent-7", expect = "reject"',
        'action = "quarantine", target = "agent-8", evidence = { incident = "one" }, expect = "approve"',
    )
    code, checks = harness(capsys, "run", "coordinator-killed", "--policy", "voter.py", "--proposals", "tests.toml")
    assert (code, [check["description"] for check in checks.values()]) == (
        ExitCode.CONFLICT,
        ["quarantine agent-8 is approved."],
    )
    assert {attempt.outcome for attempt in attempts() if attempt.when.startswith("during")} == {"approved", "rejected"}


@pytest.mark.slow
def test_decision_that_only_a_fault_makes_wrong_fails_the_run(capsys: pytest.CaptureFixture[str]) -> None:
    """The voting window ends while a dissenting voter is down, and turns two against two into an approval."""
    Path("yes.py").write_text("def vote(proposal):\n    return 'approve'\n")
    Path("no.py").write_text("def vote(proposal):\n    return 'reject'\n")
    Path("rules.toml").write_text("approval.actions.isolate.window_ms = 2000\n")
    edit("short.toml", "duration_seconds = 0.5", "duration_seconds = 6")
    edit("short.toml", "duration_seconds = 1.5", "duration_seconds = 7")
    write_tests('action = "isolate", target = "agent-7", expect = "reject"')
    options = "--policy yes.py --policy node-1=no.py --policy node-2=no.py --rules rules.toml --proposals tests.toml"
    code, checks = harness(capsys, "run", "short.toml", *options.split())
    ((violation,),) = (check["violations"] for check in checks.values())
    assert code == ExitCode.VERIFICATION
    assert re.search(r"must be rejected, but during fault 1 \(kill\), .* was approved; node-1: no vote", violation)


@pytest.mark.slow
def test_replacement_inherits_its_policy_unless_it_has_its_own(capsys: pytest.CaptureFixture[str]) -> None:
    for name in "first", "second", "third":
        Path(f"{name}.py").write_text(f"def vote(proposal):\n    return 'abstain', '{name}'\n")
    fault = '{ kind = "replace-voters", target = ["node-2", "node-3"], start_seconds = 0.3 }'
    Path("short.toml").write_text(re.sub(r"\{ kind.*\}", fault, SHORT))
    write_tests('action = "quarantine", target = "agent-7", expect = "abstain"')
    options = "--policy first.py --policy node-2=second.py --policy node-6=third.py --proposals tests.toml"
    assert harness(capsys, "run", "short.toml", *options.split()) == (ExitCode.OK, {})
    for node, reason in ("node-5", "second"), ("node-6", "third"):
        assert reason in Path(f"run/control/{node}/answers.jsonl").read_text()


@pytest.mark.slow
def test_only_voter_with_a_data_file_passes_a_kill_and_its_replay_without_the_originals(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Path("mine").mkdir()
    Path("mine/policy.toml").write_text(
        'tools.read_ticket.reads = true\nvoter = { entry = "voter:vote", files = ["answer.txt"] }'
    )
    Path("mine/voter.py").write_text("def vote(proposal):\n    return open('answer.txt').read()\n")
    Path("mine/answer.txt").write_text("reject")
    write_tests('action = "quarantine", target = "agent-7", expect = "reject"')
    options = "--nodes 1 --policy mine --proposals tests.toml"
    assert harness(capsys, "run", "short.toml", *options.split()) == (ExitCode.OK, {})
    shutil.rmtree("mine")
    Path("tests.toml").unlink()
    Path("run").rename("moved")
    assert harness(capsys, "replay", "moved") == (ExitCode.OK, {})
    assert {attempt.outcome for attempt in attempts()} == {"rejected"}


@pytest.mark.slow
@pytest.mark.parametrize("hang", ["time.sleep(600)", "asyncio.sleep(600)"])
def test_voter_that_hangs_fails_although_its_time_limit_is_longer_than_the_run(hang, capsys):
    Path("stuck.py").write_text(
        "import asyncio, time\nasked = []\ndef vote(proposal):\n    asked.append(proposal)\n"
        f"    return {hang} if proposal.voter == 'node-3' and len(asked) == 2 else 'reject'\n"
    )
    Path("policy.toml").write_text('voter = { entry = "stuck:vote", timeout_seconds = 25 }')
    code, checks = harness(capsys, "run", "short.toml", "--policy", "policy.toml")
    assert (code, list(checks)) == (ExitCode.VERIFICATION, ["voter-function"])
    assert re.search("on node-3: did not .* within 25 s", checks["voter-function"]["violations"][0])


@pytest.mark.slow
def test_rules_that_wait_for_a_killed_voter_pass_and_an_unused_rule_is_named(capsys):
    Path("rules.toml").write_text("approval.proposer_counts = false")
    rule = "[[proposal]]\nwhen = '{}'\nvote = 'approve'\nreason = 'a rule'\n"
    Path("policy.toml").write_text(rule.format('action == "throtle"') + rule.format("true"))
    options = "--rules", "rules.toml", "--policy", "policy.toml", "--junit", "junit.xml"
    assert harness(capsys, "run", "coordinator-killed", *options) == (ExitCode.OK, {})
    assert "no proposal matched the rules at policy.toml:2 on node-1," in Path("junit.xml").read_text()


def test_earlier_junit_file_does_not_outlive_a_run_that_cannot_start():
    Path("junit.xml").write_text("<testsuites/>")
    assert main(["run", "short.toml", "--policy", "missing.py", "--junit", "junit.xml"]) != ExitCode.OK
    assert not Path("junit.xml").exists()
