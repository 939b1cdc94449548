"""The first process in a sandbox: it runs the self-test, starts the program, and passes signals to it.

This file runs as a script under `python -I -S`, so it imports only the standard library. As process 1 of a PID
namespace, the init cannot be stopped or killed by a signal from inside. When it exits, the kernel kills all the others.

The init and the supervisor exchange packets on a Unix socket. The first byte of a packet is a `PacketKind`. Enforcement
does not depend on anything that the init says or does after `START`.
"""

# ruff: noqa: PTH103, PTH104, PTH108, PTH114, PTH120, PTH208, PTH211 (importing pathlib would slow down each start)

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import select
import signal
import socket
import sys
import termios
import threading
from contextlib import suppress
from enum import IntEnum, auto
from typing import Any, Final, NoReturn

_PR_SET_DUMPABLE: Final = 4


class PacketKind(IntEnum):
    """The kind of a packet. The second byte of a packet is a number, if its kind has one."""

    READY = auto()
    """From the init, with descriptors: both ends of a pseudo-terminal, and then the sockets for `Broker.serve`."""
    START = auto()
    """To the init, with the program's standard streams. The number is 1 if the program starts in the foreground."""
    NOT_STARTED = auto()
    """From the init, with the `errno` of the failed attempt to run the program."""
    STOPPED = auto()
    """From the init, with the signal that stopped the program."""
    EXITED = auto()
    """From the init, with the signal that killed the program, or 0."""
    SIGNAL = auto()
    """To the init, with a signal for the program."""
    SIGNAL_GROUP = auto()
    """To the init, with a signal for the program's process group."""
    FOREGROUND = auto()
    """To the init. The number is 1 if the program may now use its terminal, and 0 if an attempt must stop it."""


def main(settings: dict[str, Any]) -> NoReturn:
    """Run the program, and exit with its exit code as a shell reports it."""
    control = socket.socket(fileno=settings["control"])
    control.set_inheritable(False)
    _close_other_descriptors(control.fileno())
    _run_self_test(settings)
    # The program has the same user, and could otherwise trace this process or take its descriptors.
    if ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0):
        sys.exit("cannot protect the init from tracing")
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGCHLD})
    os.setsid()

    for link, target in settings["home_links"].items():
        _link(link, target)
    master, terminal = os.openpty()
    requests, supplier = socket.socketpair(type=socket.SOCK_SEQPACKET)
    listeners = [socket.create_server(("127.0.0.1", port), backlog=socket.SOMAXCONN) for port in settings["ports"]]
    sockets = [one.detach() for one in (supplier, *listeners)]
    socket.send_fds(control, [bytes([PacketKind.READY])], [master, terminal, *sockets])
    for descriptor in (master, *sockets):
        os.close(descriptor)
    packet, streams, _, _ = socket.recv_fds(control, 2, 3)
    if not packet:
        os._exit(1)
    if any(map(os.isatty, streams)):
        fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)

    started, starting = os.pipe()
    program = os.fork()
    if program == 0:
        try:
            os.setpgid(0, 0)
            if packet[1]:
                os.tcsetpgrp(terminal, os.getpid())
            _execute(settings["command"], settings["environment"], streams)
        except OSError as error:
            control.send(bytes([PacketKind.NOT_STARTED, error.errno or 0]))
        os._exit(1)
    for descriptor in (starting, *streams):
        os.close(descriptor)
    os.read(started, 1)  # The program's process group must exist before a signal is sent to it.
    threading.Thread(target=_supply_sockets, args=[requests], daemon=True).start()
    _serve(control, program, terminal)


def _link(link: str, target: str) -> None:
    """Create a link in the private home directory. Outside, the links of an earlier run could redirect the write."""
    try:
        if os.path.realpath(link) != target:
            # A linked parent could lead to the user's own files, which must not be replaced.
            for depth in range(2, link.count("/") + 1):
                if os.path.islink(parent := "/".join(link.split("/")[:depth])):
                    os.unlink(parent)
            os.makedirs(os.path.dirname(link), exist_ok=True)
            if os.path.lexists(link):
                os.rename(link, f"{link}.{os.urandom(4).hex()}.replaced")
            os.symlink(target, link)
    except OSError as error:
        if os.path.realpath(link) != target:  # A simultaneous run may have been faster.
            sys.exit(f"{link} cannot be created: {error.strerror}. Delete the agent's home directory with --reset.")


def _supply_sockets(requests: socket.socket) -> None:
    """Answer each request of the broker with a new socket, which can connect only within the sandbox's network."""
    with requests, suppress(OSError):
        while requests.recv(1):
            with socket.socket() as created:
                socket.send_fds(requests, [b"."], [created.fileno()])


def _close_other_descriptors(control: int) -> None:
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor not in {0, 1, 2, control}:
            with suppress(OSError):  # The listing includes its own descriptor.
                os.close(descriptor)


def _run_self_test(settings: dict[str, Any]) -> None:
    module: dict[str, Any] = {}
    exec(settings["self_test_source"], module)  # noqa: S102  # The supervisor sends the source of `self_test`.
    if failures := module["failures"](settings["self_test"]):
        sys.exit("the self-test failed: " + "; ".join(failures))


def _execute(command: list[str], environment: dict[str, str], streams: list[int]) -> NoReturn:
    for target, descriptor in enumerate(streams):
        os.dup2(descriptor, target)
        os.close(descriptor)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these signals, and a program would inherit that.
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.execvpe(command[0], command, environment)  # noqa: S606  # The user chooses the command.


def _serve(control: socket.socket, program: int, terminal: int) -> NoReturn:
    wakeups, wake = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    foreground = program  # A shell passes the terminal on to another process group.
    while True:
        _reap(control, program)
        if control.fileno() not in select.select([control.fileno(), wakeups], [], [])[0]:
            os.read(wakeups, 4096)
            continue
        with suppress(OSError):  # The processes may have exited, or the terminal may have hung up.
            match tuple(control.recv(2)):
                case (PacketKind.SIGNAL, number):
                    os.kill(program, number)
                case (PacketKind.SIGNAL_GROUP, number):
                    os.killpg(os.getpgid(program), number)
                case (PacketKind.FOREGROUND, 1):
                    os.tcsetpgrp(terminal, program)  # In case the other process group no longer exists.
                    os.tcsetpgrp(terminal, foreground)
                case (PacketKind.FOREGROUND, 0):
                    foreground = os.tcgetpgrp(terminal)
                    os.tcsetpgrp(terminal, os.getpid())
                case _:  # The supervisor has died.
                    os._exit(128 + signal.SIGKILL)


def _reap(control: socket.socket, program: int) -> None:
    """Collect the children that have exited, report a stop of the program, and exit if the program has exited."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
        if pid == 0:
            return
        if pid == program and os.WIFSTOPPED(status):
            send_message(control, PacketKind.STOPPED, os.WSTOPSIG(status))
        elif pid == program:
            code = os.waitstatus_to_exitcode(status)
            send_message(control, PacketKind.EXITED, max(0, -code))
            os._exit(code if code >= 0 else 128 - code)


def send_message(control: socket.socket, message: PacketKind, number: int) -> None:
    """Send a message without waiting, because the other side may be suspended or may have exited."""
    with suppress(OSError):
        control.send(bytes([message, number]), socket.MSG_DONTWAIT)


if __name__ == "__main__":
    main(json.load(sys.stdin))
