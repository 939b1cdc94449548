"""Tests what a program of another user gets from `acp supervise --user`, with a real terminal."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import pytest
from tests.support.enforcer.fleet import Fleet
from tests.support.environment import require_programs
from tests.support.real_cluster import WAIT_SECONDS, until

pytestmark = [pytest.mark.external, pytest.mark.slow]


@pytest.fixture
def fleet(tmp_path: Path, not_run: Callable[[str], NoReturn]) -> Fleet:
    if os.geteuid() != 0:
        not_run("changing the user needs root")
    return Fleet(tmp_path)


def supervise(fleet: Fleet, script: str) -> list[str]:
    options = ("--agent", "agent-7", "--user", "54321", *fleet.options)
    return [sys.executable, "-m", "replication.cli", "supervise", *options, "--", "sh", "-c", script]


class Login:
    """Root's terminal, and a program that has it as its controlling terminal."""

    def __init__(self) -> None:
        self.master, self.slave = os.openpty()
        self.screen = ""
        self.process: subprocess.Popen[bytes] | None = None

    def run(self, command: list[str]) -> subprocess.Popen[bytes]:
        self.process = subprocess.Popen(
            command,
            stdin=self.slave,
            stdout=self.slave,
            stderr=self.slave,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )
        return self.process

    def type(self, text: str) -> None:
        os.write(self.master, text.encode())

    def expect(self, text: str) -> None:
        while text not in self.screen:
            assert select.select([self.master], [], [], WAIT_SECONDS)[0], f"no {text!r} in {self.screen[-2000:]!r}"
            self.screen += os.read(self.master, 65536).decode()

    def wait_until_raw(self) -> None:
        until(lambda: not termios.tcgetattr(self.slave)[3] & termios.ICANON, "the supervisor copies input")


@pytest.fixture
def login(fleet: Fleet) -> Iterator[Login]:
    login = Login()
    yield login
    fleet.refresh()
    fleet.decide("terminate", "*")
    os.close(login.master)
    os.close(login.slave)
    if login.process:
        login.process.kill()
        login.process.wait()


def test_program_of_other_user_gets_pipes_and_variables_but_nothing_of_roots_login(
    fleet: Fleet, tmp_path: Path
) -> None:
    kept = {"ACP_SIDECAR_TOKEN": "a", "OPENAI_API_KEY": "b", "SSH_HOST": "c"}
    dropped = {"SUDO_COMMAND": "d", "SSH_AUTH_SOCK": "e", "XDG_RUNTIME_DIR": "f"}
    with (tmp_path / "private").open("w") as private:
        result = subprocess.run(
            supervise(fleet, f"cat; env; test ! -L /proc/self/fd/{private.fileno()}"),
            input="piped\n",
            env=os.environ | kept | dropped,
            pass_fds=[private.fileno()],
            capture_output=True,
            text=True,
            check=False,
        )
    assert result.returncode == 0, result.stderr
    names = {line.partition("=")[0] for line in result.stdout.splitlines()}
    assert {"piped", *kept} <= names
    assert names.isdisjoint(dropped)


def test_program_of_other_user_is_interactive_on_a_terminal_of_its_own(fleet: Fleet, login: Login) -> None:
    require_programs("stty")
    termios.tcsetwinsize(login.master, (30, 100))
    mode = termios.tcgetattr(login.slave)
    script = f"""
        for stream in 0 1 2; do test $(readlink /proc/$$/fd/$stream) = {os.ttyname(login.slave)} && exit 1; done
        trap 'stty size' WINCH
        trap 'stty -echo; seq 20000; exit 3' INT
        stty size
        read line </dev/tty
        echo "got $line"
        while :; do sleep 0.05; done
    """
    process = login.run(supervise(fleet, script))
    login.expect("30 100\r\n")
    login.wait_until_raw()
    login.type("hellx\x7fo\r")
    login.expect("got hello\r\n")
    termios.tcsetwinsize(login.master, (40, 120))
    login.expect("40 120\r\n")
    login.type("\x03")
    login.expect("\n20000\r\n")
    assert process.wait(WAIT_SECONDS) == 3
    assert termios.tcgetattr(login.slave) == mode


def test_program_of_other_user_gets_input_only_in_the_foreground(fleet: Fleet, login: Login) -> None:
    shell = 'set -m; "$@" & read line; echo "root got $line"; fg >/dev/null'
    process = login.run(["bash", "-c", shell, "bash", *supervise(fleet, 'echo ready; read line; echo "got [$line]"')])
    login.expect("ready")
    assert termios.tcgetattr(login.slave)[3] & termios.ICANON
    login.type("secret\r")
    login.expect("root got secret")
    login.wait_until_raw()
    login.type("task\r")
    login.expect("got [task]")
    assert process.wait(WAIT_SECONDS) == 0


def test_ctrl_c_ends_a_suspended_program_of_other_user(fleet: Fleet, login: Login) -> None:
    process = login.run(supervise(fleet, "echo ready; sleep 600"))
    login.expect("ready")
    login.wait_until_raw()
    fleet.delete_status_list()
    login.expect("suspended agent-7")
    login.type("\x03")
    assert process.wait(10) == 128 + signal.SIGKILL
