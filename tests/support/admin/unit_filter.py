"""Run a program under the system call filter of a shipped unit, without systemd as the init process.

    python -m tests.support.admin.unit_filter UNIT PROGRAM [ARGUMENT...]

The filter covers `SystemCallFilter` and `RestrictAddressFamilies`, and every child process inherits it.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

UNITS = Path(__file__).parents[3] / "deploy" / "systemd"

_ALLOW = 0x7FFF0000
_FAIL_WITH = 0x00050000
_EQUAL = 4
_MAX_FAMILY = 64


class _Comparison(ctypes.Structure):
    _fields_ = (("argument", ctypes.c_uint), ("operator", ctypes.c_int), ("values", ctypes.c_uint64 * 2))


def _settings(unit: str, name: str) -> list[str]:
    return re.findall(rf"^{name}=(.*)$", (UNITS / unit).read_text(encoding="utf-8"), re.M)


def _calls(names: list[str]) -> set[str]:
    """Return the system calls of a list that can include systemd's groups."""
    calls = {name for name in names if not name.startswith("@")}
    for group in set(names) - calls:
        listing = subprocess.check_output(["systemd-analyze", "syscall-filter", group], text=True)
        calls |= _calls(re.findall(r"^ +([@\w-]+)$", listing, re.M))
    return calls


def restrict(unit: str) -> None:
    """Apply a unit's filter to this process."""
    allowed = _calls(["@default"])
    for line in _settings(unit, "SystemCallFilter"):
        calls = _calls(line.removeprefix("~").split())
        allowed = allowed - calls if line.startswith("~") else allowed | calls
    [error] = _settings(unit, "SystemCallErrorNumber")
    [families] = _settings(unit, "RestrictAddressFamilies")

    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(_ALLOW))

    def deny(call: str, number: int, *conditions: _Comparison) -> None:
        if (code := seccomp.seccomp_syscall_resolve_name(call.encode())) >= 0:  # Others are of other architectures.
            array = (_Comparison * len(conditions))(*conditions)
            assert seccomp.seccomp_rule_add_array(rules, _FAIL_WITH | number, code, len(conditions), array) == 0

    for call in _calls(["@known"]) - allowed:
        deny(call, getattr(errno, error))
    for family in set(range(_MAX_FAMILY)) - {getattr(socket, name) for name in families.split()}:
        deny("socket", errno.EAFNOSUPPORT, _Comparison(0, _EQUAL, (family, 0)))
    assert seccomp.seccomp_load(rules) == 0


if __name__ == "__main__":
    restrict(sys.argv[1])
    os.execv(sys.argv[2], sys.argv[2:])
