"""Reads the file of `--header-file`. Any part of a line may be a secret, so an error names only the line's number."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

from replication._util.files import read_private
from replication.errors import UsageError

_PROTOCOL_HEADERS: Final = frozenset(
    {"connection", "content-encoding", "content-length", "expect", "host", "proxy-authorization"}
    | {"transfer-encoding", "upgrade"}
)
"""The headers that describe the connection or the framing of the body."""

_HEADER: Final = re.compile(r"([A-Za-z0-9!#$%&*+.^_`|~-]+)\s*:\s*(.*)")


def read_headers(path: Path, reserved: Collection[str]) -> dict[str, str]:
    """Return the `Name: value` lines of a private file, without blank lines and comments.

    Raises:
        KeyFileError: The file is unreadable, or other users can access it.
        UsageError: The file has no header, a malformed or repeated one, or one of the `reserved` names.
    """
    if ":" in str(path) and not path.exists():
        raise UsageError("--header-file names no file. Put the header in a file, and give that file's path.")
    headers: dict[str, str] = {}
    for number, line in enumerate(read_private(path).decode().splitlines(), 1):
        if (line := line.strip()) and not line.startswith("#"):
            name, value = match.groups() if (match := _HEADER.fullmatch(line)) else ("", "")
            if problem := _problem(name.lower(), value, reserved, headers):
                raise UsageError(f"Line {number} of {path} {problem}.")
            headers[name] = value
    if not headers:
        raise UsageError(f"{path} has no header. Add a line such as 'Authorization: Bearer TOKEN'.")
    return headers


def _problem(name: str, value: str, reserved: Collection[str], earlier: Collection[str]) -> str:
    if not name:
        return "is not a header. Write it as 'Name: value', on one line and without quotes"
    if name in _PROTOCOL_HEADERS or name in map(str.lower, reserved):
        source = "takes from the user name and password in the URL" if name == "authorization" else "sets itself"
        return f"sets {name.title()}, which the executor {source}. Remove the line"
    if name in map(str.lower, earlier):
        return "repeats an earlier header. Keep only one of them"
    if value.lower() in ("", "basic", "bearer"):
        return "has no value or token. Add it, or remove the line"
    if not re.fullmatch(r"[\t -~]+", value):
        return "has a character that is not printable ASCII. Type the value again"
    if value[0] in "'\"" or re.search(r"\s#(\s|$)", value):
        return "has quotes or a comment, which would be sent as part of the value. Remove them"
    return ""
