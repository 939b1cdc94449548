"""Tests of shell completion, using the same protocol as bash."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Protocol

import pytest

from replication.cli.common.main import main


def completion_environment(line: str, directory: Path) -> dict[str, str]:
    """Return the environment variables that bash sets when the user presses Tab after `line`."""
    return {
        "_ACP_COMPLETE": "complete_bash",
        "COMP_WORDS": line,
        "COMP_CWORD": str(len(line.split(" ")) - 1),
        "XDG_CONFIG_HOME": str(directory),
    }


class Complete(Protocol):
    """A function that returns the completions for the last word of a command line."""

    def __call__(self, line: str, *, directory: Path, **environment: str) -> list[str]: ...


@pytest.fixture
def complete(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Complete:
    """Return a completion function that runs in this process, which is much faster than a subprocess."""

    def request_completions(line: str, *, directory: Path, **environment: str) -> list[str]:
        capsys.readouterr()
        with monkeypatch.context() as patch:
            for name, value in {**completion_environment(line, directory), **environment}.items():
                patch.setenv(name, value)
            main([])
        captured = capsys.readouterr()
        assert captured.err == ""
        return captured.out.split()

    return request_completions


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("completion")
    assert main(["init", str(directory / "cluster"), "--nodes", "4"]) == 0
    return directory / "cluster"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "words"),
    [("acp sta", ["status"]), ("acp status --dir {} --node ", ["node-1", "node-2", "node-3", "node-4"])],
)
def test_completion_in_subprocess_suggests_commands_and_voters(
    line: str, words: list[str], cluster: Path, tmp_path: Path
) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "replication.cli"],
        env={**os.environ, **completion_environment(line.format(cluster), tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.stdout.split(), done.stderr) == (words, "")


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("acp sta", ["status"]),
        ("acp pol", ["policy"]),
        ("acp audit ", ["log", "verify", "export", "stream", "report"]),
        ("acp admin voters re", ["remove", "replace", "reweight"]),
        ("acp join --role e", ["executor", "enforcer"]),
        ("acp vote prop-0001 ", ["approve", "reject", "abstain"]),
        ("acp vote prop-0001 ap", ["approve"]),
        ("acp propose re", ["release", "restrict"]),
        ("acp status --role o", ["operator"]),
        ("acp status --node ", []),
    ],
)
def test_completion_suggests_commands_and_fixed_choices(
    complete: Complete, line: str, words: list[str], tmp_path: Path
) -> None:
    assert complete(line, directory=tmp_path) == words


def test_completion_suggests_voters_from_the_genesis_file(complete: Complete, cluster: Path, tmp_path: Path) -> None:
    voters = ["node-1", "node-2", "node-3", "node-4"]
    assert complete(f"acp status --dir {cluster} --node ", directory=tmp_path) == voters
    assert complete("acp status --node ", directory=tmp_path, ACP_DIR=str(cluster)) == voters
    assert complete("acp audit report --voter ", directory=tmp_path, ACP_DIR=str(cluster)) == voters
    assert complete(f"acp policy test --dir {cluster} --voter ", directory=tmp_path) == voters
    assert complete("acp status --node ", directory=tmp_path, ACP_DIR=str(cluster / "none")) == []
    (tmp_path / "genesis.json").write_text(json.dumps({"voters": [{"id": "a\x1b[2J"}, {"id": "b"}]}))
    assert complete("acp status --node ", directory=tmp_path, ACP_DIR=str(tmp_path)) == []
    (tmp_path / "genesis.json").write_text("[" * 100_000)
    assert complete("acp status --node ", directory=tmp_path, ACP_DIR=str(tmp_path)) == []
