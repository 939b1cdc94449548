"""Transport certificates: a cluster's own authority, and the identity (cluster, role, name) in a certificate.

Certificates are ECDSA P-256, because gRPC cannot do TLS with Ed25519. The identity stands in a subject
alternative name of type URI, ``acp://<cluster id in hex>/<role>/<name>``; common names are for approvers and
never trusted. A node's certificate also has the DNS name that follows from its voter's id (`server_name`),
and no other: it proves the voter, not a host.

The first authority is made before the genesis file, which holds its certificate, and so pins it by the
cluster's id; leaf certificates are issued afterwards, and name the cluster. An authority can be followed by
another: who judges certificates has a file of the authorities to trust, one after the other.

A certificate opens a connection and carries a role. It never signs a vote: that is what the Ed25519 keys in
the genesis file are for.

Certificates and keys are PEM as bytes, as gRPC wants them.
"""

from __future__ import annotations

import contextlib
import datetime as dt
from collections.abc import Collection, Sequence
from typing import Final, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from replication.crypto.roles import (
    CertificateExpiredError,
    CertificateForeignError,
    CertificateMalformedError,
    CertificateNotYetValidError,
    CertificateWrongRoleError,
    Identity,
    Role,
    identity_from_uris,
    server_name,
)

AUTHORITY_DAYS: Final = 3650
"""The authority's certificate is part of the genesis file; another authority can follow it."""

LEAF_DAYS: Final = 365
"""Certificates of nodes and clients are renewed within a year."""

CLOCK_ALLOWANCE: Final = dt.timedelta(minutes=5)
"""New certificates are valid from a little earlier, for hosts whose clock is behind."""


MAX_AUTHORITIES: Final = 4
"""Authorities trusted at once: two during a rotation, and spares for rotations that were interrupted."""

_E = TypeVar("_E", bound=x509.ExtensionType)


# ---------------------------------------------------------------------------------------- making certificates


def create_authority(
    name: str, days: float = AUTHORITY_DAYS, not_before: dt.datetime | None = None
) -> tuple[bytes, bytes]:
    """A new authority for one cluster: (certificate, private key), both PEM.

    It may sign leaf certificates only (path length 0). The key belongs in a file by `write_private`, off the
    nodes.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    first, last = _validity(days, not_before)
    subject = _subject(name)
    builder = _builder(subject, subject, key.public_key(), first, last)
    certificate = (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return certificate_to_pem(certificate), _key_pem(key)


def create_request(name: str) -> tuple[bytes, bytes]:
    """A new private key and a request to certify it (PKCS #10): (request, private key), both PEM.

    The `name` is for approvers. What the certificate will say is decided by whoever issues it.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(_subject(name)).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM), _key_pem(key)


def issue_requested(
    authority_cert: bytes,
    authority_key: bytes,
    request_pem: bytes,
    identity: Identity,
    *,
    days: float = LEAF_DAYS,
    not_before: dt.datetime | None = None,
) -> bytes:
    """The certificate (PEM) of the key in a request, for `identity`; nothing else of the request is used.

    A node's certificate serves, under the voter's `server_name`, and connects; all others only connect. Certificates
    do not outlive the authority's own. Of several authorities, the one that the key belongs to issues. Raises
    CertificateError: a bad request or number of days; a key that is not the authority's; an authority that is no longer
    valid when the certificate would begin.
    """
    signer = load_key(authority_key)
    authority = _with_key(authority_cert, signer)
    first, last = _validity(days, not_before)
    last = min(last, authority.not_valid_after_utc)
    if last <= first:
        raise CertificateExpiredError(
            f"the authority's certificate expired on {last:%Y-%m-%d}. Nothing can be issued. Replace it: acp certs "
            "rotate"
        )
    key = requested_key(request_pem)
    role = identity.role
    builder = _builder(_subject(f"{role.value} {identity.name}"), authority.subject, key, first, last)
    for part in _shape(identity):
        builder = builder.add_extension(part, critical=isinstance(part, x509.BasicConstraints))
    certificate = (
        builder.add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
        .sign(signer, hashes.SHA256())
    )
    return certificate_to_pem(certificate)


# ---------------------------------------------------------------------------------------------- validating certificates


def identity_from_certificate(certificate_pem: bytes) -> Identity:
    """The identity in a certificate, without checking issuer or validity. Raises `CertificateMalformedError`."""
    return _identity(load_certificate(certificate_pem))


def fingerprint(certificate_pem: bytes) -> bytes:
    """SHA-256 of a certificate's DER encoding. Raises `CertificateMalformedError`."""
    return load_certificate(certificate_pem).fingerprint(hashes.SHA256())


def expiry(certificate_pem: bytes) -> dt.datetime:
    """The end of a certificate's validity, in UTC. Raises `CertificateMalformedError`."""
    return load_certificate(certificate_pem).not_valid_after_utc


