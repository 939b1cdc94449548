"""Gives PEM files to the `ssl` module, which takes only paths, and which reads only ASCII."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from replication._util.files import MAX_PEM_BYTES, read_file


@contextmanager
def pem_path(file: Path) -> Iterator[str]:
    """Yield a path from which the text of a file can be read once. It is a pipe, so that no key reaches a disk."""
    content = read_file(file, MAX_PEM_BYTES)
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"):
        with os.fdopen(writer, "wb") as stream:
            os.set_blocking(writer, False)  # Nothing reads yet, so a full pipe must fail.
            stream.write(content)
        try:
            yield f"/dev/fd/{reader}"
        except OSError as error:  # OpenSSL rewinds a file that it cannot parse, and `ssl` reports only that failure.
            raise OSError("the content is invalid") if error.errno == errno.ESPIPE else error from None
