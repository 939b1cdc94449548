"""Issues TLS certificates together with their keys. In production, a key never leaves the host that created it."""

from __future__ import annotations

import datetime as dt

from replication.protocol.crypto.pki import LEAF_DAYS, create_csr, sign_csr
from replication.protocol.crypto.roles import Identity, Role


def issue(
    ca_certificate: bytes,
    ca_key: bytes,
    cluster: str,
    role: Role,
    name: str,
    days: float = LEAF_DAYS,
    not_before: dt.datetime | None = None,
    agents: tuple[str, ...] = (),
) -> tuple[bytes, bytes]:
    """Create a key and a TLS certificate for `name` in `role`, and return (certificate, private key) as PEM."""
    identity = Identity(cluster, role, name, agents)
    request, key = create_csr(f"{role.value} {name}")
    certificate = sign_csr(ca_certificate, ca_key, request, identity, days=days, not_before=not_before)
    return certificate, key
