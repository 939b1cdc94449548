"""Tests of the fault scenario commands' output, errors and exit codes, without starting a cluster."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from acp_harness.__main__ import COMMANDS, main
from acp_harness.faults.cluster_run import ProgressCallback
from acp_harness.faults.outcome import CheckResult, RunPlan, RunResult, Status
from acp_harness.faults.runner import read_plan, save_result, write_plan
from replication.cli.common.main import ExitCode

SCENARIO = """
name = "small"
group = "process"
description = "Something small."
[workload]
duration_seconds = 2
[[faults]]
kind = "kill"
target = "minority"
"""
BROKEN = CheckResult("durability", "No write is lost.", Status.FAILED, "1 write", ("node-1 is missing prop-0001",))


@pytest.fixture
def scenario(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SCENARIO)
    return path


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[tuple[RunPlan, Path]]:
    """Replace plan execution with a stub, and return the list of started runs. The seed selects each run's status."""
    started: list[tuple[RunPlan, Path]] = []
    status_by_seed = {1: Status.PASSED, 2: Status.FAILED, 3: Status.NOT_RUN}

    async def execute_plan(
        plan: RunPlan, directory: Path, progress: ProgressCallback, *, source: Path, keep: bool = False
    ) -> RunResult:
        started.append((plan, directory))
        write_plan(plan, directory, source)
        progress("3 decisions", transient=True)
        progress("  0.10 s  kill injected: node-1")
        status = status_by_seed[plan.seed]
        reasons = [] if status is Status.PASSED else ["a reason"]
        checks = (BROKEN,) if status is Status.FAILED else ()
        return save_result(plan, directory, status, reasons, checks=checks, metrics={"decisions": 3}, seconds=1.0)

    monkeypatch.setattr("acp_harness.scenario_commands.execute_plan", execute_plan)
    return started


def document(capsys: pytest.CaptureFixture[str]) -> Any:
    return json.loads(capsys.readouterr().out)


def test_list_command_shows_built_in_scenarios(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list"]) == ExitCode.OK
    assert "coordinator-killed" in capsys.readouterr().out
    assert main(["list", "--json"]) == ExitCode.OK
    listed = document(capsys)
    assert {"name": "storage-full", "group": "storage"}.items() <= next(
        item for item in listed if item["name"] == "storage-full"
    ).items()


def test_faults_command_shows_kinds_with_their_keys(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["faults"]) == ExitCode.OK
    assert "shape = isolate" in capsys.readouterr().out
    assert main(["faults", "--json"]) == ExitCode.OK
    kinds = {item["kind"]: item for item in document(capsys)}
    assert kinds["partition"]["settings"] == {"direction": "both", "shape": "isolate", "mode": "stall"}
    assert kinds["link-down"]["requires"] == "namespaces"
    assert kinds["censor"]["settings"] == {"authors": None}


@pytest.mark.parametrize(
    ("arguments", "code", "fragment"),
    [
        (["run"], ExitCode.USAGE, "either scenarios or --all"),
        (["run", "small", "--all"], ExitCode.USAGE, "either scenarios or --all"),
        (["run", "coordinator-kiled"], ExitCode.OPERATOR, 'did you mean "coordinator-killed"'),
        (["run", "nothing.toml"], ExitCode.OPERATOR, "cannot be read"),
        (["run", "coordinator-killed", "--nodes", "99"], ExitCode.OPERATOR, "Choose 1 to 31"),
        (["run", "process-operator-errors", "--nodes", "3"], ExitCode.OPERATOR, "unknown target 'node-4'"),
        (
            ["run", "voter-twin", "--policy", "manual", "--policy", "b.py"],
            ExitCode.USAGE,
            "every node both manual and b.py",
        ),
        (["run", "voter-twin", "--policy", "node-2=a", "--policy", "node-2=b"], ExitCode.USAGE, "node-2 both a and b"),
        (["run", "voter-twin", "--policy", "node-2="], ExitCode.USAGE, "names no policy"),
        (["run", "voter-twin", "--policy", "manual", "--policy", "node-5=manual"], ExitCode.USAGE, "names node-5"),
        (
            ["run", "voter-twin", "--nodes", "5", "--policy", "node-5=manual"],
            ExitCode.USAGE,
            "node-1 of voter-twin has no",
        ),
        (["run", "voter-twin", "--policy", "node-2=nothing.py"], ExitCode.OPERATOR, "does not exist"),
        (["run", "voter-twin", "--proposals", "tests.toml"], ExitCode.USAGE, "Add --policy"),
        (["run", "voter-twin", "--rules", "nothing.toml"], ExitCode.OPERATOR, "cannot be read"),
        (["list", "--scenario-dir", "nowhere"], ExitCode.OPERATOR, "is not a directory"),
        (["replay", "nowhere"], ExitCode.OPERATOR, "Cannot read the run plan"),
        (["report", "nowhere"], ExitCode.OPERATOR, "Cannot read the run result"),
    ],
)
def test_command_with_invalid_arguments_reports_error_and_exit_code(
    capsys: pytest.CaptureFixture[str], arguments: list[str], code: ExitCode, fragment: str
) -> None:
    assert main([*arguments]) == code
    assert fragment in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    ("seed", "more", "code"),
    [
        ("1", [], ExitCode.OK),
        ("2", [], ExitCode.VERIFICATION),
        ("3", [], ExitCode.CONFLICT),
        ("3", ["--allow-not-run"], ExitCode.OK),
        ("2", ["--allow-not-run"], ExitCode.VERIFICATION),
    ],
)
def test_run_command_exit_code_reflects_run_status(
    scenario: Path,
    runs: list[tuple[RunPlan, Path]],
    tmp_path: Path,
    seed: str,
    more: list[str],
    code: ExitCode,
) -> None:
    arguments = ["run", str(scenario), "--seed", seed, "--output-dir", str(tmp_path / "run"), *more]
    assert main(arguments) == code
    assert len(runs) == 1


