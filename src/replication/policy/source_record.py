"""The record of the file from which a node's policy file was copied.

In a local cluster, the user edits one source file, and each node runs its own copy. The record lets the node report an
edit of the source file, and lets `acp policy reload` tell an outdated copy from an edited one.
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

RECORD_FILE: Final = "policy-source.json"
MAX_RECORD_BYTES: Final = 64 * 1024


class SourceRecord(msgspec.Struct, frozen=True):
    """The content of the record.

    Attributes:
        source: The path of the source file. It is relative to the cluster directory if the file is inside.
        copy: The name of the file in the node directory to which the source was last copied.
        installed: The SHA-256 digest of each copy at the time of its installation, by file name.
        rejected: The SHA-256 digest of the last version of the source that failed validation.
        rejection: The error of that validation.
    """

    source: str = ""
    copy: str = ""
    installed: Mapping[str, str] = {}
    rejected: str = ""
    rejection: str = ""

    def has_installed(self, name: str, content: bytes) -> bool:
        """Return whether `content` is what was last installed under a file name."""
        return self.installed.get(name) == sha256(content).hexdigest()

    def source_of(self, node_dir: Path, policy_file: str | None) -> Path | None:
        """Return the source of `policy_file`, or None if it has none or the node has left its cluster directory."""
        directory = node_dir.resolve().parent
        is_followed = self.source and policy_file == self.copy and (directory / "genesis.json").is_file()
        return directory / self.source if is_followed else None


def read_record(node_dir: Path) -> SourceRecord:
    """Return a node's record. If the record is missing or damaged, every copy counts as edited."""
    try:
        return msgspec.json.decode(read_file(node_dir / RECORD_FILE, MAX_RECORD_BYTES), type=SourceRecord)
    except (OperatorError, msgspec.DecodeError):
        return SourceRecord()


def record_rejection(node_dir: Path, source: Path, content: bytes, error: str) -> None:
    """Record that a version of a node's source file is invalid. An error in any other file is not recorded."""
    record = read_record(node_dir)
    followed = record.source_of(node_dir, record.copy)
    if followed is not None and followed.resolve() == source.resolve():
        record = msgspec.structs.replace(record, rejected=sha256(content).hexdigest(), rejection=truncate_text(error))
        write_file(node_dir / RECORD_FILE, msgspec.json.encode(record) + b"\n")


def record_source(copy: Path, source: Path) -> None:
    """Record that a policy file in a node directory has just been copied from `source`."""
    node_dir = copy.parent
    directory = node_dir.resolve().parent
    path = source.parent.resolve() / source.name  # The file itself may be a link that the user redirects.
    installed = {**read_record(node_dir).installed, copy.name: sha256(copy.read_bytes()).hexdigest()}
    name = os.fspath(path.relative_to(directory) if path.is_relative_to(directory) else path)
    write_file(node_dir / RECORD_FILE, msgspec.json.encode(SourceRecord(name, copy.name, installed)) + b"\n")
