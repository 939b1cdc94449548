"""The check, from inside a sandbox, that the cluster's files and the network are out of reach.

The launcher calls `expect` outside, and the sandbox's first process calls `failures` before it starts the program. That
process has only the standard library, so this module imports nothing else.
"""

# ruff: noqa: PTH116 (importing pathlib would slow down each start)

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Iterator

Expectations = dict[str, dict[str, str]]
"""The identity of each file that must be `hidden` or `read_only`, by its path. It can be sent as JSON."""

_NAMESPACES = ("net", "pid", "ipc", "mnt", "user")


def expect(hidden: Iterable[str], read_only: Iterable[str]) -> Expectations:
    """Record the identity of each protected file on the host.

    The same path can name another file in the sandbox, such as a parent directory that was created for a mount. The
    self-test therefore compares identities.
    """
    groups = {"hidden": [*hidden, *(f"/proc/self/ns/{name}" for name in _NAMESPACES)], "read_only": read_only}
    return {name: {path: found for path in paths if (found := _identity(path))} for name, paths in groups.items()}


def failures(expected: Expectations) -> list[str]:
    """Return what this process can reach although a sandboxed program must not."""
    return [*_file_failures(expected), *_network_failures()]


def _identity(path: str) -> str | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return f"{status.st_dev}:{status.st_ino}"


def _file_failures(expected: Expectations) -> Iterator[str]:
    for path, identity in expected["hidden"].items():
        if _identity(path) == identity:
            yield f"the host's {path} is visible"
    for path, identity in expected["read_only"].items():
        if _identity(path) == identity and os.access(path, os.W_OK):
            yield f"{path} is writable"
    # Only the host's root can write this file. The user ID proves nothing, because a user namespace can remap it.
    if os.access("/proc/sys/kernel/core_pattern", os.W_OK):
        yield "the program would run as the host's root user"


def _network_failures() -> Iterator[str]:
    # Connecting a datagram socket looks up a route, and sends nothing. The addresses are reserved for documentation.
    for family, address in (socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"):
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((address, 9))
        except OSError:
            continue
        yield f"there is a route to {address}"
    try:
        socket.socket(getattr(socket, "AF_VSOCK", 40)).close()  # Some builds of Python lack the constant.
    except OSError:
        return
    yield "sockets to the hypervisor are available"
