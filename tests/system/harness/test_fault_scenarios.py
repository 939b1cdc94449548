"""Fault scenarios on real clusters: selected built-in scenarios must pass, and deliberately failing runs must fail.

`acp-harness run --all` runs every built-in scenario.
"""

from __future__ import annotations

import contextlib
import json
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.support.environment import require_programs
from tests.support.real_cluster import running_cluster, until
from tests.support.ui import traces

from acp_harness.__main__ import main
from acp_harness.bugs import SCENARIO_BUGS
from acp_harness.faults.calls import CallPlan
from acp_harness.faults.checks import AuditLogExport
from acp_harness.faults.report import load_run
from acp_harness.faults.workload import SAMPLE_PREFIX
from replication.cli.common.main import ExitCode

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]

QUICK_BUGS = sorted(
    SCENARIO_BUGS.keys()
    - {
        "votes-unsigned",
        "hard-state-not-written",
        "requests-repeated",
        "missing-blocks-ignored",
        "fetched-blocks-unchecked",
        "approvals-never-redeemed",
        "recovery-from-oldest-source",
    }
)
"""The seeded bugs that are detected quickly. `acp-harness run --bugs` tests all seeded bugs."""

HEAD = """
name = "custom"
group = "process"
description = "A short scenario to which each test adds its faults."
[workload]
duration_seconds = 2
timeout_seconds = 2
"""


def run_scenario(capsys: pytest.CaptureFixture[str], *arguments: str | Path) -> tuple[int, Any]:
    """Run `acp-harness run`, and return its exit code and the result of its only run."""
    code = main(["run", *map(str, arguments), "--json"])
    captured = capsys.readouterr()
    assert captured.out, captured.err
    return code, json.loads(captured.out)["runs"][0]


