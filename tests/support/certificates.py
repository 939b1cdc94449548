"""Certificates with their keys, for tests; in the product each key stays where it is made."""

from __future__ import annotations

import datetime as dt

from replication.crypto.pki import LEAF_DAYS, create_request, issue_requested
from replication.crypto.roles import Identity, Role


def issue(
    authority_cert: bytes,
    authority_key: bytes,
    cluster: str,
    role: Role,
    name: str,
    days: float = LEAF_DAYS,
    not_before: dt.datetime | None = None,
) -> tuple[bytes, bytes]:
    """A new key and its certificate for `name` in `role`: (certificate, private key), both PEM."""
    identity = Identity(cluster, role, name)
    request, key = create_request(f"{role.value} {name}")
    certificate = issue_requested(authority_cert, authority_key, request, identity, days=days, not_before=not_before)
    return certificate, key
