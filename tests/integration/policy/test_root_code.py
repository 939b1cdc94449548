"""Root runs no Python code of a policy that another user can change. The commands and the users are real."""

from __future__ import annotations

import os
import py_compile
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from replication.admin.executor.command import parse_command
from replication.cli.common.main import ExitCode
from replication.errors import ReplicationError

pytestmark = [pytest.mark.external, pytest.mark.slow]

OTHER = 54321
VOTER = "def vote(proposal):\n    return 'approve'\n"
POLICY = '[voter]\nentry = "voter:vote"\n'

IN_PROCESS = """
import sys
from pathlib import Path
from replication.policy.file.loading import parse_policy, read_policy
from replication.policy.file.policy import FilePolicy
FilePolicy(parse_policy(read_policy(Path(sys.argv[1]))))
"""
"""A program that loads a policy without a worker, as `replication.testing` does."""


@pytest.fixture
def base(not_run: Callable[[str], NoReturn]) -> Iterator[Path]:
    """A directory of root with a policy, whose voter imports a module that leaves the file `ran` behind."""
    if os.geteuid() != 0:
        not_run("files of another user need root")
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        base = Path(name)
        base.chmod(0o755)
        (base / "policy" / "package").mkdir(parents=True)
        (base / "policy" / "policy.toml").write_text(POLICY)
        (base / "policy" / "voter.py").write_text(f"import package.helper\n{VOTER}")
        (base / "policy" / "package" / "helper.py").write_text(f"open('{base}/ran', 'w').close()\n")
        yield base


def run(base: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", *arguments]
    return subprocess.run(command, cwd=base, env=os.environ | variables, capture_output=True, text=True, check=False)


def acp(base: Path, command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return run(base, "-m", "replication.cli", *command.split(), **variables)


def assert_refused(base: Path, result: subprocess.CompletedProcess[str], culprit: Path) -> None:
    assert not (base / "ran").exists()
    assert result.returncode != ExitCode.OK
    assert f"another user can change {culprit}" in " ".join((result.stdout + result.stderr).split())


@pytest.mark.parametrize("name", ["", "policy.toml", "voter.py", "package", "package/helper.py"])
@pytest.mark.parametrize("change", ["owner", "mode"])
def test_root_copies_no_code_that_another_user_can_change(base: Path, name: str, change: str) -> None:
    culprit = base / "policy" / name
    if change == "owner":
        os.chown(culprit, OTHER, OTHER)
    else:
        culprit.chmod(0o777)
    assert_refused(base, acp(base, "policy test policy"), culprit)


@pytest.mark.parametrize(
    "command", ["join acp1.x --dir node --address 127.0.0.1:1", "init cluster", "up --detach --dir cluster"]
)
def test_command_of_root_refuses_the_voter_of_another_user(base: Path, command: str) -> None:
    os.chown(base / "policy" / "voter.py", OTHER, OTHER)
    assert_refused(base, acp(base, f"{command} --policy policy/voter.py"), base / "policy" / "voter.py")


def test_root_refuses_the_voter_of_another_user_in_the_shared_memory_of_a_container(base: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        voter = Path(name) / "voter.py"
        voter.write_text(f"open('{base}/ran', 'w').close()\n{VOTER}")
        os.chown(voter, 4711, 4711)
        assert_refused(base, acp(base, f"policy test {voter}", ACP_CONTAINER="1"), voter)


def test_executor_of_root_refuses_the_program_of_another_user(base: Path) -> None:
    program = base / "stop.sh"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    assert parse_command(str(program))
    os.chown(program, OTHER, OTHER)
    with pytest.raises(ReplicationError, match="another user can change it"):
        parse_command(str(program))


def test_root_runs_its_own_code_and_that_of_the_caller_of_sudo(base: Path) -> None:
    acp(base, "policy test policy")
    (base / "ran").unlink()
    for path in (base / "policy", *(base / "policy").rglob("*")):
        os.chown(path, OTHER, OTHER)
    acp(base, "policy test policy", SUDO_UID=str(OTHER), SUDO_GID=str(OTHER))
    assert (base / "ran").exists()


def test_root_imports_no_module_of_another_user_from_the_import_path(base: Path) -> None:
    (base / "library").mkdir()
    (base / "policy" / "package").rename(base / "library" / "package")
    os.chown(base / "library", OTHER, OTHER)
    assert_refused(base, acp(base, "policy test policy", PYTHONPATH=str(base / "library")), base / "library")


def test_root_loads_no_policy_file_of_another_user_in_place(base: Path) -> None:
    os.chown(base / "policy" / "policy.toml", OTHER, OTHER)
    assert_refused(base, run(base, "-c", IN_PROCESS, "policy"), base / "policy" / "policy.toml")


def test_root_ignores_the_bytecode_of_another_user(base: Path) -> None:
    voter = base / "policy" / "voter.py"
    cached = py_compile.compile(str(voter), invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)
    os.chown(Path(str(cached)).parent, OTHER, OTHER)
    voter.write_text(VOTER)
    assert run(base, "-c", IN_PROCESS, "policy").returncode == 0
    assert not (base / "ran").exists()


def test_root_runs_not_even_its_own_voter_for_the_node_of_another_user(base: Path) -> None:
    assert acp(base, "init cluster --policy policy").returncode == ExitCode.OK
    (base / "ran").unlink()
    config = base / "cluster" / "node-1" / "config.toml"
    config.write_text(config.read_text().replace('file = "policy"', f'file = "{base}/policy"'))
    os.chown(config, OTHER, OTHER)
    for name in ("node-2", "node-3", "node-4"):
        shutil.rmtree(base / "cluster" / name)
    assert_refused(base, acp(base, "doctor --dir cluster --timeout 1"), config)


def test_root_copies_no_declared_file_of_another_user(base: Path) -> None:
    (base / "policy" / "policy.toml").write_text(f'{POLICY}files = ["model.pickle"]\n')
    (model := base / "policy" / "model.pickle").touch()
    os.chown(model, OTHER, OTHER)
    assert_refused(base, acp(base, "policy test policy"), model)
