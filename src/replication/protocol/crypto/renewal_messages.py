"""The messages with which a host renews its TLS certificate at the issuer, and their authentication.

A host posts a `RenewalRequest` to `RENEW_PATH`. The issuer responds with a `RenewalResponse`, or with an error status
and an `IssuerRefusal`. All three are canonical JSON. The request is authenticated by a key that the issuer recorded
when the host joined, and not by a TLS certificate, so a host whose certificate has expired can still renew it:

* A node or an executor signs with its Ed25519 signing key, and gets a certificate for a new TLS key.
* Any other role signs with its TLS key, and keeps that key, because nodes may pin it.

The issuer records no key for a Kubernetes pod, which sends its current service account token as a bearer token.
"""

from __future__ import annotations

from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from replication._util.codec import CanonicalStruct, Digest, Name, Number, TaggedStruct, signing_input
from replication.protocol.crypto import pki
from replication.protocol.crypto.keys import Signer, verify
from replication.protocol.crypto.roles import SIGNING_ROLES, Identity, Role
from replication.protocol.errors import CertificateError, RenewalError

ISSUER_FILE: Final = "issuer.json"
"""The name of the file that marks a directory as joined through an issuer. It contains an `IssuerFile`."""

RENEW_PATH: Final = "/v1/renew"

MAX_RENEWAL_BYTES: Final = 64 * 1024
"""The maximum size of a renewal request or response."""


class IssuerFile(TaggedStruct, frozen=True, tag="issuer"):
    """The contents of `ISSUER_FILE`.

    Attributes:
        address: The HOST:PORT address of the issuer.
        service_account_token: The absolute path of a pod's service account token, or None for any other host.
    """

    address: str
    service_account_token: str | None = None


class RenewalRequest(TaggedStruct, frozen=True, tag="renewalrequest"):
    """A host's request for a new TLS certificate with its current identity.

    Attributes:
        cluster: The cluster ID.
        role: The host's role.
        name: The host's name.
        created_ms: The time of the request, in milliseconds since the Unix epoch.
        tls_request: The certificate signing request, in PEM format.
        signature: The signature over all other fields.
    """

    cluster: Digest
    role: Role
    name: Name
    created_ms: Number
    tls_request: str
    signature: bytes = b""

    @property
    def signed_bytes(self) -> bytes:
        """The bytes that `signature` covers."""
        return signing_input("renewalrequest", msgspec.structs.replace(self, signature=b""))


class RenewalResponse(TaggedStruct, frozen=True, tag="renewalresponse"):
    """The issuer's response to an accepted request.

    Attributes:
        certificate: The new TLS certificate followed by its intermediate, in PEM format.
    """

    certificate: str


class IssuerRefusal(CanonicalStruct, frozen=True):
    """The body of the issuer's response to a rejected request.

    Attributes:
        reason: The error code.
        message: The cause and the fix.
    """

    reason: str
    message: str


def create_request(identity: Identity, tls_key: bytes, signing_key: Signer | None, now_ms: int) -> RenewalRequest:
    """Return a request for a certificate for `tls_key`, signed with `signing_key` or else with `tls_key`."""
    tls_request, _ = pki.create_csr(f"{identity.role.value} {identity.name}", tls_key)
    request = RenewalRequest(identity.cluster, identity.role, identity.name, now_ms, tls_request.decode("ascii"))
    if signing_key is None:
        signature = pki.load_key(tls_key).sign(request.signed_bytes, ec.ECDSA(hashes.SHA256()))
    else:
        signature = signing_key.sign(request.signed_bytes)
    return msgspec.structs.replace(request, signature=signature)


def authenticate(
    request: RenewalRequest, identity: Identity, *, signing_key: bytes, tls_key_digest: str, now_ms: int
) -> None:
    """Check that a recent request comes from the holder of `identity`, as the issuer recorded it.

    Args:
        request: The request.
        identity: The identity in the issuer's record of `request.name`.
        signing_key: The recorded Ed25519 public key. It is used only for a node or an executor.
        tls_key_digest: The recorded digest of the TLS key (`pki.key_digest`). It is used only for other roles.
        now_ms: The current time, in milliseconds since the Unix epoch.

    Raises:
        RenewalError: The request is for another identity, is not signed with the recorded key, or is not recent.
    """
    is_same_identity = (request.cluster, request.role, request.name) == (identity.cluster, identity.role, identity.name)
    if not is_same_identity or not _is_signed(request, identity.role, signing_key, tls_key_digest):
        raise RenewalError(
            f"The request is not signed with the key that the issuer recorded for {request.role.value} {request.name}. "
            "If the name has joined again with a new key, stop using this directory. If the issuer was restored from "
            "an older backup, create a token with --replace, and run acp join --rejoin with it."
        )
    skew_seconds = abs(request.created_ms - now_ms) // 1000
    if skew_seconds > pki.CLOCK_ALLOWANCE.total_seconds():
        raise RenewalError(
            f"The time in the request differs from the issuer's time by {skew_seconds} s. "
            + ("Check both clocks." if request.created_ms > now_ms else "If a retry fails too, check both clocks.")
        )


def _is_signed(request: RenewalRequest, role: Role, signing_key: bytes, tls_key_digest: str) -> bool:
    try:
        tls_key = pki.csr_public_key(request.tls_request.encode())
        if role in SIGNING_ROLES:
            return verify(signing_key, request.signature, request.signed_bytes)
        tls_key.verify(request.signature, request.signed_bytes, ec.ECDSA(hashes.SHA256()))
    except (CertificateError, InvalidSignature):
        return False
    return pki.public_key_digest(tls_key) == tls_key_digest
