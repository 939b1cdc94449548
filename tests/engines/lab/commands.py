"""Run programs, wait for conditions, and take file locks."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

T = TypeVar("T")

ROOT: Final = Path(__file__).parents[3]
SCRIPTS: Final = Path(__file__).parent / "scripts"
SHOWN_CHARACTERS: Final = 6000
"""How much of the end of a failed command's output an error shows."""


@dataclass(frozen=True, slots=True)
class Result:
    """The exit code and the output of a command."""

    code: int
    stdout: str
    stderr: str


class CommandError(Exception):
    """A command failed or timed out."""

    def __init__(self, description: str, problem: str, result: Result) -> None:
        stdout = result.stdout[-SHOWN_CHARACTERS:]
        stderr = result.stderr[-SHOWN_CHARACTERS:]
        super().__init__(f"this command {problem}: {description}\n--- stdout\n{stdout}\n--- stderr\n{stderr}")
        self.result = result


class Process:
    """A command that runs in its own process group.

    Its output goes to files, so that neither a full pipe nor a daemon that inherits the output can block a test. Its
    standard input stays open until `wait` is called.
    """

    def __init__(self, arguments: Sequence[str | Path], description: str) -> None:
        self.description = description
        with tempfile.TemporaryDirectory() as directory:
            self._files = [Path(directory, name).open("a+b") for name in ("stdout", "stderr")]  # noqa: SIM115
        self._process = subprocess.Popen(
            arguments, stdin=subprocess.PIPE, stdout=self._files[0], stderr=self._files[1], start_new_session=True
        )
        self._final: Result | None = None

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def result(self) -> Result:
        """Return the output so far. The exit code is -1 while the command runs."""
        if self._final is not None:
            return self._final
        code = self._process.poll()
        contents = [os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0) for file in self._files]
        stdout, stderr = (content.decode(errors="replace") for content in contents)
        return Result(-1 if code is None else code, stdout, stderr)

    def output(self) -> str:
        """Return stdout and stderr so far."""
        result = self.result()
        return result.stdout + result.stderr

    def wait(self, timeout: float = 120, *, check: bool = True, stdin: str | bytes = "") -> Result:
        """Send the input and wait for the exit. Raise `CommandError` on a timeout or, with `check`, on a failure."""
        try:
            if self._final is None:
                self._process.communicate(stdin.encode() if isinstance(stdin, str) else stdin, timeout)
        except subprocess.TimeoutExpired:
            raise CommandError(self.description, f"timed out after {timeout:g} s", self.stop()) from None
        except BaseException:
            self.stop()
            raise
        result = self._finish()
        if check and result.code != 0:
            raise CommandError(self.description, f"exited with code {result.code}", result)
        return result

    def interrupt(self, stop_signal: signal.Signals = signal.SIGTERM) -> None:
        """Send a signal to the command's process group."""
        if self.is_running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, stop_signal)

    def stop(self) -> Result:
        """Stop the command and its process group."""
        for stop_signal in (signal.SIGTERM, signal.SIGKILL):
            self.interrupt(stop_signal)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(10)
        return self._finish()

    def _finish(self) -> Result:
        self._final = self.result()
        for file in (self._process.stdin, *self._files):
            if file is not None:
                with contextlib.suppress(BrokenPipeError):
                    file.close()
        return self._final


def run(*arguments: str | Path, timeout: float = 120, check: bool = True) -> Result:
    """Run a program on this machine."""
    return Process(arguments, " ".join(map(str, arguments))).wait(timeout, check=check)


def wait_until(condition: Callable[[], T | None], description: str, seconds: float = 120) -> T:
    """Poll a condition until it returns a true value, and return that value. A `CommandError` counts as false."""
    deadline = time.monotonic() + seconds
    pause = 0.05
    while True:
        failure = None
        try:
            if value := condition():
                return value
        except CommandError as error:
            failure = error
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {seconds:g} s waiting until {description}") from failure
        time.sleep(pause)
        pause = min(pause * 1.5, 1.0)


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold an exclusive file lock, because several processes can use one cache or one lab."""
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
