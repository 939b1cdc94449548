"""The syntax of identifiers for voters, requests and TLS certificates, and of lists of names.

An identifier matches ``[A-Za-z0-9._-]{1,64}``. It is limited to ASCII so that identifiers that look alike are almost
always equal, and so that every identifier is safe in a log line, a URI and a file name. Actions and targets have their
own syntax, in `replication.consensus.model`.
"""

from __future__ import annotations

import re
from typing import Final

ID_MAX_LENGTH: Final = 64
_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,64}", re.ASCII)


def is_id(text: object) -> bool:
    """Return whether `text` is a valid identifier."""
    return isinstance(text, str) and _ID.fullmatch(text) is not None


def is_voter_id(text: object) -> bool:
    """Return whether `text` is a valid name for a voter or a TLS certificate.

    The names ``.`` and ``..`` are excluded, because tools create a directory for each voter.
    """
    return is_id(text) and text not in (".", "..")


def split_names(text: str, *, keeps_blanks: bool = False) -> list[str]:
    """Split a list at commas and blanks, and drop empty items. Double quotes keep an item whole.

    A URL keeps its commas, unless another URL follows. With `keeps_blanks`, only commas separate the items, as
    agents' names such as `Support Bot` need.
    """
    url = r"https?://(?:[^\s,]|,(?=[^\s,])(?!https?://))*"
    more_words = r"(?:\s+[^\s,]+)*" if keeps_blanks else ""
    return [quoted or item for quoted, item in re.findall(rf'"([^"]+)"(?![^\s,])|({url}|[^\s,]+{more_words})', text)]
