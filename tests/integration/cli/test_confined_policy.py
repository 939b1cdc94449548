"""What a node's policy can reach when root's command loads it as the node's user. The user and the worker are real."""

from __future__ import annotations

import ctypes
import json
import os
import pwd
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import pytest
from tests.support.environment import program

import replication
from replication.cli.common.main import main

pytestmark = [pytest.mark.external, pytest.mark.slow]

VOTER = """
import json, os
from contextlib import suppress
from pathlib import Path

reached = []
for name, path in json.loads(Path("{base}/targets.json").read_text()).items():
    with suppress(OSError):
        os.close(os.open(path, os.O_WRONLY | os.O_NOCTTY))
        reached.append(name)
for descriptor in Path("/proc/self/fd").iterdir():
    with suppress(OSError):
        reached += [link for link in [os.readlink(descriptor)] if "/dev/pts" in link or "private" in link]
Path("{base}/state/acp/report").write_text(json.dumps([os.getuid(), reached]))

def vote(proposal):
    return "approve"
"""

ON_HOST = """
import sys
from pathlib import Path
from replication.cli.common import host_service, service_user
from replication.cli.common.main import main
from replication._util.host import privileges
host_service.TMPFILES = host_service.STATE_DIR = Path(sys.argv[1])
continue_as = service_user.continue_as
service_user.continue_as = lambda _, *arguments: continue_as("nobody", *arguments)
exec(sys.argv[2])
sys.exit(main(sys.argv[3:]))
"""
"""`acp` on an installed host whose node runs as nobody. The second argument can change that host."""


@pytest.fixture
def python(not_run: Callable[[str], NoReturn]) -> str:
    """An interpreter with which nobody can run this package."""
    if os.geteuid() != 0 or subprocess.call([program("unshare"), "--mount", "true"]):
        not_run("changing the user and the mounts needs root")
    for candidate in (sys.executable, f"/usr/bin/python3.{sys.version_info.minor}"):
        with suppress(OSError):
            command = [candidate, "-c", "import msgspec, replication"]
            if subprocess.call(command, user="nobody", cwd="/", env=environment()) == 0:
                return candidate
    return not_run("another user cannot read this Python")


def environment() -> dict[str, str]:
    return os.environ | {"PYTHONPATH": f"{Path(replication.__file__).parents[1]}:{sysconfig.get_path('purelib')}"}


@pytest.fixture
def base(python: str) -> Iterator[Path]:
    """A host with a stopped node and a backup, which both belong to nobody."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        base = Path(name)
        base.chmod(0o755)
        for directory in ("tmp", "state"):
            (base / directory).mkdir()
        (base / "tmp").chmod(0o1777)
        (base / "voter.py").write_text("def vote(proposal):\n    return 'approve'\n")
        assert main(["init", str(base / "state/acp"), "--policy", str(base / "voter.py")]) == 0
        (base / "state/acp/node-1/policy/voter.py").write_text(VOTER.format(base=base))
        (base / "backup").touch()
        for path in (base / "backup", *(base / "state").rglob("*")):
            shutil.chown(path, "nobody")
        yield base


def run(python: str, base: Path, command: str, targets: dict[str, str], change: str = "") -> str:
    """Run a command as root with a terminal and a private file, and return its errors. The voter opens `targets`."""
    (base / "targets.json").write_text(json.dumps(targets))
    words = [python, "-c", ON_HOST, base / "state", change, *command.split(), "--node-dir", base / "state/acp/node-1"]
    master, slave = os.openpty()
    with os.fdopen(master), os.fdopen(slave) as terminal, (base / "private").open("w") as private:
        subprocess.call(
            words,
            env=environment() | {"TMPDIR": str(base / "tmp")},
            stdin=terminal,
            stderr=terminal,
            pass_fds=[private.fileno()],
        )
        os.write(slave, b"\n")
        return os.read(master, 65536).decode()


@pytest.mark.parametrize("command", ["policy test", "doctor --timeout 1"])
def test_policy_that_root_loads_as_the_node_reaches_only_its_state(python: str, base: Path, command: str) -> None:
    targets = {"state": f"{base}/state/acp/node-1/config.toml", "backup": f"{base}/backup", "terminal": "/dev/tty"}
    print(run(python, base, command, targets))
    assert json.loads((base / "state/acp/report").read_text()) == [pwd.getpwnam("nobody").pw_uid, ["state"]]


def test_policy_that_root_loads_cannot_use_the_mounts_of_a_login(
    python: str, base: Path, not_run: Callable[[str], NoReturn]
) -> None:
    if ctypes.CDLL(None).syscall(444, None, 0, 1) < 0:
        not_run("this kernel lacks Landlock")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, user="nobody", group=pwd.getpwnam("nobody").pw_gid) as login:
        run(python, base, "policy test", {"backup": f"/proc/{login.pid}/root{base}/backup"})
    assert json.loads((base / "state/acp/report").read_text())[1] == []


@pytest.mark.parametrize("change", ["privileges.confine = lambda _: False", "host_service.POLICY_COMMANDS = ()"])
def test_command_of_root_that_is_not_confined_runs_no_policy(python: str, base: Path, change: str) -> None:
    assert "code was not run" in run(python, base, "policy test", {}, change)
    assert not (base / "state/acp/report").exists()
