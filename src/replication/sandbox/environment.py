"""The environment variables of a sandbox, and the files that describe its user."""

from __future__ import annotations

import os
import pwd
import re
import subprocess
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from replication.errors import UsageError
from replication.sandbox.paths import find_trusted_program
from replication.sandbox.toolchains import rustup_home

HOME: Final = Path("/run/home")
"""The private home directory, as the program sees it.

At the path of the real home directory, it would hold the mount points of the project and the toolchains. A program
could then leave links there that redirect the mounts of the next start.
"""

GIT_SECONDS: Final = 2.0
"""The time for reading the user's git identity. A named pipe in the project's repository can make git block."""

_GIT_CONFIG: Final = Path("/run/acp/gitconfig")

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
    fixed = {"HOME": str(HOME), "GIT_CONFIG_SYSTEM": str(_GIT_CONFIG), **fixed}
    for name in passed:
        if not (name.isascii() and name.isidentifier()):
            start, equals, _ = name.partition("=")  # The value may be a secret.
            raise UsageError(
                f"--env takes only a name, not {start + equals!r}. Export the variable, and give its name."
            )
        if name in fixed:
            raise UsageError(f"The sandbox sets {name} itself. Omit --env {name}, or use --reset if it was saved.")
    defaults = {"PATH": os.defpath, "USER": _user_name(), "LOGNAME": _user_name()}
    if os.access(rustup_home(home), os.F_OK):
        defaults["RUSTUP_HOME"] = str(rustup_home(home))
    inherited = {name: value for name, value in os.environ.items() if name in passed or _INHERITED.fullmatch(name)}
    return {**defaults, **inherited, **fixed}


def identity_files(project: Path, untrusted: Collection[Path]) -> dict[Path, bytes]:
    """Return the contents of the files that name the user and the host, by their paths in the sandbox."""
    name = _user_name()
    return {
        Path("/etc/passwd"): os.fsencode(f"{name}:x:{os.getuid()}:{os.getgid()}::{HOME}:/bin/sh\n"),
        Path("/etc/group"): os.fsencode(f"{name}:x:{os.getgid()}:\n"),
        Path("/etc/hosts"): os.fsencode(f"127.0.0.1 localhost {os.uname().nodename}\n::1 localhost\n"),
        Path("/etc/nsswitch.conf"): b"passwd: files\ngroup: files\nhosts: files\n",
        _GIT_CONFIG: b"[include]\npath = /etc/gitconfig\n[user]\n" + _git_identity(project, untrusted),
    }


def _user_name() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return "user"


def _git_identity(project: Path, untrusted: Collection[Path]) -> bytes:
    """Return the name and email address in the user's git configuration. Its other settings can hold tokens."""
    git = find_trusted_program("git", untrusted)
    if git is None:
        return b""
    # The project selects the user's conditional includes. This command runs no hook or helper of a repository.
    query = ["-C", str(project), "config", "--global", "--includes", "--null", "--get-regexp", r"^user\.(name|email)$"]
    names = os.environ.keys() & {"HOME", "XDG_CONFIG_HOME", "GIT_CONFIG_GLOBAL"}
    try:
        output = subprocess.run(  # noqa: S603
            [str(git), *query],
            cwd="/",  # A version manager's wrapper would let the project choose the program.
            env={name: os.environ[name] for name in names},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_SECONDS,
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return b""  # Git asks for the identity at the first commit.
    settings = re.findall(rb"user\.(name|email)\n([^\0\n]*)\0", output)
    return b"".join(b'%s = "%s"\n' % (key, re.sub(rb'["\\]', rb"\\\g<0>", value)) for key, value in settings)
