"""The names and the listing of archives.

To free disk space, the voters agree on a *checkpoint*, whose state replaces all blocks up to some height. Each node
first saves those blocks in an *archive*, a gzip-compressed export (see `protocol.verify.export`). An archive starts
with the genesis block or with the state of one checkpoint, and ends with the last block that the next checkpoint
replaces. Its name has the voter that wrote it, and the heights of its first and last block:

    node-1-000000000000-000000004210.jsonl.gz
    node-1-000000004211-000000009377.jsonl.gz

Operators may move archives away at any time, so a listed file can be gone when it is opened.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

DEFAULT_DIRECTORY: Final = "archives"
"""The archive directory, relative to the node directory."""

_NAME: Final = re.compile(r"(.+)-([0-9]{12})-([0-9]{12})\.jsonl\.gz", re.IGNORECASE)


class Archive(NamedTuple):
    """An archive as its name describes it. Archives sort in the order in which they form a chain.

    Attributes:
        first: The height of the first block: 0, or the height of the previous checkpoint plus 1.
        last: The height of the last block, which is the height of the checkpoint.
    """

    first: int
    last: int
    voter: str
    path: Path


def archive_name(voter: str, first: int, last: int) -> str:
    """Return the file name of a voter's archive of the blocks from `first` to `last`."""
    return f"{voter}-{first:012d}-{last:012d}.jsonl.gz"


def list_archives(directory: Path) -> list[Archive]:
    """Return the archives of all voters in a directory, oldest first. A missing directory has none.

    Raises:
        OSError: The directory cannot be read.
    """
    try:
        return parse_archives(directory.iterdir())
    except FileNotFoundError:
        return []


def parse_archives(paths: Iterable[Path]) -> list[Archive]:
    """Return the archives that the given paths name, oldest first. The files need not exist."""
    names = ((_NAME.fullmatch(path.name), path) for path in paths)
    return sorted(Archive(int(name[2]), int(name[3]), name[1], path) for name, path in names if name)


def find_gaps(archives: Iterable[Archive], height: int) -> list[tuple[int, int]]:
    """Return the first and last height of each run of blocks up to `height` that none of the archives contains."""
    gaps = []
    needed = 0
    # The empty range at the end reveals a gap after the last archive.
    for first, last in [*sorted(archive[:2] for archive in archives if archive.first <= height), (height + 1, height)]:
        if first > needed:
            gaps.append((needed, first - 1))
        needed = max(needed, last + 1)
    return gaps if height else []
