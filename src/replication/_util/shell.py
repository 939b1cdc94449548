"""The quoting of paths in suggested commands."""

from __future__ import annotations

import os
import shlex


def shell_quote(path: str | os.PathLike[str]) -> str:
    """Quote a path for use in a shell command that the user may copy."""
    return shlex.quote(os.fspath(path))
