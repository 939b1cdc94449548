"""Tests of `acp run` as a job of a real interactive shell."""

from __future__ import annotations

import os
import shlex
import termios
import tty
from collections.abc import Iterator
from typing import IO

import pytest
from tests.support.dev_cluster import until
from tests.support.enforcer.sandbox import Project
from tests.support.environment import require_programs

from replication.enforcer.gate.gate import default_cache
from replication.enforcer.sandbox.terminal import RESET_MODES
from replication.protocol.verify.genesis_file import load_genesis

CTRL_C, CTRL_D, CTRL_Z = "\x03", "\x04", "\x1a"
PROMPT = "outside> "

ECHO = 'echo ready; while read -r line; do echo "got $line."; done'


class Shell:
    """The user's side of a terminal on which a shell runs."""

    def __init__(self, project: Project, terminal: IO[bytes]) -> None:
        self.project = project
        self.terminal = terminal
        self._settings = termios.tcgetattr(terminal)
        self._unread = ""

    def type(self, keys: str) -> None:
        self.terminal.write(keys.encode())

    def expect(self, text: str) -> str:
        """Wait for a text, and return the output before it."""

        def has_appeared() -> bool:
            output = (self.terminal.read(65536) or b"").decode()
            print(output, end="")  # pytest shows the screen if the test fails.
            self._unread += output
            return text in self._unread

        until(has_appeared)
        before, _, self._unread = self._unread.partition(text)
        return before

    def start(self, script: str, line: str = "{}", *options: str) -> None:
        """Enter a command line, in which `{}` runs the script in the sandbox."""
        (self.project.path / "script").write_text(script)
        self.type(line.replace("{}", shlex.join(self.project.command("bash", "script", options=options))) + "\n")

    def exit_code(self) -> int:
        self.expect(PROMPT)
        self.type("printf 'code\\075%d.' $?\n")
        self.expect("code=")
        return int(self.expect(f".{PROMPT}"))

    def is_restored(self) -> bool:
        return termios.tcgetattr(self.terminal) == self._settings

    def is_raw(self) -> bool:
        return not termios.tcgetattr(self.terminal)[tty.LFLAG] & termios.ICANON


@pytest.fixture
def shell(request: pytest.FixtureRequest, project: Project) -> Iterator[Shell]:
    command = getattr(request, "param", "bash --norc --noediting -ib").split()
    master, slave = os.openpty()
    os.set_blocking(master, False)
    termios.tcsetwinsize(master, (31, 97))
    options = {"stdin": slave, "stdout": slave, "stderr": slave, "start_new_session": False}
    with (
        project.lab.machine.start("setsid", "--ctty", *command, cwd=project.path, env={"PS1": PROMPT}, **options),
        os.fdopen(master, "r+b", buffering=0) as terminal,
    ):
        os.close(slave)
        shell = Shell(project, terminal)
        shell.expect(PROMPT)
        yield shell


# Unlike bash, Debian's sh does not repair the terminal's settings after a job.
@pytest.mark.parametrize("shell", ["sh -i"], indirect=True)
def test_terminal_in_foreground_has_size_editing_and_job_control(shell: Shell) -> None:
    shell.start(f"trap 'stty size; kill $!' WINCH; sleep 600 & tty && stty size; wait; trap - WINCH; {ECHO}; stty size")
    shell.expect("31 97")
    termios.tcsetwinsize(shell.terminal, (40, 120))
    shell.expect("40 120")
    shell.expect("ready")
    shell.type("onx\x7fe\r")
    shell.expect("got one.")

    shell.type(CTRL_Z)
    assert shell.exit_code() == 148
    assert shell.is_restored()
    termios.tcsetwinsize(shell.terminal, (50, 130))
    shell.type("fg\n")
    until(shell.is_raw)
    shell.type(f"two\r{CTRL_D}")
    shell.expect("got two.")
    shell.expect("50 130")
    assert shell.exit_code() == 0
    assert shell.is_restored()


def test_terminal_in_background_stops_reader_until_fg(shell: Shell) -> None:
    shell.start(ECHO, "{} &")
    shell.expect("ready")
    shell.expect("Stopped")
    assert shell.is_restored()
    shell.type("fg\n")
    until(shell.is_raw)
    shell.type("one\r")
    shell.expect("got one.")
    shell.type(CTRL_Z)
    shell.expect("Stopped")
    shell.type("bg\n")
    shell.expect("Stopped")
    shell.type("kill %1\n")
    shell.expect("Exit 143")


