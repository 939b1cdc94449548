"""The environment variables of a sandbox, and the files that describe its user."""

from __future__ import annotations

import os
import pwd
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from replication.enforcer.sandbox.planning.openings import IF_SAVED
from replication.enforcer.sandbox.planning.toolchains import rustup_home
from replication.errors import UsageError

HOME: Final = Path("/run/home")
"""The private home directory, as the program sees it.

At the path of the real home directory, it would hold the mount points of the project and the toolchains. A program
could then leave links there that redirect the mounts of the next start.
"""

GIT_CONFIG: Final = Path("/run/acp/gitconfig")

_INHERITED: Final = re.compile(
    "PATH|SHELL|TERM|COLORTERM|NO_COLOR|TZ|LANG|LANGUAGE|LC_(ALL|COLLATE|CTYPE|MESSAGES|MONETARY|NUMERIC|TIME)"
    "|VIRTUAL_ENV|CONDA_PREFIX|PYENV_VERSION|JAVA_HOME|RUSTUP_TOOLCHAIN"
)
"""The variables that describe the terminal, the locale and the selected toolchains."""


def variables(passed: Collection[str], fixed: Mapping[str, str], home: Path) -> dict[str, str]:
    """Return the program's environment.

    Args:
        passed: The names that the user gave with `--env`.
        fixed: The variables that the launcher sets.
        home: The user's real home directory.

    Raises:
        UsageError: A name is invalid, or the sandbox sets that variable itself.
    """
    fixed = {"HOME": str(HOME), "GIT_CONFIG_SYSTEM": str(GIT_CONFIG), **fixed}
    for name in passed:
        if not (name.isascii() and name.isidentifier()):
            start, equals, _ = name.partition("=")  # The value may be a secret.
            raise UsageError(
                f"--env takes only a name, not {start + equals!r}. Export the variable, and give its name."
            )
        if name in fixed:
            raise UsageError(f"The sandbox sets {name} itself. Omit --env {name}. {IF_SAVED}")
    defaults = {"PATH": os.defpath, "USER": _user_name(), "LOGNAME": _user_name()}
    if os.access(rustup_home(home), os.F_OK):
        defaults["RUSTUP_HOME"] = str(rustup_home(home))
    inherited = {name: value for name, value in os.environ.items() if name in passed or _INHERITED.fullmatch(name)}
    return {**defaults, **inherited, **fixed}


def identity_files() -> dict[Path, bytes]:
    """Return the contents of the files that name the user and the host, by their paths in the sandbox."""
    name = _user_name()
    return {
        Path("/etc/passwd"): os.fsencode(f"{name}:x:{os.getuid()}:{os.getgid()}::{HOME}:/bin/sh\n"),
        Path("/etc/group"): os.fsencode(f"{name}:x:{os.getgid()}:\n"),
        # Ports are forwarded at 127.0.0.1, so a server that listens on "localhost" must not choose ::1.
        Path("/etc/hosts"): os.fsencode(f"127.0.0.1 localhost {os.uname().nodename}\n::1 ip6-localhost\n"),
        Path("/etc/nsswitch.conf"): b"passwd: files\ngroup: files\nhosts: files\n",
    }


def _user_name() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return "user"
