"""The record of the file or directory from which a node's policy was copied.

In a local cluster, the user edits one policy file or directory, the *source*. `acp policy reload` *installs* it, which
gives each node its own *copy* to run. The record has the digests of both sides at the last installation. If the source
no longer matches, the node reports an edit that is not active yet. If the copy no longer matches, someone has edited
the copy itself, which a reload must not mistake for an outdated copy.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from replication._util.files import read_file, write_file
from replication._util.limits import truncate_text
from replication.errors import OperatorError
from replication.policy.file.loading import POLICY_FILES
from replication.policy.settings import COPY_DIRECTORY, RECORD_FILE
from replication.policy.source_files import SourceFiles, read_copy

MAX_RECORD_BYTES: Final = 2**20


class SourceRecord(msgspec.Struct, frozen=True):
    """The content of the record. Each mapping has the digests of files, by the names that they have in a copy.

    Attributes:
        source: The path of the source. It is relative to the cluster directory if the source is inside.
        copied: The *source's* files as the last installation read them, which reveal later edits to the source.
        installed: The *copy's* files just after that installation, which reveal later edits to the copy. They can
            differ from `copied`, because a development cluster adds the policy files that ship with `acp`.
        rejected: The last version of the source that failed validation.
        rejection: The error of that validation.
    """

    source: str = ""
    copied: Mapping[str, str] = {}
    installed: Mapping[str, str] = {}
    rejected: Mapping[str, str] = {}
    rejection: str = ""

    def source_of(self, node_dir: Path, policy_file: str | None) -> Path | None:
        """Return the source of `policy_file`, or None if it has none or the node has left its cluster directory."""
        directory = node_dir.resolve().parent
        has_source = self.source and policy_file == COPY_DIRECTORY and (directory / "genesis.json").is_file()
        return directory / self.source if has_source else None

    def edits(self, source: SourceFiles) -> list[Path]:
        """Return the files of the source that were changed, added or removed since the last installation."""
        paths = {source.name_of(file): file for file in source.contents}
        # Compare the source now with the source at the last installation. `source.copy` is not the node's copy, but
        # the source's current files, under the names that a copy would give them.
        names = {name for name, _ in digests(source.copy).items() ^ self.copied.items()}
        return [paths.get(name, source.directory / name) for name in sorted(names)]


def digests(contents: Mapping[str, bytes]) -> dict[str, str]:
    """Return the SHA-256 digest of each file, by name."""
    return {name: sha256(content).hexdigest() for name, content in contents.items()}


def read_record(node_dir: Path) -> SourceRecord:
    """Return a node's record. If the record is missing or damaged, the copy counts as edited."""
    try:
        return msgspec.json.decode(read_file(node_dir / RECORD_FILE, MAX_RECORD_BYTES), type=SourceRecord)
    except (OperatorError, msgspec.DecodeError):
        return SourceRecord()


def source_paths(node_dir: Path, policy_file: str | None) -> list[str]:
    """Return the paths and patterns of the files that the next reload installs, which agents must not change."""
    record = read_record(node_dir)
    source = record.source_of(node_dir, policy_file)
    if source is None:
        return []
    is_directory = os.path.isdir(source)  # noqa: PTH112  # `Path.is_dir` can raise.
    pattern = source / "*.toml" if is_directory else source
    # A single policy file may have another name in the copy, so only its other files are taken from the record.
    names = (name for name in record.copied if is_directory or "/" in name or not Path(name).match(POLICY_FILES))
    paths = [pattern, *(pattern.parent / name for name in names)]
    return sorted({*map(os.path.normpath, paths), *map(os.path.realpath, paths)})


def is_recorded_source(node_dir: Path, path: Path) -> bool:
    """Return whether a node's copy was last installed from `path`."""
    source = read_record(node_dir).source_of(node_dir, COPY_DIRECTORY)
    return source is not None and source.resolve() == path.resolve()


def record_rejection(node_dir: Path, source: SourceFiles, error: str) -> None:
    """Record that a version of a node's source is invalid. An error in any other policy is not recorded."""
    if is_recorded_source(node_dir, source.path):
        rejected = digests(source.copy)
        record = msgspec.structs.replace(read_record(node_dir), rejected=rejected, rejection=truncate_text(error))
        write_file(node_dir / RECORD_FILE, msgspec.json.encode(record) + b"\n")


def record_source(node_dir: Path, source: SourceFiles) -> None:
    """Record that a node's copy has just been installed from `source`."""
    directory = node_dir.resolve().parent
    path = source.path.parent.resolve() / source.path.name  # The source itself may be a link that the user redirects.
    name = os.fspath(path.relative_to(directory) if path.is_relative_to(directory) else path)
    record = SourceRecord(name, digests(source.copy), digests(read_copy(node_dir / COPY_DIRECTORY, source.copy)))
    write_file(node_dir / RECORD_FILE, msgspec.json.encode(record) + b"\n")
