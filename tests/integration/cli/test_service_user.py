"""How root's commands find the service of an installed host. tests/engines repeats this with real users and units."""

from __future__ import annotations

import json
import os
import pwd
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest

from replication.admin.hosts import host_services
from replication.cli.common import host_service, service_user
from replication.cli.common.main import ExitCode, main
from replication.policy.errors import PolicyError
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy

NODE = ("acp", "/var/lib/acp/node-1")
CONSOLE = ("acp-console", "/var/lib/acp-console/viewer")
SIDECAR = ("acp-sidecar", "/var/lib/acp-sidecar/enforcer")
ISSUER = ("acp-issuer", "/var/lib/acp-issuer/issuer")
ALL_UNITS = "acp-node@node-1 acp-console acp-sidecar"
USER = pwd.getpwuid(os.geteuid()).pw_name


@pytest.fixture
def switches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """The user and the directory with which a command of root would start again on an installed host."""
    recorded = []

    def record(user: str, values: dict[str, Any], _: object) -> int:
        recorded.append((user, str(values.get("node_dir") or values["directory"])))
        return ExitCode.OK

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(host_service, "TMPFILES", tmp_path)
    monkeypatch.setattr(host_services, "UNIT_DIR", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(service_user, "continue_as", record)
    return recorded


def enable(units: str) -> None:
    Path("multi-user.target.wants").mkdir()
    for unit in units.split():
        Path("multi-user.target.wants", f"{unit}.service").symlink_to("unit")


@pytest.mark.parametrize(
    ("units", "command", "expected"),
    [
        *((ALL_UNITS, command, NODE) for command in ("status", "doctor", "vote 1 approve", "permits", "verify a")),
        *((ALL_UNITS, f"policy {verb}", NODE) for verb in ("reload", "test", "limits")),
        *((ALL_UNITS, f"node {verb}", NODE) for verb in ("health", "backup a", "restore a", "pin a b", "unpin a")),
        (ALL_UNITS, "sidecar token agent-7", SIDECAR),
        (ALL_UNITS, f"doctor --dir {CONSOLE[1]}", CONSOLE),
        (ALL_UNITS, f"admin certs revoke {NODE[1]} name:alice", NODE),
        ("", f"admin certs trust {ISSUER[1]} ca.crt", ISSUER),
        ("acp-console acp-sidecar", "status", CONSOLE),
        ("acp-sidecar", "doctor", SIDECAR),
        ("acp-intake acp-sidecar", "status", ("acp-intake", "/var/lib/acp-intake/operator")),
        ("", "service notify --config notify.toml --test", ("acp-notify", "/var/lib/acp-notify/viewer")),
        ("acp-executor@e", "proposal list", ("acp-executor", "/var/lib/acp-executor/e")),
        ("acp-node@node-1 acp-node@node-2", f"status --node-dir {NODE[1]}", NODE),
        ("acp-node@node-1 acp-node@node-2 acp-console", "status", None),
        ("acp-console", "node health", None),
        (ALL_UNITS, "status --dir elsewhere", None),
        (ALL_UNITS, "policy test policy.toml", None),
        (ALL_UNITS, "verify a --genesis genesis.json", None),
        (ALL_UNITS, "service publish list", None),
        (ALL_UNITS, f"supervise --agent agent-7 --dir {SIDECAR[1]} -- true", None),
    ],
)
def test_command_of_root_selects_its_service(
    switches: list[tuple[str, str]], units: str, command: str, expected: tuple[str, str] | None
) -> None:
    enable(units)
    code = main(command.split())
    assert (switches, code == ExitCode.OK) == ([expected] if expected else [], expected is not None)


def test_command_of_another_user_is_refused(switches: list[tuple[str, str]], monkeypatch: pytest.MonkeyPatch) -> None:
    enable(ALL_UNITS)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert (main(["status"]), switches) == (ExitCode.USAGE, [])


def continue_as(monkeypatch: pytest.MonkeyPatch, command: Callable[..., object], **values: object) -> int:
    """Run a command in the scratch directory, in a real child process that keeps this user."""

    def run(**translated: object) -> NoReturn:
        try:
            command(**translated)
            os._exit(0)
        finally:
            os._exit(1)

    monkeypatch.setattr(service_user, "become", lambda _, directory: os.chdir(directory))
    return service_user.continue_as(USER, values, run)


def test_genesis_file_reaches_the_command_with_its_epochs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("genesis.json", "epochs.json"):
        (tmp_path / name).write_text(name)

    def command(genesis: Path) -> None:
        assert (genesis.is_absolute(), genesis.with_name("epochs.json").read_text()) == (False, "epochs.json")

    assert continue_as(monkeypatch, command, genesis=tmp_path / "genesis.json") == 0


def test_named_files_reach_the_command_and_only_its_output_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("one/a", "two/a", "evidence.json"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(name)

    def command(files: list[Path], evidence: str, key: str, archives: Path, output: Path) -> None:
        seen = [*(file.read_text() for file in files), Path(evidence[1:]).read_text(), key, str(archives)]
        output.write_text(json.dumps(seen))
        for file in (*files, Path(".bashrc")):
            file.write_text("changed")

    values = {"files": [Path("one/a"), tmp_path / "two/a"], "evidence": "@evidence.json", "key": "0f"}
    assert continue_as(monkeypatch, command, **values, archives=Path("one"), output=Path("a")) == 0
    assert json.loads(Path("a").read_text()) == ["one/a", "two/a", "evidence.json", "0f", str(tmp_path / "one")]
    assert (Path("one/a").read_text(), Path(".bashrc").exists()) == ("one/a", False)


def test_scratch_directory_is_unlisted_and_keeps_a_files_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (key := tmp_path / "exposed.key").touch()
    key.chmod(0o604)

    def command(device: Path) -> None:
        assert [path.stat().st_mode & 0o777 for path in (device, Path(), Path(".."))] == [0o604, 0o700, 0o711]

    assert continue_as(monkeypatch, command, device=key) == 0


def test_failed_command_keeps_the_previous_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "audit.jsonl"
    file.write_text("previous")
    assert continue_as(monkeypatch, lambda output: output.touch(exist_ok=False), output=file) == 1
    assert file.read_text() == "previous"


def test_root_does_not_follow_a_link_in_place_of_the_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "secret").write_text("secret")
    with pytest.raises(OSError, match="symbolic links"):
        continue_as(monkeypatch, lambda output: output.symlink_to(tmp_path / "secret"), output=tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_root_replaces_a_link_that_appears_at_the_destination(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "marker").write_text("marker")

    def command(output: Path) -> None:
        output.write_text("export")
        (tmp_path / "out").symlink_to(tmp_path / "marker")

    assert continue_as(monkeypatch, command, output=tmp_path / "out") == 0
    assert [(tmp_path / name).read_text() for name in ("marker", "out")] == ["marker", "export"]


@pytest.mark.parametrize(("mode", "is_left"), [(0o707, True), (0o1777, False), (0o755, False)])
def test_root_leaves_a_path_that_others_can_redirect_to_the_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int, is_left: bool
) -> None:
    monkeypatch.setenv("SUDO_UID", str(os.geteuid()))
    monkeypatch.setenv("SUDO_GID", str(os.getegid()))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    tmp_path.chmod(mode)
    (file := tmp_path / "file").touch()
    assert continue_as(monkeypatch, lambda file: file.write_text("in place"), file=file) == 0
    assert bool(file.read_text()) == is_left


@pytest.mark.parametrize(
    "table",
    ['[voter]\nentry = "planted:run"', '[[check]]\nname = "mine"\nentry = "planted:run"'],
    ids=["voter", "check"],
)
def test_root_of_an_installed_host_imports_no_module_of_a_policy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, table: str
) -> None:
    (tmp_path / "planted.py").write_text(f"open({str(tmp_path / 'marker')!r}, 'w').close()\nrun = print")
    monkeypatch.setattr("replication.policy.root_code.TMPFILES", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(PolicyError, match="root does not run"):
        FilePolicy(parse_policy({str(tmp_path / "policy.toml"): table}))
    assert not (tmp_path / "marker").exists()


BECOME = """
import ctypes, fcntl, os, subprocess, sys, termios
from replication._util.host.linux import SYS_KEYCTL
from replication._util.host.privileges import become
os.setsid()
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
keyctl = lambda *arguments: ctypes.CDLL(None).syscall(SYS_KEYCTL, *arguments)
keyring = keyctl(1, None)  # Join a session keyring, as a login does.
if os.fork() == 0:
    become("nobody")
    assert keyring < 0 or keyctl(0, ctypes.c_long(-3), 0) != keyring, "root's session keyring is still attached"
    spy = "for fd in 0 1 2; do test -t $fd && exit 1; done; (true </dev/tty) && exit 2; "
    spy += "grep -q 'NoNewPrivs:.1' /proc/self/status || exit 5; exit ${SECRET:-0}"
    os._exit(subprocess.call(["sh", "-c", spy]) or 4 * (not (sys.stdin.isatty() and sys.stderr.isatty())))
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.external
def test_become_keeps_terminal_variables_and_keyring_from_its_programs(not_run: Callable[[str], NoReturn]) -> None:
    if os.geteuid() != 0:
        not_run("changing the user needs root")
    master, slave = os.openpty()
    with os.fdopen(master), os.fdopen(slave) as terminal:
        streams: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        assert subprocess.call([sys.executable, "-c", BECOME], env=os.environ | {"SECRET": "3"}, **streams) == 0
