"""Tests that `acp-harness demo` tells its story on a real cluster, and never reports a wrong result as correct."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.real_cluster import run_acp

from acp_harness import demo, demo_story
from acp_harness.__main__ import main
from replication.admin.enrollment.provision import list_process_dirs
from replication.admin.local.local_cluster import running_pid
from replication.cli.audit.archive_files import read_lines
from replication.cli.common.main import ExitCode


def failures(output: str) -> list[str]:
    document = json.loads(output)
    assert document["passed"] is False
    observations = (observation for chapter in document["chapters"] for observation in chapter["observations"])
    return [observation["text"] for observation in observations if not observation["passed"]]


def test_demo_on_a_real_cluster_passes_and_fits_a_terminal(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "cluster"
    code = main(["demo", "--dir", str(directory)])
    output, messages = capsys.readouterr()
    assert code == ExitCode.OK, output
    assert messages.endswith(" dev --sample\n")
    lines = output.splitlines()
    assert len(lines) <= 36
    assert max(map(len, lines)) <= 80
    assert len(re.findall(r"denied \(secrets\) +allow +deny +deny +deny", output)) == 3
    assert len(re.findall(r"pending \(origin\) +allow +review +review +review", output)) == 2
    assert not any(map(running_pid, list_process_dirs(directory)))
    for file in (directory / "exports" / "node-1.jsonl", *(directory / "certificates").iterdir()):
        assert run_acp("verify", str(file), "--genesis", str(directory / "genesis.json")).code == ExitCode.OK
        assert b"ghp_" not in file.read_bytes()


@pytest.mark.slow
def test_demo_with_voters_that_allow_the_leak_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(demo, "POLICY", '[tools."*"]\nskip = ["origin"]\n')
    assert main(["demo", "--json"]) == ExitCode.INTERNAL
    (failure,) = failures(capsys.readouterr().out)
    assert re.match("encode the token +ran ", failure)


@pytest.mark.slow
def test_demo_with_a_damaged_audit_log_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def damaged(path: Path) -> Iterator[bytes]:
        return (line.replace(b'"assistant"', b'"innocents"') for line in read_lines(path))

    monkeypatch.setattr(demo_story, "read_lines", damaged)
    assert main(["demo", "--json"]) == ExitCode.INTERNAL
    output = capsys.readouterr().out
    assert len(failures(output)) == 1
    assert "decision certificates verify" in output