def test_terminal_in_background_gives_no_keys_to_program_that_takes_its_foreground(shell: Shell) -> None:
    take = "import os, signal; signal.signal(signal.SIGTTOU, signal.SIG_IGN); os.tcsetpgrp(0, os.getpgrp())"
    shell.start(f"python -c '{take}' && {ECHO}", "{} &")
    shell.expect("ready")
    shell.type("read -r password; fg\nsecret\n")
    until(shell.is_raw)
    shell.type("public\r")
    shell.expect("got ")
    assert shell.expect(".") == "public"


def test_terminal_in_pipeline_is_taken_only_when_program_reads_it(shell: Shell) -> None:
    pager = '(head -n 1; read -r key </dev/tty; echo "pager got $key."; touch go; cat)'
    shell.start(f"echo first; until [ -e go ]; do sleep 0.02; done; {ECHO}", "{} | " + pager)
    shell.expect("first")
    assert shell.is_restored()
    shell.type("q\n")
    shell.expect("pager got q.")
    until(shell.is_raw)
    shell.type("one\r")
    shell.expect("got one.\r\n")
    shell.type(CTRL_Z)
    shell.expect("Stopped")
    shell.type("fg\n")
    until(shell.is_raw)
    shell.type(CTRL_D)
    until(shell.is_restored)


@pytest.mark.parametrize("redirection", ["", "</dev/null"])
def test_ctrl_c_after_ctrl_z_ends_calling_script(shell: Shell, redirection: str) -> None:
    program = """import os, signal, time
signal.signal(signal.SIGINT, signal.SIG_DFL)
signal.signal(signal.SIGCONT, lambda *_: os.write(1, b"continued"))
print("ready")
while True: time.sleep(0.05)"""
    shell.start(f"exec python -c '{program}'", f"bash -c '{{}} {redirection}; exit 9'")
    shell.expect("ready")
    shell.type(CTRL_Z)
    assert shell.exit_code() == 148
    shell.type("fg\n")
    shell.expect("continued")
    shell.type(CTRL_C)
    assert shell.exit_code() == 130


# The supervisor reads SIGCHLD before SIGCONT, so SIGCONT is then still pending when it learns of the stop.
@pytest.mark.parametrize("resume", ["fg", "kill -CHLD %1; fg"])
def test_fg_before_supervisor_has_stopped_keeps_job_running(shell: Shell, resume: str) -> None:
    program = """import os, signal, time
stop = "touch stopping; until [ -e go ]; do sleep 0.02; done; kill -STOP $PPID; touch stopped"
signal.signal(signal.SIGINT, signal.SIG_DFL)
signal.signal(signal.SIGTSTP, lambda *_: os.system(stop))
signal.signal(signal.SIGCONT, lambda *_: os.write(1, b"continued"))
print("ready")
while True: time.sleep(0.05)"""
    shell.start(f"exec python -c '{program}'", "bash -c '{} </dev/null; exit 9'")
    shell.expect("ready")
    shell.type(CTRL_Z)
    assert shell.exit_code() == 148  # The calling script stops at once.
    until((shell.project.path / "stopping").exists)
    shell.type("kill -STOP %1; touch go\n")  # This stands in for a busy host, which delays the supervisor.
    until((shell.project.path / "stopped").exists)
    shell.expect(PROMPT)
    shell.type(f"{resume}\n")
    shell.expect("continued")
    shell.type(CTRL_C)
    assert shell.exit_code() == 130


def test_terminal_input_that_waits_at_exit_does_not_reach_shell(shell: Shell) -> None:
    shell.start("echo ready; until [ -e go ]; do sleep 0.02; done", "{} </dev/null")
    shell.expect("ready")
    shell.type("touch answered\n")  # This stands in for the terminal's answer to an escape sequence.
    shell.expect("answered")
    (shell.project.path / "go").touch()
    assert shell.exit_code() == 0
    assert not (shell.project.path / "answered").exists()


