"""Tests that `acp service supervise` stops a program and all of its child processes when the agent is blocked."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import pytest
from tests.support.fleet import Fleet
from tests.support.real_cluster import until

STUBBORN = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
for leaves in (False, True, True):  # two of the three children detach from their parent and session
    if os.fork() == 0:
        if leaves:
            os.setsid()
            if os.fork():
                os._exit(0)
        break
with open(sys.argv[1], "a") as file:
    file.write("running\\n")
while True:
    time.sleep(0.01)
"""
FORK_LOOP = "import os\nwhile True:\n    if os.fork(): os._exit(0)\n    os.setsid()\n"
"""A program that changes its process ID constantly by forking and exiting."""

ACP = (sys.executable, "-m", "replication.cli")

Supervisor = subprocess.Popen[str]


@pytest.fixture
def fleet(tmp_path: Path) -> Fleet:
    return Fleet(tmp_path)


@pytest.fixture
def launcher(request: pytest.FixtureRequest, not_run: Callable[[str], NoReturn]) -> list[str]:
    """Return the command prefix that allows or prevents the supervisor's creation of a PID namespace."""
    kind = getattr(request, "param", None)
    can_unshare = (
        subprocess.run(["unshare", "-pf", "--mount-proc", "true"], capture_output=True, check=False).returncode == 0
    )
    if kind == "namespace" and not can_unshare:
        not_run("PID namespaces need root")
    return ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin"] if kind == "plain" and can_unshare else []


WITH_AND_WITHOUT_NAMESPACE = pytest.mark.parametrize("launcher", ["namespace", "plain"], indirect=True)


@pytest.fixture
def start_supervised(fleet: Fleet, launcher: list[str]) -> Iterator[Callable[..., Supervisor]]:
    """Yield a function that starts a program under `acp service supervise`."""
    started: list[Supervisor] = []

    def start(*command: str, options: tuple[str, ...] = (), agent: str = "agent-7") -> Supervisor:
        words = [*launcher, *ACP, "service", "supervise", agent, *fleet.options, *options, "--", *command]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        started.append(subprocess.Popen(words, text=True, cwd=fleet.directory, **pipes))  # type: ignore[call-overload]
        return started[-1]

    yield start
    fleet.refresh()
    fleet.decide("terminate", "*")
    for process in started:
        process.communicate(timeout=60)


def state(pid: int) -> str:
    """Return a process's state letter, such as T for suspended, or an empty string if the process does not exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except OSError:
        return ""


def programs(directory: Path) -> list[int]:
    """Return the host process IDs of the supervised processes whose working directory is `directory`."""
    process_ids = []
    for process_dir in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process_dir / "cwd").readlink() == directory and b"ACP_AGENT=" in (
                process_dir / "environ"
            ).read_bytes():
                process_ids.append(int(process_dir.name))
    return process_ids


def pids(file: Path, count: int) -> list[int]:
    """Wait until `count` processes have written to `file`, and return their process IDs."""
    until(lambda: file.exists() and file.read_text().count("\n") >= count, f"{count} processes run")
    until(lambda: len(programs(file.parent)) == count, "the intermediate processes have exited")
    return programs(file.parent)


def test_supervise_allowed_agent_passes_through_streams_and_exit_code(
    start_supervised: Callable[..., Supervisor],
) -> None:
    process = start_supervised("sh", "-c", "cat; echo to stderr >&2; exit 3")
    assert process.communicate("to the program") == ("to the program", "to stderr\n")
    assert process.returncode == 3
    process = start_supervised("sh", "-c", "kill -KILL $$")
    assert (process.communicate()[1], process.returncode) == ("", 128 + signal.SIGKILL)
    process = start_supervised("no-such-program")
    assert process.communicate()[1] == "Cannot run no-such-program: No such file or directory\n"
    assert process.returncode == 127
    assert start_supervised("true", agent="crew-7/").wait(60) == 2, (
        "an invalid name is a usage error, not a temporary failure"
    )


@pytest.mark.parametrize(("target", "launcher"), [("agent-7", "plain"), ("*", None)], indirect=["launcher"])
def test_terminate_hold_kills_process_tree_and_prevents_restart(
    fleet: Fleet, start_supervised: Callable[..., Supervisor], target: str
) -> None:
    process = start_supervised(sys.executable, "-c", STUBBORN, str(fleet.directory / "pids"))
    running = pids(fleet.directory / "pids", 4)
    fleet.decide("terminate", "agent-8")
    fleet.decide("restrict", "agent-7")
    assert process.poll() is None
    stopped = fleet.decide("terminate", target)
    stderr = process.communicate()[1]
    assert process.returncode == 77
    assert [state(pid) for pid in running] == ["", "", "", ""]
    assert stderr.count("\n") == 1
    assert f"{stopped} decided to terminate {'it' if target == 'agent-7' else 'every agent'}" in stderr

    process = start_supervised("touch", str(fleet.directory / "started"))
    assert stopped in process.communicate()[1]
    assert process.returncode == 77
    assert not (fleet.directory / "started").exists()


@WITH_AND_WITHOUT_NAMESPACE
def test_supervise_kills_program_that_forks_continuously(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised("sh", "-c", f"{sys.executable} -c '{FORK_LOOP}' & echo begun; wait; sleep 600")
    assert process.stdout
    assert process.stdout.readline() == "begun\n"
    fleet.decide("quarantine", "agent-7")
    assert process.wait(60) == 77, "the supervisor exits only after its last descendant"


@WITH_AND_WITHOUT_NAMESPACE
def test_supervise_without_status_list_suspends_and_resumes_program(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised(
        sys.executable, "-c", STUBBORN, str(fleet.directory / "pids"), options=("--grace", "600")
    )
    running = pids(fleet.directory / "pids", 4)
    fleet.delete_status_list()
    until(lambda: all(state(pid) == "T" for pid in running), "all processes are suspended")
    fleet.refresh()
    until(lambda: all(state(pid) in "SR" for pid in running), "all processes have resumed")
    fleet.delete_status_list()
    until(lambda: all(state(pid) == "T" for pid in running), "all processes are suspended again")
    process.terminate()
    assert process.wait(60) == 128 + signal.SIGKILL, "a suspended program cannot exit, so it is killed"
    assert [state(pid) for pid in running] == ["", "", "", ""]


def test_supervise_without_status_list_exits_75_after_grace_period(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised("sleep", "600", options=("--grace", "0.1"))
    until(lambda: children(process.pid), "the program is running")
    fleet.delete_status_list()
    assert "suspended agent-7" in process.communicate()[1]
    assert process.returncode == 75
    assert start_supervised("sleep", "600").wait(60) == 75, "a new program does not start either"


def children(pid: int) -> list[int]:
    """Return the IDs of a process's direct children."""
    listing = subprocess.run(["ps", "-o", "pid=", "--ppid", str(pid)], capture_output=True, text=True, check=False)
    return [int(line) for line in listing.stdout.split()]


