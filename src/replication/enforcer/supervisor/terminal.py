"""A pseudo-terminal for a program that must not have the supervisor's terminal.

A program that holds root's terminal can read what root types later, and can change the terminal's settings. A program
of another user therefore gets a terminal of its own. The supervisor copies that terminal's output to the real one, and
copies input only while it is the foreground job, as sudo does with `use_pty`.

The program's terminal echoes, edits lines and turns Ctrl-C into a signal. The real terminal keeps translating line
ends, because the supervisor's log and the other programs of a pipeline write there too.
"""

from __future__ import annotations

import fcntl
import os
import select
import termios
import threading
import tty
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

POLL_SECONDS: Final = 0.05
"""The interval at which the supervisor checks whether it is the foreground job."""

DRAIN_SECONDS: Final = 2.0
"""The time for which the supervisor waits for a blocked terminal to take the program's last output."""

_CTRL_C: Final = b"\x03"


class Terminal:
    """The terminal of a program that runs as the user `uid`, in place of the standard streams in `streams`."""

    def __init__(self, streams: list[int], uid: int) -> None:
        self._streams = sorted(streams)  # Output goes to the last, because standard input may be read-only.
        self._master, self._slave = os.openpty()
        self._has_ended = threading.Event()
        self._saved_mode: list[Any] = []
        os.fchown(self._slave, uid, -1)
        # While this job is in the background, the real terminal has the settings of the shell's line editor.
        mode = termios.tcgetattr(0 if _is_foreground() else self._slave)
        mode[tty.OFLAG] &= ~termios.OPOST
        termios.tcsetattr(self._slave, termios.TCSANOW, mode)
        self.resize()

    def attach(self) -> None:
        """Make this the controlling terminal and the standard streams of the calling process, which leads a session."""
        fcntl.ioctl(self._slave, termios.TIOCSCTTY, 0)
        for stream in self._streams:
            os.dup2(self._slave, stream)

    def resize(self) -> None:
        """Copy the real terminal's window size."""
        with suppress(termios.error):  # The real terminal has hung up.
            termios.tcsetwinsize(self._master, termios.tcgetwinsize(self._streams[-1]))

    def start(self, on_interrupt: Callable[[], None]) -> None:
        """Start to copy in both directions, and report each Ctrl-C. SIGTTIN and SIGTTOU must be blocked."""
        os.close(self._slave)
        self._threads = [
            threading.Thread(target=self._copy_output, daemon=True),
            threading.Thread(target=self._copy_input, args=(on_interrupt,), daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Copy the last output of a program that has ended, and restore the real terminal's settings."""
        self._has_ended.set()
        for thread in self._threads:
            thread.join(DRAIN_SECONDS)
        if self._saved_mode and _is_foreground():
            termios.tcsetattr(0, termios.TCSANOW, self._saved_mode)

    def _copy_output(self) -> None:
        with suppress(OSError):  # Reading fails once no process has the program's terminal open.
            while data := os.read(self._master, 65536):
                with suppress(OSError):  # Output that nobody can see must not block the program.
                    while data:
                        data = data[os.write(self._streams[-1], data) :]

    def _copy_input(self, on_interrupt: Callable[[], None]) -> None:
        while not _is_foreground():
            if self._has_ended.wait(POLL_SECONDS):
                return
        self._saved_mode = termios.tcgetattr(0)
        tty.setraw(0, termios.TCSANOW)
        mode = termios.tcgetattr(0)
        mode[tty.OFLAG] = self._saved_mode[tty.OFLAG]
        termios.tcsetattr(0, termios.TCSANOW, mode)
        with suppress(OSError):  # The terminal has hung up, or the shell has taken it back.
            while not self._has_ended.is_set():
                if select.select([0], [], [], POLL_SECONDS)[0]:
                    if not (data := os.read(0, 4096)):
                        return
                    if _CTRL_C in data:
                        on_interrupt()
                    os.write(self._master, data)


def _is_foreground() -> bool:
    """Return whether standard input is this process's controlling terminal, and what is typed is meant for this job."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False
