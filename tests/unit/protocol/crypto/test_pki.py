"""Tests of TLS certificates: their extensions, their identity, and every reason to reject a certificate."""

from __future__ import annotations

import base64
import datetime as dt
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from tests.support.protocol.certificates import issue

from replication.errors import OperatorError
from replication.protocol import errors
from replication.protocol.crypto import pki
from replication.protocol.crypto.pki import (
    MAX_TRUSTED_CAS,
    ca_for_key,
    check_ca,
    check_ca_bundle,
    check_certificate,
    create_ca,
    identity_from_certificate,
    issuing_ca,
    require_key_pair,
)
from replication.protocol.crypto.roles import Identity, Role, identity_from_uris, server_name
from replication.protocol.errors import (
    CertificateError,
    CertificateExpiredError,
    CertificateForeignError,
    CertificateMalformedError,
    CertificateNotYetValidError,
    CertificateWrongRoleError,
)

PemPair = tuple[bytes, bytes]

CLUSTER = bytes(range(32)).hex()
URI = f"acp://{CLUSTER}/node/node-1"
NOW = dt.datetime.now(dt.UTC)
DAY = dt.timedelta(days=1)


def extension(certificate: x509.Certificate, kind: type[Any]) -> Any:
    return certificate.extensions.get_extension_for_class(kind)


def san(pem: bytes) -> x509.SubjectAlternativeName:
    names = extension(x509.load_pem_x509_certificate(pem), x509.SubjectAlternativeName).value
    assert isinstance(names, x509.SubjectAlternativeName)
    return names


# ---------------------------------------------------------------------------------------- certificate contents


def test_ca_certificate_allows_one_intermediate(ca: PemPair) -> None:
    certificate = x509.load_pem_x509_certificate(ca[0])
    key = certificate.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    assert isinstance(key.curve, ec.SECP256R1)
    constraints = extension(certificate, x509.BasicConstraints)
    assert constraints.critical
    assert (constraints.value.ca, constraints.value.path_length) == (True, 1)
    usage = extension(certificate, x509.KeyUsage)
    assert usage.critical
    assert (usage.value.key_cert_sign, usage.value.digital_signature) == (True, False)


def test_node_certificate_has_expected_extensions(ca: PemPair) -> None:
    pem, key_pem = issue(*ca, CLUSTER, Role.NODE, "node-1")
    certificate = x509.load_pem_x509_certificate(pem)
    constraints = extension(certificate, x509.BasicConstraints)
    assert constraints.critical
    assert not constraints.value.ca
    usage = extension(certificate, x509.KeyUsage)
    assert usage.critical
    assert (usage.value.digital_signature, usage.value.key_cert_sign) == (True, False)
    assert set(extension(certificate, x509.ExtendedKeyUsage).value) == {
        ExtendedKeyUsageOID.SERVER_AUTH,
        ExtendedKeyUsageOID.CLIENT_AUTH,
    }
    names = [x509.UniformResourceIdentifier(URI), x509.DNSName("node-1.voter.acp")]
    assert list(san(pem)) == names, "the certificate names the voter and not a host"
    ca_certificate = x509.load_pem_x509_certificate(ca[0])
    assert (
        extension(certificate, x509.AuthorityKeyIdentifier).value.key_identifier
        == extension(ca_certificate, x509.SubjectKeyIdentifier).value.digest
    )
    require_key_pair(pem, key_pem)


@pytest.mark.parametrize("role", [role for role in Role if role is not Role.NODE])
def test_client_certificate_allows_only_client_authentication(ca: PemPair, role: Role) -> None:
    pem, _ = issue(*ca, CLUSTER, role, "alice")
    certificate = x509.load_pem_x509_certificate(pem)
    assert list(extension(certificate, x509.ExtendedKeyUsage).value) == [ExtendedKeyUsageOID.CLIENT_AUTH]
    assert list(san(pem)) == [x509.UniformResourceIdentifier(f"acp://{CLUSTER}/{role.value}/alice")]


