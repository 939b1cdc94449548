"""The directories and options that `acp dev` refuses before it starts a process. See also tests/system/test_dev.py."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from replication.admin import dev_directory
from replication.admin.dev_directory import CLUSTER_NAME, claim
from replication.admin.provision import provision_cluster
from replication.cli import dev
from replication.cli.main import ExitCode, main
from replication.errors import UnavailableError

DIRECTORY = Path(".acp")
STARTED = ExitCode.UNAVAILABLE


@pytest.fixture(autouse=True)
def without_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(_node_dirs: object, **_options: object) -> None:
        raise UnavailableError("This test starts no nodes.")

    monkeypatch.setattr(dev, "LocalCluster", start)
    monkeypatch.chdir(tmp_path)
    for name in ("ACP_DIR", "BROWSER", "DISPLAY", "WAYLAND_DISPLAY"):
        monkeypatch.delenv(name, raising=False)


def contents() -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in DIRECTORY.rglob("*") if file.is_file()}


def test_dev_in_existing_empty_directory_makes_it_private_and_reuses_the_cluster() -> None:
    DIRECTORY.mkdir(mode=0o755)
    assert main(["dev"]) == STARTED
    created = contents()
    assert main(["dev"]) == STARTED
    assert contents() == created


def test_dev_with_other_cluster_is_refused_without_changes() -> None:
    provision_cluster(DIRECTORY, nodes=1)
    before = contents()
    assert main(["dev", "--policy", "monitor"]) == ExitCode.USAGE
    assert contents() == before


def test_dev_with_unrelated_files_is_refused_without_changes() -> None:
    DIRECTORY.mkdir()
    (DIRECTORY / "notes").write_text("mine")
    assert main(["dev"]) == ExitCode.USAGE
    assert contents() == {DIRECTORY / "notes": b"mine"}


def test_dev_with_cluster_from_a_repository_is_refused() -> None:
    provision_cluster(DIRECTORY, nodes=1, name=CLUSTER_NAME)
    DIRECTORY.chmod(0o755)
    assert main(["dev"]) == ExitCode.OPERATOR
    assert main(["dev", "--dir", ".acp"]) == ExitCode.OPERATOR


def test_dev_with_private_cluster_from_an_archive_is_refused_until_it_is_named() -> None:
    provision_cluster(DIRECTORY, nodes=1, name=CLUSTER_NAME)
    assert main(["dev"]) == ExitCode.OPERATOR
    assert main(["dev", "--dir", ".acp"]) == STARTED
    assert main(["dev"]) == STARTED


def test_dev_with_running_node_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    provision_cluster(DIRECTORY, nodes=1, name=CLUSTER_NAME)
    monkeypatch.setattr(dev_directory, "running_pid", lambda node_dir: 1 if node_dir.name == "node-1" else None)
    assert main(["dev", "--dir", ".acp"]) == ExitCode.USAGE


def test_dev_while_another_run_starts_is_refused() -> None:
    with claim(DIRECTORY):
        assert main(["dev"]) == ExitCode.USAGE
        assert DIRECTORY.exists()


@pytest.mark.parametrize(
    "options",
    [["--open"], ["--policy", "manual", "--profile", "strict"], ["--agent", "*"], ["--listen", "nowhere"]],
    ids=" ".join,
)
def test_dev_with_unusable_option_fails_and_creates_nothing(options: list[str]) -> None:
    assert main(["dev", *options]) == ExitCode.USAGE
    assert not DIRECTORY.exists()


def test_dev_on_macos_fails_and_creates_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    assert main(["dev"]) == ExitCode.OPERATOR
    assert not DIRECTORY.exists()
