"""The search for a writable file that is also, under another name, a file that the launcher or a voter loads.

uv and conda install packages as hard links to one cache. A project's environment and the launcher's then share the
files of every library that both use.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path


def find_shared_file(writable: Collection[Path], loaded: Collection[Path]) -> tuple[Path, Path] | None:
    """Return the two names of a file that is in a `writable` directory and also in `loaded`, or None.

    Reading every directory would slow down each start. The search therefore runs only if an imported module, or a
    file that `loaded` names directly, has a second name.
    """
    linked = list(filter(_has_second_name, loaded))
    modules = (getattr(module, "__file__", None) for module in list(sys.modules.values()))
    if not linked and not any(_has_second_name(Path(file)) for file in modules if file):
        return None
    names = {entry.inode(): entry.path for entry in _files(set(loaded))}
    names |= {path.stat().st_ino: str(path) for path in linked}
    for entry in _files(writable):
        with suppress(OSError):
            if (name := names.get(entry.inode())) and Path(name).samefile(entry):
                return Path(entry), Path(name)
    return None


def _has_second_name(path: Path) -> bool:
    try:
        return path.stat().st_nlink > 1 and path.is_file()
    except OSError:
        return False


def _files(directories: Iterable[Path]) -> Iterator[os.DirEntry[str]]:
    pending = list(map(str, directories))
    while pending:
        with suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                else:
                    yield entry
