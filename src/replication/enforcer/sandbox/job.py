"""What the supervisor does while a sandbox runs: it relays streams, signals and job control.

Nothing here enforces a hold. The keeper does, also while the supervisor is stopped or its output is blocked.
"""

from __future__ import annotations

import atexit
import ctypes
import logging
import os
import signal
import socket
import struct
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from replication.enforcer.sandbox.init import PacketKind, send_message
from replication.enforcer.sandbox.process_tree import BLOCKED, FORWARDED, SENT_BY_KERNEL, TERMINATING
from replication.enforcer.sandbox.streams import READ_BYTES, Copy, Streams, advance, flush

FOREGROUND_POLL_SECONDS: Final = 0.2
"""The interval between checks of the terminal. A shell sends no signal when it brings a running job to the front."""

DRAIN_SECONDS: Final = 2.0
"""The time for which the last output may wait for its reader, unless the program ended of its own accord."""

_NEEDS_TERMINAL: Final = frozenset({signal.SIGTTIN, signal.SIGTTOU})
_SIGNAL_INFO: Final = struct.Struct("I4xi116x")
"""The signal's number and `si_code` in a record of signalfd(2)."""

logger = logging.getLogger(__name__)


class Job:
    """The link between the user and a sandbox whose init is ready.

    Args:
        control: The socket to the init.
        terminal_ends: The outer and inner end of the sandbox's pseudo-terminal. The constructor closes them.
        logs: The pipes on which the keeper and the broker log.
        tell_keeper: A function that reports a signal to the keeper, which acts on it if the sandbox is suspended.
        cleanup: The stack that restores the terminal and the signal mask.
    """

    def __init__(
        self,
        control: socket.socket,
        terminal_ends: list[int],
        logs: tuple[int, int],
        tell_keeper: Callable[[int], None],
        cleanup: ExitStack,
    ) -> None:
        self._control = control
        self._send = partial(send_message, control)
        self._tell_keeper = tell_keeper
        cleanup.callback(signal.pthread_sigmask, signal.SIG_SETMASK, signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED))
        self._signals = _open_signals()
        cleanup.callback(os.close, self._signals)
        master, pseudo = terminal_ends
        self._streams = Streams(master, pseudo, self._on_keys, cleanup)
        os.close(master)
        os.close(pseudo)
        self._terminal = self._streams.terminal
        self._log, self._broker_log = (cleanup.enter_context(closing(Copy(log, 2, self._on_log))) for log in logs)
        self._postponed = b""
        """The log lines that wait until no full-screen program has the terminal."""
        self._received: set[int] = set()
        """The signals that the supervisor has received."""
        self._is_interrupted = False
        """Whether the user has pressed Ctrl-C."""
        self._exit_signal: int | None = None
        """The number in the init's `EXITED` packet. It stays None if the sandbox is killed."""

    def run(self) -> bool:
        """Start the program, relay until the sandbox has ended, and return whether its output could be written.

        Raises:
            OSError: The program cannot be started.
        """
        self._start()
        control = self._control.fileno()
        while True:
            self._follow_foreground()
            self._print_postponed()
            seconds = FOREGROUND_POLL_SECONDS if self._terminal else None
            ready = advance([*self._streams.active(), self._log, self._broker_log], [self._signals, control], seconds)
            if self._signals in ready:
                self._on_signal()
            if control in ready and not self._on_packet():
                return self._finish()

    @property
    def _has_keyboard(self) -> bool:
        return self._terminal is not None and self._terminal.is_taken

    def _start(self) -> None:
        if self._terminal and self._terminal.is_wanted and self._terminal.is_foreground():
            self._terminal.take()
        with suppress(ConnectionError):  # A hold has already ended the sandbox.
            socket.send_fds(self._control, [bytes([PacketKind.START, self._has_keyboard])], self._streams.inside)
        for descriptor in self._streams.inside:
            os.close(descriptor)

    def _is_screen_in_use(self) -> bool:
        return self._terminal is not None and 2 in self._terminal.streams and self._terminal.is_full_screen()

    def _print_postponed(self) -> None:
        if self._postponed and not self._is_screen_in_use():
            flush(self._streams.screen)
            text, self._postponed = self._postponed, b""
            with suppress(OSError):
                os.write(2, self._on_log(text))

    def _on_log(self, text: bytes) -> bytes:
        """Return what to write now for some log lines. While they must wait, that is the terminal's bell."""
        if self._is_screen_in_use():
            self._postponed = (self._postponed + text)[-READ_BYTES:]
            return b"\a"
        return text.replace(b"\n", b"\r\n") if self._has_keyboard and os.isatty(2) else text

    def _on_keys(self, keys: bytes) -> bytes:
        if self._terminal and self._terminal.has_interrupt(keys):
            self._is_interrupted = True
            self._tell_keeper(signal.SIGINT)
        return keys

    def _on_signal(self) -> None:
        number, origin = _SIGNAL_INFO.unpack(os.read(self._signals, _SIGNAL_INFO.size))
        self._received.add(number)
        self._tell_keeper(number)
        if number == signal.SIGINT and origin == SENT_BY_KERNEL:
            self._is_interrupted = True
        if number == signal.SIGWINCH and self._terminal:
            self._terminal.copy_size()
            if not self._has_keyboard:  # The pseudo-terminal signals only its foreground.
                self._send(PacketKind.SIGNAL_GROUP, number)
        elif number == signal.SIGCONT:
            self._received.discard(signal.SIGTSTP)  # `fg` can arrive before the report that the program has stopped.
            if self._terminal and self._terminal.is_taken and self._terminal.is_foreground():
                self._terminal.take()  # After a SIGSTOP, the shell has restored its own settings.
            self._continue()
        elif number in FORWARDED:
            self._send(PacketKind.SIGNAL_GROUP if origin == SENT_BY_KERNEL else PacketKind.SIGNAL, number)
        elif number != signal.SIGCHLD:
            self._send(PacketKind.SIGNAL_GROUP, number)

    def _on_packet(self) -> bool:
        """Handle one packet, and return whether the init is still running."""
        try:
            packet = self._control.recv(2)
        except ConnectionResetError:  # The init left packets unread. Its own last packets follow this error.
            return True
        match tuple(packet):
            case (PacketKind.NOT_STARTED, number):
                raise OSError(number, os.strerror(number))
            case (PacketKind.STOPPED, number):
                self._on_stop(number)
            case (PacketKind.EXITED, number):
                self._exit_signal = number
        return bool(packet)

    def _on_stop(self, number: int) -> None:
        if self._terminal and number in _NEEDS_TERMINAL:
            self._terminal.is_wanted = True
            if not self._terminal.is_foreground() and not self._stop(number, whole_job=True):
                self._send(PacketKind.SIGNAL_GROUP, signal.SIGHUP)  # No shell is left to hand over the terminal.
        elif self._has_keyboard or signal.SIGTSTP in self._received:
            self._received.discard(signal.SIGTSTP)
            # In raw mode, Ctrl-Z has reached only the program, but the shell waits for all commands of the job.
            self._stop(signal.SIGTSTP, whole_job=self._has_keyboard)
        else:
            return  # An unattended program must not be able to stop its supervisor.
        # If SIGCONT is pending, continue only when it is handled, so that the SIGTERM of `kill %1` is relayed first.
        if signal.SIGCONT not in signal.sigpending():
            self._continue()

    def _stop(self, number: int, *, whole_job: bool) -> bool:
        """Stop this process until it is continued. Return False if the kernel discarded the signal instead."""
        flush(self._streams.outputs + self._streams.screen)
        self._release_terminal()
        self._print_postponed()
        if signal.SIGCONT in signal.sigpending():  # A stop signal would discard it, and no shell would send another.
            return True
        os.kill(0 if whole_job else os.getpid(), number)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
        signal.pthread_sigmask(signal.SIG_BLOCK, {number})
        return signal.SIGCONT in signal.sigpending()

    def _continue(self) -> None:
        self._follow_foreground()
        self._send(PacketKind.SIGNAL_GROUP, signal.SIGCONT)

    def _follow_foreground(self) -> None:
        if not self._terminal:
            return
        if not self._terminal.is_foreground():
            self._release_terminal()
        elif self._terminal.is_wanted and not self._terminal.is_taken:
            self._terminal.take()
            self._send(PacketKind.FOREGROUND, 1)

    def _release_terminal(self) -> None:
        if self._has_keyboard:
            self._send(PacketKind.FOREGROUND, 0)
        if self._terminal:
            self._terminal.release()

    def _finish(self) -> bool:
        self._received.discard(signal.SIGTSTP)  # The program has ignored it.
        self._drain(self._streams.outputs + self._streams.screen)
        if self._terminal:
            self._streams.screen[0].close()  # No output of the program may follow the reset.
            # A killed program leaves the cursor anywhere, so the next lines start at the bottom of the screen.
            is_cut_off = self._has_keyboard and self._exit_signal is None
            # A single write would be lost if the program had filled the terminal's buffer.
            with Path(os.devnull).open() as empty, closing(Copy(empty.fileno(), self._terminal.descriptor)) as reset:
                reset.pending = self._terminal.reset_sequence() + (b"\x1b[999B\r\n" if is_cut_off else b"")
                self._drain([reset])
        if self._is_interrupted and self._exit_signal == signal.SIGINT:
            atexit.register(_die_of_interrupt, whole_job=self._has_keyboard)
        self._release_terminal()
        self._print_postponed()
        flush([self._broker_log])
        self._drain([self._log])
        for output in self._streams.outputs:
            if output.error and not isinstance(output.error, ConnectionError):
                logger.error("cannot write the program's output: %s", output.error.strerror)
                return False
        return True

    def _drain(self, copies: list[Copy]) -> None:
        deadline = time.monotonic() + DRAIN_SECONDS
        while any(copy.is_open for copy in copies):
            if self._signals in advance(copies, [self._signals], DRAIN_SECONDS):
                self._on_signal()
            if signal.SIGTSTP in self._received:  # The user stops a pager that has not read everything yet.
                self._on_stop(signal.SIGTSTP)
            if time.monotonic() > deadline and (self._exit_signal is None or self._received & TERMINATING):
                return


def _open_signals() -> int:
    """Return a descriptor that receives the blocked signals. Unlike a Python handler, it tells who sent them."""
    mask = (ctypes.c_ulong * 32)(sum(1 << (number - 1) for number in BLOCKED))
    descriptor: int = ctypes.CDLL(None, use_errno=True).signalfd(-1, mask, os.O_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "cannot receive signals")
    return descriptor


def _die_of_interrupt(*, whole_job: bool) -> None:
    """End as the program did. A shell abandons a loop or script only if Ctrl-C kills the current command."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.kill(0 if whole_job else os.getpid(), signal.SIGINT)
