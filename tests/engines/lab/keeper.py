"""The process that owns a lab's namespaces, and removes the lab when it is no longer needed.

Every process, mount and link of a lab lives in namespaces that end with one init process. The kernel therefore removes
them when the keeper kills that process. Only the cgroups and the state directory need explicit removal.

The keeper ends the lab on SIGTERM, or when its standard input closes. The input is a pipe from the test process, so
the lab ends however that process exits. If the keeper itself is killed, the init process dies with it, and the next
lab removes what is left.
"""

from __future__ import annotations

import fcntl
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Final

from tests.engines.lab import machine
from tests.engines.lab.cache import Cache
from tests.engines.lab.commands import SCRIPTS, locked, wait_until

CPU_SHARES: Final = 10 * 1024
"""The CPU weight of ten processes. By default, the whole lab would compete with other programs as one process."""


def cgroups(state: Path) -> list[Path]:
    """Return a lab's cgroup in each hierarchy."""
    record = state / "cgroups.json"
    return [Path(path) for path in json.loads(record.read_text(encoding="utf-8"))] if record.exists() else []


def is_running(state: Path) -> bool:
    """Return whether a keeper holds the lock of a lab."""
    try:
        with (state / "keeper.pid").open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        return False
    return False


def remove_abandoned(cache: Cache) -> None:
    """Remove the cgroups and files of every lab whose keeper was killed."""
    cache.labs.mkdir(mode=0o700, exist_ok=True)
    with locked(cache.directory / "labs.lock"):
        for state in cache.labs.iterdir():
            if not is_running(state):
                _remove(state)


def _remove(state: Path) -> None:
    directories = cgroups(state)
    wait_until(lambda: machine.remove_cgroups(directories), f"the processes of the lab in {state} have exited")
    shutil.rmtree(state, ignore_errors=True)


def _start_init(cache: Cache, state: Path) -> subprocess.Popen[bytes]:
    # The lab stays below the caller's cgroups, so that the caller's resource limits apply to it.
    name = f"acp-lab-{secrets.token_hex(6)}"
    directories = [parent / name for parent in machine.own_cgroups().values()]
    (state / "cgroups.json").write_text(json.dumps([str(path) for path in directories]), encoding="utf-8")
    machine.create_cgroups(directories)
    for directory in directories:
        if (directory / "cpu.shares").exists():
            (directory / "cpu.shares").write_text(str(CPU_SHARES), encoding="ascii")
    namespaces = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"]
    command = ["setpriv", "--pdeathsig", "KILL", *namespaces, "sh", str(SCRIPTS / "lab-init.sh")]
    joined = ["sh", str(SCRIPTS / "join-cgroups.sh"), *map(str, directories), "--", *command]
    return subprocess.Popen([*joined, str(cache.directory), str(state)], stdin=subprocess.DEVNULL)


def keep(cache: Cache, state: Path, *, watch_input: bool) -> None:
    """Run a lab until SIGTERM or the end of the input, and then remove it."""
    is_done = threading.Event()
    for stop_signal in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(stop_signal, lambda *_: is_done.set())

    def watch() -> None:
        os.read(sys.stdin.fileno(), 1)
        is_done.set()

    if watch_input:
        threading.Thread(target=watch, daemon=True).start()
    with locked(cache.directory / "labs.lock"):
        state.mkdir()
        pid_file = os.open(state / "keeper.pid", os.O_WRONLY | os.O_CREAT)
        fcntl.flock(pid_file, fcntl.LOCK_EX)
        os.write(pid_file, str(os.getpid()).encode())
    try:
        init = _start_init(cache, state)
        while init.poll() is None and not is_done.wait(0.5):
            pass
        init.kill()
        init.wait()
    finally:
        _remove(state)


def main() -> None:
    """Run a keeper with the arguments CACHE STATE watch|keep."""
    keep(Cache(Path(sys.argv[1])), Path(sys.argv[2]), watch_input=sys.argv[3] == "watch")