@pytest.mark.parametrize(
    ("voter", "name"),
    [
        ("node-1", "node-1.voter.acp"),
        ("x" * 63, "x" * 63 + ".voter.acp"),
        ("hex", "hex.voter.acp"),
        ("N1", "4e31.hex.voter.acp"),
        ("n_1", "6e5f31.hex.voter.acp"),
        ("a.b", "612e62.hex.voter.acp"),
        ("-a", "2d61.hex.voter.acp"),
        ("y" * 64, "79" * 31 + "7." + "97" * 31 + "9.79.hex.voter.acp"),
    ],
)
def test_tls_server_name_is_derived_from_voter_id(ca: PemPair, voter: str, name: str) -> None:
    assert server_name(voter) == name
    pem, _ = issue(*ca, CLUSTER, Role.NODE, voter)
    assert san(pem).get_values_for_type(x509.DNSName) == [name]
    assert check(pem, ca).name == voter


@pytest.mark.parametrize("name", ["", "a/b", "a b", ".", "..", "x" * 65, "a\n"])
def test_issue_certificate_with_invalid_name_raises(ca: PemPair, name: str) -> None:
    with pytest.raises(CertificateMalformedError, match="name in a certificate"):
        issue(*ca, CLUSTER, Role.NODE, name)


@pytest.mark.parametrize("agent", ["", "crew/", "crew/..", "crew/*"])
def test_issue_certificate_with_invalid_agent_raises(ca: PemPair, agent: str) -> None:
    with pytest.raises(CertificateMalformedError, match="an agent must be"):
        issue(*ca, CLUSTER, Role.ENFORCER, "gateway", agents=("crew", agent))


def signing_request(key: Any) -> x509.CertificateSigningRequest:
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    return x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, algorithm)


@pytest.mark.parametrize(
    "key", [ec.generate_private_key(ec.SECP384R1()), ed25519.Ed25519PrivateKey.generate()], ids=["P-384", "Ed25519"]
)
def test_csr_public_key_with_another_kind_of_key_raises(key: Any) -> None:
    with pytest.raises(CertificateMalformedError, match="its own ECDSA P-256 key"):
        pki.csr_public_key(signing_request(key).public_bytes(serialization.Encoding.PEM))


def test_csr_public_key_with_invalid_signature_raises() -> None:
    """Without the signature, a requester could get a certificate for another party's key."""
    der = signing_request(ec.generate_private_key(ec.SECP256R1())).public_bytes(serialization.Encoding.DER)
    forged = x509.load_der_x509_csr(der[:-1] + bytes([der[-1] ^ 1]))
    with pytest.raises(CertificateMalformedError, match="its own ECDSA P-256 key"):
        pki.csr_public_key(forged.public_bytes(serialization.Encoding.PEM))


@pytest.mark.parametrize("cluster_id", ["", "00" * 31, CLUSTER.upper()])
def test_issue_certificate_with_invalid_cluster_id_raises(ca: PemPair, cluster_id: Any) -> None:
    with pytest.raises(CertificateMalformedError, match="64 hex digits"):
        issue(*ca, cluster_id, Role.NODE, "node-1")


def test_issue_certificate_with_unknown_role_raises(ca: PemPair) -> None:
    root: Any = "root"
    with pytest.raises(CertificateMalformedError, match="'root' is not a role; valid roles are viewer, operator"):
        issue(*ca, CLUSTER, root, "node-1")


def test_issue_certificate_with_maximum_length_name_succeeds(ca: PemPair) -> None:
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "x" * 64)
    assert identity_from_certificate(pem).name == "x" * 64


def test_create_ca_with_empty_name_raises() -> None:
    with pytest.raises(CertificateMalformedError, match="not a valid common name"):
        create_ca("")


# --------------------------------------------------------------------------------------------------- validity


def dates(pem: bytes) -> tuple[dt.datetime, dt.datetime]:
    certificate = x509.load_pem_x509_certificate(pem)
    return certificate.not_valid_before_utc, certificate.not_valid_after_utc


def test_new_certificate_is_backdated_for_clock_skew(ca: PemPair) -> None:
    before = dt.datetime.now(dt.UTC)
    first, last = dates(issue(*ca, CLUSTER, Role.ADMIN, "alice", days=2)[0])
    after = dt.datetime.now(dt.UTC)
    second = dt.timedelta(seconds=1)  # Certificates store whole seconds.
    assert before - dt.timedelta(minutes=6) < first < after - dt.timedelta(minutes=3)
    assert before + 2 * DAY - second <= last <= after + 2 * DAY


def test_issue_certificate_with_explicit_start_uses_given_validity_period(ca: PemPair) -> None:
    start = dt.datetime(2031, 5, 1, tzinfo=dt.UTC)
    pem, _ = issue(*ca, CLUSTER, Role.ADMIN, "alice", days=0.5, not_before=start)
    assert dates(pem) == (start, start + DAY / 2)


