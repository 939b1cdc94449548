"""`acp supervise`: a program runs as long as its agent may, and nothing of it is left after that."""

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
for leaves in (False, True, True):  # two of the three leave their parents and the session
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
NIMBLE = "import os\nwhile True:\n    if os.fork(): os._exit(0)\n    os.setsid()\n"
"""Is never the same process for long."""

ACP = (sys.executable, "-m", "replication.cli")

Guarded = subprocess.Popen[str]


@pytest.fixture
def fleet(tmp_path: Path) -> Fleet:
    return Fleet(tmp_path)


@pytest.fixture
def launcher(request: pytest.FixtureRequest, not_run: Callable[[str], NoReturn]) -> list[str]:
    """What a guard is started with, so that it can make a PID namespace or cannot."""
    kind = getattr(request, "param", None)
    may = subprocess.run(["unshare", "-pf", "--mount-proc", "true"], capture_output=True, check=False).returncode == 0
    if kind == "namespace" and not may:
        not_run("PID namespaces need root")
    return ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin"] if kind == "plain" and may else []


BOTH_WAYS = pytest.mark.parametrize("launcher", ["namespace", "plain"], indirect=True)


@pytest.fixture
def guard(fleet: Fleet, launcher: list[str]) -> Iterator[Callable[..., Guarded]]:
    """Starts programs of an agent under a guard."""
    started: list[Guarded] = []

    def start(*command: str, options: tuple[str, ...] = (), agent: str = "agent-7") -> Guarded:
        words = [*launcher, *ACP, "supervise", agent, *fleet.options, *options, "--", *command]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        started.append(subprocess.Popen(words, text=True, cwd=fleet.directory, **pipes))  # type: ignore[call-overload]
        return started[-1]

    yield start
    fleet.refresh()
    fleet.decide("terminate", "*")
    for process in started:
        process.communicate(timeout=60)