def check_certificate(
    cert_pem: bytes,
    authority_pem: bytes,
    now: dt.datetime,
    *,
    cluster: str | None = None,
    roles: Collection[Role] | None = None,
    name: str | None = None,
) -> Identity:
    """Validate a certificate's issuer, dates, extensions and identity, and return the identity.

    `authority_pem` are the authorities to trust; the one that issued it must be valid `now`, too. It has to be for this
    `cluster`, one of these `roles` and this `name`, where they are given.

    Raises:
        CertificateMalformedError: not a certificate, or not of the shape that `issue_requested` makes.
        CertificateForeignError: issued by another authority, or for another cluster.
        CertificateExpiredError, CertificateNotYetValidError: it, or the authority's, is not valid now.
        CertificateWrongRoleError: for another role or name.
    """
    authorities = load_authorities(authority_pem)
    certificate = load_certificate(cert_pem)
    authority = _issuer(certificate, authorities)
    _require_valid_at(authority, "the authority's certificate", now)
    _require_valid_at(certificate, "the certificate", now)
    identity = _identity(certificate)
    for part in _shape(identity):
        if extension(certificate, type(part)) != part:
            raise CertificateMalformedError(
                f"the {type(part).__name__} of the certificate is not that of {identity.role.value} {identity.name}. "
                "Issue a new one."
            )
    if cluster is not None and identity.cluster != cluster:
        raise CertificateForeignError(
            f"the certificate is for cluster {identity.cluster}, this is {cluster}. "
            "Use the certificate that was issued for this cluster's genesis file."
        )
    if roles is not None and identity.role not in roles:
        wanted = " or ".join(sorted(role.value for role in roles))
        raise CertificateWrongRoleError(
            f"the certificate of {identity.name} is for the role {identity.role.value}, not for {wanted}. "
            "Use or issue a certificate for that role."
        )
    if name is not None and identity.name != name:
        raise CertificateWrongRoleError(
            f"the certificate is for {identity.name}, but must be for {name}. Use the certificate of {name}."
        )
    return identity


def check_authority(authority_pem: bytes) -> None:
    """Raise `CertificateMalformedError` unless it is one self-signed P-256 authority with path length 0, whatever its
    dates.
    """
    _as_authority(load_certificate(authority_pem))


def check_authorities(authority_pem: bytes) -> bytes:
    """Validate a bundle of authorities, ignoring dates; return it as normalised PEM. Raises
    `CertificateMalformedError`.
    """
    return b"".join(map(certificate_to_pem, load_authorities(authority_pem)))


def authority_of(certificate_pem: bytes, authority_pem: bytes) -> bytes:
    """The one of several authorities that issued a certificate, PEM. Raises `CertificateForeignError` if none of them
    did, `CertificateMalformedError`.
    """
    return certificate_to_pem(_issuer(load_certificate(certificate_pem), load_authorities(authority_pem)))


def authority_with_key(key_pem: bytes, authority_pem: bytes) -> bytes:
    """The one of several authorities that a private key belongs to, PEM. Raises `CertificateMalformedError`."""
    return certificate_to_pem(_with_key(authority_pem, load_key(key_pem)))


def require_key_pair(cert_pem: bytes, key_pem: bytes) -> None:
    """Raise `CertificateMalformedError` for a private key that does not belong to a certificate."""
    if load_key(key_pem).public_key() != load_certificate(cert_pem).public_key():
        raise CertificateMalformedError(
            "the private key and the certificate are not a pair. Give the two that belong together."
        )


# ------------------------------------------------------------------ reading PEM: ECDSA P-256 and nothing else


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Parse an unencrypted ECDSA P-256 private key. Raises `CertificateMalformedError`."""
    try:
        key = serialization.load_pem_private_key(pem, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise CertificateMalformedError("the private key is not an unencrypted PEM key. Check the file.") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise CertificateMalformedError("the private key of a certificate must be ECDSA P-256")
    return key


def requested_key(pem: bytes) -> ec.EllipticCurvePublicKey:
    """The public key of a correctly self-signed PKCS #10 request. Raises `CertificateMalformedError`."""
    try:
        request = x509.load_pem_x509_csr(pem)
        key = request.public_key()
        signed = request.is_signature_valid
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise CertificateMalformedError("this is not a request for a certificate in PEM. Make a new one.") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not _is_p256(key) or not signed:
        raise CertificateMalformedError(
            "a request for a certificate must be signed by its own ECDSA P-256 key. Make a new one."
        )
    return key


def load_certificate(pem: bytes) -> x509.Certificate:
    """The one certificate in `pem`."""
    certificates = _load_pem(pem)
    if len(certificates) != 1:
        raise CertificateMalformedError(f"one certificate is expected, not {len(certificates)}. Check the file.")
    return _readable(certificates[0])


def load_authorities(pem: bytes) -> list[x509.Certificate]:
    """The authorities in `pem`, at most `MAX_AUTHORITIES`."""
    certificates = _load_pem(pem)
    if len(certificates) > MAX_AUTHORITIES:
        raise CertificateMalformedError(
            f"at most {MAX_AUTHORITIES} authorities are trusted at a time, not {len(certificates)}. Keep "
            "those that certificates in use were issued by."
        )
    return [_as_authority(_readable(certificate)) for certificate in certificates]