@pytest.mark.parametrize("days", [0, -1, float("nan")])
def test_issue_certificate_with_non_positive_lifetime_raises(ca: PemPair, days: float) -> None:
    with pytest.raises(CertificateMalformedError, match="more than 0 days"):
        issue(*ca, CLUSTER, Role.ADMIN, "alice", days=days)
    with pytest.raises(CertificateMalformedError, match="more than 0 days"):
        create_ca("x", days=days)


def test_certificate_expires_no_later_than_its_ca() -> None:
    ca = create_ca("short", days=3)
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "node-1", days=365)
    assert dates(pem)[1] == dates(ca[0])[1]


def test_issue_certificate_with_expired_ca_raises() -> None:
    ca = create_ca("old", days=1, not_before=NOW - 3 * DAY)
    with pytest.raises(CertificateExpiredError, match="cannot issue certificates"):
        issue(*ca, CLUSTER, Role.NODE, "node-1")


def test_certificate_functions_with_naive_datetime_raise_type_error(ca: PemPair) -> None:
    naive = dt.datetime(2031, 5, 1)
    with pytest.raises(TypeError, match="offset-naive"):
        issue(*ca, CLUSTER, Role.NODE, "node-1", not_before=naive)
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "node-1")
    with pytest.raises(TypeError, match="offset-naive"):
        check_certificate(pem, ca[0], naive)


def test_issue_certificate_with_wrong_ca_key_raises(ca: PemPair) -> None:
    _, other_key = create_ca("other")
    with pytest.raises(CertificateMalformedError, match="does not match"):
        issue(ca[0], other_key, CLUSTER, Role.NODE, "node-1")
    leaf = issue(*ca, CLUSTER, Role.NODE, "node-1")
    with pytest.raises(CertificateMalformedError, match="CA:TRUE"):
        issue(*leaf, CLUSTER, Role.NODE, "node-2")
    with pytest.raises(CertificateMalformedError, match="not an unencrypted PEM key"):
        issue(ca[0], b"nonsense", CLUSTER, Role.NODE, "node-1")


# ------------------------------------------------------------------------------------------------- identities


@pytest.mark.parametrize("role", Role)
def test_identity_uri_round_trips(role: Role) -> None:
    identity = Identity(CLUSTER, role, "a.b-C_9")
    assert identity_from_uris([identity.uri]) == identity
    assert identity_from_uris(["spiffe://elsewhere/a", identity.uri, ""]) == identity


@pytest.mark.parametrize(
    "uris",
    [
        [],
        ["localhost"],
        [URI, URI],
        [URI, URI.replace("node/", "admin/")],
        [URI, "ACP://x"],
        [URI.upper()],
        [URI.replace("acp:", "Acp:")],
        [URI.replace(CLUSTER, CLUSTER.upper())],
        [URI.replace(CLUSTER, CLUSTER[2:])],
        [URI.replace("/node/", "/root/")],
        [URI.replace("/node/", "/NODE/")],
        [URI.replace("/node/", "//")],
        [URI + "/"],
        [URI + "\n"],
        [URI + "?x"],
        [URI + "%20"],
        [URI + "é"],
        [URI.removesuffix("node-1")],
        [URI.removesuffix("node-1") + ".."],
        [URI + "x" * 64],
        ["acp:" + URI.removeprefix("acp://")],
        [" " + URI],
        [URI + "\xff"],
    ],
    ids=repr,
)
def test_certificate_uris_must_contain_exactly_one_valid_identity(uris: list[str]) -> None:
    with pytest.raises(CertificateMalformedError):
        identity_from_uris(uris)


# -------------------------------------------------------------------------------------- certificate validation


def check(pem: bytes, ca: PemPair, **expected: Any) -> Identity:
    # `NOW` is the time of test collection, which may be before the five minutes by which certificates are backdated.
    now = expected.pop("now", None) or dt.datetime.now(dt.UTC)
    return check_certificate(pem, ca[0], now, **expected)


def test_check_certificate_with_valid_certificate_returns_identity(ca: PemPair) -> None:
    pem, _ = issue(*ca, CLUSTER, Role.ADMIN, "alice")
    identity = Identity(CLUSTER, Role.ADMIN, "alice")
    assert check(pem, ca) == identity
    assert check(pem, ca, cluster=CLUSTER, roles={Role.ADMIN, Role.NODE}, name="alice") == identity


