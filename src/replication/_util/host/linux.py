"""Features of Linux that `os` lacks, always or if Python was built for an old C library, as conda's builds are."""

from __future__ import annotations

import os
from typing import Final

O_PATH: Final[int] = getattr(os, "O_PATH", 0o10000000)
"""The flag that opens a file only as a location, which needs no permission to read it."""

PR_SET_PDEATHSIG: Final = 1
"""The option of prctl(2) that sends a process a signal when its parent ends."""

PR_SET_CHILD_SUBREAPER: Final = 36
"""The option of prctl(2) that makes a process the parent of its orphaned descendants."""

PR_SET_NO_NEW_PRIVS: Final = 38
"""The option of prctl(2) after which set-user-ID programs, such as sudo, give a process no privileges."""

SYS_KEYCTL: Final = {"x86_64": 250, "i686": 288, "armv7l": 311, "ppc64le": 271, "s390x": 280}.get(
    os.uname().machine, 219
)
"""The number of keyctl(2), for which the C library has no function. Newer architectures, such as arm64, share 219."""

KEYCTL_JOIN_SESSION_KEYRING: Final = 1
"""The operation of keyctl(2) that, without a name, gives a process a new and empty session keyring."""

CLONE_NEWNS: Final = 0x20000
"""The flag of unshare(2) that gives a process its own copy of the mounts."""
