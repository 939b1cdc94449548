"""What names of members, requests and certificates are made of. Actions and targets have alphabets of their own
(`replication.consensus.model`).

An identifier matches ``[A-Za-z0-9._-]{1,64}``. It is ASCII on purpose: two identifiers that look alike to a
person are then (nearly) always the same bytes, and every identifier is safe in a log line, a URI and a file name.
"""

from __future__ import annotations

import re
from typing import Final

ID_MAX_LENGTH: Final = 64
_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,64}", re.ASCII)


def is_id(text: object) -> bool:
    """Whether `text` is a legal identifier."""
    return isinstance(text, str) and _ID.fullmatch(text) is not None


def is_member_id(text: object) -> bool:
    """Whether `text` may name a member or a certificate.

    As `is_id`, but not ``.`` or ``..``: tools make a folder for each member, and those two lead out of it.
    """
    return is_id(text) and text not in (".", "..")
