"""Make a Python on Linux lack the modules and names that it lacks on macOS or Windows."""

from __future__ import annotations

from typing import Final

_ONLY_LINUX: Final = """
    os.O_PATH os.listxattr os.memfd_create os.pidfd_open os.sched_getaffinity os.setresuid os.fdatasync
    socket.SO_PEERCRED time.CLOCK_BOOTTIME
"""
_ONLY_UNIX: Final = """
    fcntl grp pwd resource termios tty pty socket.AF_UNIX signal.SIGHUP signal.SIGKILL signal.SIGQUIT os.getuid
    os.geteuid os.getegid os.fork os.register_at_fork os.killpg os.uname os.O_CLOEXEC os.O_DIRECTORY os.O_NOFOLLOW
    os.O_NONBLOCK time.clock_gettime
"""


def imitate(system: str) -> str:
    """Return the first lines of a program that runs as if `sys.platform` were `darwin` or `win32`."""
    missing = (_ONLY_LINUX + (_ONLY_UNIX if system == "win32" else "")).split()
    # These libraries are imported first, because they would load the other system's binary modules.
    return f"""
import asyncio, functools, os, shutil, signal, socket, sys, time, urllib.request, uuid, zoneinfo

socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)  # For the event loop itself.
asyncio.new_event_loop().close()  # Python 3.14 chooses the kind of event loop on first use.
sys.platform = {system!r}
for name in {missing}:
    module, _, attribute = name.partition(".")
    if attribute:
        vars(sys.modules[module]).pop(attribute, None)
    else:
        sys.modules[module] = None
"""
