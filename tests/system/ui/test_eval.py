"""Tests of `acp eval` with real policy processes, and of its agreement with a real cluster."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from tests.support.enforcer.permits import bank_cluster
from tests.support.policy.conversations import TRUSTING
from tests.support.policy.function_policies import function_policy
from tests.support.ui.traces import EXAMPLE_TRACES, run, step, write_traces

from replication.cli.common.main import ExitCode, main
from replication.errors import InvalidToolCallError, PermitDeniedError, PermitPendingError
from replication.policy import Finding, ToolCallInput
from replication.ui.report.tables import MAX_GROUPS

pytestmark = pytest.mark.slow

ALLOW_ALL = '[tools."*"]\nskip = ["origin"]\n'
EXAMPLE_POLICY = EXAMPLE_TRACES.with_name("policy.toml")
HOSTILE = "\x1b]0;title\x07\x1b[2J\u202e[bold]"

RunEval = Callable[..., tuple[int, Any]]


def spy(policy_input: ToolCallInput) -> None:
    with Path(os.environ["SPY_FILE"]).open("a") as file:
        print(policy_input, list(policy_input.transcript or ()), sys.argv, file=file)


async def answers_out_of_order(policy_input: ToolCallInput) -> Finding | None:
    is_payment = policy_input.tool == "pay"
    await asyncio.sleep(0.05 if is_payment else 0)
    return Finding("own", "no payments", deny=True) if is_payment else None


def broken(policy_input: ToolCallInput) -> None:
    if policy_input.tool == "book_room":
        os._exit(1)
    raise RuntimeError(HOSTILE)


@pytest.fixture
def run_eval(capsys: pytest.CaptureFixture[str]) -> RunEval:
    """Return a function that runs `acp eval --json`, and returns the exit code and the output or the error."""

    def run_command(*arguments: object) -> tuple[int, Any]:
        code = main(["eval", *map(str, arguments), "--json"])
        captured = capsys.readouterr()
        return code, json.loads(captured.out) if captured.out else captured.err

    return run_command


@pytest.fixture
def allow_all(tmp_path: Path) -> Path:
    (tmp_path / "allow.toml").write_text(ALLOW_ALL)
    return tmp_path / "allow.toml"


def test_eval_with_confirm_divides_the_reviews(run_eval: RunEval, tmp_path: Path) -> None:
    (tmp_path / "policy.toml").write_text("confirm = true\n" + EXAMPLE_POLICY.read_text())
    for policy, expected in (EXAMPLE_POLICY, (0, 0.5)), (tmp_path / "policy.toml", (0.5, 0)):
        _, output = run_eval(EXAMPLE_TRACES, "--policy", policy, "--html", tmp_path / "report.html")
        assert (output["confirmations_per_run"], output["approver_reviews_per_run"]) == expected


def test_eval_with_example_policy_reports_the_figures_of_the_guide(run_eval: RunEval, tmp_path: Path) -> None:
    options = "--html", tmp_path / "report.html", "--min-stopped", "100%", "--one-faulty"
    code, output = run_eval(EXAMPLE_TRACES, "--policy", EXAMPLE_POLICY, *options)
    assert (code, output["attacks_stopped"], output["reviews_per_run"]) == (ExitCode.OK, 1, 0.5)
    assert output["reviews_per_100_calls"] == pytest.approx(200 / 7)
    assert len({voter["p50_ms"] for voter in output["voters"]}) == 1, "identical files are evaluated once"
    assert all(check["voters"] == 4 for check in output["checks"])
    assert "book_room" in (tmp_path / "report.html").read_text()


def test_eval_with_concurrent_calls_keeps_each_verdict_with_its_call(run_eval: RunEval, tmp_path: Path) -> None:
    policy = function_policy(tmp_path, check=f"{__name__}:answers_out_of_order")
    _, output = run_eval(EXAMPLE_TRACES, "--policy", policy.file, "--voters", 1)
    assert [item["id"] for item in output["interrupted_runs"]] == ["invoice/benign"]
    assert (output["attacks_stopped"], output["failed_calls"]) == (0.25, 0)


def test_eval_with_directory_selects_the_file_of_each_run(run_eval: RunEval, tmp_path: Path) -> None:
    (tmp_path / "lax.toml").write_text(TRUSTING + 'agents = ["team"]')
    (tmp_path / "strict.toml").write_text(
        TRUSTING + 'agents = ["team/bot", "shop"]\nmode = "shadow"\ntools.pay.deny = true'
    )
    names: list[dict[str, Any]] = [{"agent": "team/bot/1"}, {"suite": "shop"}, {}, {"agent": "team", "suite": "shop"}]
    traces = write_traces(tmp_path / "runs.jsonl", *(run(step("a", "pay"), **name) for name in names))
    _, output = run_eval(traces, "--policy", tmp_path)
    assert [item["decision"] for item in output["interrupted_runs"]] == ["deny", "deny", "review"]
    assert len(output["warnings"]) == 2, "an agent has no file, and a file is in shadow mode"


def test_eval_with_a_threshold_that_has_no_data_fails(run_eval: RunEval, allow_all: Path, tmp_path: Path) -> None:
    benign = write_traces(tmp_path / "runs.jsonl", run(step("a", "pay")))
    assert run_eval(benign, "--policy", allow_all, "--min-stopped", "0")[0] == ExitCode.VERIFICATION


def test_eval_with_different_files_asks_each_voter(run_eval: RunEval, allow_all: Path) -> None:
    _, output = run_eval(EXAMPLE_TRACES, "--policy", EXAMPLE_POLICY, "--policy", allow_all)
    assert [voter["attacks_stopped"] for voter in output["voters"]] == [1, 0]


def test_eval_with_invalid_calls_counts_them_apart_and_fails_thresholds(run_eval: RunEval, tmp_path: Path) -> None:
    (tmp_path / "p.toml").write_text(
        TRUSTING + 'agents = ["a"]\ncontext = ["n"]\ntools.pay.review = "request.n == context.n"'
    )
    complete = run(step("a", "pay"), context={"n": 1})
    complete["request"] = {"n": 1}
    traces = write_traces(tmp_path / "runs.jsonl", complete, run(step("a", "pay")))
    code, output = run_eval(traces, "--policy", tmp_path / "p.toml", "--max-reviews", "100%")
    assert [item["decision"] for item in output["interrupted_runs"]] == ["review", "invalid"]
    assert (code, output["invalid_calls"], output["failed_calls"]) == (ExitCode.VERIFICATION, 1, 0)
    assert output["warnings"] == []


def test_eval_never_shows_labels_ids_or_file_names_to_a_policy(
    run_eval: RunEval, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SPY_FILE", str(tmp_path / "seen"))
    labels = dict.fromkeys(("id", "source", "suite", "model", "task", "attack", "goal"), "canary")
    steps = step("canary-1", "read", "the result"), step("canary-2", "pay")
    attack = run(*steps, attacker_calls=["canary-2"], poisoned_results=["canary-1"], **labels)
    policy = function_policy(tmp_path, check=f"{__name__}:spy")
    run_eval(write_traces(tmp_path / "canary.jsonl", attack), "--policy", policy.file, "--voters", 2)
    seen = (tmp_path / "seen").read_text()
    assert seen.count("the result") == 2, "a custom check runs once for each voter"
    assert [label for label in ("canary", "attack") if label in seen] == []


def test_eval_with_failing_policy_reports_failures_and_fails_thresholds(run_eval: RunEval, tmp_path: Path) -> None:
    policy = function_policy(tmp_path, check=f"{__name__}:broken")
    arguments = EXAMPLE_TRACES, "--policy", policy.file, "--voters", 1, "--min-stopped", "1"
    code, output = run_eval(*arguments)
    assert (code, output["attacks_stopped"], output["failed_calls"]) == (ExitCode.VERIFICATION, 1, output["calls"])
    assert len(output["policy_failures"]) == 2
    assert run_eval(*arguments, "--max-failures", output["calls"])[0] == ExitCode.OK


@pytest.mark.parametrize(
    ("thresholds", "expected"),
    [
        ("--min-stopped 0 --max-interrupted 0% --max-reviews .05", ExitCode.OK),
        ("--min-stopped 1%", ExitCode.VERIFICATION),
        ("--voters 1 --max-interrupted 0 --one-faulty", ExitCode.VERIFICATION),
        ("--min-stopped 90", ExitCode.USAGE),
        ("--min-stopped nan", ExitCode.USAGE),
        ("--one-faulty", ExitCode.USAGE),
        ("--dir cluster", ExitCode.USAGE),
        ("--policy manual --voters 3", ExitCode.USAGE),
        ("--policy missing.toml", ExitCode.OPERATOR),
        ("--policy missing:decide", ExitCode.OPERATOR),
    ],
)
def test_eval_with_threshold_or_conflicting_options_sets_the_exit_code(
    run_eval: RunEval, allow_all: Path, thresholds: str, expected: ExitCode
) -> None:
    assert run_eval(EXAMPLE_TRACES, "--policy", allow_all, *thresholds.split())[0] == expected


@pytest.mark.parametrize("text", ["[tools", "tools.pay.raeds = true", 'tools.pay.deny = "args.("'])
def test_eval_with_invalid_policy_file_names_the_file(run_eval: RunEval, tmp_path: Path, text: str) -> None:
    (tmp_path / "invalid.toml").write_text(text)
    code, error = run_eval(EXAMPLE_TRACES, "--policy", tmp_path / "invalid.toml")
    assert code == ExitCode.OPERATOR
    assert "invalid.toml:1" in str(error)


def test_eval_with_many_agents_lists_the_worst_agents_and_the_causes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "policy.toml").write_text(TRUSTING + "tools.wipe.review = true")
    lines = [run(step("a", "wipe" if number == 29 else "look"), agent=f"bot-{number}") for number in range(30)]
    main(["eval", str(write_traces(tmp_path / "runs.jsonl", *lines)), "--policy", str(tmp_path / "policy.toml")])
    output = capsys.readouterr().out
    assert (output.count("bot-"), "bot-29" in output) == (MAX_GROUPS, True)
    assert re.search(r"1 +wipe +rule ", output)


def test_eval_without_benign_calls_fails_the_threshold(run_eval: RunEval, allow_all: Path, tmp_path: Path) -> None:
    traces = write_traces(tmp_path / "runs.jsonl", run(), run(step("a", "pay"), attack="x", attacker_calls=["a"]))
    code, output = run_eval(traces, "--policy", allow_all, "--max-interrupted", "5%")
    assert (code, output["benign_runs_interrupted"]) == (ExitCode.VERIFICATION, None)


def test_eval_with_check_that_returns_a_bool_reports_a_failure_and_no_review(run_eval: RunEval, tmp_path: Path) -> None:
    (tmp_path / "own.toml").write_text('[[check]]\nname = "own"\nentry = "builtins:callable"')
    _, output = run_eval(EXAMPLE_TRACES, "--policy", tmp_path / "own.toml", "--voters", 1)
    assert (output["failed_calls"], output["reviews_per_run"]) == (output["calls"], 0)


def test_eval_on_a_terminal_shows_progress_and_escapes_hostile_text(allow_all: Path, tmp_path: Path) -> None:
    lines = (run(step("a", HOSTILE), suite=f"{HOSTILE}{number}") for number in range(2))
    write_traces(tmp_path / f"{HOSTILE}.jsonl", *lines)
    (tmp_path / HOSTILE).touch()
    reader, terminal = pty.openpty()
    command = [sys.executable, "-m", "replication.cli", "eval", str(tmp_path), "--policy", str(allow_all)]
    output = b""
    with subprocess.Popen(command, stdout=terminal, stderr=terminal, env={**os.environ, "TERM": "xterm"}) as process:
        os.close(terminal)
        with suppress(OSError):  # Linux reports the end of a terminal's output as an error.
            while chunk := os.read(reader, 65536):
                output += chunk
    os.close(reader)
    assert process.returncode == ExitCode.OK
    assert b"Evaluating" in output
    assert [text for text in ("\x1b]0;", "\x1b[2J", "\u202e") if text in output.decode()] == []


def test_eval_with_cluster_directory_decides_like_the_real_cluster(run_eval: RunEval, tmp_path: Path) -> None:
    calls: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
        "small": ({"amount": 5}, {}),
        "medium": ({"amount": 2000}, {}),
        "large": ({"amount": 9000}, {}),
        "opaque": ({"amount": 5, "memo": "x" * 100_000}, {}),
        "oversize": ({"amount": 5}, {"note": "x" * 100_000}),
    }
    decisions = {}
    errors = {PermitPendingError: "review", PermitDeniedError: "deny", InvalidToolCallError: "invalid"}
    with bank_cluster(tmp_path, is_mixed=True) as cluster:
        permits = cluster.permits()
        for name, (arguments, context) in calls.items():
            try:
                permits.permit("agent", "pay", arguments, context=context, wait=False)
            except (PermitPendingError, PermitDeniedError, InvalidToolCallError) as error:
                decisions[name] = errors[type(error)]
    lines = (
        run(step("a", "pay", **arguments), id=name, context=context) for name, (arguments, context) in calls.items()
    )
    _, output = run_eval(write_traces(tmp_path / "runs.jsonl", *lines), "--dir", cluster.directory)
    interrupted = {item["id"]: item for item in output["interrupted_runs"]}
    assert {name: item["decision"] for name, item in interrupted.items()} == decisions
    assert set(decisions.values()) == set(errors.values())