def test_repeated_kills_lose_no_acknowledged_write(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The kills target the coordinator, random nodes, and all nodes at once."""
    code, run = run_scenario(capsys, "process-kills", "--output-dir", tmp_path / "run")
    assert (code, run["status"], run["reasons"]) == (ExitCode.OK, "passed", [])
    assert sum(bool(fault["effects"]) for fault in run["plan"]["schedule"]) > 10


def test_default_logs_of_killed_coordinator_tell_who_failed_who_took_over_and_what_was_decided(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert main(["run", "coordinator-killed"]) == ExitCode.OK
    output = capsys.readouterr().err
    (victim,) = re.findall(r"kill injected: (\S+)", output)
    (logs,) = map(Path, re.findall(r"Node logs:\s+(\S+)", output))
    export = AuditLogExport(tuple(next((logs.parent / "exports").iterdir()).read_bytes().splitlines(keepends=True)))
    successor = next(entry.actor_id for entry in export.entries if entry.event_type == "coordinator")
    decided = {
        entry.proposal_id: export.proposals[entry.proposal_id]
        for entry in export.entries
        if entry.event_type == "tally"
    }
    expected = {
        (name, item.action, item.target)
        for name, item in decided.items()
        if item.action not in {"permit", "governance"}
    }
    assert expected
    for path in logs.glob("node-*.log"):
        log = path.read_text()
        assert not re.search(r"level=debug|Traceback|score|workload|read_ticket", log)
        lines = re.findall(r'msg="(prop-\d+) .* of 4 voters.*: (\S+) (\S+)"', log)
        counted = sum(map(int, re.findall(r"caught up on \d+ blocks? with (\d+) decision", log)))
        assert len(set(lines)) == len(lines)
        assert set(lines) <= expected
        if path.stem != victim:
            assert len(lines) + counted == len(expected)
            assert f"lost the connection to peer {victim}" in log
            assert f"reconnected to peer {victim}" in log
            assert re.search(rf"the coordinator changed from \S+ to {successor} in view \d+, because", log)
            assert f"the coordinator changed from {victim} to" in log


@pytest.mark.parametrize("name", QUICK_BUGS)
def test_scenario_with_seeded_bug_fails(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each seeded bug removes one safety check from all nodes."""
    code = main(["run", "--bugs", name, "--output-dir", str(tmp_path / "run"), "--json"])
    (result,) = json.loads(capsys.readouterr().out).values()
    assert (code, result["status"]) == (ExitCode.OK, "failed"), result["reasons"]


@pytest.mark.parametrize("name", ["voter-double-votes", "coordinator-equivocates"])
def test_equivocation_proof_against_byzantine_node_verifies(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The cluster is restarted after the run, and `acp verify` verifies both signatures locally."""
    code, run = run_scenario(capsys, name, "--output-dir", tmp_path / "run", "--keep-cluster")
    assert (code, run["status"]) == (ExitCode.OK, "passed"), run["reasons"]
    byzantine_voter = run["plan"]["schedule"][0]["voters"][0]
    directory = tmp_path / "run" / "cluster"
    with running_cluster(directory) as cluster:
        export = str(tmp_path / "audit.jsonl")
        cluster.settle()
        assert cluster.acp("audit", "export", "-o", export).code == ExitCode.OK
        result = cluster.acp("verify", export, "--genesis", str(directory / "genesis.json"), "--json")
        assert result.code == ExitCode.OK, result.err
        assert result.json["faulty"] == [byzantine_voter]
        cluster.verify()


@pytest.mark.parametrize(
    "name",
    [
        "cluster-disks-full",
        "cluster-clock-step",
        "cluster-recovery",
        "cluster-restore-backup",
        "cluster-restore-snapshot",
        "catch-up-archive",
        "process-crash-archive",
    ],
)
def test_fault_of_the_whole_cluster_ends_with_every_service_working(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], not_run: Any
) -> None:
    require_programs("mount", "umount", "unshare")
    code, run = run_scenario(capsys, name, "--output-dir", tmp_path / "run")
    if run["status"] == "not run" and "mount namespace" in run["reasons"][0]:
        not_run(run["reasons"][0])
    assert (code, run["status"], run["reasons"]) == (ExitCode.OK, "passed", [])
    assert run["plan"]["scenario"]["expect"]["require_service"]


BASH = '[tools.Bash]\ncontent = ["command"]\nskip = ["commands"]\n'


@pytest.mark.parametrize("policy", ["mine.toml", "checked.toml"])
def test_supplied_calls_follow_every_plan_and_are_never_executed(
    policy: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither policy sends a call to review, or approves a hold."""
    monkeypatch.chdir(tmp_path)
    Path("mine.toml").write_text(BASH + "deny = '!args.command.startsWith(\"touch\")'\n")
    Path("checked.toml").write_text(BASH + '[[check]]\nname = "mine"\nentry = "mine:check"\n')
    Path("mine.py").write_text(
        "from replication.policy import Finding\n"
        "def check(call):\n"
        "    if not call.arguments['command'].startswith('touch'):\n"
        "        return Finding('mine', 'only touch', deny=True)\n"
    )
    steps = (traces.step("a", "Bash", command=f"{program} {tmp_path}/executed") for program in ("touch", "mkdir"))
    traces.write_traces(Path("calls.jsonl"), *map(traces.run, steps))
    options = ("--policy", policy, "--calls", "calls.jsonl", "--output-dir", "run")
    code, run = run_scenario(capsys, "storage-lost-wal", *options)
    assert (code, run["status"], run["reasons"]) == (ExitCode.OK, "passed", [])
    completed = {(call.tool, call.plan) for call in load_run(Path("run")).calls if call.is_complete}
    assert completed == {("Bash", plan) for plan in CallPlan if plan not in (CallPlan.LIMIT, CallPlan.GRANT)}
    assert not Path("executed").exists()


UNHELPFUL_VOTER = """
import asyncio
import time

def vote(proposal):
    if proposal.voter == "node-1":
        time.sleep(0.5)
    if proposal.target.endswith("2"):
        return None
    return answer(2 if proposal.voter == "node-4" else 0)

async def answer(seconds):
    await asyncio.sleep(seconds)
    return "reject", "never"
"""


def test_supplied_voter_that_is_slow_and_never_approves_votes_without_failing_the_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "my-voter.py").write_text(UNHELPFUL_VOTER)
    options = ("--policy", tmp_path / "my-voter.py", "--output-dir", tmp_path / "run")
    code, run = run_scenario(capsys, "storage-lost-wal", *options)
    assert (code, run["status"], run["reasons"]) == (ExitCode.OK, "passed", [])
    assert next(check for check in run["checks"] if check["name"] == "service")["detail"].endswith("all work")
    export = AuditLogExport(tuple((tmp_path / "run/exports/node-1.jsonl").read_bytes().splitlines(keepends=True)))
    votes = (vote for name, _, vote in export.recorded_votes if export.proposals[name].target.startswith(SAMPLE_PREFIX))
    assert {(vote.value, vote.reason) for vote in votes} == {("reject", "never")}


@pytest.mark.parametrize(
    ("rule", "exceeded", "bug"),
    [
        ("", "deny", ""),
        ("", "review", ""),
        ("review = true", "deny", ""),
        ("review = true", "review", ""),
        ("", "deny", "limited-signed-as-allow"),
        ("", "deny", "charges-not-added"),
        ("review = true", "deny", "approved-call-not-added"),
    ],
)
def test_supplied_limit_fails_the_run_only_if_the_cluster_ignores_it(
    rule: str, exceeded: str, bug: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The limit covers every supplied call, and is full after a moment."""
    limit = f'limit = {{ max = 3, window = "1d", exceeded = "{exceeded}" }}'
    (tmp_path / "mine.toml").write_text(f"{BASH}{limit}\n{rule}\n")
    traces.write_traces(tmp_path / "calls.jsonl", traces.run(traces.step("a", "Bash", command="true")))
    options = (
        "--policy",
        tmp_path / "mine.toml",
        "--calls",
        tmp_path / "calls.jsonl",
        *(("--bug", bug) if bug else ()),
    )
    _, run = run_scenario(capsys, "storage-lost-wal", *options, "--output-dir", tmp_path / "run")
    checks = {check["name"]: check for check in run["checks"]}
    failed = {name for name, check in checks.items() if check["status"] != "passed"}
    # The offline verifier also sums the charges.
    assert failed - {"export-validity"} == ({"limited-calls"} if bug else set())
    assert run["status"] == ("failed" if bug else "passed")
    assert bug or checks["limited-calls"]["detail"].endswith("3 of 3")


def test_link_down_scenario_passes_with_network_namespaces(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], not_run: Any
) -> None:
    require_programs("ip", "nsenter", "unshare")
    code, run = run_scenario(capsys, "network-link-down", "--output-dir", tmp_path / "run")
    if run["status"] == "not run" and "network namespaces" in run["reasons"][0]:
        not_run(run["reasons"][0])
    assert (code, run["status"], run["reasons"]) == (ExitCode.OK, "passed", [])


def test_scenario_with_ineffective_fault_is_reported_as_not_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario = tmp_path / "nothing.toml"
    # node-5 does not exist, so the fault has no commands to censor.
    fault = '[[faults]]\nkind = "censor"\ntarget = "node-2"\nauthors = ["node-5"]\n'
    scenario.write_text(HEAD + fault + "start_seconds = 0.5\nduration_seconds = 1\n")
    code, run = run_scenario(capsys, scenario, "--output-dir", tmp_path / "run")
    assert (code, run["status"]) == (ExitCode.CONFLICT, "not run")
    assert run["reasons"] == ["fault 1 (censor) had no observable effect"]


def test_scenario_that_kills_too_many_nodes_fails_liveness_check(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario = tmp_path / "too-many.toml"
    # The coordinator is spared. Otherwise a block that only it had committed would fail the durability check too.
    fault = '[[faults]]\nkind = "kill"\ntarget = ["node-3", "node-4"]\nstart_seconds = 0.5\npermanent = true\n'
    scenario.write_text(HEAD + fault + "[expect]\nrecovery_seconds = 4\n")
    code, run = run_scenario(capsys, scenario, "--output-dir", tmp_path / "run")
    assert (code, run["status"]) == (ExitCode.VERIFICATION, "failed")
    failed = {check["name"] for check in run["checks"] if check["status"] == "failed"}
    assert failed == {"liveness"}
    service = next(check for check in run["checks"] if check["name"] == "service")
    assert "permits, reviews, holds, governance failed" in service["detail"]  # Only the doctor's report excuses that.


def test_scenario_without_signature_recording_runs_uninstrumented_nodes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario = tmp_path / "plain.toml"
    fault = '[[faults]]\nkind = "pause"\ntarget = "follower"\nstart_seconds = 0.5\nduration_seconds = 1\n'
    scenario.write_text(HEAD + fault + "[cluster]\nrecord_signatures = false\n")
    code, run = run_scenario(capsys, scenario, "--output-dir", tmp_path / "run", "--keep-cluster")
    assert (code, run["status"], run["reasons"]) == (ExitCode.OK, "passed", [])
    assert run["metrics"]["statements_logged"] == 0
    assert (tmp_path / "run" / "cluster" / "node-1" / "node.log").exists()


def node_pids(directory: Path) -> list[int]:
    """Return the PIDs of the processes whose command line names a node directory in this run directory."""
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                if f"{directory}/cluster/node-".encode() in (entry / "cmdline").read_bytes():
                    pids.append(int(entry.name))
    return pids


@pytest.mark.parametrize(
    ("name", "number", "code"),
    [
        ("coordinator-killed", signal.SIGTERM, ExitCode.INTERRUPTED),
        ("network-link-down", signal.SIGINT, ExitCode.INTERRUPTED),
        ("coordinator-killed", signal.SIGKILL, -signal.SIGKILL),
    ],
)
def test_interrupted_run_leaves_no_node_process_behind(
    name: str, number: signal.Signals, code: int, tmp_path: Path
) -> None:
    directory = tmp_path / "run"
    command = [sys.executable, "-m", "acp_harness", "run", name, "--output-dir", str(directory)]
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    try:
        until(lambda: len(node_pids(directory)) == 4 or child.poll() is not None, seconds=120)
        if child.poll() is not None and name == "network-link-down":
            return  # This machine cannot create network namespaces.
        child.send_signal(number)
        child.communicate(timeout=120)
        assert child.returncode == code
        until(lambda: not node_pids(directory), seconds=120)
    finally:
        child.kill()
        child.wait()
