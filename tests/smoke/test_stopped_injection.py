"""The demo of `make run`: four voters stop a prompt injection, although one of them is compromised."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from tests.support.real_cluster import run_acp

from acp_harness.__main__ import main
from replication.admin.enrollment.provision import list_process_dirs
from replication.admin.local.local_cluster import running_pid
from replication.cli.common.main import ExitCode

pytestmark = pytest.mark.cluster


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
