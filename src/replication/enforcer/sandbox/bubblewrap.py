"""The bubblewrap command that builds a layout, and the diagnosis of a host on which it fails."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent_consensus.formats.escape import printable
from replication._util.host.linux import O_PATH, memory_file
from replication._util.shell import shell_quote
from replication.enforcer.errors import SandboxUnavailableError
from replication.enforcer.sandbox.planning.layout import TEMPORARY, Layout
from replication.enforcer.sandbox.planning.openings import ever_writable, record_writable
from replication.enforcer.sandbox.planning.paths import find_trusted_program, is_inside, shown
from replication.enforcer.sandbox.seccomp import ARCHITECTURES, compile_filter
from replication.errors import ReplicationError

PROBE_SECONDS: Final = 10.0

# In a nested user namespace, a program could replace a read-only file of the project.
_ISOLATION: Final = ("--unshare-all", "--unshare-user", "--disable-userns", "--cap-drop", "ALL")
_KERNEL_MOUNTS: Final = ("--proc", "/proc", "--dev", "/dev")
_SETTINGS: Final = Path("/proc/sys")
_INSTALL: Final = (
    "sudo apt install bubblewrap (or: sudo dnf install bubblewrap, conda install -c conda-forge bubblewrap)"
)


@dataclass(frozen=True)
class Invocation:
    """Bubblewrap and its options, without the command to run inside, and the descriptors that it must inherit."""

    argv: tuple[str, ...]
    descriptors: tuple[int, ...]


def find_bubblewrap() -> Path:
    """Return a bubblewrap that no sandbox could have written.

    Raises:
        SandboxUnavailableError: Bubblewrap is missing, the platform is unsupported, or the user is root.
    """
    if sys.platform != "linux" or os.uname().machine not in ARCHITECTURES:
        raise SandboxUnavailableError("The sandbox needs Linux on x86-64 or ARM64. Use a Linux virtual machine.")
    if 0 in (os.getuid(), os.geteuid()):
        raise SandboxUnavailableError(
            "A sandbox cannot contain root, which can change the kernel's settings even without capabilities. "
            "Run the command as another user: sudo -u USER acp run ..."
        )
    program = find_trusted_program("bwrap", ever_writable())
    if program is None:
        raise SandboxUnavailableError(f"Bubblewrap is not installed outside the projects. Run: {_INSTALL}")
    return program


@contextmanager
def invocation(layout: Layout) -> Iterator[Invocation]:
    """Yield the command that builds a sandbox. It can be started once.

    Raises:
        SandboxUnavailableError: This host cannot build a sandbox, or a path has changed since it was checked.
    """
    record_writable(layout.writable)
    program = find_bubblewrap()
    with _Descriptors() as descriptors:
        options = [*_ISOLATION, *_KERNEL_MOUNTS, *_mounts(layout, descriptors)]
        options += ["--remount-ro", "/", "--chdir", str(layout.project)]
        options += ["--seccomp", descriptors.of_data(compile_filter(ARCHITECTURES[os.uname().machine]))]
        yield Invocation((str(program), *options), tuple(descriptors.numbers))


def explain_failure() -> SandboxUnavailableError | None:
    """Start a trivial sandbox, and return why that fails on this host, or None if it works."""
    try:
        program = find_bubblewrap()
        with _Descriptors() as descriptors:
            root = descriptors.of_path(Path("/"))
            result = subprocess.run(  # noqa: S603
                [str(program), *_ISOLATION, "--ro-bind-fd", root, "/", *_KERNEL_MOUNTS, "/bin/sh", "-c", ":"],
                env={},
                pass_fds=descriptors.numbers,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=PROBE_SECONDS,
            )
    except ReplicationError as error:
        return SandboxUnavailableError(str(error))
    except (OSError, subprocess.TimeoutExpired) as error:
        return SandboxUnavailableError(f"Bubblewrap does not run: {error}. Run: {_INSTALL}")
    if result.returncode == 0:
        return None
    output = printable(os.fsdecode(result.stderr).strip())
    return SandboxUnavailableError(f"Bubblewrap cannot build a sandbox ({output}). {_fix(program, output)}")


def _fix(program: Path, output: str) -> str:
    if "Unknown option" in output:
        return f"Version 0.10 has the required options, and so do updated packages of 0.8 and 0.9. Run: {_INSTALL}"
    for name, value in ("kernel.unprivileged_userns_clone", 1), ("user.max_user_namespaces", 10000):
        if _setting(name) == "0":
            return f"User namespaces are disabled. Run: sudo sysctl -w {name}={value}"
    if _setting("kernel.apparmor_restrict_unprivileged_userns") == "1":
        profile = shell_quote(f'abi <abi/4.0>, profile acp-bwrap "{program}" flags=(unconfined) {{ userns, }}')
        return (
            f"AppArmor restricts user namespaces. To allow them for bubblewrap, run: echo {profile} | "
            "sudo tee /etc/apparmor.d/acp-bwrap && sudo apparmor_parser -r /etc/apparmor.d/acp-bwrap"
        )
    return (
        "A container or a systemd unit may forbid namespaces. Run the command outside it, or let it provide the "
        "isolation and run: acp run --no-sandbox ..."
    )


def _setting(name: str) -> str | None:
    try:
        return _SETTINGS.joinpath(*name.split(".")).read_text().strip()
    except OSError:
        return None


def _mounts(layout: Layout, descriptors: _Descriptors) -> Iterator[str]:
    for path in TEMPORARY:
        yield from ("--tmpfs", str(path))
    for link, text in layout.links.items():
        yield from ("--symlink", str(text), str(link))
    mounts = dict.fromkeys([*layout.writable, *layout.private], "--bind-fd")
    mounts |= dict.fromkeys(layout.readable, "--ro-bind-fd")
    # The program could replace a mount by moving its parent away, unless that is a mount point too.
    for path in {parent for mount in mounts for parent in mount.parents if is_inside(parent, layout.writable)}:
        mounts[path] = next(mounts[around] for around in (path, *path.parents) if around in mounts)
    for path in sorted(mounts):  # A mount would hide earlier mounts below it.
        yield from (mounts[path], descriptors.of_path(layout.private.get(path, path)), str(path))
    for path, source in layout.files.items():
        if isinstance(source, bytes):
            yield from ("--ro-bind-data", descriptors.of_data(source), str(path))
        else:
            yield from ("--ro-bind-fd", descriptors.of_path(source.resolve()), str(path))


class _Descriptors(ExitStack):
    """Opens the descriptors that bubblewrap's options refer to, and closes them at the end of a `with` block."""

    def __init__(self) -> None:
        super().__init__()
        self.numbers: list[int] = []

    def of_data(self, data: bytes) -> str:
        return str(self._keep(memory_file(data)))

    def of_path(self, path: Path) -> str:
        """Open a resolved path. A program in another sandbox could replace it with a link at any time."""
        try:
            number = self._keep(os.open(path, O_PATH))
        except OSError as error:
            raise SandboxUnavailableError(f"{shown(path)} cannot be opened: {error.strerror}. Check it.") from error
        if Path(f"/proc/self/fd/{number}").readlink() != path:
            raise SandboxUnavailableError(f"{shown(path)} was replaced with a link during the start. Check it.")
        return str(number)

    def _keep(self, number: int) -> int:
        self.callback(os.close, number)
        self.numbers.append(number)
        return number