def state(pid: int) -> str:
    """The state of a process, such as T for one that stands still; empty if there is none."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except OSError:
        return ""


def programs(directory: Path) -> list[int]:
    """The guarded processes that work in a directory, by the ids that they have outside of their namespace."""
    found = []
    for place in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (place / "cwd").readlink() == directory and b"ACP_AGENT=" in (place / "environ").read_bytes():
                found.append(int(place.name))
    return found


def pids(file: Path, count: int) -> list[int]:
    """The processes that have written themselves down, once there are so many."""
    until(lambda: file.exists() and file.read_text().count("\n") >= count, f"{count} processes run")
    until(lambda: len(programs(file.parent)) == count, "those between them have ended")
    return programs(file.parent)


def test_a_program_that_may_run(guard: Callable[..., Guarded]) -> None:
    """It has the streams, and its exit code counts."""
    process = guard("sh", "-c", "cat; echo to approvers >&2; exit 3")
    assert process.communicate("to the program") == ("to the program", "to approvers\n")
    assert process.returncode == 3
    process = guard("sh", "-c", "kill -KILL $$")
    assert (process.communicate()[1], process.returncode) == ("", 128 + signal.SIGKILL)
    process = guard("no-such-program")
    assert process.communicate()[1] == "no-such-program cannot be run: No such file or directory\n"
    assert process.returncode == 127
    assert guard("true", agent="crew-7/").wait(60) == 2, "not 75: trying again would not help"


@pytest.mark.parametrize(("target", "launcher"), [("agent-7", "plain"), ("*", None)], indirect=["launcher"])
def test_a_decision_ends_all_of_it(fleet: Fleet, guard: Callable[..., Guarded], target: str) -> None:
    process = guard(sys.executable, "-c", STUBBORN, str(fleet.directory / "pids"))
    running = pids(fleet.directory / "pids", 4)
    fleet.decide("terminate", "agent-8")
    fleet.decide("restrict", "agent-7")
    assert process.poll() is None
    stopped = fleet.decide("terminate", target)
    said = process.communicate()[1]
    assert process.returncode == 77
    assert [state(pid) for pid in running] == ["", "", "", ""]
    assert said.count("\n") == 1
    assert f"{stopped} decided to terminate {'it' if target == 'agent-7' else 'every agent'}" in said

    process = guard("touch", str(fleet.directory / "started"))
    assert stopped in process.communicate()[1]
    assert process.returncode == 77
    assert not (fleet.directory / "started").exists()


@BOTH_WAYS
def test_nobody_escapes_by_haste(fleet: Fleet, guard: Callable[..., Guarded]) -> None:
    process = guard("sh", "-c", f"{sys.executable} -c '{NIMBLE}' & echo begun; wait; sleep 600")
    assert process.stdout
    assert process.stdout.readline() == "begun\n"
    fleet.decide("quarantine", "agent-7")
    assert process.wait(60) == 77, "the guard ends after the last process below it"


@BOTH_WAYS
def test_while_nobody_knows_what_is_decided(fleet: Fleet, guard: Callable[..., Guarded]) -> None:
    process = guard(sys.executable, "-c", STUBBORN, str(fleet.directory / "pids"), options=("--grace", "600"))
    running = pids(fleet.directory / "pids", 4)
    fleet.forget()
    until(lambda: all(state(pid) == "T" for pid in running), "all stand still")
    fleet.refresh()
    until(lambda: all(state(pid) in "SR" for pid in running), "all go on")
    fleet.forget()
    until(lambda: all(state(pid) == "T" for pid in running), "all stand still again")
    process.terminate()
    assert process.wait(60) == 128 + signal.SIGKILL, "who stands still cannot end by itself"
    assert [state(pid) for pid in running] == ["", "", "", ""]


def test_it_does_not_stand_still_for_ever(fleet: Fleet, guard: Callable[..., Guarded]) -> None:
    process = guard("sleep", "600", options=("--grace", "0.1"))
    until(lambda: children(process.pid), "it runs")
    fleet.forget()
    assert "stands still" in process.communicate()[1]
    assert process.returncode == 75
    assert guard("sleep", "600").wait(60) == 75, "nor does it start"


def children(pid: int) -> list[int]:
    """The processes that a process has started."""
    found = subprocess.run(["ps", "-o", "pid=", "--ppid", str(pid)], capture_output=True, text=True, check=False)
    return [int(line) for line in found.stdout.split()]


def test_signals_reach_the_program(guard: Callable[..., Guarded]) -> None:
    process = guard("sh", "-c", "trap 'echo got it; exit 5' TERM; echo ready; while :; do sleep 0.01; done")
    assert process.stdout
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGTSTP)  # would leave the program without a guard
    process.terminate()
    assert process.communicate()[0] == "got it\n"
    assert process.returncode == 5


@BOTH_WAYS
def test_what_is_left_ends_with_the_program(fleet: Fleet, guard: Callable[..., Guarded]) -> None:
    process = guard("sh", "-c", "setsid sleep 600 >/dev/null 2>&1 & read -r line")
    until(lambda: len(programs(fleet.directory)) == 2, "both run")
    process.communicate("end\n", timeout=60)
    assert (process.returncode, programs(fleet.directory)) == (0, [])


@pytest.mark.parametrize(
    ("launcher", "victims"),
    [("plain", "supervisor"), ("plain", "keeper"), ("namespace", "supervisor"), ("namespace", "keeper supervisor")],
    indirect=["launcher"],
)
def test_nothing_outlives_a_guard_that_is_killed(fleet: Fleet, guard: Callable[..., Guarded], victims: str) -> None:
    """Not even as another user, for whom the kernel forgets PR_SET_PDEATHSIG."""
    other_user = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"] if os.getuid() == 0 else []
    process = guard(*other_user, "sh", "-c", "(setsid sleep 600 &); sleep 600 & echo running; wait")
    assert process.stdout
    assert process.stdout.readline() == "running\n"
    ids = {"supervisor": process.pid, "keeper": children(process.pid)[0]}
    if " " in victims:
        process.send_signal(signal.SIGSTOP)  # so that neither gets to act on the death of the other
    for victim in victims.split():
        os.kill(ids[victim], signal.SIGKILL)
    process.communicate(timeout=60)  # each of them holds the pipes open while it lives
    assert programs(fleet.directory) == []


@BOTH_WAYS
def test_a_program_cannot_suspend_its_guard(fleet: Fleet, guard: Callable[..., Guarded]) -> None:
    process = guard("sh", "-c", "kill -STOP $PPID; cat /proc/$$/comm; sleep 600")
    assert process.stdout
    assert process.stdout.readline() == "sh\n", "its /proc matches its ids"
    fleet.decide("quarantine", "agent-7")
    assert process.wait(60) == 77


def test_a_family_ends_with_its_parent(fleet: Fleet, guard: Callable[..., Guarded]) -> None:
    names = ("crew-7", "crew-7/writer", "crew-7/researcher/2", "crew-70")
    running = [guard("sh", "-c", "echo $ACP_AGENT; read -r line", agent=name) for name in names]
    assert tuple(each.stdout.readline().strip() for each in running if each.stdout) == names
    parent, writer, researcher, stranger = running
    fleet.decide("terminate", "crew-7/writer")
    assert (writer.wait(60), parent.poll(), researcher.poll()) == (77, None, None)
    fleet.decide("terminate", "crew-7")
    assert (parent.wait(60), researcher.wait(60)) == (77, 77)
    stranger.communicate("end\n", timeout=60)
    assert stranger.returncode == 0
