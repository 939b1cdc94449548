"""Which cluster a command goes to."""

from __future__ import annotations

from pathlib import Path

import pytest

from replication.cli.main import main
from replication.cli.options import Connection


@pytest.fixture(autouse=True)
def _no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ACP_DIR", raising=False)


def test_which_cluster_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    typed = Connection(directory=Path("/typed"))
    assert typed.with_defaults().directory == Path("/typed")
    assert Connection(endpoint=["h:1"]).with_defaults().directory is None
    monkeypatch.setenv("ACP_DIR", "/inherited")
    inherited = Path("/inherited")
    assert Connection().with_defaults().directory == inherited
    monkeypatch.setenv("ACP_NODE_DIR", "/node")
    assert Connection().with_defaults().node_dir is None
    monkeypatch.delenv("ACP_DIR")
    assert Connection().with_defaults().node_dir == Path("/node")
    assert Connection(directory=Path("/typed")).with_defaults().node_dir is None


def test_the_one_place_that_is_here(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert Connection().with_defaults() == Connection()
    assert main(["init", "cluster", "--nodes", "2"]) == 0
    assert Connection().with_defaults().directory == Path("cluster")
    monkeypatch.chdir("cluster")
    assert Connection().with_defaults().directory == Path()
    monkeypatch.chdir("node-2")
    assert Connection().with_defaults().node_dir == Path()
    monkeypatch.chdir(tmp_path)
    assert main(["init", "another", "--nodes", "1"]) == 0
    assert Connection().with_defaults() == Connection(), "not one of two"