def test_supervise_forwards_sigterm_and_ignores_sigtstp(start_supervised: Callable[..., Supervisor]) -> None:
    process = start_supervised("sh", "-c", "trap 'echo got it; exit 5' TERM; echo ready; while :; do sleep 0.01; done")
    assert process.stdout
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGTSTP)  # suspending the supervisor would leave the program unsupervised
    process.terminate()
    assert process.communicate()[0] == "got it\n"
    assert process.returncode == 5


@WITH_AND_WITHOUT_NAMESPACE
def test_supervise_kills_remaining_children_when_program_exits(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised("sh", "-c", "setsid sleep 600 >/dev/null 2>&1 & read -r line")
    until(lambda: len(programs(fleet.directory)) == 2, "both run")
    process.communicate("end\n", timeout=60)
    assert (process.returncode, programs(fleet.directory)) == (0, [])


@pytest.mark.parametrize(
    ("launcher", "victims"),
    [("plain", "supervisor"), ("plain", "keeper"), ("namespace", "supervisor"), ("namespace", "keeper supervisor")],
    indirect=["launcher"],
)
def test_killing_the_supervisor_kills_all_supervised_processes(
    fleet: Fleet, start_supervised: Callable[..., Supervisor], victims: str
) -> None:
    """Check this with a program that changes its user ID, which clears PR_SET_PDEATHSIG."""
    other_user = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"] if os.getuid() == 0 else []
    process = start_supervised(*other_user, "sh", "-c", "(setsid sleep 600 &); sleep 600 & echo running; wait")
    assert process.stdout
    assert process.stdout.readline() == "running\n"
    ids = {"supervisor": process.pid, "keeper": children(process.pid)[0]}
    if " " in victims:
        process.send_signal(signal.SIGSTOP)  # prevent either process from reacting to the other's death
    for victim in victims.split():
        os.kill(ids[victim], signal.SIGKILL)
    process.communicate(timeout=60)  # returns only after every process has closed the pipes
    assert programs(fleet.directory) == []


@WITH_AND_WITHOUT_NAMESPACE
def test_supervised_program_cannot_suspend_the_supervisor(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised("sh", "-c", "kill -STOP $PPID; cat /proc/$$/comm; sleep 600")
    assert process.stdout
    assert process.stdout.readline() == "sh\n", "/proc matches the program's PID namespace"
    fleet.decide("quarantine", "agent-7")
    assert process.wait(60) == 77


def test_hold_on_parent_agent_stops_only_its_sub_agents(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    names = ("crew-7", "crew-7/writer", "crew-7/researcher/2", "crew-70")
    running = [start_supervised("sh", "-c", "echo $ACP_AGENT; read -r line", agent=name) for name in names]
    assert tuple(process.stdout.readline().strip() for process in running if process.stdout) == names
    parent, writer, researcher, unrelated = running
    fleet.decide("terminate", "crew-7/writer")
    assert (writer.wait(60), parent.poll(), researcher.poll()) == (77, None, None)
    fleet.decide("terminate", "crew-7")
    assert (parent.wait(60), researcher.wait(60)) == (77, 77)
    unrelated.communicate("end\n", timeout=60)
    assert unrelated.returncode == 0