def test_terminal_that_is_closed_hangs_up_in_sandbox(shell: Shell) -> None:
    shell.start("trap 'touch signaled' HUP; (trap '' HUP; echo ready; cat); until [ -e signaled ]; do sleep 0.02; done")
    shell.expect("ready")
    shell.terminal.close()
    until((shell.project.path / "signaled").exists)


def test_quarantine_restores_terminal_and_then_gives_reason(shell: Shell) -> None:
    shell.start("trap ': > warned' TERM; stty raw -echo; echo ready; sleep 600")
    shell.expect("ready")
    shell.project.quarantine()
    shell.expect(RESET_MODES.decode())
    shell.expect(f"acp run: terminated {shell.project.agent}")
    assert shell.exit_code() == 77
    assert shell.is_restored()
    assert not (shell.project.path / "warned").exists()


@pytest.mark.parametrize("leave", ["stty sane; read line", "kill -TSTP $$", "exit"])
def test_notice_rings_the_bell_and_waits_while_a_full_screen_program_runs(shell: Shell, leave: str) -> None:
    shell.start(f"stty raw; curl -s https://new.example & head -c 1; echo leaving; {leave}")
    before = shell.expect("\a")
    shell.type("x")
    assert "acp approve" not in before + shell.expect("leaving")
    shell.expect("acp approve")


@pytest.mark.parametrize("redirection", ["", "</dev/null"])
@pytest.mark.parametrize(
    "ending", [r"\033]0;", r"\033Pq\033", r"\033[8m\033(0\033[?1049h\033[1;2r", r"\033[?1049h\033[H"]
)
def test_list_on_exit_is_readable_whatever_the_program_wrote_last(
    project: Project, ending: str, redirection: str
) -> None:
    require_programs("tmux")
    command = shlex.join(project.command("sh", "-c", f"touch Makefile; printf '{ending}'"))
    script = shlex.quote(rf"seq 10; echo EARLIER; {command} {redirection}; printf '\033\\\n\nEND'; sleep 600")
    tmux = f"tmux -S {project.path}.tmux"
    project.outside(f"{tmux} new-session -d -x 300 {script}")
    try:
        until(lambda: "END" in project.outside(f"{tmux} capture-pane -p"))
        screen = project.outside(f"{tmux} capture-pane -pe")
    finally:
        project.outside(f"{tmux} kill-server")
    assert "Makefile" in screen
    assert "EARLIER" in screen
    assert screen.replace("\n", "").isprintable()


def test_quarantine_ends_job_that_stopped_itself(shell: Shell) -> None:
    shell.start("setsid sleep 600 & kill -STOP $$")
    shell.expect("Stopped")
    shell.project.quarantine()
    shell.expect("Exit 77")


def test_job_that_stopped_itself_does_not_stop_its_sidecar(shell: Shell) -> None:
    directory = shell.project.enforcer_directory()
    shell.project.lab.machine.give_files_to_user()
    address = shell.project.lab.machine.home / "job.sock"
    sidecar = f"acp sidecar --dir {directory} --agent other --listen unix:{address}"
    ask = f"curl -sf -m 20 --unix-socket {address} http://localhost/healthz"
    shell.start("kill -STOP $$", f"sh -c '{sidecar} & until {ask}; do sleep 0.1; done; {{}}; kill $!; wait'")
    try:
        shell.expect("Stopped")
        shell.project.outside(ask)
    finally:
        shell.type("fg\n")
        until(lambda: not address.exists())


def test_suspension_keeps_jobs_of_inner_shell_and_yields_to_ctrl_c(shell: Shell) -> None:
    directory = shell.project.lab.directory
    gate = shell.project.lab.machine.home / f"gate-{shell.project.agent}"
    cache = default_cache(directory, load_genesis(directory / "genesis.json"))
    gate.symlink_to(cache)
    script = f"set -m; sh -c 'kill -STOP $$; touch continued'; sh -c '{ECHO}'"
    shell.start(f"{script}; exit 9", "{}", f"--dir={directory}", f"--gate-dir={gate}")
    shell.expect("ready")
    gate.unlink()
    shell.expect("suspended")
    shell.type("one\r")
    gate.symlink_to(cache)
    shell.expect("got one.")
    gate.unlink()
    shell.expect("suspended")
    shell.type(CTRL_C)
    assert shell.exit_code() == 137
    assert not (shell.project.path / "continued").exists()
