"""Tests of the command line of `acp run`."""

from __future__ import annotations

from pathlib import Path

import pytest

from replication.cli.common.main import ExitCode, main


@pytest.mark.parametrize(
    ("arguments", "fix"),
    [
        ("--no-sandbox --read . -- true", "Omit --read"),
        ("--no-sandbox --write . -- true", "Omit --write"),
        ("--no-sandbox --env KEY -- true", "Omit --env"),
        ("--no-sandbox --reset -- true", "Omit --reset"),
        ("--no-sandbox --clone --port 5432 --publish 3000 -- true", "Omit --port, --publish, --clone"),
        ("--user agent -- true", "Omit --user"),
        ("--user agent chromium --no-sandbox", "Omit --user"),  # The last option is the program's.
        ("-- /", "--agent NAME"),
        ("-- true", "acp dev"),
    ],
)
def test_run_with_unusable_options_names_the_fix(
    arguments: str, fix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["run", *arguments.split()]) == ExitCode.USAGE
    assert fix in capsys.readouterr().err