def test_check_certificate_distinguishes_expired_from_not_yet_valid(ca: PemPair) -> None:
    start = dt.datetime.now(dt.UTC).replace(microsecond=0)
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "node-1", days=1, not_before=start)
    assert check(pem, ca, now=start)
    assert check(pem, ca, now=start + DAY)
    with pytest.raises(CertificateNotYetValidError, match="Check the clock, or wait") as early:
        check(pem, ca, now=start - dt.timedelta(seconds=1))
    with pytest.raises(CertificateExpiredError, match=f"TLS certificate expired on {start + DAY:%Y-%m-%d}") as late:
        check(pem, ca, now=start + DAY + dt.timedelta(seconds=1))
    assert early.value.reason == "CERTIFICATE_NOT_YET_VALID"
    assert late.value.reason == "CERTIFICATE_EXPIRED"


def test_check_certificate_fails_when_ca_is_outside_its_validity_period() -> None:
    ca = create_ca("short", days=2, not_before=NOW - DAY)
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "node-1", days=1)
    assert check(pem, ca)
    with pytest.raises(CertificateExpiredError, match="CA certificate expired"):
        check(pem, ca, now=NOW + 3 * DAY)
    with pytest.raises(CertificateNotYetValidError, match="CA certificate is valid from"):
        check(pem, ca, now=NOW - 3 * DAY)
    check_ca(ca[0])


def test_check_certificate_rejects_impostor_ca_with_same_name(ca: PemPair) -> None:
    pem, _ = issue(*create_ca("test cluster"), CLUSTER, Role.NODE, "node-1")
    with pytest.raises(CertificateForeignError, match="not issued by this cluster's CA") as caught:
        check(pem, ca)
    assert caught.value.reason == "CERTIFICATE_FOREIGN"


def test_ca_bundle_during_rotation_trusts_both_cas(ca: PemPair) -> None:
    """Both CAs have the same name, as in a real cluster, so the issuer has to be identified by its key."""
    successor = create_ca("test cluster")
    foreign_ca = create_ca("test cluster")
    both = successor[0] + b"a comment between the certificates\n" + ca[0]
    for issuer in (ca, successor):
        pem, _ = issue(*issuer, CLUSTER, Role.NODE, "node-1")
        assert check(pem, (both, b"")).name == "node-1"
        assert issuing_ca(pem, both) == issuer[0] == ca_for_key(issuer[1], both)
        again, _ = issue(both, issuer[1], CLUSTER, Role.NODE, "node-1")
        assert issuing_ca(again, both) == issuer[0], "the issuer is the CA whose key is given"
    for validate in (check, lambda pem, trusted: issuing_ca(pem, trusted[0])):
        with pytest.raises(CertificateForeignError):
            validate(issue(*foreign_ca, CLUSTER, Role.NODE, "node-1")[0], (both, b""))
        with pytest.raises(CertificateForeignError):
            validate(issue(*ca, CLUSTER, Role.NODE, "node-1")[0], (successor[0], b""))
    with pytest.raises(CertificateMalformedError, match="does not match"):
        ca_for_key(foreign_ca[1], both)
    assert check_ca_bundle(both) == successor[0] + ca[0]


def test_check_certificate_ignores_expiry_of_other_cas_in_bundle(ca: PemPair) -> None:
    ended = create_ca("test cluster", days=1, not_before=NOW - 3 * DAY)
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "node-1")
    assert check(pem, (ended[0] + ca[0], b""))
    old, _ = issue(*ended, CLUSTER, Role.NODE, "node-1", days=1, not_before=NOW - 3 * DAY)
    with pytest.raises(CertificateExpiredError, match="CA certificate expired"):
        check(old, (ended[0] + ca[0], b""))


def test_ca_bundle_with_leaf_or_too_many_certificates_is_rejected(ca: PemPair) -> None:
    leaf, _ = issue(*ca, CLUSTER, Role.NODE, "node-1")
    for bad in (b"", b"nothing", ca[0] + leaf, leaf):
        with pytest.raises(CertificateMalformedError):
            check_ca_bundle(bad)
        with pytest.raises(CertificateMalformedError):
            check(leaf, (bad, b""))
    assert check_ca_bundle(ca[0] * MAX_TRUSTED_CAS)
    with pytest.raises(CertificateMalformedError, match="at most 4 certificates"):
        check_ca_bundle(ca[0] * (MAX_TRUSTED_CAS + 1))
    with pytest.raises(CertificateMalformedError, match="expected one certificate, found 2"):
        check_ca(ca[0] * 2)  # A genesis file contains exactly one CA.


