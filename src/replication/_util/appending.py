"""Appends to the logs that a user may also open and save in an editor."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from replication._util.files import atomic_write, sync_directory
from replication._util.paths import open_file, read_bytes, real_path
from replication._util.text import decode_text, is_utf8
from replication.errors import OperatorError


def append_lines(path: Path, lines: bytes) -> None:
    """Append lines in UTF-8 durably. A file that was saved in UTF-16 is first converted, and keeps its mode."""
    with open_file(path, "a+b") as file:
        size = file.tell()
        if not lines:
            return
        if size and not is_utf8(os.pread(file.fileno(), 4, 0)):
            with atomic_write(real_path(path)) as converted:
                os.fchmod(converted.fileno(), stat.S_IMODE(os.fstat(file.fileno()).st_mode))
                converted.write(decode_text(read_bytes(path), path, OperatorError).encode())
            append_lines(path, lines)
            return
        if size and os.pread(file.fileno(), 1, size - 1) != b"\n":
            file.write(b"\n")  # An editor or a crash may have removed the final newline.
        file.write(lines)
        file.flush()
        os.fsync(file.fileno())
    if not size:
        sync_directory(path.parent)
