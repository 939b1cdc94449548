"""The user's terminal, and the pseudo-terminal that stands in for it in a sandbox.

A program that held the real terminal could type commands into the user's shell, or read the keyboard while it is in the
background. The supervisor therefore copies between the two terminals. To copy input, it *takes* the real terminal: it
selects raw mode, so that echo, line editing and Ctrl-C follow the program's settings of the pseudo-terminal.
"""

from __future__ import annotations

import fcntl
import os
import stat
import termios
import tty
from contextlib import suppress
from typing import Any, Final

RESET_TEXT: Final = (
    b"\x18\x1b\\"  # End an unfinished escape sequence or control string.
    b"\x1b[0m\x1b(B\x0f"  # Show plain text in the ordinary character set.
)
"""What keeps the next lines readable. It does not disturb another program that has the terminal, such as a pager."""

RESET_MODES: Final = RESET_TEXT + (
    b"\x1b[?1047;2026l"  # Leave the alternate screen, and show output at once.
    b"\x1b7\x1b[r\x1b[?69l\x1b8"  # Scroll the whole screen, without moving the cursor.
    b"\x1b[?1000;1002;1003;1004;1006;2004l"  # Stop reporting the mouse, the focus and pasted text.
    b"\x1b[<u\x1b[>4m"  # Report keys in the ordinary way.
    b"\x1b[?7;25h"  # Wrap long lines, and show the cursor.
    b"\x1b[4l"  # Leave insert mode.
)
"""What a well-behaved full-screen program writes at its exit."""

_WINDOW_SIZE_BYTES: Final = 8


class Terminal:
    """The real terminal, paired with a pseudo-terminal. All methods tolerate a terminal that has hung up.

    Attributes:
        descriptor: The real terminal.
        streams: The standard streams that are connected to it.
        is_wanted: Whether the program needs the keyboard. In a pipeline, another command such as a pager may need it
            instead, so the program has to try to use its terminal first.
    """

    def __init__(self, descriptor: int, streams: list[int], master: int) -> None:
        self.descriptor = descriptor
        self.streams = streams
        self._master = os.dup(master)
        self._is_piped = stat.S_ISFIFO(os.fstat(1).st_mode)
        self.is_wanted = 0 in streams and not self._is_piped
        self._saved: list[Any] | None = None
        self._has_copied_settings = False
        self.copy_size()

    @classmethod
    def find(cls, master: int) -> Terminal | None:
        """Return the controlling terminal if a stream is connected to it, or else the terminal of standard input."""
        if connected := [stream for stream in range(3) if _foreground_group(stream) is not None]:
            return cls(os.open("/dev/tty", os.O_RDWR | os.O_NONBLOCK), connected, master)
        if os.isatty(0):
            return cls(os.dup(0), [stream for stream in range(3) if os.path.sameopenfile(0, stream)], master)
        return None

    @property
    def is_taken(self) -> bool:
        """Whether the keyboard belongs to the program."""
        return self._saved is not None

    def is_foreground(self) -> bool:
        """Return whether job control lets this process use the terminal."""
        return _foreground_group(self.descriptor) in {None, os.getpgrp()}

    def is_full_screen(self) -> bool:
        """Return whether the program reads single keys. It then draws its own input, which a message would corrupt."""
        with suppress(termios.error):
            return self.is_taken and not termios.tcgetattr(self._master)[tty.LFLAG] & termios.ICANON
        return False

    def reset_sequence(self) -> bytes:
        """Return the output that undoes the program's escape sequences."""
        return RESET_MODES if self.is_taken or (self.is_foreground() and not self._is_piped) else RESET_TEXT

    def has_interrupt(self, keys: bytes) -> bool:
        """Return whether the keys include the user's interrupt key, which is usually Ctrl-C."""
        return self._saved is not None and self._saved[tty.CC][termios.VINTR] in keys

    def copy_size(self) -> None:
        """Give the pseudo-terminal the size of the real terminal."""
        with suppress(OSError):
            size = fcntl.ioctl(self.descriptor, termios.TIOCGWINSZ, bytes(_WINDOW_SIZE_BYTES))
            fcntl.ioctl(self._master, termios.TIOCSWINSZ, size)

    def take(self) -> None:
        """Select raw mode. Call this method only in the foreground."""
        self.copy_size()
        with suppress(termios.error):
            self._saved = self._saved or termios.tcgetattr(self.descriptor)
            # While this process is in the background, the settings are those of the shell's line editor.
            if not self._has_copied_settings:
                termios.tcsetattr(self._master, termios.TCSANOW, self._saved)
                self._has_copied_settings = True
            tty.setraw(self.descriptor, termios.TCSANOW)
            if self._is_piped:  # The other commands of the pipeline still need their line feeds translated.
                settings = termios.tcgetattr(self.descriptor)
                settings[tty.OFLAG] = self._saved[tty.OFLAG]
                termios.tcsetattr(self.descriptor, termios.TCSANOW, settings)

    def release(self) -> None:
        """Restore the terminal's settings, unless another job has the terminal."""
        saved, self._saved = self._saved, None
        if self.is_foreground():
            with suppress(termios.error):
                # A terminal answers some escape sequences, and the shell would read the answers as typed input.
                termios.tcflush(self.descriptor, termios.TCIFLUSH)
                if saved:
                    termios.tcsetattr(self.descriptor, termios.TCSANOW, saved)

    def has_hung_up(self) -> bool:
        """Return whether the real terminal is gone, as after its window was closed."""
        return not os.isatty(self.descriptor)

    def hang_up(self) -> None:
        """Let go of the pseudo-terminal. It hangs up when its last outer descriptor is closed."""
        self.is_wanted = False
        os.dup2(self.descriptor, self._master, inheritable=False)  # The number stays valid for the other methods.

    def close(self) -> None:
        """Release the real terminal, and close both terminals."""
        self.release()
        os.close(self._master)
        os.close(self.descriptor)


def _foreground_group(descriptor: int) -> int | None:
    """Return the foreground process group, or None if the descriptor is not this process's controlling terminal."""
    try:
        return os.tcgetpgrp(descriptor)
    except OSError:
        return None
