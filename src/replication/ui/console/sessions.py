"""Console authentication with single-use links and session cookies.

Only hashes of the secrets are stored, in one private file per link or session. Deleting the file ends the session
immediately.
"""

from __future__ import annotations

import secrets
import time
from hashlib import sha256
from pathlib import Path
from typing import Final

from replication._util.codec import CanonicalStruct, decode, encode
from replication._util.errors import KeyFileError, MalformedError
from replication._util.files import read_private, write_private
from replication._util.names import is_voter_id
from replication._util.paths import make_directory, remove_file
from replication.errors import CallerError

LINK_SECONDS: Final = 15 * 60
SESSION_SECONDS: Final = 12 * 3600


class StoredToken(CanonicalStruct, frozen=True):
    """The stored form of a sign-in link or session: the SHA-256 hash of its secret, and its expiry in Unix seconds."""

    secret: str
    is_link: bool
    until: int


class SessionStore:
    """A store that keeps each sign-in link or session in a separate file, which is named after its holder."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def invite(self, name: str) -> str:
        """Create a sign-in link and return its secret. Any earlier link of `name` becomes invalid."""
        return self._issue(self._file(name), LINK_SECONDS, is_link=True)

    def enter(self, secret: str) -> str | None:
        """Consume a sign-in link and return the secret of a new session, or None if the link is invalid or expired.

        Each link gives a session of its own, so that a further link signs no browser out.
        """
        if (link := self._find(secret, is_link=True)) is None:
            return None
        remove_file(link)
        return self._issue(link.with_stem(f"{link.stem}+{secrets.token_hex(8)}"), SESSION_SECONDS, is_link=False)

    def link_holder(self, secret: str) -> str | None:
        """Return the name for which a sign-in link was created, or None if the link is invalid or expired."""
        return _holder(self._find(secret, is_link=True))

    def open(self, name: str) -> str:
        """Create the only session of `name`, and return its secret."""
        return self._issue(self._file(name), SESSION_SECONDS, is_link=False)

    def session_holder(self, secret: str) -> str | None:
        """Return the name that a session belongs to, or None if the session is invalid or expired."""
        return _holder(self._find(secret, is_link=False))

    def close(self, secret: str) -> None:
        """End a session, unless it has already ended."""
        if file := self._find(secret, is_link=False):
            remove_file(file)

    def revoke(self, name: str) -> None:
        """Delete the sign-in link of `name`, if there is one."""
        remove_file(self._file(name))

    def _file(self, name: str) -> Path:
        if not is_voter_id(name):
            raise CallerError(f"Invalid name {name!r:.80}. Use 1 to 64 characters from A-Z a-z 0-9 . _ -")
        return self._directory / f"{name}.pass"

    def _issue(self, file: Path, seconds: int, *, is_link: bool) -> str:
        secret = secrets.token_urlsafe(32)
        make_directory(self._directory, 0o700)
        write_private(file, encode(StoredToken(_hash(secret), is_link, int(time.time()) + seconds)))
        return secret

    def _find(self, secret: str, *, is_link: bool) -> Path | None:
        # No constant-time comparison is needed: timing could leak only the hash, not the secret.
        digest = _hash(secret)
        for file in self._directory.glob("*.pass"):
            try:
                token = decode(read_private(file), StoredToken)
            except (KeyFileError, MalformedError):
                continue  # Another user could have written this file.
            if token.secret == digest and token.is_link is is_link and time.time() < token.until:
                return file
        return None


def csrf_token(session: str, repaired: int = 0) -> str:
    """Return the CSRF token for a session.

    When a cluster's only voter is restored from a backup, it reuses proposal IDs, so a form that is still open could
    vote on the wrong proposal. Such a restore changes `Epoch.repaired`. Pass that number as `repaired`, so that the
    restore expires every form but no session.
    """
    return _hash(f"form {repaired} {session}")


def _holder(file: Path | None) -> str | None:
    return None if file is None else file.stem.partition("+")[0]


def _hash(secret: str) -> str:
    return sha256(secret.encode()).hexdigest()
