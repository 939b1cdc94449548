"""The search for a writable file that is also, under another name, a file that the launcher or a voter loads.

uv and conda install packages as hard links to one cache. A project's environment and the launcher's then share the
files of every library that both use.
"""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path


def find_shared_file(writable: Collection[Path], loaded: Collection[Path]) -> tuple[Path, Path] | None:
    """Return the two names of a file that is in a `writable` directory and also in `loaded`, or None.

    A complete search would slow down each start. This one runs only if an imported module or a file in `loaded` has a
    second name, and it compares a directory in `loaded` only with directories of the same name, such as site-packages.
    """
    files = {path.stat().st_ino: path for path in loaded if _has_second_name(path)}
    modules = (getattr(module, "__file__", None) for module in list(sys.modules.values()))
    if not files and not any(_has_second_name(Path(file)) for file in modules if file):
        return None
    by_name = defaultdict(set)
    for path in loaded:
        by_name[path.name].add(path)
    # Each item is a writable directory, and the loaded directories that it corresponds to.
    pending = [(str(path), by_name[path.name]) for path in writable]
    while pending:
        directory, twins = pending.pop()
        neighbors = {entry.inode(): entry.path for twin in twins for entry in _entries(twin)}
        for entry in _entries(directory):
            if entry.is_dir(follow_symlinks=False):
                below = {twin / entry.name for twin in twins if neighbors}
                pending.append((entry.path, below | by_name[entry.name]))
            elif other := files.get(entry.inode()) or neighbors.get(entry.inode()):
                with suppress(OSError):
                    if Path(other).samefile(entry.path):
                        return Path(entry), Path(other)
    return None


def _has_second_name(path: Path) -> bool:
    try:
        return path.stat().st_nlink > 1 and path.is_file()
    except OSError:
        return False


def _entries(directory: str | Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(directory) as entries:
            return list(entries)
    except OSError:
        return []
