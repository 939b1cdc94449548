"""The cluster's certificate authority (CA), and the issuing and validation of TLS certificates.

Certificates use ECDSA P-256, because gRPC does not support TLS with Ed25519. The identity is a subject alternative name
with the URI ``acp://<cluster ID in hex>/<role>/<name>``. Common names are informational and never trusted. A node's
certificate also has exactly one DNS name, derived from its voter ID (`server_name`), so it authenticates the voter and
not a host.

The first CA is created before the genesis file. The genesis file contains the CA certificate, so the cluster ID pins
the CA. Leaf certificates are issued afterwards and name the cluster. To allow CA rotation, verifiers trust a bundle of
CA certificates.

A root CA signs TLS certificates itself, or through one intermediate CA whose key the issuer holds. A certificate file
has the TLS certificate (the leaf), followed by its intermediate if it has one. Every function that takes a TLS
certificate accepts such a chain.

A TLS certificate only authenticates a connection and assigns a role. Votes are signed with the voters' Ed25519 keys.

Certificates and keys are passed as PEM bytes, which is the format that gRPC takes.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Collection, Sequence
from hashlib import sha256
from typing import Final, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from replication.protocol.crypto.roles import Identity, Role, identity_from_uris, server_name
from replication.protocol.errors import (
    CertificateExpiredError,
    CertificateForeignError,
    CertificateMalformedError,
    CertificateNotYetValidError,
    CertificateWrongRoleError,
)

CA_DAYS: Final = 3650
"""The default lifetime of a CA certificate, in days. The CA can be rotated even though it is in the genesis file."""

LEAF_DAYS: Final = 365
"""The default lifetime of a node's or client's TLS certificate, in days."""

CLOCK_ALLOWANCE: Final = dt.timedelta(minutes=5)
"""The time by which new certificates are backdated, for hosts whose clock is behind."""

ISSUER_NAME: Final = "issuer.acp"
"""The DNS name in the issuer's HTTPS certificate. The name of every node ends in ``.voter.acp``."""

MAX_TRUSTED_CAS: Final = 4
"""The maximum number of CAs in a bundle: two during a rotation, and spares for interrupted rotations."""

_E = TypeVar("_E", bound=x509.ExtensionType)


# --------------------------------------------------------------------------------------- issuing certificates


