"""Download what the lab needs. No other part of the lab uses this machine's network."""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from deploy import packages
from tests.engines.lab import machine
from tests.engines.lab.commands import locked, run

DEBIAN_RELEASE: Final = "trixie"
PYTHON_VERSION: Final = "3.13"
"""The Python version of that Debian release."""

BASE_PACKAGES: Final = ("ca-certificates", "python-is-python3", "python3", "python3-venv")
HOST_PACKAGES: Final = (
    *("dbus", "procps", "sudo", "systemd", "systemd-sysv"),
    *("docker-buildx", "docker-cli", "docker-compose", "docker-registry", "docker.io"),
    *("containerd", "containernetworking-plugins", "etcd-server", "iproute2", "iptables", "runc", "tini"),
    *("busybox-static", "curl", "git", "jq", "make", "nginx-light", "openssh-client", "openssh-server", "openssl"),
)
CONDA_PACKAGES: Final = (
    *(f"kubernetes-{part}=1.34.3" for part in ("client", "node", "server")),
    *("coredns=1.8.4", "kubernetes-helm=4.2.0", "pip", f"python={PYTHON_VERSION}"),
)
REQUIREMENTS: Final = packages.locked("build") + packages.locked("runtime")
DOWNLOAD_SECONDS: Final = 1800

PRIVATE_MOUNTS: Final = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
"""The prefix that keeps the mounts and processes of package installation away from this machine."""

INSTALL_PACKAGES: Final = """
    export DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin
    printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d  # Do not start the installed services.
    chmod +x /usr/sbin/policy-rc.d
    apt-get update
    apt-get install --yes --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"
    apt-get clean
"""


class Cache:
    """The directory with the downloads, and with the state of running labs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory.resolve()
        self.base = self.directory / "base"
        """A minimal Debian tree with Python, which stands in for the Dockerfile's base image."""
        self.host = self.directory / "host"
        """The Debian tree of which every host gets a copy-on-write view."""
        self.programs = self.directory / "programs"
        self.wheels = self.directory / "wheels"
        self.labs = self.directory / "labs"

    def prepare(self) -> None:
        """Check this machine, and download the parts that are missing or out of date.

        Raises:
            UnavailableError: This machine cannot run the lab.
        """
        machine.check(self.directory)
        base_inputs = [DEBIAN_RELEASE, *BASE_PACKAGES]
        with locked(self.directory / "lock"):
            self._ensure(self.programs, [str(self.programs), *CONDA_PACKAGES], self._install_programs)
            self._ensure(self.base, base_inputs, self._install_base)
            self._ensure(self.host, [*base_inputs, *HOST_PACKAGES], self._install_host)
            self._ensure(self.wheels, [REQUIREMENTS], partial(self._download_wheels, REQUIREMENTS))

    def add_wheels(self, requirements: str) -> None:
        """Add the wheels of another lock file, such as that of the last release. Running labs serve them at once."""
        # The stamp lies among the wheels, so that it disappears whenever `prepare` replaces them.
        stamp = self.wheels / f"{hashlib.sha256(requirements.encode()).hexdigest()}.stamp"
        with locked(self.directory / "lock"):
            if not stamp.exists():
                self._download_wheels(requirements)
                stamp.touch()

    def _ensure(self, part: Path, inputs: list[str], create: Callable[[], None]) -> None:
        """Create a part unless its stamp shows that it was completely created from the same inputs."""
        stamp = part.with_suffix(".stamp")
        digest = hashlib.sha256("\n".join(inputs).encode()).hexdigest()
        if part.exists() and stamp.exists() and stamp.read_text(encoding="ascii") == digest:
            return
        if part != self.wheels and any(self.labs.glob("*")):
            raise RuntimeError(f"{part} is out of date, but a lab may use it. Run `python -m tests.engines.lab down`.")
        stamp.unlink(missing_ok=True)
        shutil.rmtree(part, ignore_errors=True)
        create()
        stamp.write_text(digest, encoding="ascii")

    def _install_programs(self) -> None:
        machine.require_program("micromamba", "it from https://mamba.readthedocs.io")
        # The root prefix holds micromamba's package cache, and HOME its list of environments.
        scratch = self.directory / "micromamba"
        command = ["env", f"HOME={scratch}", "micromamba", "create", "--yes", "--root-prefix", str(scratch)]
        options = ["--prefix", str(self.programs), "--override-channels", "--channel", "conda-forge"]
        _download("Kubernetes and Helm from conda-forge", *command, *options, *CONDA_PACKAGES)
        shutil.rmtree(scratch)

    def _install_base(self) -> None:
        machine.require_program("debootstrap", "debootstrap and debian-archive-keyring")
        options = ["--force-check-gpg", "--variant=minbase", f"--include={','.join(BASE_PACKAGES)}"]
        mirror = os.environ.get("DEBIAN_MIRROR", "").split()
        command = [*PRIVATE_MOUNTS, "debootstrap", *options, DEBIAN_RELEASE, str(self.base), *mirror]
        _download(f"Debian {DEBIAN_RELEASE}", *command)
        for package in (self.base / "var/cache/apt/archives").glob("*.deb"):
            package.unlink()

    def _install_host(self) -> None:
        run("cp", "--archive", self.base, self.host, timeout=DOWNLOAD_SECONDS)
        command = [*PRIVATE_MOUNTS, f"--root={self.host}", "/bin/sh", "-ec", INSTALL_PACKAGES, "-", *HOST_PACKAGES]
        _download("Docker, containerd, etcd and systemd from Debian", *command)

    def _download_wheels(self, requirements: str) -> None:
        # pip evaluates the markers in a lock file for its own interpreter, so it needs the hosts' Python version.
        pip = [str(self.programs / "bin" / "python"), "-m", "pip", "download", "--no-cache-dir"]
        options = ["--only-binary=:all:", "--require-hashes", f"--dest={self.wheels}"]
        file = self.wheels.with_suffix(".txt")
        file.write_text(requirements, encoding="utf-8")
        _download("the locked wheels", *pip, *options, f"--requirement={file}")


def _download(description: str, *command: str) -> None:
    print(f"Downloading {description} ...", file=sys.stderr, flush=True)
    run(*command, timeout=DOWNLOAD_SECONDS)
