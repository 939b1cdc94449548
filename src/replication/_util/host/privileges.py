"""Dropping the privileges of root."""

from __future__ import annotations

import ctypes
import fcntl
import os
import pwd
import re
import resource
import struct
import sys
import termios
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from replication._util.host.linux import CLONE_NEWNS, KEYCTL_JOIN_SESSION_KEYRING, PR_SET_NO_NEW_PRIVS, SYS_KEYCTL
from replication.errors import OperatorError

_KEPT_VARIABLE: Final = re.compile(
    r"(?:ACP|GRPC|LC|SSL_CERT)_(?!.*TOKEN).*|COLORTERM|COLUMNS|LANG|NO_COLOR|PATH|TERM|TZ"
)
"""The environment variables that survive a change of user. Root's other variables may hold secrets."""

_SYS_MOUNT_SETATTR: Final = 442
_SYS_LANDLOCK_CREATE_RULESET: Final = 444
_SYS_LANDLOCK_RESTRICT_SELF: Final = 446


def confine(writable: Sequence[Path]) -> bool:
    """Make all but some directories read-only for this process of root and its children, as `ProtectSystem` does.

    Returns:
        Whether that was possible. It needs CAP_SYS_ADMIN and Linux 5.12.
    """
    libc = ctypes.CDLL(None)
    bind, recursive, private = 0x1000, 0x4000, 0x40000  # MS_BIND, MS_REC and MS_PRIVATE

    def set_read_only(path: Path, value: bool) -> int:
        attributes = struct.pack("4Q", value, not value, 0, 0)  # MOUNT_ATTR_RDONLY is 1, and AT_RECURSIVE is 0x8000.
        return int(libc.syscall(_SYS_MOUNT_SETATTR, -1, bytes(path), 0x8000, attributes, len(attributes)))

    if (
        libc.unshare(CLONE_NEWNS)
        or libc.mount(None, b"/", None, recursive | private, None)
        or any(libc.mount(bytes(path), bytes(path), None, bind | recursive, None) for path in writable)
        or set_read_only(Path("/"), True)
    ):
        return False
    for path in writable:
        set_read_only(path, False)
    # The user's other processes have writable mounts, which ptrace and /proc/PID/root would reach. Every Landlock
    # ruleset closes both ways, so this one forbids only the creation of block devices. Some kernels lack Landlock.
    if (ruleset := libc.syscall(_SYS_LANDLOCK_CREATE_RULESET, struct.pack("Q", 1 << 11), 8, 0)) >= 0:
        libc.syscall(_SYS_LANDLOCK_RESTRICT_SELF, ruleset, 0)
    return True


def become(user: str, directory: Path = Path("/")) -> None:
    """Change the user of this process from root to the system user `user`, permanently, and enter `directory`.

    Linux does not let that user trace a process that has changed its user ID, so this process can keep using root's
    terminal. A program that it executes, such as a policy's worker, has no such protection, and therefore inherits
    neither the terminal nor root's environment and keyring.

    Raises:
        OperatorError: The user does not exist.
    """
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        raise OperatorError(f"The user {user} does not exist. Run deploy/systemd/install.sh again.") from None
    # Disable core dumps. The new user could cause one with SIGABRT, and read what this process loaded as root.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    _hide_terminal()
    # Root creates the empty keyring, because the new user could make the call fail by filling its own key quota.
    ctypes.CDLL(None).syscall(SYS_KEYCTL, KEYCTL_JOIN_SESSION_KEYRING, None)
    ctypes.CDLL(None).prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)  # The units set this too.
    os.chdir(directory)
    os.umask(0o077)
    os.setgroups([])
    os.setresgid(account.pw_gid, account.pw_gid, account.pw_gid)
    os.setresuid(account.pw_uid, account.pw_uid, account.pw_uid)
    kept = {name: value for name, value in os.environ.items() if _KEPT_VARIABLE.fullmatch(name)}
    os.environ.clear()
    os.environ.update(kept, HOME=account.pw_dir, USER=user, LOGNAME=user)


def _hide_terminal() -> None:
    """Keep the terminal from the programs that this process executes, which could type into it or read from it."""
    # Giving up the controlling terminal closes the way through /dev/tty. The process stays in its process group, so it
    # still gets Ctrl-C. A session leader would hang up the terminal instead, and must fork before it runs a program.
    if os.getsid(0) != os.getpid():
        with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:  # There may be no terminal.
            fcntl.ioctl(terminal, termios.TIOCNOTTY)
    os.set_inheritable(0, False)
    os.set_inheritable(1, False)
    # Programs need a descriptor 2, so they get /dev/null, and this process continues on a private copy.
    sys.stderr = os.fdopen(os.dup(2), "w", buffering=1, encoding=sys.stderr.encoding, errors="backslashreplace")
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
