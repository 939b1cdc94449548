"""Console authentication. A link works once and opens a session, which the browser keeps as a cookie.

Only hashes of the secrets are stored, in one private file per approver or device. Deleting it ends the session at once.
"""

from __future__ import annotations

import secrets
import time
from hashlib import sha256
from pathlib import Path
from typing import Final

from replication._util.codec import MalformedError, Part, decode, encode
from replication._util.files import KeyFileError, read_private, write_private
from replication._util.names import is_voter_id
from replication.errors import CallerError

LINK_SECONDS: Final = 15 * 60
SESSION_SECONDS: Final = 12 * 3600


class Pass(Part, frozen=True):
    """A link or session: the SHA-256 of its `secret`, and its expiry in seconds since the Unix epoch."""

    secret: str
    is_link: bool
    until: int


class SessionStore:
    """Links and sessions, stored in `directory` by their holder's name."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def invite(self, name: str) -> str:
        """Create a link and return its secret. Any earlier link or session of `name` becomes invalid."""
        return self._give(name, LINK_SECONDS, is_link=True)

    def enter(self, secret: str) -> str | None:
        """Exchange a link's secret for a session's, once; None if the link is invalid or expired."""
        name = self.invited(secret)
        return None if name is None else self.open(name)

    def invited(self, secret: str) -> str | None:
        """The holder of a valid link, or None."""
        return self._find(secret, is_link=True)

    def open(self, name: str) -> str:
        """Create a session and return its secret. Any earlier link or session of `name` becomes invalid."""
        return self._give(name, SESSION_SECONDS, is_link=False)

    def who(self, secret: str) -> str | None:
        """The holder of a valid session, or None."""
        return self._find(secret, is_link=False)

    def revoke(self, name: str) -> bool:
        """Delete the link or session of `name`; return whether there was one."""
        was_there = self._file(name).exists()
        self._file(name).unlink(missing_ok=True)
        return was_there

    def _file(self, name: str) -> Path:
        if not is_voter_id(name):
            raise CallerError(f"{name!r:.80} cannot be a name. Use 1 to 64 characters of A-Z a-z 0-9 . _ -")
        return self._directory / f"{name}.pass"

    def _give(self, name: str, seconds: int, *, is_link: bool) -> str:
        secret = secrets.token_urlsafe(32)
        file = self._file(name)
        self._directory.mkdir(mode=0o700, exist_ok=True)
        write_private(file, encode(Pass(_hash(secret), is_link, int(time.time()) + seconds)))
        return secret

    def _find(self, secret: str, *, is_link: bool) -> str | None:
        # No constant-time comparison is needed: timing could leak only the hash, not the secret.
        wanted = _hash(secret)
        for file in self._directory.glob("*.pass"):
            try:
                found = decode(read_private(file), Pass)
            except (KeyFileError, MalformedError):
                continue  # others could have put it there
            if found.secret == wanted and found.is_link is is_link and time.time() < found.until:
                return file.stem
        return None


def form_key(session: str) -> str:
    """The CSRF token of a session."""
    return _hash(f"form {session}")


def _hash(secret: str) -> str:
    return sha256(secret.encode()).hexdigest()
