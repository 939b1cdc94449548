"""The machine that runs the lab: its prerequisites, its cgroups, and the state that the lab must not change."""

from __future__ import annotations

import contextlib
import json
import os
import stat
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.engines.lab.commands import run
from tests.support.environment import find_program

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
CONTROLLERS: Final = ("cpu", "cpuacct", "cpuset", "devices", "freezer", "memory", "pids")
"""The cgroup v1 controllers that Docker and the kubelet need."""

PROGRAMS: Final = {"git": "git", "ip": "iproute2", "nsenter": "util-linux", "unshare": "util-linux"}
"""The programs that every lab needs, with their Debian packages."""

SELF_CHANGING_SETTINGS: Final = ("kernel/ns_last_pid", "kernel/perf_event_max_sample_rate", "kernel/tainted")
"""Writable kernel settings that the kernel itself changes."""


class UnavailableError(Exception):
    """This machine cannot run an engine. The message is the reason for NOT RUN."""


def require_program(program: str, package: str) -> None:
    if find_program(program) is None:
        raise UnavailableError(f"{program} not found. Install {package}.")


def check(directory: Path) -> None:
    """Raise `UnavailableError` unless this machine can run a lab that keeps its files in `directory`."""
    if sys.platform != "linux":
        raise UnavailableError(f"the engine lab needs Linux, but this is {sys.platform}")
    if os.geteuid() != 0:
        raise UnavailableError("the engine lab needs root. Run `sudo make engines`.")
    available = {controller for hierarchy in own_cgroups() for controller in hierarchy.split(",")}
    if missing := [controller for controller in CONTROLLERS if controller not in available]:
        raise UnavailableError(
            f"the engine lab needs cgroup v1, but these controllers are absent or use cgroup v2: {', '.join(missing)}"
        )
    for program, package in PROGRAMS.items():
        require_program(program, package)
    if not all(os.access(path, os.W_OK) for path in own_cgroups().values()):
        raise UnavailableError(f"the engine lab needs write access to its own cgroups in {CGROUP_ROOT}")
    _check_kernel(directory)


def _check_kernel(directory: Path) -> None:
    """Try the kernel features that a container or a minimal kernel may lack."""
    script = """
        cd "$1" && mkdir lower upper work root
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay root
        ip link add type bridge
        ip link add type veth
    """
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        result = run("unshare", "--mount", "--net", "--pid", "--fork", "sh", "-ec", script, "-", scratch, check=False)
    if result.code != 0:
        reason = result.stderr.strip().partition("\n")[0]
        raise UnavailableError(f"the engine lab needs namespaces, bridges, and overlayfs in {directory}: {reason}")


def own_cgroups() -> dict[str, Path]:
    """Return this process's cgroup directory in each mounted hierarchy, keyed by the hierarchy's controllers.

    The key of the cgroup v2 hierarchy beside the v1 hierarchies is the empty string.
    """
    directories = {}
    for line in Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines():
        _, controllers, path = line.split(":", 2)
        mount_point = CGROUP_ROOT / (controllers.removeprefix("name=") or "unified")
        if mount_point.is_dir():
            directories[controllers] = mount_point / path.lstrip("/")
    return directories


def create_cgroups(directories: Iterable[Path]) -> None:
    for directory in directories:
        directory.mkdir(exist_ok=True)
        # A new cpuset is empty, and accepts no process until it has CPUs and memory nodes.
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (directory / name).exists():
                (directory / name).write_bytes((directory.parent / name).read_bytes())


def remove_cgroups(directories: Iterable[Path]) -> bool:
    """Try to remove cgroups with their descendants, and return whether all are gone."""
    roots = list(directories)
    for root in roots:
        for directory, _, files in os.walk(root, topdown=False):
            with contextlib.suppress(OSError):
                if "freezer.state" in files:  # A paused container cannot exit.
                    Path(directory, "freezer.state").write_text("THAWED", encoding="ascii")
                Path(directory).rmdir()
    return not any(root.exists() for root in roots)


def snapshot() -> dict[str, set[str]]:
    """Return this machine's links, addresses, routes, mounts, kernel settings and cgroups."""
    return {
        "links": _ip_objects("link", fields=("ifname", "master", "mtu", "flags")),
        "addresses": {" ".join(line.split()[1:4]) for line in run("ip", "-oneline", "address").stdout.splitlines()},
        "routes": _ip_objects("route", "show", "table", "all", fields=("dst", "gateway", "dev", "table")),
        "mounts": set(Path("/proc/self/mounts").read_text(encoding="utf-8").splitlines()),
        "sysctls": _kernel_settings(),
        "cgroups": {str(path) for parent in own_cgroups().values() for path in parent.iterdir() if path.is_dir()},
    }


def differences(before: dict[str, set[str]], after: dict[str, set[str]]) -> dict[str, list[str]]:
    """Return the entries that are in only one of two snapshots."""
    return {kind: sorted(before[kind] ^ after[kind]) for kind in before if before[kind] != after[kind]}


def _ip_objects(*arguments: str, fields: tuple[str, ...]) -> set[str]:
    objects = json.loads(run("ip", "-json", *arguments).stdout)
    return {" ".join(str(entry.get(field)) for field in fields) for entry in objects}


def _kernel_settings() -> set[str]:
    """Return the settings that are both readable and writable. The read-only files are counters."""
    root = Path("/proc/sys")
    read_write = stat.S_IRUSR | stat.S_IWUSR
    settings = set()
    for path in root.rglob("*"):
        name = str(path.relative_to(root))
        with contextlib.suppress(OSError):
            if path.stat().st_mode & read_write == read_write and name not in SELF_CHANGING_SETTINGS:
                settings.add(f"{name} = {path.read_text(encoding='utf-8').strip()}")
    return settings
