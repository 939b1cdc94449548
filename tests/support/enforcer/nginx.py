"""Helpers that run a real nginx as a reverse proxy or as a status list mirror."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.support.environment import program
from tests.support.real_cluster import WAIT_SECONDS, until

MIRROR = Path(__file__).parents[3] / "deploy" / "examples" / "mirror" / "nginx.conf"


@contextmanager
def running(process: Any) -> Iterator[Any]:
    """Terminate a process when the context exits."""
    try:
        yield process
    finally:
        process.terminate()
        process.wait(WAIT_SECONDS)


@contextmanager
def nginx(servers: str, connections: int = 512) -> Iterator[int]:
    """Run a single nginx process with `servers` in its `http` block, and yield the process ID."""
    temporary = "".join(f"{kind}_temp_path tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    main = f"daemon off; master_process off; pid pid; events {{ worker_connections {connections}; }}"
    with TemporaryDirectory() as directory:
        Path(directory, "nginx.conf").write_text(f"{main} http {{ access_log off; {temporary}\n{servers}}}")
        with running(subprocess.Popen([program("nginx"), "-p", directory, "-c", "nginx.conf", "-e", "log"])) as process:
            until(lambda: process.poll() is not None or Path(directory, "pid").exists(), "nginx runs")
            assert process.poll() is None, Path(directory, "log").read_text()
            yield process.pid


def mirror(directory: Path, address: str, connections: int = 512) -> AbstractContextManager[int]:
    """Serve a directory at `address` (HOST:PORT) with the example configuration of a status list mirror."""
    return nginx(MIRROR.read_text().replace("8080", address).replace("/var/lib/acp-list", str(directory)), connections)