def test_check_certificate_rejects_certificate_issued_for_another_cluster(ca: PemPair) -> None:
    pem, _ = issue(*ca, "00" * 32, Role.NODE, "node-1")
    with pytest.raises(CertificateForeignError, match=f"for cluster {'00' * 32}, not for cluster {CLUSTER}"):
        check(pem, ca, cluster=CLUSTER)


def test_check_certificate_rejects_certificate_issued_for_another_role_or_name(ca: PemPair) -> None:
    pem, _ = issue(*ca, CLUSTER, Role.VIEWER, "alice")
    with pytest.raises(CertificateWrongRoleError, match="role viewer, not for admin or node") as caught:
        check(pem, ca, roles=[Role.NODE, Role.ADMIN])
    assert caught.value.reason == "CERTIFICATE_WRONG_ROLE"
    with pytest.raises(CertificateWrongRoleError, match="for alice, but must be for bob"):
        check(pem, ca, name="bob")
    with pytest.raises(CertificateWrongRoleError):
        check(pem, ca, roles=[])


def test_check_certificate_rejects_ca_certificate_used_as_leaf_certificate(ca: PemPair) -> None:
    with pytest.raises(CertificateMalformedError, match="but has 0"):
        check(ca[0], ca)


@pytest.mark.parametrize("pem", [b"", b"nonsense", b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"])
def test_certificate_parsers_with_non_pem_data_raise_malformed_error(ca: PemPair, pem: bytes) -> None:
    with pytest.raises(CertificateMalformedError, match="not a certificate in PEM"):
        check(pem, ca)
    with pytest.raises(CertificateMalformedError, match="not a certificate in PEM"):
        check_ca(pem)
    with pytest.raises(CertificateMalformedError):
        identity_from_certificate(pem)


def test_check_certificate_with_unknown_x509_version_raises(ca: PemPair) -> None:
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "node-1")
    der = x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER)
    version = b"\xa0\x03\x02\x01"
    changed = der.replace(version + b"\x02", version + b"\x03", 1)
    assert changed != der
    body = base64.encodebytes(changed)
    with pytest.raises(CertificateMalformedError, match="not a certificate in PEM"):
        check(b"-----BEGIN CERTIFICATE-----\n" + body + b"-----END CERTIFICATE-----\n", ca)


def test_check_certificate_with_two_certificates_in_file_raises(ca: PemPair) -> None:
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "node-1")
    with pytest.raises(CertificateMalformedError, match="expected one certificate, found 2"):
        check(pem + ca[0], ca)


def test_key_pair_check_with_mismatched_key_raises(ca: PemPair) -> None:
    pem, _ = issue(*ca, CLUSTER, Role.NODE, "node-1")
    with pytest.raises(CertificateMalformedError, match="does not match"):
        require_key_pair(pem, ca[1])
    key = ed25519.Ed25519PrivateKey.generate().private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with pytest.raises(CertificateMalformedError, match="must be ECDSA P-256"):
        require_key_pair(pem, key)


def names_of(*more: x509.GeneralName) -> x509.SubjectAlternativeName:
    own = [x509.UniformResourceIdentifier(URI), x509.DNSName("node-1.voter.acp")]
    return x509.SubjectAlternativeName([*own, *more])


def forge(ca: PemPair, *, key: Any = None, **extensions: x509.ExtensionType | None) -> bytes:
    """Return a certificate that the real CA has signed, with extensions that `issue` never writes."""
    signer = serialization.load_pem_private_key(ca[1], None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    key = key or ec.generate_private_key(ec.SECP256R1())
    parts: dict[str, x509.ExtensionType | None] = {
        "constraints": x509.BasicConstraints(ca=False, path_length=None),
        "purposes": x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
        "names": names_of(),
        **extensions,
    }
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "forged")]))
        .issuer_name(x509.load_pem_x509_certificate(ca[0]).subject)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(NOW - DAY)
        .not_valid_after(NOW + DAY)
    )
    for part in parts.values():
        if part is not None:
            builder = builder.add_extension(part, critical=False)
    return builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def test_check_certificate_accepts_hand_built_certificate_without_defects(ca: PemPair) -> None:
    assert check(forge(ca), ca) == Identity(CLUSTER, Role.NODE, "node-1")


