"""What names of voters, requests and certificates are made of. Actions and targets have alphabets of their own
(`replication.consensus.model`).

An identifier matches ``[A-Za-z0-9._-]{1,64}``. It is ASCII on purpose: two identifiers that look alike to a
approver are then (nearly) always the same bytes, and every identifier is safe in a log line, a URI and a file name.
"""

from __future__ import annotations

import re
from typing import Final

ID_MAX_LENGTH: Final = 64
_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,64}", re.ASCII)


def is_id(text: object) -> bool:
    """Whether `text` is a legal identifier."""
    return isinstance(text, str) and _ID.fullmatch(text) is not None


def is_voter_id(text: object) -> bool:
    """Whether `text` may name a voter or a certificate.

    As `is_id`, but not ``.`` or ``..``: tools make a directory for each voter, and those two lead out of it.
    """
    return is_id(text) and text not in (".", "..")
