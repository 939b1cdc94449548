"""Tests of how a command selects its cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from replication.cli.main import ExitCode, main
from replication.cli.options import ConnectionOptions


@pytest.fixture(autouse=True)
def _no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ACP_DIR", raising=False)


def test_cluster_selection_prefers_options_over_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    explicit = ConnectionOptions(directory=Path("/typed"))
    assert explicit.with_defaults().directory == Path("/typed")
    assert ConnectionOptions(endpoint=["h:1"]).with_defaults().directory is None
    monkeypatch.setenv("ACP_DIR", "/inherited")
    inherited = Path("/inherited")
    assert ConnectionOptions().with_defaults().directory == inherited
    monkeypatch.setenv("ACP_NODE_DIR", "/node")
    assert ConnectionOptions().with_defaults().node_dir is None
    monkeypatch.delenv("ACP_DIR")
    assert ConnectionOptions().with_defaults().node_dir == Path("/node")
    assert ConnectionOptions(directory=Path("/typed")).with_defaults().node_dir is None


def test_cluster_in_working_directory_is_used_for_management_but_only_suggested_as_trust_anchor(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["down"]) == ExitCode.USAGE
    assert main(["init", ".acp", "--nodes", "1"]) == 0
    assert (main(["down"]), main(["sidecar", "token", "agent-7"])) == (0, 0)
    for command in ("verify .acp/genesis.json", "gate agent-7", "sidecar", "service supervise agent-7 -- true"):
        capsys.readouterr()
        assert main(command.split()) != 0
        assert "--dir .acp" in capsys.readouterr().err


def test_cluster_selection_finds_single_cluster_in_working_directory(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    assert ConnectionOptions().with_defaults() == ConnectionOptions()
    assert main(["init", "cluster", "--nodes", "2"]) == 0
    assert ConnectionOptions().with_defaults().directory == Path("cluster")
    monkeypatch.chdir("cluster")
    assert ConnectionOptions().with_defaults().directory == Path()
    monkeypatch.chdir("node-2")
    assert ConnectionOptions().with_defaults().node_dir == Path()
    monkeypatch.chdir(tmp_path)
    assert main(["init", "another", "--nodes", "1"]) == 0
    assert ConnectionOptions().with_defaults() == ConnectionOptions(), "two candidates are ambiguous"
