"""Fault scenarios in which the voters change: the clients must follow, and a change that fails must fail the run."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.system.harness.test_fault_scenarios import HEAD, run_scenario

from acp_harness.faults.kinds import membership_faults
from replication.cli.common.main import ExitCode

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "numbers"),
    [
        ("cluster-first-voter-lost", [2, 3, 4]),
        pytest.param("cluster-all-voters-replaced", [5, 6, 7, 8], marks=pytest.mark.slow),
    ],
)
def test_scenario_that_loses_all_first_voters_passes_on_the_later_voters(
    name: str, numbers: list[int], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code, run = run_scenario(capsys, name, "--output-dir", tmp_path / "run")
    assert (code, run["status"], run["reasons"]) == (ExitCode.OK, "passed", [])
    exported = {file.stem for file in (tmp_path / "run" / "exports").iterdir()}
    assert exported == {f"node-{number}" for number in numbers}


@pytest.mark.slow
def test_add_voters_with_manual_policy_casts_the_new_voters_votes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Two voters decide nothing without the vote of the second."""
    scenario = tmp_path / "manual.toml"
    scenario.write_text(HEAD + '[cluster]\nnodes = 1\npolicy = "manual"\n[[faults]]\nkind = "add-voters"\n')
    code, run = run_scenario(capsys, scenario, "--output-dir", tmp_path / "run")
    assert (code, run["status"], run["reasons"]) == (ExitCode.OK, "passed", [])


@pytest.mark.slow
def test_add_voters_without_quorum_fails_the_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership_faults, "CHANGE_SECONDS", 3.0)
    scenario = tmp_path / "no-quorum.toml"
    # A fault without a duration is healed only after the attempt to add a voter has ended.
    faults = '[[faults]]\nkind = "pause"\ntarget = "node-2"\n[[faults]]\nkind = "add-voters"\nstart_seconds = 1\n'
    scenario.write_text(HEAD + "[cluster]\nnodes = 2\n" + faults)
    code, run = run_scenario(capsys, scenario, "--output-dir", tmp_path / "run")
    assert (code, run["status"]) == (ExitCode.VERIFICATION, "failed")
    assert any(reason.startswith("process-behavior: node-3 did not become") for reason in run["reasons"])