def create_ca(name: str, days: float = CA_DAYS, not_before: dt.datetime | None = None) -> tuple[bytes, bytes]:
    """Create a root CA for one cluster, and return its certificate and private key as PEM.

    The CA can sign leaf certificates and intermediates (path length 1). Store its key with `write_private`, and not on
    a node or the issuer.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    valid_from, valid_until = _validity(days, not_before)
    subject = _subject(name)
    builder = _builder(subject, subject, key.public_key(), valid_from, valid_until)
    certificate = (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return certificate_to_pem(certificate), _key_pem(key)


def create_intermediate(
    ca_pem: bytes, ca_key: bytes, name: str, days: float = CA_DAYS, not_before: dt.datetime | None = None
) -> tuple[bytes, bytes]:
    """Create an intermediate CA under a root CA, and return its certificate and private key as PEM.

    The intermediate can sign only leaf certificates (path length 0), and expires no later than the root. If `ca_pem` is
    a bundle, the root is the CA that `ca_key` belongs to.

    Raises:
        CertificateError: The key does not belong to a root CA that can sign intermediates, or the root has expired.
    """
    signer = load_key(ca_key)
    root = _with_key(load_ca_bundle(ca_pem), signer)
    if _path_length(root) == 0:
        raise CertificateMalformedError(
            "the CA certificate has path length 0 and cannot sign an intermediate. Replace the CA with "
            "`acp admin certs rotate`."
        )
    key = ec.generate_private_key(ec.SECP256R1())
    # Path validation finds a CA by its subject, which must therefore differ from the root's and from earlier ones.
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()
    subject = x509.Name([*_subject(name), x509.NameAttribute(NameOID.SERIAL_NUMBER, key_id)])
    extensions = [x509.BasicConstraints(ca=True, path_length=0), _key_usage(signs_certificates=True)]
    return _sign(root, signer, subject, key.public_key(), extensions, _validity(days, not_before)), _key_pem(key)


def create_issuer_server_certificate(ca_pem: bytes, ca_key: bytes, days: float = CA_DAYS) -> tuple[bytes, bytes]:
    """Create the issuer's HTTPS certificate for `ISSUER_NAME`, and return its chain and a new private key as PEM.

    `ca_pem` and `ca_key` are as in `sign_csr`. The certificate has no identity, so no node accepts it from a client.
    """
    signer = load_key(ca_key)
    key = ec.generate_private_key(ec.SECP256R1())
    extensions = [
        x509.BasicConstraints(ca=False, path_length=None),
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]),
        x509.SubjectAlternativeName([x509.DNSName(ISSUER_NAME)]),
        _key_usage(signs_certificates=False),
    ]
    ca = _signing_ca(ca_pem, signer)
    return _sign(ca, signer, _subject(ISSUER_NAME), key.public_key(), extensions, _validity(days, None)), _key_pem(key)


def create_csr(name: str, key_pem: bytes | None = None) -> tuple[bytes, bytes]:
    """Return a certificate signing request (PKCS #10) and its private key as PEM. The default is a new key.

    `name` is informational. The issuer decides the identity in the certificate.
    """
    key = ec.generate_private_key(ec.SECP256R1()) if key_pem is None else load_key(key_pem)
    request = x509.CertificateSigningRequestBuilder().subject_name(_subject(name)).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM), _key_pem(key)


def sign_csr(
    ca_pem: bytes,
    ca_key: bytes,
    request_pem: bytes,
    identity: Identity,
    *,
    days: float = LEAF_DAYS,
    not_before: dt.datetime | None = None,
) -> bytes:
    """Issue a TLS certificate for `identity` with the public key of a signing request, and return it as PEM.

    All other fields of the request are ignored. A node's certificate is valid for clients and servers, and other
    certificates only for clients. The certificate expires no later than the CA certificate. If `ca_pem` is a bundle,
    the issuer is the CA that `ca_key` belongs to. If that CA is an intermediate, the result is the chain.

    Raises:
        CertificateError: The request or `days` is invalid, the key does not belong to the CA, or the CA expires before
            the certificate would become valid.
    """
    signer = load_key(ca_key)
    ca = _signing_ca(ca_pem, signer)
    validity = _validity(days, not_before)
    subject = _subject(f"{identity.role.value} {identity.name}")
    extensions = [*_leaf_extensions(identity), _key_usage(signs_certificates=False)]
    return _sign(ca, signer, subject, csr_public_key(request_pem), extensions, validity)


# ---------------------------------------------------------------------------------------------- validating certificates


def identity_from_certificate(certificate_pem: bytes) -> Identity:
    """Return the identity in a TLS certificate, without checking the issuer or the validity period."""
    return _identity(load_certificate(certificate_pem))


def fingerprint(certificate_pem: bytes) -> bytes:
    """Return the SHA-256 of the DER encoding of a PEM certificate, or of the leaf of a chain."""
    return load_certificate(certificate_pem).fingerprint(hashes.SHA256())


def key_digest(certificate_pem: bytes) -> str:
    """Return the SHA-256 of a PEM certificate's public key (its DER-encoded SubjectPublicKeyInfo) in hex."""
    return public_key_digest(load_certificate(certificate_pem).public_key())


def public_key_digest(key: CertificatePublicKeyTypes) -> str:
    """Return the SHA-256 of a public key's DER-encoded SubjectPublicKeyInfo in hex."""
    encoded = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return sha256(encoded).hexdigest()


def expiry(certificate_pem: bytes) -> dt.datetime:
    """Return the time at which a PEM certificate expires, in UTC."""
    return load_certificate(certificate_pem).not_valid_after_utc


def validity_start(certificate_pem: bytes) -> dt.datetime:
    """Return the start of the validity period of a PEM certificate."""
    return load_certificate(certificate_pem).not_valid_before_utc


def lifetime(certificate_pem: bytes) -> dt.timedelta:
    """Return the time from the issuing of a PEM certificate to its expiry, which excludes `CLOCK_ALLOWANCE`."""
    certificate = load_certificate(certificate_pem)
    validity = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return validity - CLOCK_ALLOWANCE if validity > CLOCK_ALLOWANCE else validity


def check_certificate(
    cert_pem: bytes,
    ca_pem: bytes,
    now: dt.datetime | None,
    *,
    cluster: str | None = None,
    roles: Collection[Role] | None = None,
    name: str | None = None,
) -> Identity:
    """Validate the issuer, validity period, extensions and identity of a TLS certificate, and return the identity.

    Args:
        cert_pem: The certificate to validate, followed by its intermediate if it has one.
        ca_pem: The bundle of trusted root CA certificates. The issuing CAs must also be valid at `now`.
        now: The time at which the certificate must be valid, with a time zone. None skips the validity periods, for a
            caller that checks them itself.
        cluster: The required cluster ID, or None to accept any cluster.
        roles: The allowed roles, or None to accept any role.
        name: The required name, or None to accept any name.

    Raises:
        CertificateMalformedError: The certificate is unreadable, or differs in format from those of `sign_csr`.
        CertificateForeignError: The certificate is from an untrusted CA or for another cluster.
        CertificateExpiredError: The certificate or its CA has expired.
        CertificateNotYetValidError: The certificate or its CA is not valid yet.
        CertificateWrongRoleError: The certificate is for another role or name.
    """
    certificate, *cas = verified_path(cert_pem, ca_pem)
    if now is not None:
        for ca in reversed(cas):
            _require_valid_at(ca, "the CA certificate" if ca is cas[-1] else "the intermediate CA certificate", now)
        _require_valid_at(certificate, "the TLS certificate", now)
    identity = _identity(certificate)
    for part in _leaf_extensions(identity):
        if extension(certificate, type(part)) != part:
            raise CertificateMalformedError(
                f"the {type(part).__name__} extension of the TLS certificate is wrong for "
                f"{identity.role.value} {identity.name}. Issue a new certificate."
            )
    if cluster is not None and identity.cluster != cluster:
        raise CertificateForeignError(
            f"the TLS certificate is for cluster {identity.cluster}, not for cluster {cluster}. Use a "
            "certificate that was issued for this cluster's genesis file."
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


def verified_path(certificate_pem: bytes, ca_pem: bytes) -> list[x509.Certificate]:
    """Return a TLS certificate, its intermediate if it has one, and its root, after verifying each signature.

    The path follows signatures only, because an intermediate chooses every other field of what it signs. The validity
    periods are not checked.

    Raises:
        CertificateMalformedError: The chain is unreadable or too long, or its second certificate is not an intermediate
            that signed the first.
        CertificateForeignError: No CA in `ca_pem` signed the chain.
    """
    chain = load_chain(certificate_pem)
    return [*chain, _issuer(chain[-1], load_ca_bundle(ca_pem))]


def check_ca(ca_pem: bytes) -> None:
    """Raise `CertificateMalformedError` unless the PEM is one self-signed P-256 CA certificate with path length 0 or 1.

    The validity period is not checked.
    """
    count = len(load_ca_bundle(ca_pem))
    if count != 1:
        raise CertificateMalformedError(f"expected one certificate, found {count}. Check the file.")


def check_ca_bundle(ca_pem: bytes) -> bytes:
    """Validate a bundle of CA certificates, except for their validity periods, and return it as normalized PEM."""
    return b"".join(map(certificate_to_pem, load_ca_bundle(ca_pem)))


def issuing_ca(certificate_pem: bytes, ca_pem: bytes) -> bytes:
    """Return the PEM of the root CA in a bundle that a certificate chains to, or raise `CertificateForeignError`."""
    return certificate_to_pem(verified_path(certificate_pem, ca_pem)[-1])


def ca_for_key(key_pem: bytes, ca_pem: bytes) -> bytes:
    """Return the PEM of the CA in a bundle that a private key belongs to, or raise `CertificateMalformedError`."""
    return certificate_to_pem(_with_key(load_ca_bundle(ca_pem), load_key(key_pem)))


def require_key_pair(cert_pem: bytes, key_pem: bytes) -> None:
    """Raise `CertificateMalformedError` unless the private key belongs to the certificate."""
    if load_key(key_pem).public_key() != load_certificate(cert_pem).public_key():
        raise CertificateMalformedError(
            "the private key does not match the TLS certificate. Use the key that the certificate was issued for."
        )


# ------------------------------------------------------------------------------ parsing PEM (ECDSA P-256 only)


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Parse an unencrypted ECDSA P-256 private key, or raise `CertificateMalformedError`."""
    try:
        key = serialization.load_pem_private_key(pem, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise CertificateMalformedError("the private key is not an unencrypted PEM key. Check the file.") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise CertificateMalformedError("the private key of a certificate must be ECDSA P-256")
    return key


def csr_public_key(pem: bytes) -> ec.EllipticCurvePublicKey:
    """Return the public key of a PKCS #10 signing request, after verifying the request's self-signature."""
    try:
        request = x509.load_pem_x509_csr(pem)
        key = request.public_key()
        signed = request.is_signature_valid
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise CertificateMalformedError(
            "the data is not a certificate signing request in PEM format. Create a new request."
        ) from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not _is_p256(key) or not signed:
        raise CertificateMalformedError(
            "a certificate signing request must be signed by its own ECDSA P-256 key. Create a new request."
        )
    return key


def load_certificate(pem: bytes) -> x509.Certificate:
    """Parse one certificate, or a chain as in `load_chain`, and return the first certificate."""
    return load_chain(pem)[0]


def load_chain(pem: bytes) -> list[x509.Certificate]:
    """Parse one certificate, optionally followed by the intermediate that signed it."""
    chain = [_require_supported(certificate) for certificate in _load_pem(pem)]
    leaf, *rest = chain
    if len(rest) > 1 or (rest and (rest[0].issuer == rest[0].subject or not _is_signed_by(leaf, rest[0]))):
        raise CertificateMalformedError(
            f"expected one certificate, found {len(chain)}. Only the intermediate that signed a certificate may follow "
            "it. Check the file."
        )
    return [leaf, *map(_require_intermediate, rest)]


def presented_chain(pem: bytes) -> bytes:
    """Return the leaf and the intermediate that signed it, from the certificates that a TLS peer sent.

    A peer can send any other certificates after its own, and some TLS libraries add the root.
    """
    leaf, *others = map(_require_supported, _load_pem(pem))
    signers = [ca for ca in others if ca.issuer != ca.subject and _is_signed_by(leaf, ca)]
    return b"".join(map(certificate_to_pem, (leaf, *signers[:1])))


def load_ca_bundle(pem: bytes) -> list[x509.Certificate]:
    """Parse and validate a bundle of at most `MAX_TRUSTED_CAS` CA certificates."""
    certificates = _load_pem(pem)
    if len(certificates) > MAX_TRUSTED_CAS:
        raise CertificateMalformedError(
            f"a CA bundle can contain at most {MAX_TRUSTED_CAS} certificates, not {len(certificates)}. Remove "
            "the CAs whose certificates are no longer in use."
        )
    return [_require_ca(_require_supported(certificate)) for certificate in certificates]


def _load_pem(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except (ValueError, TypeError, x509.InvalidVersion) as error:
        raise CertificateMalformedError("the data is not a certificate in PEM format. Check the file.") from error


def _require_supported(certificate: x509.Certificate) -> x509.Certificate:
    try:
        public_key = certificate.public_key()
        _ = certificate.extensions, certificate.subject, certificate.issuer
        _ = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    except (
        ValueError,
        TypeError,
        KeyError,
        UnsupportedAlgorithm,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ) as error:
        raise CertificateMalformedError(f"the certificate cannot be read: {error}") from error
    if not _is_p256(public_key):
        raise CertificateMalformedError("the key of a TLS certificate must be ECDSA P-256. Issue a new certificate.")
    return certificate


def _is_p256(public_key: object) -> bool:
    return isinstance(public_key, ec.EllipticCurvePublicKey) and isinstance(public_key.curve, ec.SECP256R1)


def _require_ca(ca: x509.Certificate) -> x509.Certificate:
    """Return the certificate if it is a self-signed CA that allows at most one intermediate, and raise otherwise."""
    if _path_length(ca) not in (0, 1):
        raise CertificateMalformedError(
            "a CA certificate must have the basic constraints CA:TRUE and path length 0 or 1"
        )
    if not _signs_certificates(ca):
        raise CertificateMalformedError("a CA certificate must allow its key to sign certificates")
    if not _is_signed_by(ca, ca):
        raise CertificateMalformedError("a CA certificate must be signed by its own key")
    return ca


def _require_intermediate(ca: x509.Certificate) -> x509.Certificate:
    """Return the certificate if it is a CA below a root that can sign only leaf certificates, and raise otherwise."""
    if _path_length(ca) != 0 or not _signs_certificates(ca) or ca.issuer == ca.subject:
        raise CertificateMalformedError(
            "expected an intermediate CA certificate, which is not self-signed and has the basic constraints CA:TRUE "
            "and path length 0. Check the file."
        )
    return ca


def is_ca(certificate: x509.Certificate) -> bool:
    """Return whether a certificate is that of a root or an intermediate CA."""
    return _path_length(certificate) is not None


def _path_length(certificate: x509.Certificate) -> int | None:
    # Only a CA can have a path length (RFC 5280, section 4.2.1.9). Parsing rejects any other certificate with one.
    constraints = extension(certificate, x509.BasicConstraints)
    return None if constraints is None else constraints.path_length


def _signs_certificates(certificate: x509.Certificate) -> bool:
    usage = extension(certificate, x509.KeyUsage)
    return usage is not None and usage.key_cert_sign


def _is_signed_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(ca)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def extension(certificate: x509.Certificate, kind: type[_E]) -> _E | None:
    """Return the certificate's extension of type `kind`, or None."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def certificate_to_pem(certificate: x509.Certificate) -> bytes:
    """Return the PEM encoding of a certificate."""
    return certificate.public_bytes(serialization.Encoding.PEM)


# -------------------------------------------------------------------------------------------------- internals


def _validity(days: float, not_before: dt.datetime | None) -> tuple[dt.datetime, dt.datetime]:
    if not days > 0:
        raise CertificateMalformedError(f"a certificate must be valid for more than 0 days, not {days}")
    now = dt.datetime.now(dt.UTC)
    valid_from = not_before or now - CLOCK_ALLOWANCE
    valid_until = (not_before or now) + dt.timedelta(days=days)
    # Certificates store whole seconds. Truncate here, so that comparisons use the stored values.
    return valid_from.replace(microsecond=0), valid_until.replace(microsecond=0)


def _subject(name: str) -> x509.Name:
    try:
        # RFC 5280 allows 64 characters. The name is informational, so it is truncated and not rejected.
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])
    except ValueError as error:
        raise CertificateMalformedError(
            f"{name!r:.80} is not a valid common name for a certificate: {error}"
        ) from error


def _sign(
    ca: x509.Certificate,
    signer: ec.EllipticCurvePrivateKey,
    subject: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    extensions: Sequence[x509.ExtensionType],
    validity: tuple[dt.datetime, dt.datetime],
) -> bytes:
    """Return a new certificate that expires no later than `ca` as PEM, followed by `ca` if that is an intermediate."""
    is_root = ca.issuer == ca.subject
    valid_from = validity[0]
    valid_until = min(validity[1], ca.not_valid_after_utc)
    if ca.not_valid_after_utc <= valid_from:
        raise CertificateExpiredError(
            f"the CA certificate expired on {valid_until:%Y-%m-%d} and cannot issue certificates. Replace the "
            f"CA with `acp admin {'certs' if is_root else 'issuer'} rotate`."
        )
    builder = _builder(subject, ca.subject, public_key, valid_from, valid_until)
    for part in (*extensions, x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())):
        builder = builder.add_extension(part, critical=isinstance(part, x509.BasicConstraints | x509.KeyUsage))
    certificate = certificate_to_pem(builder.sign(signer, hashes.SHA256()))
    return certificate if is_root else certificate + certificate_to_pem(ca)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    valid_from: dt.datetime,
    valid_until: dt.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(valid_from)
        .not_valid_after(valid_until)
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


def _leaf_extensions(identity: Identity) -> list[x509.ExtensionType]:
    """Return the required extensions of a leaf certificate. It is never a CA, and only a node's can act as a server."""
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


def _issuer(certificate: x509.Certificate, trusted_cas: Sequence[x509.Certificate]) -> x509.Certificate:
    for ca in trusted_cas:
        if _is_signed_by(certificate, ca):
            return ca
    raise CertificateForeignError(
        "the TLS certificate was not issued by this cluster's CA. Issue a new certificate, or install this "
        "cluster's ca.crt."
    )


def _signing_ca(ca_pem: bytes, key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    """Return the root or intermediate CA in `ca_pem` that a private key belongs to."""
    ca = _with_key([_require_supported(certificate) for certificate in _load_pem(ca_pem)], key)
    return _require_ca(ca) if ca.issuer == ca.subject else _require_intermediate(ca)


def _with_key(cas: Sequence[x509.Certificate], key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    for ca in cas:
        if ca.public_key() == key.public_key():
            return ca
    raise CertificateMalformedError(
        "the CA key does not match the CA certificate. Use the key and the certificate from the same CA directory."
    )


def _require_valid_at(certificate: x509.Certificate, label: str, now: dt.datetime) -> None:
    valid_from = certificate.not_valid_before_utc
    valid_until = certificate.not_valid_after_utc
    if now < valid_from:
        raise CertificateNotYetValidError(
            f"{label} is valid from {valid_from:%Y-%m-%d %H:%M:%S} UTC, but the time on this host is "
            f"{now.astimezone(dt.UTC):%Y-%m-%d %H:%M:%S}. Check the clock, or wait."
        )
    if now > valid_until:
        raise CertificateExpiredError(
            f"{label} expired on {valid_until:%Y-%m-%d %H:%M:%S} UTC. Renew it with `acp admin certs renew`."
        )
