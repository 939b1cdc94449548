"""Tests that `acp run` knows every file from which a local cluster gets its keys and its policy."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from replication.admin.local.cluster_files import protected_paths
from replication.cli.common.main import main
from replication.enforcer.sandbox.planning.refusals import Refusals
from replication.errors import OperatorError
from replication.node.setup.config import read_config, write_config
from replication.node.setup.directory import NodeDirectory

CHECK = '[[check]]\nname = "custom"\nentry = "first:check"\n'


def refusals(root: Path) -> Refusals:
    return Refusals(protected_paths(root / "cluster", [root / "status"]), ())


def test_protected_paths_cover_the_checks_of_a_policy_that_is_broken_for_now(tmp_path: Path) -> None:
    (tmp_path / "first.py").write_text("def check(call): return None\n")
    policy = tmp_path / "policy.toml"
    policy.write_text(CHECK)
    assert main(["init", str(tmp_path / "cluster"), "--nodes", "1", "--policy", str(policy)]) == 0
    policy.write_text("[[check")
    assert refusals(tmp_path).of_writing(tmp_path / "first")
    policy.unlink()
    assert refusals(tmp_path).of_writing(tmp_path / "first")


def test_protected_paths_cover_an_archive_directory_elsewhere(tmp_path: Path) -> None:
    assert main(["init", str(tmp_path / "cluster"), "--nodes", "1"]) == 0
    assert not refusals(tmp_path).of_reading(tmp_path / "data")
    file = tmp_path / "cluster/node-1/config.toml"
    write_config(file, replace(read_config(file), archive_dir=str(tmp_path / "data/archives")))
    assert refusals(tmp_path).of_reading(tmp_path / "data")


def test_protected_paths_cover_what_the_cluster_keeps_outside_its_directory(tmp_path: Path) -> None:
    for name in ("rules/project", "vault", "venv/bin"):
        (tmp_path / name).mkdir(parents=True)
    policy, project = tmp_path / "rules/policy.toml", tmp_path / "rules/project"
    policy.touch()
    assert main(["init", str(tmp_path / "cluster"), "--nodes", "1", "--policy", str(policy)]) == 0
    node = NodeDirectory(tmp_path / "cluster/node-1")

    assert refusals(tmp_path).of_writing(policy.parent)
    assert not refusals(tmp_path).of_writing(project)
    policy.write_text(CHECK)
    assert refusals(tmp_path).of_writing(project), "the program could supply a package that the check imports"
    assert not refusals(tmp_path).of_reading(project)
    assert not refusals(tmp_path).of_writing(tmp_path / "venv")
    assert refusals(tmp_path).of_writing(tmp_path / "status")

    for key in list((tmp_path / "cluster").rglob("*.key")):
        key.symlink_to(moved := key.rename(tmp_path / "vault/key"))
        assert refusals(tmp_path).of_reading(tmp_path / "vault"), key
        moved.replace(key)

    (tmp_path / "venv/pyvenv.cfg").touch()
    command = [str(tmp_path / "venv/bin/python"), "-c", "echo; read line", str(node.path)]
    environment = {"PYTHONPATH": "modules"}
    with subprocess.Popen(
        command, executable="/bin/sh", cwd=tmp_path, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        node.pid.write_text(str(process.pid))
        assert refusals(tmp_path).of_writing(tmp_path / "venv/lib")
        assert refusals(tmp_path).of_writing(tmp_path / "modules")

    node.config.write_text("damaged")
    with pytest.raises(OperatorError):
        refusals(tmp_path)
