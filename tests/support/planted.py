"""Directories and links of another user."""

from __future__ import annotations

import os
from pathlib import Path

OTHER = 65534


def give_away(*paths: Path) -> None:
    """Give files to another user. Only root can, so any other user lets everybody write to the directories instead."""
    for path in paths:
        if os.geteuid() == 0:
            os.lchown(path, OTHER, OTHER)
        elif path.is_dir() and not path.is_symlink():
            path.chmod(0o777)


def plant(link: Path, target: Path) -> Path:
    """Create a link as another user could, in a directory of that user, and return it."""
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(target)
    give_away(link.parent, link)
    return link


def snapshot(directory: Path) -> dict[Path, tuple[int, int, bytes]]:
    """Return the mode, owner and contents of a directory and of everything in it."""
    return {
        path: (path.lstat().st_mode, path.lstat().st_uid, path.read_bytes() if path.is_file() else b"")
        for path in (directory, *directory.rglob("*"))
    }
