"""Real clusters whose nodes each have a small volume. Mounting a volume needs root."""

from __future__ import annotations

import errno
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NoReturn

from tests.support.environment import program
from tests.support.real_cluster import Cluster, provisioned_cluster

from replication.admin.enrollment.provision import configure


@contextmanager
def small_volume(directory: Path, mib: int, not_run: Callable[[str], NoReturn]) -> Iterator[None]:
    """Move a directory's contents to a tmpfs of `mib` MiB at the same path. They are lost when the context exits."""
    saved = directory.rename(directory.with_name(f".{directory.name}.saved"))
    directory.mkdir()
    command = [program("mount"), "-t", "tmpfs", "-o", f"size={mib}m,mode=700", "tmpfs", str(directory)]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        not_run("mounting a tmpfs needs root")
    try:
        shutil.copytree(saved, directory, dirs_exist_ok=True)
        shutil.rmtree(saved)
        yield
    finally:
        subprocess.run([program("umount"), "--lazy", str(directory)], check=True)


@contextmanager
def cluster_on_small_volumes(
    directory: Path, mib: int, not_run: Callable[[str], NoReturn], *, start: bool = True, **options: Any
) -> Iterator[Cluster]:
    """Like `provisioned_cluster`, but put each node directory, without its archives, on its own volume of `mib` MiB."""
    with ExitStack() as volumes, provisioned_cluster(directory, start=False, **options) as cluster:
        for node in cluster.ids:
            configure(cluster.node_dir(node), archive_dir=str(directory.with_name(f"archives-{node}")))
            volumes.enter_context(small_volume(cluster.node_dir(node), mib, not_run))
        if start:
            cluster.start()
        yield cluster


def fill(volume: Path, leave_bytes: int = 0) -> Path:
    """Take the free space of a small volume, as another program would. Return the file that holds the space."""
    assert volume.is_mount()
    filler = volume / "filler"
    with filler.open("ab", buffering=0) as file:
        while (excess := shutil.disk_usage(volume).free - leave_bytes) > 0:
            try:
                file.write(bytes(min(excess, 2**20)))
            except OSError as error:
                if error.errno != errno.ENOSPC:  # The node may have taken the last page.
                    raise
    return filler
