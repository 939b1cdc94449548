"""Looks at files that a sandboxed program could have written, or is still writing.

Such a file may be a pipe that blocks its reader, a huge sparse file, or a chain of symbolic links.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from replication._util.host.descriptors import opened
from replication._util.host.linux import O_PATH

MAX_READ_BYTES: Final = 1024 * 1024


@contextlib.contextmanager
def held(path: Path) -> Iterator[Path]:
    """Yield a link that keeps leading to the current target of `path`, even if `path` is replaced."""
    with opened(path, O_PATH) as descriptor:
        yield Path(f"/proc/self/fd/{descriptor}")


def resolve(path: Path) -> Path | None:
    """Return `path` without symbolic links, or None if it leads nowhere.

    The kernel resolves the path, because `Path.resolve` silently stops following links beyond the longest path name.
    """
    try:
        with held(path) as link:
            return link.readlink()
    except (OSError, ValueError):
        return None


def read_text(path: Path) -> str:
    """Return the first `MAX_READ_BYTES` of a readable, regular file, and an empty string for anything else."""
    with contextlib.suppress(OSError, ValueError), held(path) as link:
        if link.is_file():
            with link.open("rb") as file:
                return os.fsdecode(file.read(min(link.stat().st_size, MAX_READ_BYTES)))
    return ""
