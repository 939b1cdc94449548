"""Contexts: what `acp context` keeps, and which cluster a command goes to."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from replication.cli.main import ExitCode, main
from replication.cli.options import Connection
from replication.setup.provision import provision_cluster


@pytest.fixture(autouse=True)
def file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.delenv("ACP_DIR", raising=False)
    path = tmp_path / "config" / "contexts.json"
    monkeypatch.setenv("ACP_CONFIG", str(path))
    return path


@pytest.fixture(scope="module")
def west(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a cluster."""
    folder = tmp_path_factory.mktemp("west") / "cluster"
    provision_cluster(folder, nodes=1)
    return folder


def test_add_use_list_remove(file: Path, west: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    east = tmp_path / "east"
    east.symlink_to(west)
    assert main(["context", "add", "west", "--dir", str(west)]) == 0
    assert main(["context", "add", "east", "--dir", str(east)]) == 0
    assert file.stat().st_mode & 0o777 == 0o600
    assert Connection().in_context().directory == west
    assert main(["context", "use", "east"]) == 0
    assert Connection().in_context().directory == east
    capsys.readouterr()
    assert main(["context", "list", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["current"] == "east"
    assert main(["context", "remove", "east"]) == 0
    assert Connection().in_context().directory is None


def test_which_cluster_wins(west: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert main(["context", "add", "west", "--dir", str(west)]) == 0
    typed = Connection(directory=Path("/typed"), context="west")
    assert typed.in_context().directory == Path("/typed")
    assert Connection(endpoint=["h:1"]).in_context().directory is None
    monkeypatch.setenv("ACP_DIR", "/inherited")
    inherited = Path("/inherited")
    assert Connection().in_context().directory == inherited
    assert Connection(context="west").in_context().directory == west
    monkeypatch.setenv("ACP_HOME", "/node")
    assert Connection().in_context().home is None
    monkeypatch.delenv("ACP_DIR")
    assert Connection().in_context().home == Path("/node")
    assert Connection(directory=Path("/typed")).in_context().home is None


def test_who_one_is_and_whom_one_asks_belong_to_it(west: Path) -> None:
    assert main(["context", "add", "mine", "--dir", str(west), "--role", "operator", "--node", "node-2"]) == 0
    found = Connection().in_context()
    assert (found.role, found.node) == ("operator", "node-2")
    assert Connection(node="node-3").in_context().node == "node-3"
    assert main(["context", "add", "voter", "--home", str(west / "node-1")]) == 0
    assert Connection(context="voter").in_context().home == west / "node-1"


def test_the_one_place_that_is_here(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert Connection().in_context() == Connection()
    assert main(["init", "cluster", "--nodes", "2"]) == 0
    assert Connection().in_context().directory == Path("cluster")
    monkeypatch.chdir("cluster")
    assert Connection().in_context().directory == Path()
    monkeypatch.chdir("node-2")
    assert Connection().in_context().home == Path()
    monkeypatch.chdir(tmp_path)
    assert main(["init", "another", "--nodes", "1"]) == 0
    assert Connection().in_context() == Connection(), "not one of two"


def test_explicit_parts(west: Path) -> None:
    cert, key, ca = (west / name for name in ("clients/admin.crt", "clients/admin.key", "ca/ca.crt"))
    parts = ["--endpoint", "node-1=h:1", "--cert", str(cert), "--key", str(key), "--ca", str(ca)]
    assert main(["context", "add", "far", *parts[:-2]]) == ExitCode.USAGE
    assert main(["context", "add", "far", *parts]) == 0
    found = Connection(context="far").in_context()
    assert (list(found.endpoint or ()), found.cert, found.key, found.ca) == (["node-1=h:1"], cert, key, ca)
    own = Connection(context="far", cert=Path("/mine"), key=Path("/my.key")).in_context()
    assert (own.cert, own.key) == (Path("/mine"), Path("/my.key"))


def test_a_context_without_a_cluster(
    file: Path, west: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """It is not kept; and when the cluster goes away later, the error says where its folder is named."""
    folder = tmp_path / "cluster"
    assert main(["context", "add", "gone", "--dir", str(folder)]) == ExitCode.OPERATOR
    assert not file.exists()
    folder.symlink_to(west)
    assert main(["context", "add", "gone", "--dir", str(folder)]) == 0
    folder.unlink()
    assert main(["status"]) == ExitCode.OPERATOR
    assert "the context gone" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [["use", "no"], ["remove", "no"], ["add", "a b", "--dir", "/w"]])
def test_wrong_names(arguments: list[str], file: Path) -> None:
    assert main(["context", *arguments]) == ExitCode.USAGE
    assert main(["status", "--context", "no"]) == ExitCode.USAGE
    assert not file.exists()


@pytest.mark.parametrize("text", ["", "[]", '{"contexts": {"a": 1}}', '{"contexts": {"a": {"cert": 1}}}', "[" * 9000])
def test_a_damaged_file_is_refused_and_kept(file: Path, west: Path, text: str) -> None:
    file.parent.mkdir()
    file.write_text(text)
    assert main(["context", "add", "west", "--dir", str(west)]) == ExitCode.OPERATOR
    assert file.read_text() == text


def test_a_file_that_others_can_write_is_refused(file: Path, west: Path) -> None:
    assert main(["context", "add", "west", "--dir", str(west)]) == 0
    file.chmod(0o622)
    assert main(["context", "list"]) == ExitCode.OPERATOR