def _load_pem(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except (ValueError, TypeError, x509.InvalidVersion) as error:
        raise CertificateMalformedError("this is not a certificate in PEM. Check the file.") from error


def _readable(certificate: x509.Certificate) -> x509.Certificate:
    try:
        public_key = certificate.public_key()
        _ = certificate.extensions
    except (
        ValueError,
        UnsupportedAlgorithm,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ) as error:
        raise CertificateMalformedError(f"the certificate cannot be read: {error}") from error
    if not _is_p256(public_key):
        raise CertificateMalformedError("the key of a certificate must be ECDSA P-256. Issue a new one.")
    return certificate


def _is_p256(public_key: object) -> bool:
    return isinstance(public_key, ec.EllipticCurvePublicKey) and isinstance(public_key.curve, ec.SECP256R1)


def _as_authority(authority: x509.Certificate) -> x509.Certificate:
    """Refuse all but a self-signed authority that may sign leaves and nothing else."""
    constraints = extension(authority, x509.BasicConstraints)
    usage = extension(authority, x509.KeyUsage)
    # Only an authority can have a path length (RFC 5280, section 4.2.1.9; reading any other fails above).
    if constraints is None or constraints.path_length != 0:
        raise CertificateMalformedError("an authority's certificate must say that it is one, with path length 0")
    if usage is None or not usage.key_cert_sign:
        raise CertificateMalformedError("an authority's certificate must allow its key to sign certificates")
    try:
        authority.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise CertificateMalformedError("an authority's certificate must be signed by its own key") from error
    return authority


def extension(certificate: x509.Certificate, kind: type[_E]) -> _E | None:
    """The certificate's extension of that kind, if it has one."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def certificate_to_pem(certificate: x509.Certificate) -> bytes:
    """The PEM encoding of a certificate."""
    return certificate.public_bytes(serialization.Encoding.PEM)


# -------------------------------------------------------------------------------------------------- internals


def _validity(days: float, not_before: dt.datetime | None) -> tuple[dt.datetime, dt.datetime]:
    if not days > 0:
        raise CertificateMalformedError(f"a certificate must be valid for more than 0 days, not {days}")
    now = dt.datetime.now(dt.UTC)
    first = not_before or now - CLOCK_ALLOWANCE
    last = (not_before or now) + dt.timedelta(days=days)
    # Certificates count whole seconds; cut here, so that the dates compare as they will be written.
    return first.replace(microsecond=0), last.replace(microsecond=0)


def _subject(name: str) -> x509.Name:
    try:
        # RFC 5280 allows 64 characters; the name is for approvers, so it is cut and not refused.
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])
    except ValueError as error:
        raise CertificateMalformedError(f"{name!r:.80} cannot name a certificate: {error}") from error


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    first: dt.datetime,
    last: dt.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(first)
        .not_valid_after(last)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _shape(identity: Identity) -> list[x509.ExtensionType]:
    """The exact extensions of a leaf certificate: never a CA; server authentication for nodes only."""
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(uri) for uri in identity.uris]
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if identity.role is Role.NODE:
        names.append(x509.DNSName(server_name(identity.name)))
        purposes.insert(0, ExtendedKeyUsageOID.SERVER_AUTH)
    return [
        x509.BasicConstraints(ca=False, path_length=None),
        x509.ExtendedKeyUsage(purposes),
        x509.SubjectAlternativeName(names),
    ]


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _identity(certificate: x509.Certificate) -> Identity:
    names = extension(certificate, x509.SubjectAlternativeName)
    return identity_from_uris(names.get_values_for_type(x509.UniformResourceIdentifier) if names is not None else ())


def _issuer(certificate: x509.Certificate, authorities: Sequence[x509.Certificate]) -> x509.Certificate:
    for authority in authorities:
        with contextlib.suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(authority)
            return authority
    raise CertificateForeignError(
        "the certificate was not issued by this cluster's authority. Issue a new one, or bring this cluster's ca.crt."
    )


def _with_key(authority_pem: bytes, key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    for authority in load_authorities(authority_pem):
        if authority.public_key() == key.public_key():
            return authority
    raise CertificateMalformedError(
        "the authority's key and certificate are not a pair. Give the two that belong together."
    )


def _require_valid_at(certificate: x509.Certificate, what: str, now: dt.datetime) -> None:
    first = certificate.not_valid_before_utc
    last = certificate.not_valid_after_utc
    if now < first:
        raise CertificateNotYetValidError(
            f"{what} is valid from {first:%Y-%m-%d %H:%M:%S} UTC, and this host's clock says "
            f"{now.astimezone(dt.UTC):%Y-%m-%d %H:%M:%S}. Check the clock, or wait."
        )
    if now > last:
        raise CertificateExpiredError(f"{what} expired on {last:%Y-%m-%d %H:%M:%S} UTC. Renew it: acp certs")
