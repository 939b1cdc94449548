"""A system call filter for the ways out that namespaces leave open.

* Some socket families ignore network namespaces. AF_VSOCK reaches the host of a virtual machine.
* io_uring creates sockets without a system call that a filter could see.
* The session's keyring is inherited, and can hold Kerberos tickets and other credentials.
* TIOCSTI and TIOCLINUX type into a terminal.
* A lease, which needs no write access, blocks each process outside that opens the file. That includes `acp propose`.
* SO_LINGER blocks the process that closes a socket last, and the program can send its sockets to the broker.
* splice, sendfile and userfaultfd can sleep with a pipe locked. Not even SIGKILL then ends the pipe's reader.

The filter does not try to reduce the kernel's attack surface. Its format is classic BPF, as described in seccomp(2).
"""

from __future__ import annotations

import errno
import struct
from typing import Final, NamedTuple


class Architecture(NamedTuple):
    """The AUDIT_ARCH value of a processor, and the numbers of its system calls."""

    audit: int
    socket: int
    socketpair: int
    setsockopt: int
    ioctl: int
    fcntl: int
    keyring: tuple[int, int, int]
    pipe_locking: tuple[int, int, int]


ARCHITECTURES: Final = {
    "x86_64": Architecture(
        0xC000003E,
        socket=41,
        socketpair=53,
        setsockopt=54,
        ioctl=16,
        fcntl=72,
        keyring=(248, 249, 250),
        pipe_locking=(275, 40, 323),
    ),
    "aarch64": Architecture(
        0xC00000B7,
        socket=198,
        socketpair=199,
        setsockopt=208,
        ioctl=29,
        fcntl=25,
        keyring=(217, 218, 219),
        pipe_locking=(76, 71, 282),
    ),
}

_IO_URING: Final = (425, 426, 427)
_X32_CALLS: Final = 0x40000000
_FAMILIES: Final = (1, 2, 10, 16)  # AF_UNIX, AF_INET, AF_INET6, AF_NETLINK
_TYPING: Final = (0x5412, 0x541C)  # TIOCSTI, TIOCLINUX
_LEASES: Final = (1024, 1040)  # F_SETLEASE, F_SETDELEG
_SOL_SOCKET, _SO_LINGER = 1, 13

# Offsets in struct seccomp_data. The kernel ignores the upper halves of these arguments, so the filter must too.
_NUMBER, _ARCHITECTURE, _FIRST_ARGUMENT, _SECOND_ARGUMENT, _THIRD_ARGUMENT = 0, 4, 16, 24, 32
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_AT_LEAST, _RETURN = 0x20, 0x15, 0x35, 0x06
_ALLOW, _ERRNO, _KILL = 0x7FFF0000, 0x00050000, 0x80000000
_INSTRUCTION: Final = struct.Struct("=HBBI")


def compile_filter(architecture: Architecture) -> bytes:
    """Return the filter. It kills 32-bit programs, whose system calls have other numbers."""
    allow = _statement(_RETURN, _ALLOW)
    sockets = [
        _statement(_LOAD, _FIRST_ARGUMENT),
        *(_when(_JUMP_IF_EQUAL, family, allow) for family in _FAMILIES),
        _fail(errno.EAFNOSUPPORT),
    ]
    # Many programs treat a failure of SO_LINGER as fatal, so the call succeeds without an effect.
    options = [
        _statement(_LOAD, _SECOND_ARGUMENT),
        _when(_JUMP_IF_EQUAL, _SOL_SOCKET, _skip_call_if(_THIRD_ARGUMENT, (_SO_LINGER,), error=0)),
        allow,
    ]
    calls = [
        _statement(_LOAD, _NUMBER),
        _when(_JUMP_IF_AT_LEAST, _X32_CALLS, _fail(errno.ENOSYS)),
        *(_when(_JUMP_IF_EQUAL, number, _fail(errno.ENOSYS)) for number in _IO_URING + architecture.keyring),
        # After EINVAL, libraries copy the data with read and write.
        *(_when(_JUMP_IF_EQUAL, number, _fail(errno.EINVAL)) for number in architecture.pipe_locking),
        _when(_JUMP_IF_EQUAL, architecture.socket, *sockets),
        _when(_JUMP_IF_EQUAL, architecture.socketpair, *sockets),
        _when(_JUMP_IF_EQUAL, architecture.setsockopt, *options),
        _when(_JUMP_IF_EQUAL, architecture.ioctl, _skip_call_if(_SECOND_ARGUMENT, _TYPING, errno.EPERM)),
        _when(_JUMP_IF_EQUAL, architecture.fcntl, _skip_call_if(_SECOND_ARGUMENT, _LEASES, errno.EPERM)),
        allow,
    ]
    native = _when(_JUMP_IF_EQUAL, architecture.audit, *calls)
    return _statement(_LOAD, _ARCHITECTURE) + native + _statement(_RETURN, _KILL)


def _skip_call_if(argument: int, values: tuple[int, ...], error: int) -> bytes:
    """Return BPF instructions that fail a system call with `error` if `argument` is in `values`, or else allow it."""
    checks = b"".join(_when(_JUMP_IF_EQUAL, value, _fail(error)) for value in values)
    return _statement(_LOAD, argument) + checks + _statement(_RETURN, _ALLOW)


def _statement(code: int, value: int) -> bytes:
    return _INSTRUCTION.pack(code, 0, 0, value)


def _fail(number: int) -> bytes:
    return _statement(_RETURN, _ERRNO | number)


def _when(comparison: int, value: int, *instructions: bytes) -> bytes:
    """Return code that skips `instructions` unless the loaded word passes the comparison with `value`."""
    body = b"".join(instructions)
    return _INSTRUCTION.pack(comparison, 0, len(body) // _INSTRUCTION.size, value) + body
