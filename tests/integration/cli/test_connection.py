"""Tests of how a command selects its cluster."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from replication.admin.enrollment.provision import provision_cluster
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.main import ExitCode, main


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
    for command in (
        "verify .acp/genesis.json",
        "gate agent-7",
        "sidecar",
        "supervise -- true",
        "admin approvers invite alice",
    ):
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
    assert ConnectionOptions().with_defaults() == ConnectionOptions(), "a node directory is never discovered"
    monkeypatch.chdir(tmp_path)
    assert main(["init", "another", "--nodes", "1"]) == 0
    assert ConnectionOptions().with_defaults() == ConnectionOptions(), "two candidates are ambiguous"


@pytest.mark.parametrize("change", ["planted", "replaced", "moved", "linked", "shared", "shadowed"])
def test_cluster_selection_with_unknown_or_ambiguous_directory_asks_for_dir(
    change: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    directory = Path(".acp")
    original = Path("other/cluster") if change in ("planted", "moved", "linked") else directory
    assert main(["init", str(original), "--nodes", "1"]) == 0
    match change:
        case "planted" | "replaced":
            shutil.rmtree(original)
            provision_cluster(directory, nodes=1)
        case "moved":
            original.rename(directory)
        case "linked":
            directory.symlink_to(original)
        case "shared":
            directory.chmod(0o755)
        case "shadowed":
            shutil.copy(directory / "genesis.json", ".")
            Path("clients").mkdir()
    for command in ("doctor", "policy reload", "sidecar token bot --revoke"):
        capsys.readouterr()
        assert main(command.split()) == ExitCode.USAGE
        assert "--dir .acp" in capsys.readouterr().err


def test_policy_test_next_to_node_directory_does_not_load_its_policy(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    voter = tmp_path / "mine.py"
    voter.write_text("def vote(proposal): pass")
    assert main(["init", str(tmp_path / "cluster"), "--nodes", "1", "--policy", str(voter)]) == 0
    (tmp_path / "cluster" / "node-1").rename(tmp_path / "vendor")
    shutil.rmtree(tmp_path / "cluster")
    monkeypatch.chdir(tmp_path)
    assert main(["policy", "test"]) == ExitCode.USAGE


def test_known_clusters_with_relative_state_directory_uses_home_directory(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_STATE_HOME", "state")
    assert main(["init", ".acp", "--nodes", "1"]) == 0
    assert not Path("state").exists()
    assert ConnectionOptions().with_defaults().directory == Path(".acp")
