"""Helpers that raise `VerificationError`."""

from __future__ import annotations

from typing import TypeVar

from replication._util.codec import decode
from replication._util.errors import MalformedError
from replication._util.text import trim
from replication.errors import VerificationError

T = TypeVar("T")


def require(condition: object, message: str) -> None:
    """Raise `VerificationError` with `message` unless `condition` is true."""
    if not condition:
        raise VerificationError(message)


def read(raw: bytes, kind: type[T], prefix: str = "", error_class: type[VerificationError] = VerificationError) -> T:
    """Decode one line of canonical JSON, ignoring the blanks around it.

    Raises:
        VerificationError: The line is malformed. The message starts with `prefix`.
    """
    try:
        return decode(trim(raw), kind)
    except MalformedError as error:
        raise error_class(f"{prefix}{error}") from error
