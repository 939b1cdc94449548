"""The standard streams of a sandboxed program, which the supervisor copies to and from its own.

An inherited descriptor gives more than its stream. Through /proc/self/fd, a program can write to the file or pipe that
is its input, and read or truncate the log that it should append to. It can connect a socket to another host.
The program therefore gets only new pipes, a pseudo-terminal, or /dev/null.
"""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from replication.enforcer.sandbox.terminal import Terminal

READ_BYTES: Final = 65536
"""The most that is buffered for one stream."""

MAX_FLUSH_STEPS: Final = 64
"""Enough reads and writes to empty a pipe or terminal. A process that keeps writing must not prolong a flush."""


def reserve_standard_streams() -> None:
    """Open /dev/null for each closed standard stream.

    Otherwise the next file that is opened would get the stream's descriptor, and would be relayed to the program.
    """
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_RDWR), "r+"))


class Copy:
    """A copy from one descriptor to another, in steps that do not wait. It uses duplicates of both descriptors.

    Other processes share the supervisor's streams, so those stay in blocking mode. A step is small enough not to block
    after poll(2) has reported the stream as ready.

    Attributes:
        pending: The bytes that have been read but not written.
        is_open: Whether the copy continues. It ends at the end of the source, and at the first error.
        error: That error.
    """

    def __init__(self, source: int, target: int, convert: Callable[[bytes], bytes] = bytes) -> None:
        self._source = os.dup(source)
        self._target = os.dup(target)
        self._convert = convert
        self.pending = b""
        self.is_open = True
        self.error: OSError | None = None

    def awaited(self) -> tuple[int, int]:
        """Return the descriptor and the poll(2) event that the next step needs."""
        return (self._target, select.POLLOUT) if self.pending else (self._source, select.POLLIN)

    def step(self) -> None:
        """Read or write once."""
        try:
            if self.pending:
                self.pending = self.pending[os.write(self._target, self.pending[: select.PIPE_BUF]) :]
            elif data := os.read(self._source, READ_BYTES):
                self.pending = self._convert(data)
            else:
                self.close()
        except BlockingIOError:
            pass
        except OSError as error:
            self.error = error
            self.close()

    def close(self) -> None:
        """End the copy. The program then reads the end of its input, or gets SIGPIPE when it writes."""
        if self.is_open:
            self.is_open = False
            os.close(self._source)
            os.close(self._target)


def advance(copies: Iterable[Copy], others: Iterable[int], seconds: float | None) -> set[int]:
    """Wait until a copy can take a step or one of `others` is readable, and take the possible steps.

    Returns:
        The descriptors that were ready. The set is empty if `seconds` have passed.
    """
    waiting = {copy.awaited(): copy for copy in copies if copy.is_open}
    poll = select.poll()
    for descriptor, event in (*waiting, *((other, select.POLLIN) for other in others)):
        poll.register(descriptor, event)
    ready = {descriptor for descriptor, _ in poll.poll(None if seconds is None else seconds * 1000)}
    for (descriptor, _), copy in waiting.items():
        if descriptor in ready:
            copy.step()
    return ready


def flush(copies: list[Copy]) -> None:
    """Copy what is ready now."""
    for _ in range(MAX_FLUSH_STEPS):
        if not advance(copies, (), 0):
            return


class Streams:
    """The replacements for this process's standard streams.

    Args:
        master: The outer end of the sandbox's pseudo-terminal.
        pseudo: The program's end of it.
        on_keys: A function through which the user's keys pass.
        cleanup: The stack that releases the terminal and closes the copies.

    Attributes:
        terminal: The user's terminal, if any stream is connected to it.
        inside: The program's three streams. The caller sends and closes them.
        outputs: The copies from the program's pipes.
        screen: The copy from the program's terminal, as a list of at most one.
    """

    def __init__(self, master: int, pseudo: int, on_keys: Callable[[bytes], bytes], cleanup: ExitStack) -> None:
        self._inputs: list[Copy] = []
        self._keyboard: list[Copy] = []
        self.outputs: list[Copy] = []
        self.screen: list[Copy] = []
        self.terminal = Terminal.find(master)
        if self.terminal:
            cleanup.callback(self.terminal.close)
            os.set_blocking(master, False)
            self._keyboard.append(Copy(self.terminal.descriptor, master, on_keys))
            self.screen.append(Copy(master, self.terminal.descriptor))
        self.inside: list[int] = []
        for stream in range(3):
            if os.path.samestat(os.fstat(stream), Path(os.devnull).stat()):
                self.inside.append(os.open(os.devnull, os.O_RDWR))
            elif self.terminal and stream in self.terminal.streams:
                self.inside.append(os.dup(pseudo))
            elif stream == 2 and os.path.sameopenfile(1, 2):  # One pipe keeps the order of the lines.
                self.inside.append(os.dup(self.inside[1]))
            else:
                self.inside.append(self._pipe(stream))
        for copy in self._inputs + self._keyboard + self.outputs + self.screen:
            cleanup.callback(copy.close)

    def _pipe(self, stream: int) -> int:
        reader, writer = os.pipe()
        inside, outside = (reader, writer) if stream == 0 else (writer, reader)
        os.set_blocking(outside, False)
        if stream == 0:
            self._inputs.append(Copy(stream, outside))
        else:
            self.outputs.append(Copy(outside, stream))
        os.close(outside)
        return inside

    def active(self) -> list[Copy]:
        """Return the copies that may proceed, after passing on a hang-up of the terminal."""
        if self.terminal and self.terminal.has_hung_up():
            self.terminal.hang_up()
            for copy in self._keyboard + self.screen:
                copy.close()
        keyboard = self._keyboard if self.terminal and self.terminal.is_taken else []
        return self._inputs + keyboard + self.outputs + self.screen
