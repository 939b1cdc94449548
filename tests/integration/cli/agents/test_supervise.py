"""Tests that `acp supervise` stops a program and all of its child processes when the agent is blocked."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import pytest
from tests.support.enforcer.fleet import Fleet
from tests.support.environment import require_programs
from tests.support.real_cluster import until

from replication.cli.common.main import ExitCode, main
from replication.enforcer.errors import CgroupUnavailableError
from replication.enforcer.supervisor.cgroup import Cgroup

pytestmark = pytest.mark.external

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

SELF_RESUMING = """
import ctypes, os, signal, struct, time
if os.fork():
    os.wait()
signal.signal(signal.SIGCONT, lambda *_: None)
libc = ctypes.CDLL(None)
timer = ctypes.c_void_p()
for tenths in range(1, 600):
    assert libc.timer_create(1, struct.pack("Pii48x", 0, signal.SIGCONT, 0), ctypes.byref(timer)) == 0
    assert libc.timer_settime(timer, 0, struct.pack("4l", 0, 0, tenths // 10, tenths % 10 * 10**8), None) == 0
print("ready", flush=True)
while True:
    time.sleep(0.01)
"""
"""A program whose child has the kernel send it SIGCONT every 100 ms, for a minute.

Each signal has its own timer, because SIGSTOP discards a pending SIGCONT, which can end a periodic timer.
"""

STALLS = {
    "terminal": "import termios; termios.tcflow(2, termios.TCOOFF)",
    # 1032 is Linux's F_GETPIPE_SZ, which conda's Python 3.11.0 lacks.
    "pipe": "import fcntl, os; os.write(2, bytes(fcntl.fcntl(2, 1032)))",
}
"""Programs that make the next write to standard error block."""

STALLING_GATE = """
import os, sys, threading
from replication.enforcer.gate import gate
from replication.enforcer.supervisor import supervisor

class StallingGate(gate.Gate):
    def check(self, agent):
        if os.path.exists("stall"):
            threading.Event().wait()
        return super().check(agent)

supervisor.STALL_SECONDS = 0.3
supervisor.supervise(StallingGate.from_directory("."), "agent-7", ["sh", "-c", "touch stall; sleep 600"], 0)
"""
"""A supervisor whose gate check never returns once the program runs, as on a network file system that hangs."""

HIDE_CGROUPS = ["unshare", "--mount", "sh", "-c", 'umount --all --lazy --types cgroup2; exec "$@"', "sh"]
DROP_SYS_ADMIN = ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin"]
AS_OTHER_USER = ("--user", "54321")

ACP = (sys.executable, "-m", "replication.cli")

Supervisor = subprocess.Popen[str]


@pytest.fixture
def fleet(tmp_path: Path) -> Fleet:
    return Fleet(tmp_path)


@pytest.fixture(autouse=True)
def _programs() -> None:
    require_programs("findmnt", "ps", "setpriv", "setsid", "umount", "unshare")


@pytest.fixture
def launcher(request: pytest.FixtureRequest, not_run: Callable[[str], NoReturn]) -> list[str]:
    """Return the command prefix that leaves the supervisor only the named mechanisms.

    They are `namespace` (a PID namespace), `cgroup`, both, or `plain` (signals only).
    """
    kind = getattr(request, "param", None)
    if kind is None:
        return []
    probe = subprocess.run(["unshare", "-pf", "--mount-proc", "true"], capture_output=True, check=False)
    can_unshare = probe.returncode == 0
    has_cgroups = can_create_cgroup()
    if "namespace" in kind and not can_unshare:
        not_run("PID namespaces need root")
    if "cgroup" in kind and not has_cgroups:
        not_run("cannot create a cgroup")
    must_hide_cgroups = has_cgroups and "cgroup" not in kind
    if must_hide_cgroups and not can_unshare:
        not_run("hiding the cgroup file system needs root")
    return HIDE_CGROUPS * must_hide_cgroups + DROP_SYS_ADMIN * (can_unshare and "namespace" not in kind)


def can_create_cgroup() -> bool:
    try:
        Cgroup().remove()
    except CgroupUnavailableError:
        return False
    return True


def using(*kinds: str) -> pytest.MarkDecorator:
    """Run a test once with each of the given launchers."""
    return pytest.mark.parametrize("launcher", kinds, indirect=True)


WITH_AND_WITHOUT_NAMESPACE = using("namespace", "plain")


@pytest.fixture
def as_root(not_run: Callable[[str], NoReturn]) -> None:
    if os.geteuid() != 0:
        not_run("changing the user needs root")


@pytest.fixture
def start_supervised(fleet: Fleet, launcher: list[str]) -> Iterator[Callable[..., Supervisor]]:
    """Yield a function that starts a program under `acp supervise`."""
    started: list[Supervisor] = []

    def start(*command: str, options: tuple[str, ...] = (), agent: str = "agent-7", **streams: Any) -> Supervisor:
        words = [*launcher, *ACP, "supervise", "--agent", agent, *fleet.options, *options, "--", *command]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **streams}
        started.append(subprocess.Popen(words, text=True, cwd=fleet.directory, **pipes))
        return started[-1]

    yield start
    fleet.refresh()
    fleet.decide("terminate", "*")
    try:
        for process in started:
            process.communicate(timeout=60)
    finally:
        for process in started:
            process.kill()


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


def cgroup_of(pid: int) -> Path:
    """Return the directory of a process's cgroup."""
    mount_point = subprocess.check_output(["findmnt", "-nf", "-t", "cgroup2", "-o", "TARGET"], text=True).strip()
    return Path(mount_point + Path(f"/proc/{pid}/cgroup").read_text().rpartition("0::")[2].strip())


def is_frozen(cgroup: Path) -> bool:
    return "frozen 1" in (cgroup / "cgroup.events").read_text()


def without_warnings(stderr: str) -> str:
    return "".join(line for line in stderr.splitlines(keepends=True) if "level=warning" not in line)


def first_line(process: Supervisor) -> str:
    assert process.stdout
    return process.stdout.readline().strip()


def pids(file: Path, count: int) -> list[int]:
    """Wait until `count` processes have written to `file`, and return their process IDs."""
    until(lambda: file.exists() and file.read_text().count("\n") >= count, f"{count} processes run")
    until(lambda: len(programs(file.parent)) == count, "the intermediate processes have exited")
    return programs(file.parent)


def test_supervise_allowed_agent_passes_through_streams_and_exit_code(
    start_supervised: Callable[..., Supervisor],
) -> None:
    process = start_supervised("sh", "-c", "cat; echo to stderr >&2; exit 3")
    stdout, stderr = process.communicate("to the program")
    assert (stdout, without_warnings(stderr)) == ("to the program", "to stderr\n")
    assert "--user" in stderr, "the supervisor warns that the program shares its user"
    assert process.returncode == 3
    process = start_supervised("sh", "-c", "kill -KILL $$")
    assert (without_warnings(process.communicate()[1]), process.returncode) == ("", 128 + signal.SIGKILL)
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
    assert without_warnings(stderr).count("\n") == 1
    assert f"{stopped} decided to terminate {'it' if target == 'agent-7' else 'every agent'}" in stderr

    process = start_supervised("touch", str(fleet.directory / "started"))
    assert stopped in process.communicate()[1]
    assert process.returncode == 77
    assert not (fleet.directory / "started").exists()


@using("cgroup", "namespace", "plain")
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


@using("plain")
def test_supervise_after_a_suspension_leaves_a_stopped_job_stopped(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    script = "sh -c 'echo $$; kill -STOP $$; sleep 600' & read line; echo $line; read line"
    process = start_supervised("sh", "-c", script, options=("--grace", "600"))
    job = int(first_line(process))
    until(lambda: state(job) == "T", "the job has stopped itself")
    fleet.delete_status_list()
    until(lambda: all(state(pid) == "T" for pid in programs(fleet.directory)), "all processes are suspended")
    fleet.refresh()
    assert process.stdin
    print("resumed", file=process.stdin, flush=True)
    assert (first_line(process), state(job)) == ("resumed", "T")


def test_supervise_without_an_agent_name_uses_the_name_of_the_program(fleet: Fleet) -> None:
    command = [*ACP, "supervise", *fleet.options, "--", "/bin/sh", "-c", "echo $ACP_AGENT"]
    assert subprocess.check_output(command, text=True) == "sh\n"


@WITH_AND_WITHOUT_NAMESPACE
def test_supervise_with_delayed_shell_keeps_its_job_in_the_foreground(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    script = "set -m; sh -c 'echo ready; while [ ! -e done ]; do :; done'; echo $?"
    process = start_supervised("bash", "-c", script, options=("--grace", "600"))
    assert first_line(process) == "ready"
    running = programs(fleet.directory)
    for pid in running:  # As on a busy host, a signal wakes the shell, which then waits for the job's processor.
        os.sched_setaffinity(pid, {min(os.sched_getaffinity(0))})
        os.sched_setscheduler(pid, os.SCHED_BATCH, os.sched_param(0))
    for _ in range(5):
        fleet.delete_status_list()
        until(lambda: all(state(pid) in ("T", "") for pid in running), "no process runs")
        fleet.refresh()
        until(lambda: all(state(pid) != "T" for pid in running), "no process is suspended")
    (fleet.directory / "done").touch()
    assert process.communicate(timeout=60)[0] == "0\n"


def test_supervise_without_status_list_exits_75_after_grace_period(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised("sleep", "600", options=("--grace", "0.1"))
    until(lambda: programs(fleet.directory), "the program is running")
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
    [
        ("plain", "supervisor"),
        ("plain", "keeper"),
        ("cgroup", "keeper"),
        ("namespace", "supervisor"),
        ("namespace", "keeper supervisor"),
    ],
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


@using("cgroup")
def test_supervise_with_cgroup_freezes_program_that_sends_itself_sigcont(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised(sys.executable, "-c", SELF_RESUMING, options=("--require-cgroup", "--grace", "600"))
    assert first_line(process) == "ready"
    (cgroup,) = {cgroup_of(pid) for pid in programs(fleet.directory)}
    fleet.delete_status_list()
    until(lambda: is_frozen(cgroup), "the kernel reports that every process is frozen")
    fleet.refresh()
    until(lambda: not is_frozen(cgroup), "the processes are thawed")
    fleet.decide("terminate", "agent-7")
    assert process.wait(60) == 77
    assert not cgroup.exists()


@using("plain")
def test_supervise_without_cgroup_warns_and_kills_program_that_sends_itself_sigcont(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised(sys.executable, "-c", SELF_RESUMING, options=("--grace", "600"))
    assert first_line(process) == "ready"
    fleet.delete_status_list()
    stderr = process.communicate(timeout=60)[1]
    assert process.returncode == 75
    assert "cannot create a cgroup" in stderr


@using("plain")
def test_supervise_with_required_cgroup_unavailable_does_not_start_program(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    process = start_supervised("touch", "started", options=("--require-cgroup",))
    assert process.wait(60) == 8
    assert not (fleet.directory / "started").exists()


@using("cgroup")
def test_supervise_kills_suspended_program_that_left_its_cgroup(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    leave = f"echo 0 > {cgroup_of(os.getpid())}/cgroup.procs && echo left; sleep 600"
    process = start_supervised("sh", "-c", leave, options=("--grace", "600"))
    assert first_line(process) == "left"
    fleet.delete_status_list()
    assert process.wait(60) == 75
    assert programs(fleet.directory) == []


@using("cgroup")
@pytest.mark.usefixtures("as_root")
def test_program_of_other_user_cannot_signal_supervisor_or_leave_cgroup(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    attempts = f"""
        kill -STOP $PPID && echo signaled
        echo 0 > {cgroup_of(os.getpid())}/cgroup.procs && echo left
        echo $(id -u) $(id -G) $(grep -E 'NoNewPrivs|CapEff' /proc/self/status)
        sleep 600
    """
    process = start_supervised("sh", "-c", attempts, options=AS_OTHER_USER)
    assert first_line(process) == "54321 54321 CapEff: 0000000000000000 NoNewPrivs: 1"
    fleet.decide("terminate", "agent-7")
    assert "level=warning" not in process.communicate(timeout=60)[1]
    assert process.returncode == 77


@using("cgroup")
@pytest.mark.usefixtures("as_root")
def test_supervise_with_cgroup_kills_fork_bomb(fleet: Fleet, start_supervised: Callable[..., Supervisor]) -> None:
    require_programs("perl", "prlimit")
    bomb = '$SIG{TERM} = "IGNORE"; $| = 1; fork for 1..5; print "ready\\n"; while (1) { fork; sleep 1; fork and exit }'
    process = start_supervised("prlimit", "--nproc=200", "perl", "-e", bomb, options=("--user", "54322"))
    assert first_line(process) == "ready"
    fleet.decide("terminate", "agent-7")
    assert process.wait(60) == 77
    assert programs(fleet.directory) == []


@pytest.mark.parametrize("user", ["root", "no-such-user"])
def test_supervise_with_root_or_unknown_user_is_usage_error(
    start_supervised: Callable[..., Supervisor], user: str
) -> None:
    assert start_supervised("true", options=("--user", user)).wait(60) == 2


@using("plain")
@pytest.mark.parametrize("stream", STALLS)
def test_supervise_with_blocked_stderr_still_terminates_program(
    fleet: Fleet, start_supervised: Callable[..., Supervisor], stream: str
) -> None:
    reader, writer = pty.openpty() if stream == "terminal" else os.pipe()
    try:
        program = f"input(); {STALLS[stream]}; print('stalled', flush=True); input()"
        process = start_supervised(sys.executable, "-c", program, stderr=writer)
        warnings = b""
        while not (b"--user" in warnings and warnings.endswith(b"\n")):
            warnings += os.read(reader, 4096)
        print(file=process.stdin, flush=True)
        assert first_line(process) == "stalled"
        (pid,) = programs(fleet.directory)
        fleet.delete_status_list()  # The supervisor logs the suspension.
        until(lambda: state(pid) == "T", "the program is suspended")
        fleet.decide("terminate", "agent-7")
        assert process.wait(60) == 77
    finally:
        os.close(reader)
        os.close(writer)


def test_supervise_with_fifos_in_gate_directory_still_sees_hold(
    fleet: Fleet, start_supervised: Callable[..., Supervisor]
) -> None:
    plant = "mkfifo fifo; mv fifo gate/head.json; sleep 600"
    process = start_supervised("sh", "-c", plant, options=("--grace", "600"))
    assert process.stderr
    assert any("suspended agent-7" in line for line in process.stderr)
    fleet.delete_status_list()
    fleet.decide("terminate", "agent-7")
    assert process.wait(60) == 77


def test_supervise_with_gate_check_that_never_returns_exits_75(fleet: Fleet) -> None:
    process = subprocess.run([sys.executable, "-c", STALLING_GATE], cwd=fleet.directory, timeout=60, check=False)
    assert (process.returncode, programs(fleet.directory)) == (75, [])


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


@pytest.mark.parametrize(
    ("arguments", "fix"),
    [
        ("supervise -- /", "--agent NAME"),
        ("supervise -- true", "acp dev"),
        ("supervise true --help", "acp dev"),  # The option is the program's.
        ("run -- true", "No such command"),  # A script that expects a sandbox must not start its program.
    ],
)
def test_supervise_with_unusable_command_line_names_the_fix(
    arguments: str, fix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(arguments.split()) == ExitCode.USAGE
    assert fix in capsys.readouterr().err
