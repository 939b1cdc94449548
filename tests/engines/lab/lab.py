"""A lab: hosts on a private network, which start when a test first needs them."""

from __future__ import annotations

import json
import os
import re
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Final, Self

from tests.engines.lab import images, keeper
from tests.engines.lab.cache import Cache
from tests.engines.lab.commands import ROOT, locked, wait_until
from tests.engines.lab.hosts import NETWORK, Host, Kind
from tests.engines.lab.kubernetes import NODE_NAMES, Kubernetes

KEPT: Final = "kept"
"""The name of the lab that stays up between test runs."""


class Lab:
    """A running lab. Several processes can use it at once, because all of its state is in its directory."""

    def __init__(self, cache: Cache, name: str, keeper_process: subprocess.Popen[bytes] | None = None) -> None:
        self.cache = cache
        self.state = cache.labs / name
        self._keeper = keeper_process

    @classmethod
    def start(cls, cache: Cache, *, keep: bool = False) -> Self:
        """Start an empty lab. It ends with this process unless `keep` is set."""
        keeper.remove_abandoned(cache)
        name = KEPT if keep else secrets.token_hex(4)
        state = cache.labs / name
        log = cache.directory / "keeper.log"
        module = "from tests.engines.lab import keeper; keeper.main()"
        command = [sys.executable, "-c", module, str(cache.directory), str(state), "keep" if keep else "watch"]
        with log.open("ab") as output:
            # In its own session, the keeper does not receive the terminal's Ctrl-C.
            process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=output, stderr=output, start_new_session=True
            )
        pid_file = state / "init.pid"
        wait_until(
            lambda: process.poll() is not None or (pid_file.exists() and pid_file.stat().st_size), "the lab is up"
        )
        if process.returncode is not None:
            raise RuntimeError(f"the lab did not start:\n{log.read_text(encoding='utf-8')[-2000:]}")
        return cls(cache, name, process)

    @classmethod
    def kept(cls, cache: Cache) -> Self | None:
        """Return the lab that was started with `keep`, or None if it is not running."""
        return cls(cache, KEPT) if keeper.is_running(cache.labs / KEPT) else None

    @property
    def is_kept(self) -> bool:
        return self.state.name == KEPT

    def stop(self) -> None:
        """Remove the lab with all of its hosts. Repeating this has no effect."""
        if keeper.is_running(self.state):
            os.kill(int((self.state / "keeper.pid").read_text(encoding="ascii")), signal.SIGTERM)
        if self._keeper is not None:
            self._keeper.communicate(timeout=300)
            self._keeper = None
        wait_until(lambda: not self.state.exists(), "the lab is removed", 300)

    def hosts(self) -> dict[str, Host]:
        """Return the running hosts by name."""
        known = [Host(self.cache, self.state, name, *entry) for name, entry in self._records().items()]
        return {host.name: host for host in known if host.is_running}

    def boot(self, name: str, aliases: Sequence[str] = ()) -> Host:
        """Boot a new systemd host, which replaces any host with that name. All hosts resolve its name and aliases."""
        host = self._register(name, "systemd", aliases)
        host.destroy()
        host.power_on()
        return host

    def docker(self) -> Host:
        """Return the workstation, which has Docker, Compose and the registry."""
        workstation = self._register("workstation", "engine", [images.REGISTRY_HOST])
        self._start_once("docker", [workstation], lambda: images.start_docker(workstation, self.cache))
        return workstation

    def boot_docker(self, name: str, image: str) -> Host:
        """Boot a new host with its own Docker and an image of the workstation. It replaces any host with that name."""
        host = self._register(name, "engine")
        host.destroy()
        host.power_on()
        host.start_daemon("docker", "dockerd")
        wait_until(lambda: host.run("docker info"), "Docker has started")
        with subprocess.Popen(self.docker().command_line("docker", "save", image), stdout=subprocess.PIPE) as archive:
            subprocess.run(host.command_line("docker", "load", "--quiet"), stdin=archive.stdout, check=True)
        return host

    def point(self, name: str, host: Host) -> None:
        """Make a name resolve to a host, as a change in the DNS would."""
        self._register(host.name, host.kind, [name])

    def kubernetes(self) -> Kubernetes:
        """Return the Kubernetes cluster."""
        workstation = self.docker()
        control = self._register("control", "engine")
        nodes = [self._register(name, "engine") for name in NODE_NAMES]
        cluster = Kubernetes(workstation, control, nodes)
        self._start_once("kubernetes", [control, *nodes], cluster.start)
        return cluster

    def has_started(self, engine: str) -> bool:
        return (self.state / f"{engine}.started").exists()

    def build_image(self, tag: str = images.IMAGE) -> str:
        """Build the project's image from the working tree, and return its tag. Running kubelets load it too."""
        workstation = self.docker()
        with locked(self.state / "build.lock"):
            images.build(workstation, tag)
            if self.has_started("kubernetes"):
                self.kubernetes().load_image(tag)
        return tag

    def _start_once(self, engine: str, hosts: Sequence[Host], start: Callable[[], None]) -> None:
        with locked(self.state / f"{engine}.lock"):
            if self.has_started(engine):
                return
            for host in hosts:
                host.destroy()  # An earlier start may have been interrupted.
                host.power_on()
            start()
            (self.state / f"{engine}.started").touch()

    def _records(self) -> dict[str, tuple[str, Kind]]:
        """Return the address and the kind of each host that was ever registered."""
        path = self.state / "hosts.json"
        records: dict[str, tuple[str, Kind]] = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        return records

    def _register(self, name: str, kind: Kind, aliases: Sequence[str] = ()) -> Host:
        """Give a host an address, and publish its names."""
        if not re.fullmatch(r"[a-z0-9][a-z0-9.-]*", name):
            raise ValueError(f"{name!r} is not a host name. Use lowercase letters, digits, dots and hyphens.")
        with locked(self.state / "hosts.lock"):
            records = self._records()
            address, known_kind = records.setdefault(name, (f"{NETWORK}.{len(records) + 2}", kind))
            if known_kind != kind:
                raise ValueError(f"the lab itself uses the host name {name!r}. Choose another name.")
            draft = self.state / "hosts.new"
            draft.write_text(json.dumps(records), encoding="utf-8")
            draft.replace(self.state / "hosts.json")
            self.publish(address, [name, *aliases])
        return Host(self.cache, self.state, name, address, kind)

    def publish(self, address: str, names: Sequence[str]) -> None:
        """Point names at an address. The file changes in place, because every host has it mounted as /etc/hosts."""
        with (self.state / "etc-hosts").open("r+", encoding="utf-8") as file:
            addresses = {name: known for known, name in map(str.split, file)}
            addresses.update(dict.fromkeys(names, address))
            file.seek(0)
            file.write("".join(f"{known} {name}\n" for name, known in addresses.items()))
            file.truncate()
