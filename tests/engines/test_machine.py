"""The lab leaves the machine unchanged however it ends, and reports why a machine cannot run it.

This module runs last, because one of its tests stops the lab that all other tests have used.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import pytest
from tests.engines.lab import Lab, keeper, machine, wait_until
from tests.engines.lab.cache import Cache
from tests.engines.lab.commands import ROOT, run

OWNER = """
import signal, sys, time
from pathlib import Path
from tests.engines.lab import Lab
from tests.engines.lab.cache import Cache

signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background job inherits an ignored SIGINT.
lab = Lab.start(Cache(Path(sys.argv[1])))
lab.boot("example").start("sleep infinity")
print(lab.state, flush=True)
time.sleep(600)
"""
"""A program that starts a lab with one host, and never stops it."""

Owner = tuple[subprocess.Popen[str], Path]


@pytest.fixture
def owner(lab_cache: Cache) -> Iterator[Owner]:
    """The process that owns a small lab, and the directory of that lab."""
    command = [sys.executable, "-c", OWNER, str(lab_cache.directory)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        assert process.stdout is not None
        state = process.stdout.readline().strip()
        assert state
        yield process, Path(state)
        process.kill()


def processes(cgroups: list[Path]) -> list[str]:
    """Return the IDs of the processes in a lab."""
    return [pid for file in cgroups[0].rglob("cgroup.procs") for pid in file.read_text(encoding="ascii").split()]


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGKILL], ids=["ctrl-c", "crash"])
def test_lab_whose_owner_dies_removes_itself(owner: Owner, stop_signal: signal.Signals) -> None:
    process, state = owner
    cgroups = keeper.cgroups(state)
    assert processes(cgroups)

    os.killpg(process.pid, stop_signal)

    wait_until(lambda: not state.exists(), "the lab's directory is gone")
    assert not any(cgroup.exists() for cgroup in cgroups)  # The kernel removes only cgroups without processes.


def test_lab_whose_keeper_is_killed_stops_and_is_removed_by_the_next_lab(owner: Owner, lab_cache: Cache) -> None:
    _, state = owner
    cgroups = keeper.cgroups(state)

    os.kill(int((state / "keeper.pid").read_text(encoding="ascii")), signal.SIGKILL)
    wait_until(lambda: not processes(cgroups), "the lab's processes have exited")
    Lab.start(lab_cache).stop()

    assert not state.exists()
    assert not any(cgroup.exists() for cgroup in cgroups)


def test_snapshot_after_a_change_differs_in_every_kind(lab_cache: Cache) -> None:
    program = """
import subprocess
from tests.engines.lab import machine

before = machine.snapshot()
cgroup = machine.own_cgroups()["pids"] / "acp-lab-snapshot-test"
cgroup.mkdir(exist_ok=True)
try:
    subprocess.run("ip link set lo up && mount -t tmpfs tmpfs /mnt", shell=True, check=True)
    subprocess.run("echo 7 >/proc/sys/net/ipv4/ip_default_ttl", shell=True, check=True)
    print(*machine.differences(before, machine.snapshot()))
finally:
    cgroup.rmdir()
"""
    result = run("env", "-C", ROOT, "unshare", "--mount", "--net", sys.executable, "-c", program)
    assert result.stdout.split() == ["links", "addresses", "routes", "mounts", "sysctls", "cgroups"]


@pytest.mark.parametrize(
    ("target", "replacement", "reason"),
    [
        ((os, "geteuid"), lambda: 1000, "needs root"),
        ((machine, "own_cgroups"), dict, "cgroup v2"),
        ((machine, "find_program"), lambda program: None if program == "ip" else program, "ip not found"),
        (
            (machine, "find_program"),
            lambda program: None if program == "micromamba" else program,
            "micromamba not found",
        ),
    ],
    ids=["user", "cgroup-v2", "no-ip", "no-micromamba"],
)
def test_cache_on_an_unsuitable_machine_reports_the_reason(
    lab_cache: Cache,
    monkeypatch: pytest.MonkeyPatch,
    target: tuple[object, str],
    replacement: object,
    reason: str,
) -> None:
    empty = Cache(lab_cache.directory / "empty")
    monkeypatch.setattr(*target, replacement)
    with pytest.raises(machine.UnavailableError, match=reason):
        empty.prepare()
    shutil.rmtree(empty.directory, ignore_errors=True)


def test_lab_after_running_every_engine_leaves_the_machine_unchanged(
    lab: Lab, machine_before: dict[str, set[str]], not_run: Callable[[str], NoReturn]
) -> None:
    if lab.is_kept:
        not_run("a kept lab is running, and this test must stop its lab. Run `python -m tests.engines.lab down`.")
    lab.boot("example")
    lab.kubernetes()
    lab.docker().run("docker run --rm python:3.13-slim true")

    assert list(machine.differences(machine_before, machine.snapshot())) == ["cgroups"]
    lab.stop()
    assert machine.differences(machine_before, machine.snapshot()) == {}
