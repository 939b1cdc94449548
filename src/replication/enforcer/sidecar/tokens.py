"""The tokens with which agents and gateways authenticate to the sidecar.

Each token is one file in `DIR/tokens`, named by the token's SHA-256 digest. The token itself is not stored. The sidecar
reads the file for every request, and again if the request has waited, so creating or revoking a token takes effect
immediately.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from agent_consensus.formats.names import AGENT_FORM, is_agent
from replication._util.files import sync_directory, write_private
from replication._util.paths import make_directory, read_bytes, remove_file
from replication.errors import CallerError, OperatorError

TOKEN_PREFIX: Final = "acp_"  # noqa: S105  # Not a secret. It lets secret scanners recognize tokens.

TOKEN: Final = re.compile(rf"{TOKEN_PREFIX}[0-9a-f]{{64}}")


class TokenIdentity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The identity that a token proves."""

    name: str
    """The name of the agent, or a label for the gateway."""
    is_gateway: bool = False
    """Whether the holder is trusted to name any agent."""


class TokenStore:
    """The tokens of the sidecars that use one directory.

    `acp sidecar token` calls `create` and `revoke`, and a running sidecar calls `look_up` for each request that has a
    token. The store keeps nothing in memory, so these processes need no other coordination.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / "tokens"

    def create(self, name: str, *, is_gateway: bool = False) -> str:
        """Create a token and return it. Earlier tokens for the same name stay valid.

        Raises:
            CallerError: The name is invalid.
            OperatorError: The token cannot be stored.
        """
        if not is_agent(name):
            raise CallerError(f"{name!r:.100} is not a valid name. A name is {AGENT_FORM}.")
        token = TOKEN_PREFIX + secrets.token_hex(32)
        make_directory(self.path, 0o700)
        self.require_private()
        write_private(self._file_of(token), msgspec.json.encode(TokenIdentity(name, is_gateway)))
        return token

    def look_up(self, token: str) -> TokenIdentity | None:
        """Return the identity that a token proves, or None if the token is unknown, revoked or unreadable."""
        # This runs for each request, in a sidecar whose directory has passed `require_exclusive`.
        return _read_identity(self._file_of(token), lambda file: file.read_bytes()) if TOKEN.fullmatch(token) else None

    def grants(self) -> dict[Path, TokenIdentity]:
        """Return the identity of every valid token, by the token's file."""
        files = self.path.iterdir() if self.path.exists() else ()
        return {file: identity for file in files if (identity := _read_identity(file)) is not None}

    def revoke(self, name: str) -> int:
        """Revoke all tokens for exactly this name, and return their number."""
        files = [file for file, identity in self.grants().items() if identity.name == name]
        for file in files:
            remove_file(file)
        if files:
            sync_directory(self.path)
        return len(files)

    def require_private(self) -> None:
        """Raise `OperatorError` if other users could add a token."""
        if self.path.exists() and self.path.stat().st_mode & 0o022:
            raise OperatorError(f"Other users can add tokens to {self.path}. Check its files, and run chmod 700 on it.")

    def _file_of(self, token: str) -> Path:
        # A token has 256 random bits, so a fast hash without a salt is enough.
        return self.path / f"{sha256(token.encode()).hexdigest()}.json"


def _read_identity(file: Path, read: Callable[[Path], bytes] = read_bytes) -> TokenIdentity | None:
    try:
        identity = msgspec.json.decode(read(file), type=TokenIdentity)
    except (OSError, msgspec.DecodeError):
        return None
    return identity if is_agent(identity.name) else None