@pytest.mark.parametrize(
    ("extensions", "problem"),
    [
        (
            {"constraints": x509.BasicConstraints(ca=True, path_length=0)},
            "BasicConstraints extension of the TLS certificate is wrong for node node-1",
        ),
        ({"constraints": None}, "BasicConstraints extension of the TLS certificate is wrong for node node-1"),
        ({"purposes": None}, "ExtendedKeyUsage"),
        ({"purposes": x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])}, "ExtendedKeyUsage"),
        ({"purposes": x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING])}, "ExtendedKeyUsage"),
        ({"names": None}, "but has 0"),
        ({"names": x509.SubjectAlternativeName([x509.DNSName(URI)])}, "but has 0"),
        ({"names": x509.SubjectAlternativeName([x509.UniformResourceIdentifier(URI)] * 2)}, "but has 2"),
        (
            {"names": x509.SubjectAlternativeName([x509.UniformResourceIdentifier("acp://x")])},
            "is not an identity",
        ),
        ({"names": x509.SubjectAlternativeName([x509.UniformResourceIdentifier(URI)])}, "SubjectAlternativeName"),
        (
            {"names": names_of(x509.DNSName("node-2.voter.acp"))},
            "SubjectAlternativeName extension of the TLS certificate is wrong for node node-1",
        ),
        ({"names": names_of(x509.DNSName("localhost"))}, "SubjectAlternativeName"),
        ({"key": ec.generate_private_key(ec.SECP384R1())}, "must be ECDSA P-256"),
        ({"key": ed25519.Ed25519PrivateKey.generate()}, "must be ECDSA P-256"),
    ],
    ids=lambda part: part if isinstance(part, str) else "",
)
def test_check_certificate_with_unexpected_extensions_raises(
    ca: PemPair, extensions: dict[str, Any], problem: str
) -> None:
    with pytest.raises(CertificateMalformedError, match=problem):
        check(forge(ca, **extensions), ca)


def test_check_certificate_rejects_client_certificate_that_allows_server_authentication(ca: PemPair) -> None:
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(URI.replace("/node/", "/viewer/"))])
    with pytest.raises(CertificateMalformedError, match=r"ExtendedKeyUsage .* wrong for viewer"):
        check(forge(ca, names=names), ca)


def self_signed(
    constraints: x509.BasicConstraints | None, *, signs: bool, signer: Any = None, key: Any = None
) -> bytes:
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "ca")])
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(NOW - DAY)
        .not_valid_after(NOW + DAY)
        .add_extension(pki._key_usage(signs_certificates=signs), critical=True)
    )
    if constraints is not None:
        builder = builder.add_extension(constraints, critical=True)
    return builder.sign(signer or key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def test_create_intermediate_under_root_with_path_length_zero_raises(ca: PemPair) -> None:
    root = self_signed(x509.BasicConstraints(ca=True, path_length=0), signs=True, key=pki.load_key(ca[1]))
    with pytest.raises(CertificateMalformedError, match="cannot sign an intermediate"):
        pki.create_intermediate(root, ca[1], "issuer")


def test_check_ca_with_invalid_constraints_or_signature_raises() -> None:
    good = x509.BasicConstraints(ca=True, path_length=0)
    check_ca(self_signed(good, signs=True))
    for constraints in (
        None,
        x509.BasicConstraints(ca=False, path_length=None),
        x509.BasicConstraints(ca=True, path_length=2),
        x509.BasicConstraints(ca=True, path_length=None),
    ):
        with pytest.raises(CertificateMalformedError, match="CA:TRUE and path length 0"):
            check_ca(self_signed(constraints, signs=True))
    with pytest.raises(CertificateMalformedError, match="must allow its key to sign certificates"):
        check_ca(self_signed(good, signs=False))
    with pytest.raises(CertificateMalformedError, match="must be signed by its own key"):
        check_ca(self_signed(good, signs=True, signer=ec.generate_private_key(ec.SECP256R1())))


def test_certificate_errors_are_operator_errors_with_distinct_reasons() -> None:
    kinds = [getattr(errors, name) for name in vars(errors) if name.startswith("Certificate")]
    assert len({kind.reason for kind in kinds}) == len(kinds) == 6
    assert all(issubclass(kind, CertificateError) and issubclass(kind, OperatorError) for kind in kinds)
