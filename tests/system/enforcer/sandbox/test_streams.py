"""Tests of a sandboxed program's standard streams, descriptors, signals and exit code, without a terminal."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess

import pytest
from tests.support import environment
from tests.support.dev_cluster import until
from tests.support.enforcer.sandbox import Project
from tests.support.namespaces import WAIT_SECONDS

REOPEN = """
echo changed > /proc/self/fd/0
: > /proc/self/fd/1
touch /proc/self/fd/7/created
for number in 1 2 3; do echo "out $number"; echo "error $number" >&2; done
"""


def sandboxed(project: Project, script: str) -> str:
    return shlex.join(project.command("sh", "-c", script))


def test_streams_with_large_binary_data_and_slow_reader_lose_nothing(project: Project) -> None:
    data = os.urandom(3_000_000)
    (project.path / "data").write_bytes(data)
    project.outside(f"{sandboxed(project, 'cat')} < data | dd bs=64 of=copy")
    assert (project.path / "copy").read_bytes() == data


@pytest.mark.parametrize("is_sandboxed", [True, False])
def test_inherited_descriptors_give_access_to_files_only_without_sandbox(project: Project, is_sandboxed: bool) -> None:
    other = project.lab.project().path
    for name in ("input", "log"):
        (other / name).write_text("original\n")
    command = sandboxed(project, REOPEN) if is_sandboxed else shlex.join(["sh", "-c", REOPEN])
    project.outside(f"{command} < {other}/input >> {other}/log 2>&1 7< {other}")
    log = (other / "log").read_text()
    is_intact = [(other / "input").read_text() == "original\n", "original" in log, not (other / "created").exists()]
    assert is_intact == [is_sandboxed] * 3
    assert "out 1\nerror 1\nout 2\nerror 2\nout 3\nerror 3\n" in log


def test_program_gets_no_host_socket_and_cannot_control_init(project: Project) -> None:
    script = """
        ls /proc/$$/fd
        [ -S /proc/self/fd/0 ] && echo socket
        readlink /proc/1/fd/2
        for name in STOP INT TERM KILL; do kill -s $name 1; done
        exit 3
    """
    with project.lab.machine.socket() as unconnected, project.start("sh", "-c", script, stdin=unconnected) as process:
        assert (process.communicate(timeout=WAIT_SECONDS)[0].split(), process.returncode) == (["0", "1", "2"], 3)


@pytest.mark.parametrize(
    ("program", "redirection", "code"),
    [
        ("yes", "| head -n 1", 128 + signal.SIGPIPE),
        ("echo lost", "> /dev/full", 1),
        ("test -c /dev/stdin -a -c /dev/stdout -a -c /dev/stderr", "<&- >&- 2>&-", 0),
        ("./missing", "", 127),
        ("/etc/passwd", "", 126),
    ],
)
def test_exit_code_is_that_of_a_shell(project: Project, program: str, redirection: str, code: int) -> None:
    line = f"{shlex.join(project.command(*program.split()))} {redirection}"
    result = project.lab.machine.run("bash", "-o", "pipefail", "-c", line, cwd=project.path)
    assert result.returncode == code, result.stderr


def test_signals_to_launcher_reach_program(project: Project) -> None:
    names = ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2", "WINCH")
    traps = "".join(f"trap 'echo {name}' {name}; " for name in names)
    script = f"{traps} echo ready; until [ -e go ]; do sleep 0.02; done; exit 5"
    with project.start("env", "--default-signal", "sh", "-c", script) as process:
        assert process.stdout
        assert process.stdout.readline() == "ready\n"
        for name in names:
            process.send_signal(signal.Signals[f"SIG{name}"])
            assert process.stdout.readline() == f"{name}\n"
        (project.path / "go").touch()
        assert process.wait(WAIT_SECONDS) == 5


def process_tree(pid: int) -> list[int]:
    children = subprocess.run(
        [environment.program("ps"), "-o", "pid=", "--ppid", str(pid)], capture_output=True, check=False
    ).stdout
    return [pid, *(descendant for child in children.split() for descendant in process_tree(int(child)))]


def test_sigterm_to_every_process_lets_program_finish(project: Project) -> None:
    with project.start("sh", "-c", "trap '' TERM; echo ready; read -r code; exit $code") as process:
        assert process.stdout
        assert process.stdout.readline() == "ready\n"
        for pid in process_tree(process.pid):
            os.kill(pid, signal.SIGTERM)
        process.communicate("5\n", WAIT_SECONDS)
        assert process.returncode == 5


def test_unattended_program_that_stops_does_not_stop_launcher(project: Project) -> None:
    script = "(until grep -q stopped /proc/$$/status; do :; done; head -c 1M /dev/zero; kill -CONT $$) & kill -STOP $$"
    # The kernel would discard SIGTSTP for the leader of a new session.
    assert project.sh(script, start_new_session=False, process_group=0).returncode == 0


def test_quarantine_with_unread_output_ends_launcher(project: Project) -> None:
    with project.start("sh", "-c", "touch started; yes") as process:
        until((project.path / "started").exists)
        project.quarantine()
        assert process.wait(WAIT_SECONDS) == 77