def test_run_command_reports_violation_as_text_html_and_json(
    scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page = tmp_path / "page.html"
    directory = tmp_path / "run"
    run = ["run", str(scenario), "--seed", "2", "--nodes", "7", "--report", str(page)]
    main([*run, "--output-dir", str(directory)])
    captured = capsys.readouterr()
    assert "node-1 is missing prop-0001" in captured.out
    assert "0.10 s  kill injected: node-1" in captured.err
    assert "node-1 is missing prop-0001" in page.read_text()
    assert (directory / "report.html").exists()
    assert main(["report", str(directory), "--json"]) == ExitCode.OK
    summary = document(capsys)
    assert (summary["status"], summary["runs"][0]["plan"]["scenario"]["cluster"]["nodes"]) == ("failed", 7)


def test_run_command_deletes_temporary_files_only_of_passing_run_among_several(
    scenario: Path, runs: list[tuple[RunPlan, Path]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    main(["run", str(scenario), "--seed", "1", "--runs", "2"])
    assert not runs[0][1].exists()
    assert (runs[1][1] / "result.json").exists()
    main(["run", str(scenario), "--seed", "1", "--runs", "2", "--keep-cluster"])
    assert (runs[2][1] / "result.json").exists()
    main(["run", str(scenario), "--seed", "1"])
    assert (runs[4][1] / "result.json").exists()


def test_run_command_with_nonempty_output_directory_starts_no_run(
    scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", str(scenario), "--output-dir", str(tmp_path)]) == ExitCode.OPERATOR
    assert "is not an empty directory" in capsys.readouterr().err
    assert runs == []


def test_run_command_with_several_scenarios_uses_one_directory_each(
    scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    names = [str(scenario), "coordinator-killed"]
    assert main(["run", *names, "--output-dir", str(tmp_path / "all"), "--seed", "1", "--json"]) == ExitCode.OK
    assert [directory.name for _, directory in runs] == ["01-small", "02-coordinator-killed"]
    names = [run["plan"]["scenario"]["name"] for run in document(capsys)["runs"]]
    assert names == ["small", "coordinator-killed"]
    assert main(["report", str(tmp_path / "all")]) == ExitCode.OK
    assert "2 fault scenario runs" in (tmp_path / "all" / "report.html").read_text()


def test_run_command_with_resume_repeats_only_unfinished_runs(
    scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    many = ["run", str(scenario), "--runs", "3", "--output-dir", str(tmp_path / "soak"), "--json"]
    assert main(many) == ExitCode.VERIFICATION
    assert [plan.seed for plan, _ in runs] == [1, 2, 3]
    (runs[1][1] / "result.json").unlink()
    capsys.readouterr()
    assert main([*many, "--resume"]) == ExitCode.VERIFICATION
    assert [plan.seed for plan, _ in runs[3:]] == [2], "only the unfinished run is repeated"
    assert [run["status"] for run in document(capsys)["runs"]] == ["passed", "failed", "not run"]
    assert main([*many, "--resume", "--nodes", "7"]) == ExitCode.OPERATOR
    assert "belongs to a different scenario" in capsys.readouterr().err
    assert main(["run", str(scenario), "--resume"]) == ExitCode.USAGE
    assert len(runs) == 4


def test_resumed_run_has_the_skipped_runs_in_its_reports(
    scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path
) -> None:
    many = ["run", str(scenario), "--runs", "3", "--output-dir", str(tmp_path / "soak")]
    main(many)
    (runs[1][1] / "result.json").unlink()
    for name in "partly", "wholly":
        page, junit = tmp_path / f"{name}.html", tmp_path / f"{name}.xml"
        main([*many, "--resume", "--report", str(page), "--junit", str(junit)])
        assert "3 fault scenario runs" in page.read_text()
        suites = [(suite.attrib["name"], suite.attrib["failures"]) for suite in ElementTree.parse(junit).getroot()]
        assert suites == [("small (seed 1)", "0"), ("small (seed 2)", "1"), ("small (seed 3)", "0")]
    main(["report", str(tmp_path / "soak"), "--junit", str(tmp_path / "again.xml")])
    assert (tmp_path / "again.xml").read_text() == junit.read_text()


OWN_FILES = {
    "voter.py": "import helper\n",
    "helper.py": "",
    "rules.toml": "",
    "tests.toml": 'test = [{ action = "escalate", expect = "none" }]\n',
    "traces/calls.jsonl": '{"messages": [{"role": "assistant", "tool_calls": [{"id": "1", "type": "function", '
    '"function": {"name": "search", "arguments": "{}"}}]}]}\n',
}


def save_own_files(directory: Path) -> list[str]:
    """Write a file of each kind, and return the options that name them."""
    (directory / "traces").mkdir(parents=True)
    for name, text in {**OWN_FILES, "traces/secret.txt": "", "unused.py": ""}.items():
        (directory / name).write_text(text)
    options = "--policy {0}/voter.py --rules {0}/rules.toml --proposals {0}/tests.toml --calls {0}/traces"
    return options.format(directory).split()


@pytest.mark.parametrize("changed", OWN_FILES)
def test_resume_with_a_changed_input_is_refused(
    changed: str, scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["run", str(scenario), "--output-dir", str(tmp_path / "run"), *save_own_files(tmp_path / "mine")]
    assert main(command) == ExitCode.OK
    (tmp_path / "mine" / changed).write_text(OWN_FILES[changed] + "\n")
    capsys.readouterr()
    assert main([*command, "--resume"]) == ExitCode.OPERATOR
    assert Path(changed).name in capsys.readouterr().err.partition("another")[2]
    assert (len(runs), (tmp_path / "run/result.json").exists()) == (1, True)


def test_resume_and_replay_need_only_the_output_directory(
    scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["run", str(scenario), "--output-dir", str(tmp_path / "run"), *save_own_files(tmp_path / "mine")])
    assert "helper.py, voter.py" in capsys.readouterr().err
    assert sorted(Path(name).name for name in runs[0][0].files) == sorted(
        ["policy.toml", *(Path(name).name for name in OWN_FILES)]
    )
    assert str(tmp_path) not in (tmp_path / "run/run.json").read_text()
    shutil.rmtree(tmp_path / "mine")
    moved = (tmp_path / "run").rename(tmp_path / "moved")
    (moved / "result.json").unlink()
    resume = ["run", str(scenario), "--output-dir", str(moved), "--resume"]
    assert main(resume) == ExitCode.OK
    assert main([*resume, *save_own_files(tmp_path / "elsewhere")]) == ExitCode.OK
    assert main(["replay", str(moved), "--output-dir", str(tmp_path / "again")]) == ExitCode.OK
    assert [plan for plan, _ in runs] == 3 * [runs[0][0]]
    assert (tmp_path / "again/inputs/policy/voter.py").read_text() == OWN_FILES["voter.py"]
    (moved / "inputs/policy/helper.py").write_text("edited = True")
    assert main(["replay", str(moved)]) == ExitCode.OPERATOR
    assert "helper.py is missing or was edited" in " ".join(capsys.readouterr().err.split())


def test_replay_command_reuses_scenario_seed_and_schedule(
    scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path
) -> None:
    main(["run", str(scenario), "--seed", "2", "--nodes", "7", "--output-dir", str(tmp_path / "first")])
    main(["replay", str(tmp_path / "first"), "--output-dir", str(tmp_path / "second")])
    (first, _), (second, _) = runs
    assert second == first
    assert read_plan(tmp_path / "second") == first


def test_replay_command_with_corrupt_plan_fails(
    scenario: Path, runs: list[tuple[RunPlan, Path]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["run", str(scenario), "--seed", "1", "--output-dir", str(tmp_path / "run")])
    (tmp_path / "run" / "run.json").write_text("{}")
    assert main(["replay", str(tmp_path / "run")]) == ExitCode.OPERATOR
    assert "is not a valid run plan" in capsys.readouterr().err


@pytest.mark.parametrize("command", [command for rows in COMMANDS.values() for command in rows])
def test_command_help_shows_json_option_and_examples(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--help"]) == ExitCode.OK
    captured = capsys.readouterr()
    assert "--json" in captured.out
    assert f"acp-harness {command}" in captured.out.partition("Examples:")[2]
    assert captured.err == ""
