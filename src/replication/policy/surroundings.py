"""Gives a policy's functions the same surroundings in every worker, whether a node or a test has started it.

A function that could reach the user's own files, through the working directory or the import path, would pass its
tests and then fail on a host that has only the copy.
"""

from __future__ import annotations

import os
import site
import sys
from contextlib import suppress
from pathlib import Path

from replication.policy.file.loading import PolicySet
from replication.policy.modules import with_original_paths
from replication.policy.source_record import read_record


def enter_policy_directory(policy_set: PolicySet) -> None:
    """Work in the directory of a policy's functions. If that is a copy, stop importing from its source."""
    if not policy_set.entries:
        return
    directory = policy_set.files[0].directory
    source = os.path.realpath(_source_directory(directory))
    if source != os.path.realpath(directory) and not _is_installed(source):
        sys.path[:] = [entry for entry in sys.path if os.path.realpath(entry) != source]
    with suppress(OSError):  # A worker that replaces another has its modules, even if the directory is gone.
        os.chdir(directory)


def _source_directory(directory: Path) -> str:
    source = read_record(directory.parent).source_of(directory.parent, directory.name)
    if source is None:
        return with_original_paths(str(directory))
    return str(source if os.path.isdir(source) else source.parent)  # noqa: PTH112  # `Path.is_dir` can raise.


def _is_installed(directory: str) -> bool:
    """Return whether a directory is on the import path of every process, as that of an editable package is."""
    files = (
        file for place in (*site.getsitepackages(), site.getusersitepackages()) for file in Path(place).glob("*.pth")
    )
    return any(directory in file.read_text(errors="replace").splitlines() for file in files)
