"""Runs of `acp`, nodes among them, each a process of its own, without the second that importing everything takes each
time.

A process that has imported the program, and done nothing else yet, waits for orders; each run is a fork of it, with the
arguments, environment, working directory and standard streams that were ordered.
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
from pkgutil import iter_modules
from tempfile import TemporaryFile
from typing import IO, Any, NoReturn

from tests.support import pauses

MAX_ORDER_BYTES = 1 << 20
MAX_COMMAND_LINE = 1_000


@cache
def _office() -> socket.socket:
    """Where orders are given: a socket to the process that waits for them. It ends with this one."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        waiting = subprocess.Popen(
            [sys.executable, "-m", __name__, str(theirs.fileno()), " " * MAX_COMMAND_LINE],
            pass_fds=[theirs.fileno()],
            env={**os.environ, "GRPC_VERBOSITY": "NONE", "GRPC_ENABLE_FORK_SUPPORT": "0"},  # as acp does
        )

    def close() -> None:
        ours.close()
        waiting.wait()

    atexit.register(close)
    return ours


class AcpProcess:
    """A run of `acp`, to be used like `subprocess.Popen`. `streams` are stdin, stdout and stderr."""

    def __init__(self, arguments: Sequence[str], streams: Sequence[int], environment: Mapping[str, str]) -> None:
        self.args = arguments
        self.returncode: int | None = None
        self._answers, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            order = json.dumps([list(arguments), dict(environment), str(Path.cwd())]).encode()
            assert len(order) <= MAX_ORDER_BYTES
            socket.send_fds(_office(), [order], [*streams, theirs.fileno()])
        self.pid = int(self._answers.recv(20))

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._answers.settimeout(timeout)
            try:
                self.returncode = int(self._answers.recv(20))
            except (TimeoutError, BlockingIOError):
                raise subprocess.TimeoutExpired(list(self.args), timeout or 0) from None
            self._answers.close()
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
    """Exit code, standard output and standard error of one run. Raises TimeoutExpired after `seconds`."""
    with TemporaryFile() as given, TemporaryFile() as out, TemporaryFile() as err:
        given.write(stdin.encode())
        given.seek(0)
        process = AcpProcess(arguments, [file.fileno() for file in (given, out, err)], environment)
        try:
            return process.wait(seconds), _text(out), _text(err)
        finally:
            process.kill()


def _text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode()


def start(*arguments: str, log: Path) -> Any:
    """Start `acp` in the background. What it prints is added to a file."""
    with log.open("ab") as file, Path(os.devnull).open("rb") as nothing:
        return AcpProcess(arguments, (nothing.fileno(), file.fileno(), file.fileno()), os.environ)


def _wait_for_orders(office: socket.socket) -> None:
    for package in ("cli", "node", "node.rpc", "client", "admin", "gate", "executor", "ui.text", "ui.report"):
        for module in iter_modules(import_module(f"replication.{package}").__path__, f"replication.{package}."):
            if not module.name.endswith("__main__"):
                import_module(module.name)  # commands import what they need when they run
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        order, descriptors, _, _ = socket.recv_fds(office, MAX_ORDER_BYTES, 4)
        if not order:
            return
        if os.fork() == 0:
            office.close()
            _carry_out(order, descriptors)
        for descriptor in descriptors:
            os.close(descriptor)


def _carry_out(order: bytes, descriptors: Sequence[int]) -> NoReturn:
    """Say which process it is, and how it has ended."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    answers = socket.socket(fileno=descriptors[3])
    pid = os.fork()
    if pid == 0:
        answers.close()
        _run(descriptors[:3], *json.loads(order))
    for descriptor in descriptors[:3]:
        os.close(descriptor)
    answers.send(str(pid).encode())
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with suppress(OSError):
        answers.send(str(code).encode())
    os._exit(0)


def _run(streams: Sequence[int], arguments: list[str], environment: dict[str, str], directory: str) -> NoReturn:
    from replication.cli.main import main

    code = 1
    try:
        os.setsid()
        for standard, descriptor in enumerate(streams):
            os.dup2(descriptor, standard)
            os.close(descriptor)
        os.chdir(directory)
        os.environ.clear()
        os.environ.update(environment)
        sys.argv = ["acp", *arguments]
        _show_command_line(sys.argv)
        pauses.stall_this_process()
        code = main(arguments)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def _show_command_line(words: Sequence[str]) -> None:
    """In /proc, where nodes are told apart by it: over that of the process which was forked."""
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(") ")[2].split()[45:47])
    with Path("/proc/self/mem").open("r+b", buffering=0) as memory:
        memory.seek(start)
        memory.write("\0".join(words).encode()[: end - start - 1].ljust(end - start, b"\0"))


if __name__ == "__main__":
    _wait_for_orders(socket.socket(fileno=int(sys.argv[1])))
