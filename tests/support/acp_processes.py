"""A fork server that runs `acp` commands and nodes as separate processes, without one second of imports for each.

The server imports the program once and then waits for requests. For each request, it forks a process with the requested
arguments, environment, working directory and standard streams.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from tempfile import TemporaryFile
from typing import IO, Any, NoReturn

from tests.support import pauses

MAX_REQUEST_BYTES = 1 << 20
MAX_COMMAND_LINE = 1_000


@cache
def _fork_server() -> socket.socket:
    """Start the fork server on first use, and return its request socket. The server exits with this process."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        server = subprocess.Popen(
            [sys.executable, "-m", __name__, str(theirs.fileno()), " " * MAX_COMMAND_LINE],
            pass_fds=[theirs.fileno()],
            env={**os.environ, "GRPC_ENABLE_FORK_SUPPORT": "0"},  # Same setting as `acp`.
        )

    def close() -> None:
        ours.close()
        server.wait()

    atexit.register(close)
    return ours


class AcpProcess:
    """An `acp` process with the interface of `subprocess.Popen`. `streams` holds stdin, stdout and stderr."""

    def __init__(self, arguments: Sequence[str], streams: Sequence[int], environment: Mapping[str, str]) -> None:
        self.args = arguments
        self.returncode: int | None = None
        self._replies, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            request = json.dumps([list(arguments), dict(environment), str(Path.cwd())]).encode()
            assert len(request) <= MAX_REQUEST_BYTES
            socket.send_fds(_fork_server(), [request], [*streams, theirs.fileno()])
        self.pid = int(self._replies.recv(20))

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._replies.settimeout(timeout)
            try:
                self.returncode = int(self._replies.recv(20))
            except (TimeoutError, BlockingIOError):
                raise subprocess.TimeoutExpired(list(self.args), timeout or 0) from None
            self._replies.close()
        return self.returncode

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def run(arguments: Sequence[str], environment: Mapping[str, str], stdin: str, seconds: float) -> tuple[int, str, str]:
    """Run an `acp` command, and return its exit code, standard output and standard error.

    Raises:
        subprocess.TimeoutExpired: The command did not exit within `seconds`.
    """
    with TemporaryFile() as input_file, TemporaryFile() as out, TemporaryFile() as err:
        input_file.write(stdin.encode())
        input_file.seek(0)
        process = AcpProcess(arguments, [file.fileno() for file in (input_file, out, err)], environment)
        try:
            return process.wait(seconds), _text(out), _text(err)
        finally:
            process.kill()


def _text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode()


def start(*arguments: str, log: Path) -> Any:
    """Start an `acp` command in the background, and append its output to the file `log`."""
    with log.open("ab") as file, Path(os.devnull).open("rb") as devnull:
        return AcpProcess(arguments, (devnull.fileno(), file.fileno(), file.fileno()), os.environ)


def _serve(requests: socket.socket) -> None:
    packages = "cli node api.client admin enforcer policy.file ui.text ui.console"
    for package in packages.split():
        for module in walk_packages(import_module(f"replication.{package}").__path__, f"replication.{package}."):
            if not module.name.endswith("__main__"):
                import_module(module.name)  # The commands would otherwise import these lazily.
    for library in "pydantic.type_adapter", "pydantic.types", "rich.console", "rich.table":  # typer uses pydantic.
        import_module(library)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, MAX_REQUEST_BYTES, 4)
        if not request:
            return
        if os.fork() == 0:
            requests.close()
            _fork_and_wait(request, descriptors)
        for descriptor in descriptors:
            os.close(descriptor)


def _fork_and_wait(request: bytes, descriptors: Sequence[int]) -> NoReturn:
    """Fork the requested process, and send its process ID and later its exit code to the requester."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    replies = socket.socket(fileno=descriptors[3])
    pid = os.fork()
    if pid == 0:
        replies.close()
        _run(descriptors[:3], *json.loads(request))
    for descriptor in descriptors[:3]:
        os.close(descriptor)
    replies.send(str(pid).encode())
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with suppress(OSError):
        replies.send(str(code).encode())
    os._exit(0)


def _run(streams: Sequence[int], arguments: list[str], environment: dict[str, str], directory: str) -> NoReturn:
    from replication.cli.common.main import main

    code = 1
    try:
        os.setsid()
        for standard, descriptor in enumerate(streams):
            os.dup2(descriptor, standard)
            os.close(descriptor)
        if not Path("/dev/stdout").is_file():  # The inherited object may assume that it can seek.
            sys.stdout = os.fdopen(1, "w", closefd=False)
        os.chdir(directory)
        os.environ.clear()
        os.environ.update(environment)
        sys.argv = ["acp", *arguments]
        _set_command_line(sys.argv)
        pauses.stall_this_process()
        code = main(arguments)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def _set_command_line(words: Sequence[str]) -> None:
    """Overwrite the inherited command line in /proc, because `acp` identifies node processes by their command line."""
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(") ")[2].split()[45:47])
    with Path("/proc/self/mem").open("r+b", buffering=0) as memory:
        memory.seek(start)
        memory.write("\0".join(words).encode()[: end - start - 1].ljust(end - start, b"\0"))


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
