"""A host of the lab: a Debian system with its own address, disk and processes."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Final, Literal

from tests.engines.lab import keeper, machine
from tests.engines.lab.cache import Cache
from tests.engines.lab.commands import ROOT, SCRIPTS, Process, Result, run, wait_until

Kind = Literal["systemd", "engine"]
"""A `systemd` host boots systemd. An `engine` host has no service manager, and can run containers."""

NETWORK: Final = "10.77.0"
WHEELS_HOST: Final = f"{NETWORK}.1"
WHEELS_URL: Final = f"http://{WHEELS_HOST}:8000/"
ENVIRONMENT: Final = {
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/opt/kubernetes",
    "USER": "root",
}
ENGINE_UNITS: Final = (
    "containerd.service",
    "docker-registry.service",
    "docker.service",
    "docker.socket",
    "etcd.service",
)
"""The units that Debian enables, but that a systemd host does not need. nginx is disabled but can be started."""


class Host:
    """A host. Commands run on it as root, in `bash -eu -o pipefail`."""

    def __init__(self, cache: Cache, state: Path, name: str, address: str, kind: Kind) -> None:
        self.name = name
        self.address = address
        self.kind = kind
        self._cache = cache
        self._state = state
        self._disk = state / "hosts" / name
        self._pid_file = state / "share" / f".{name}.pid"

    def __repr__(self) -> str:
        return f"Host({self.name})"

    @property
    def is_running(self) -> bool:
        return self._pid_file.exists() and bool(self._pid_file.read_text(encoding="ascii"))

    def command_line(self, *arguments: str, cwd: str = "/root", env: Mapping[str, str] | None = None) -> list[str]:
        """Return the command that runs a program on this host from the machine."""
        pid = self._pid_file.read_text(encoding="ascii").strip()
        variables = [f"{name}={value}" for name, value in {**ENVIRONMENT, **(env or {})}.items()]
        enter = ["nsenter", "--target", pid, "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"]
        return self._in_lab(*enter, "/usr/bin/env", "--ignore-environment", f"--chdir={cwd}", *variables, *arguments)

    def start(self, script: str, *, cwd: str = "/root", env: Mapping[str, str] | None = None) -> Process:
        """Start a script in the background."""
        command = self.command_line("bash", "-eu", "-o", "pipefail", "-c", script, cwd=cwd, env=env)
        return Process(command, f"[{self.name}] {script}")

    def run(
        self,
        script: str,
        *,
        check: bool = True,
        timeout: float = 120,
        stdin: str | bytes = "",
        cwd: str = "/root",
        env: Mapping[str, str] | None = None,
    ) -> Result:
        """Run a script. Raise `CommandError` if it times out or, with `check`, if it fails."""
        return self.start(script, cwd=cwd, env=env).wait(timeout, check=check, stdin=stdin)

    def output(self, script: str, *, cwd: str = "/root", env: Mapping[str, str] | None = None) -> str:
        """Run a script, and return its stdout without surrounding white space."""
        return self.run(script, cwd=cwd, env=env).stdout.strip()

    def succeeds(self, script: str, *, cwd: str = "/root", env: Mapping[str, str] | None = None) -> bool:
        return self.run(script, check=False, cwd=cwd, env=env).code == 0

    def read(self, path: str) -> str:
        return self.run(f"cat {shlex.quote(path)}").stdout

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file, and create its parent directories."""
        directory = shlex.quote(str(PurePosixPath(path).parent))
        file = shlex.quote(path)
        self.run(f"mkdir -p {directory}; cat >{file}; chmod {mode:o} {file}", stdin=text)

    def start_daemon(self, name: str, command: str) -> None:
        """Start a program that runs as long as the host, and logs to /var/log/NAME.log."""
        self.run(f"setsid --fork {command} </dev/null >/var/log/{name}.log 2>&1")

    def copy_source(self, directory: str) -> str:
        """Replace a directory with the files of the working tree that Git does not ignore, and return its path."""
        quoted = shlex.quote(directory)
        self.run(f"rm -rf {quoted}; mkdir -p {quoted}; tar -x --no-same-owner -C {quoted}", stdin=source_archive())
        return directory

    def power_on(self) -> None:
        """Start the host, and wait until it has booted."""
        if not self._disk.exists():
            self._create_disk()
        machine.create_cgroups(self._cgroups())
        namespaces = ["unshare", "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--fork"]
        arguments = [str(self._cache.directory), str(self._state), self.name, self.address, self.kind]
        log = self._disk / "boot.log"
        with log.open("wb") as output:
            command = self._in_lab("setsid", "--fork", *namespaces, "sh", str(SCRIPTS / "host-init.sh"), *arguments)
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=True)
        try:
            wait_until(lambda: self.is_running, f"{self.name} has started", 60)
            if self.kind == "systemd":
                wait_until(lambda: self.succeeds("systemctl is-active multi-user.target"), f"{self.name} has booted")
        except TimeoutError as error:
            error.add_note(log.read_text(encoding="utf-8", errors="replace"))
            raise

    def power_off(self) -> None:
        """Kill every process of the host at once. The disk stays."""
        if self.is_running:
            pid = self._pid_file.read_text(encoding="ascii").strip()
            run(*self._in_lab("sh", "-c", f"kill -KILL {pid}"), check=False)
        self._pid_file.unlink(missing_ok=True)
        wait_until(lambda: machine.remove_cgroups(self._cgroups()), f"the processes of {self.name} have exited")

    def reboot(self) -> None:
        """Restart the host without a shutdown."""
        self.power_off()
        self.power_on()

    def destroy(self) -> None:
        """Stop the host and delete its disk. A new host with the same name gets the same address."""
        self.power_off()
        shutil.rmtree(self._disk, ignore_errors=True)

    def _cgroups(self) -> list[Path]:
        return [parent / f"host-{self.name}" for parent in keeper.cgroups(self._state)]

    def _in_lab(self, *arguments: str) -> list[str]:
        """Return the command that runs a program in this host's cgroups and in the lab's namespaces."""
        pid = (self._state / "init.pid").read_text(encoding="ascii").strip()
        join = ["sh", str(SCRIPTS / "join-cgroups.sh"), *map(str, self._cgroups()), "--"]
        return [*join, "nsenter", "--target", pid, "--mount", "--net", "--pid", *arguments]

    def _create_disk(self) -> None:
        etc = self._disk / "upper" / "etc"
        units = etc / "systemd" / "system"
        units.mkdir(parents=True)
        files = {
            "hostname": f"{self.name}\n",
            "machine-id": "",
            "resolv.conf": "nameserver 127.0.0.1\n",
            "pip.conf": f"[global]\nno-index = true\nfind-links = {WHEELS_URL}\ntrusted-host = {WHEELS_HOST}\n",
        }
        for name, text in files.items():
            (etc / name).write_text(text, encoding="utf-8")
        for unit in ENGINE_UNITS:
            (units / unit).symlink_to("/dev/null")
        (units / "multi-user.target.wants").mkdir()
        (units / "multi-user.target.wants" / "nginx.service").symlink_to("/dev/null")
        run("chmod", "-R", "u=rwX,go=rX", self._disk / "upper")


def source_archive() -> bytes:
    """Return a tar archive of the tracked and the new files of the working tree."""
    git = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    listed = run(*git, "ls-files", "-z", "--cached", "--others", "--exclude-standard").stdout.split("\0")
    names = "\0".join(name for name in listed if name and (ROOT / name).exists())
    command = ["tar", "-c", "-C", str(ROOT), "--ignore-failed-read", "--null", "--files-from=-"]
    result = subprocess.run(command, input=names.encode(), capture_output=True, check=False)
    if result.returncode > 1:  # Exit code 1 means that an editor saved a file in the meantime.
        raise OSError(f"cannot archive the working tree: {result.stderr.decode()}")
    return result.stdout
