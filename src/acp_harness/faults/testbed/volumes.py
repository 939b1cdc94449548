"""A separate volume for each node's data, which a fault can really fill.

Each volume is a tmpfs in the run's own mount namespace (see `runner.execute_in_namespace`), so the host's disk never
fills, and the volumes disappear with the last process.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.testbed.namespaces import run_tool, unshare_command

MIB: Final = 2**20
VOLUME_BYTES: Final = 10_240 * MIB
"""The size of the Helm chart's default volume. A tmpfs takes memory only for its content."""

FILLER_FILE: Final = "filler"
FILLER_BYTES: Final = 16 * MIB


def volumes_unavailable_reason() -> str | None:
    """Return the reason why this machine cannot mount private volumes, or None if it can."""
    problem = run_tool([*unshare_command("--mount"), "mount", "-t", "tmpfs", "tmpfs", tempfile.gettempdir()])
    return f"cannot mount a tmpfs in a mount namespace on this machine: {problem}" if problem else None


@contextmanager
def volume(directory: Path) -> Iterator[None]:
    """Keep the content of a directory on a volume of its own while the context is active."""
    _run_keeping_files(directory, "mount", "-t", "tmpfs", "-o", f"size={VOLUME_BYTES},mode=700", "tmpfs")
    try:
        yield
    finally:
        _run_keeping_files(directory, "umount", "--lazy")


def shrink(directory: Path) -> None:
    """Leave only `FILLER_BYTES` free on a volume, so that filling it takes little memory."""
    _run(directory, "mount", "-o", f"remount,size={shutil.disk_usage(directory).used + FILLER_BYTES}")


def fill(directory: Path) -> None:
    """Append to a file on the volume until the kernel reports that no space is left."""
    if not os.path.ismount(directory):
        raise InjectionError(f"{directory} is not a volume of its own, so the harness does not fill it")
    with (directory / FILLER_FILE).open("ab", buffering=0) as file:
        try:
            while True:
                file.write(bytes(MIB))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise


def make_room(directory: Path) -> None:
    """Undo `shrink` and `fill`."""
    _run(directory, "mount", "-o", f"remount,size={VOLUME_BYTES}")
    (directory / FILLER_FILE).unlink(missing_ok=True)


def _run_keeping_files(directory: Path, *command: str) -> None:
    with tempfile.TemporaryDirectory(dir=directory.parent) as saved:
        for path in list(directory.iterdir()):
            if not path.is_socket():
                shutil.move(path, saved)
        _run(directory, *command)
        shutil.copytree(saved, directory, dirs_exist_ok=True)


def _run(directory: Path, *command: str) -> None:
    if problem := run_tool([*command, str(directory.absolute())]):
        raise InjectionError(f"`{' '.join(command)} {directory}` failed: {problem}")
