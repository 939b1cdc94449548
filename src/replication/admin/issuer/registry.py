"""The issuer's record of each name: its role, its key, and its latest token.

The *issuer* is the service that gives a host its TLS certificate in exchange for a join token. Each token is for one
name, such as `node-1`, and the host that uses the token becomes the name's *holder*.

The records are in SQLite, so that `acp admin issuer` can change them while the service runs. Every change reads and
writes a record in one exclusive transaction. Of two hosts that race to use a token, only the first finds it unused.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from replication._util.codec import CanonicalStruct, Digest, Name, Number, decode, encode
from replication._util.sqlite import advice, connect_existing, connect_private
from replication.admin.enrollment.join_request import JoinRequest
from replication.admin.errors import IssuerError
from replication.protocol.crypto.roles import Role

LOCK_SECONDS: Final = 10.0
"""The time to wait for another transaction."""

_SCHEMA: Final = "CREATE TABLE IF NOT EXISTS names (name TEXT PRIMARY KEY, token TEXT UNIQUE, record BLOB NOT NULL)"


class TokenRecord(CanonicalStruct, frozen=True):
    """The issuer's record of a token. It does not contain the secret.

    Attributes:
        lookup_key: The digest of the token's secret.
        digest: The digest of the whole token.
        expires_ms: The time after which the token is refused if it is unused.
        agents: The agents for which the holder may request permits once it has used the token.
        may_replace: Whether the token may displace the key that the name already has.
        is_used: Whether a host has joined with the token, which then works only with that host's key.
        readmitted_key: The digest of a new key that may use the token again, because the holder has lost its key, or an
            empty string. An unused token that has such a digest works only with that key.
    """

    lookup_key: Digest
    digest: Digest
    expires_ms: Number
    agents: tuple[str, ...] = ()
    may_replace: bool = False
    is_used: bool = False
    readmitted_key: str = ""


class Workload(CanonicalStruct, frozen=True):
    """The Kubernetes pods that share a name.

    Attributes:
        service_account: The pods' service account, as NAMESPACE/NAME.
        oidc_url: The URL below which their Kubernetes cluster publishes its OpenID Connect discovery document.
    """

    service_account: str
    oidc_url: str


class NameRecord(CanonicalStruct, frozen=True):
    """The issuer's record of a name.

    Attributes:
        name: The name.
        role: The role.
        grant: The latest token for the name, if there is one.
        request: The join request of the host that holds the name, or None until a host has joined.
        agents: The agents in the holder's TLS certificate.
        is_offline: Whether the root CA issued a certificate for the name before the issuer existed.
        proposal_id: The latest proposal that the issuer made for the holder, or an empty string.
        certificate_expires_ms: The expiry of the latest TLS certificate that the issuer gave the holder, or 0.
        epoch: The number of the latest epoch at the time when the holder used its token.
        predecessor: The join request of the member that the holder is to replace. That member can still renew its TLS
            certificate until it leaves the cluster.
        workload: The pods that hold the name in place of one host, or None.
    """

    name: Name
    role: Role
    grant: TokenRecord | None = None
    request: JoinRequest | None = None
    agents: tuple[str, ...] = ()
    is_offline: bool = False
    proposal_id: str = ""
    certificate_expires_ms: Number = 0
    epoch: Number = 0
    predecessor: JoinRequest | None = None
    workload: Workload | None = None


class Registry:
    """The records, within one transaction. Create instances with `open_registry`."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    def get(self, name: str) -> NameRecord | None:
        """Return the record of a name, or None."""
        return next(self._select("SELECT record FROM names WHERE name = ?", name), None)

    def by_token(self, lookup_key: str) -> NameRecord | None:
        """Return the record whose latest token has this `Token.lookup_key`, or None."""
        return next(self._select("SELECT record FROM names WHERE token = ?", lookup_key), None)

    def records(self) -> list[NameRecord]:
        """Return all records, sorted by name."""
        return list(self._select("SELECT record FROM names ORDER BY name"))

    def put(self, record: NameRecord) -> None:
        """Add or replace the record of a name."""
        lookup_key = None if record.grant is None else record.grant.lookup_key
        self._connection.execute("REPLACE INTO names VALUES (?, ?, ?)", (record.name, lookup_key, encode(record)))

    def delete(self, name: str) -> None:
        """Delete the record of a name."""
        self._connection.execute("DELETE FROM names WHERE name = ?", (name,))

    def _select(self, query: str, *values: str) -> Iterator[NameRecord]:
        return (decode(row[0], NameRecord) for row in self._connection.execute(query, values).fetchall())


def create_registry(file: Path) -> None:
    """Create an empty registry, unless the file already has one."""
    with closing(connect_private(file)) as connection:
        connection.execute(_SCHEMA)


@contextmanager
def open_registry(file: Path, *, writes: bool = False) -> Iterator[Registry]:
    """Open a transaction, which is committed durably if the `with` block ends without an error.

    With `writes`, no other process can write until the block ends. That lock also protects the issuer's other files.

    Raises:
        IssuerError: The registry is missing, damaged or locked for too long.
    """
    try:
        with closing(connect_existing(file, timeout=LOCK_SECONDS, isolation_level=None)) as connection:
            connection.execute("PRAGMA synchronous = EXTRA")  # A power loss must not make a used token unused.
            connection.execute("BEGIN IMMEDIATE" if writes else "BEGIN")
            yield Registry(connection)
            connection.execute("COMMIT")
    except sqlite3.Error as error:
        restore = "Restore it from a backup."
        is_missing = not os.path.lexists(file) and os.access(file.parent, os.X_OK)
        raise IssuerError(f"Cannot use {file}: {error}. {restore if is_missing else advice(error, restore)}") from error
