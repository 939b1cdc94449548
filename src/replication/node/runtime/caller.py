"""Identifies a gRPC caller from its TLS certificate, or from its use of the local socket.

`caller_of` only reads who the caller claims to be. `rpc.interceptor` then decides whether the certificate is valid and
whether its role may make the call, and the handlers receive the same `Caller`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

import grpc

from replication._util.files import MAX_PEM_BYTES
from replication._util.limits import LOCAL_OPERATOR
from replication._util.listener import MAX_FLEET_CONNECTIONS
from replication.api.renewal import overdue_time
from replication.protocol.crypto.pki import fingerprint, identity_from_certificate, key_digest, presented_chain
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.errors import CertificateMalformedError

Context = grpc.aio.ServicerContext[Any, Any]


@dataclass(frozen=True, slots=True)
class Caller:
    """A gRPC caller, as `caller_of` identifies it from the connection.

    The interceptor checks the caller's TLS certificate and role before a handler receives the caller.
    """

    identity: Identity
    certificate: bytes
    """The caller's TLS certificate in PEM format, followed by its intermediate if it has one."""
    fingerprint: bytes
    """The SHA-256 hash of the caller's TLS certificate."""
    key_digest: str
    """The SHA-256 hash of the public key in the TLS certificate, in hex. The handshake proves possession of the key."""
    voter_key: bytes = b""
    """The voter key that the caller has proved for this call, or empty bytes. Only calls between peers prove a key."""
    overdue_at: float = math.inf
    """The Unix time by which the caller should have renewed its TLS certificate."""

    @property
    def account(self) -> str:
        """The name under which the caller's quotas are kept.

        A caller gets a voter's quotas only if it proves the voter's key. A TLS certificate with the voter's name is not
        enough.
        """
        return f"voter {self.identity.name}" if self.voter_key else self.identity.uri

    @property
    def is_local(self) -> bool:
        """Whether the caller is the node's operator on the local socket, who has no TLS certificate."""
        return self is LOCAL_CALLER


class _LocalIdentity(Identity):
    """An identity whose URI no TLS certificate can have, so that no remote caller shares its quotas."""

    @property
    def uri(self) -> str:
        return "local:"


LOCAL_CALLER: Final = Caller(_LocalIdentity("0" * 64, Role.ADMIN, LOCAL_OPERATOR), b"", b"", "")


def caller_of(context: Context) -> Caller:
    """Return the caller of a gRPC call.

    gRPC derives the transport's security type from the credentials of the listener, so a caller cannot choose it.

    Raises:
        CertificateError: The connection is not on the local socket, and has no well-formed TLS certificate.
    """
    properties = context.auth_context()
    if properties.get("transport_security_type") == [b"local"]:
        return LOCAL_CALLER
    leaf = b"".join(properties.get("x509_pem_cert", ()))
    # The chain is what the caller sent, not the path that the handshake verified. The interceptor verifies it again.
    return caller_with(leaf + b"".join(properties.get("x509_pem_cert_chain", ())))


@lru_cache(maxsize=MAX_FLEET_CONNECTIONS)
def caller_with(presented: bytes) -> Caller:
    """Return the caller that a TLS certificate identifies, given all certificates that the caller sent.

    The certificate is parsed here because gRPC's own list of names mixes URIs and DNS names.

    Raises:
        CertificateMalformedError: The data is not a TLS certificate, or the certificate names no identity.
    """
    if len(presented) > MAX_PEM_BYTES:
        raise CertificateMalformedError(f"The TLS certificate chain is larger than {MAX_PEM_BYTES} bytes.")
    certificate = presented_chain(presented)
    identity = identity_from_certificate(certificate)
    return Caller(
        identity, certificate, fingerprint(certificate), key_digest(certificate), b"", overdue_time(certificate)
    )
