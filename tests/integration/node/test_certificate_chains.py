"""Tests of how a node checks TLS certificates from an intermediate CA, whose key an attacker may have."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID
from tests.support.node.auth_server import CHANNEL_OPTIONS, CLUSTER, AuthServer
from tests.support.protocol.certificates import issue

from replication.protocol.crypto import pki
from replication.protocol.crypto.roles import Identity, Role

Pair = tuple[bytes, bytes]
REJECTED = "UNAUTHENTICATED"
P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
NOT_CA = x509.BasicConstraints(ca=False, path_length=None)
CLIENT = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
VIEWER_URI = x509.UniformResourceIdentifier(Identity(CLUSTER, Role.VIEWER, "mallory").uri)
VIEWER = x509.SubjectAlternativeName([VIEWER_URI])


def outcomes(server: AuthServer, callers: Sequence[Pair], *revoked: str) -> list[str]:
    """Return the gRPC status of one call with each certificate and key, over a real TLS connection."""

    async def respond(_request: bytes, _context: object) -> bytes:
        return b""

    async def call(certificate: bytes, key: bytes) -> str:
        credentials = grpc.ssl_channel_credentials(server.ca[0], key, certificate)
        async with grpc.aio.secure_channel(f"127.0.0.1:{server.port}", credentials, CHANNEL_OPTIONS) as channel:
            get_status: Any = channel.unary_unary("/replication.v1.ClusterService/GetStatus")
            return str((await get_status(b"", timeout=30).code()).name)

    async def run() -> list[str]:
        methods: Any = {"GetStatus": grpc.unary_unary_rpc_method_handler(respond)}
        async with server.serving(grpc.method_handlers_generic_handler("replication.v1.ClusterService", methods)):
            return [await call(*caller) for caller in callers]

    server.trusted = replace(server.trusted, revoked=frozenset(revoked))
    return asyncio.run(run())


def forge(ca: Pair, extensions: Sequence[x509.ExtensionType], subject: x509.Name | None = None) -> Pair:
    """Sign a certificate with arbitrary extensions, and return it with the certificates in `ca`, and its key."""
    key_pem = pki.create_csr("forged")[1]
    now = dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(
        issuer_name=x509.load_pem_x509_certificates(ca[0])[0].subject,
        subject_name=subject or x509.Name.from_rfc4514_string("CN=forged"),
        public_key=pki.load_key(key_pem).public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - dt.timedelta(days=1),
        not_valid_after=now + dt.timedelta(days=1),
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return pki.certificate_to_pem(builder.sign(pki.load_key(ca[1]), hashes.SHA256())) + ca[0], key_pem


def with_other_fingerprint(pem: bytes) -> bytes:
    """Negate the ECDSA signature of a certificate, which needs no private key and keeps the signature valid."""
    certificate = x509.load_pem_x509_certificate(pem)
    r, s = decode_dss_signature(certificate.signature)
    signature = encode_dss_signature(r, P256_ORDER - s)
    algorithm = bytes.fromhex("300a06082a8648ce3d040302")
    body = certificate.tbs_certificate_bytes + algorithm + bytes((3, len(signature) + 1, 0)) + signature
    return x509.load_der_x509_certificate(b"\x30\x82" + len(body).to_bytes(2) + body).public_bytes(Encoding.PEM)


@pytest.fixture
def server() -> AuthServer:
    return AuthServer()


@pytest.fixture
def stolen(server: AuthServer) -> Pair:
    return pki.create_intermediate(*server.ca, "issuer")


def test_node_with_revoked_intermediate_rejects_everything_that_it_issued(server: AuthServer, stolen: Pair) -> None:
    current = pki.create_intermediate(*server.ca, "issuer")
    chain, key = issue(*stolen, CLUSTER, Role.VIEWER, "mallory")
    leaf = chain.removesuffix(stolen[0])
    decoy = forge(stolen, [NOT_CA, CLIENT, VIEWER, x509.AuthorityKeyIdentifier(None, None, None)])
    attacks = [
        (chain, key),
        (leaf + current[0] + stolen[0], key),
        (leaf + with_other_fingerprint(stolen[0]), key),
        (decoy[0] + current[0], decoy[1]),
    ]
    direct, direct_key = issue(*server.ca, CLUSTER, Role.VIEWER, "bob")
    honest = [issue(*current, CLUSTER, Role.VIEWER, "alice"), (direct, direct_key), (direct + server.ca[0], direct_key)]
    assert outcomes(server, attacks + honest) == ["OK"] * 7
    for entry in (f"key:{pki.key_digest(stolen[0])}", pki.fingerprint(stolen[0]).hex()):
        assert outcomes(server, attacks + honest, entry) == [REJECTED] * 4 + ["OK"] * 3


def test_node_with_revoked_name_or_key_rejects_renewed_certificates(server: AuthServer, stolen: Pair) -> None:
    first, key = issue(*stolen, CLUSTER, Role.VIEWER, "mallory")
    renewed = pki.sign_csr(*stolen, pki.create_csr("m", key)[0], Identity(CLUSTER, Role.VIEWER, "mallory"))
    callers = [
        (with_other_fingerprint(first) + stolen[0], key),
        (renewed, key),
        issue(*stolen, CLUSTER, Role.ADMIN, "mallory"),
        issue(*stolen, CLUSTER, Role.VIEWER, "alice"),
    ]
    assert outcomes(server, callers, pki.fingerprint(first).hex()) == [REJECTED, "OK", "OK", "OK"]
    assert outcomes(server, callers, f"key:{pki.key_digest(first)}") == [REJECTED, REJECTED, "OK", "OK"]
    assert outcomes(server, callers, "name:mallory") == [REJECTED, REJECTED, REJECTED, "OK"]


def test_node_with_forged_certificate_shapes_rejects_them(server: AuthServer, stolen: Pair) -> None:
    admin_uri = x509.UniformResourceIdentifier(Identity(CLUSTER, Role.ADMIN, "mallory").uri)
    is_ca = x509.BasicConstraints(ca=True, path_length=0)
    both = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH])
    padding = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), bytes(50_000))
    self_issued = forge(stolen, [is_ca], pki.load_certificate(stolen[0]).subject)
    forgeries = [
        forge(stolen, [is_ca, CLIENT, VIEWER]),
        forge(stolen, [NOT_CA, both, VIEWER]),
        forge(stolen, [NOT_CA, CLIENT]),
        forge(stolen, [NOT_CA, CLIENT, VIEWER, padding]),
        forge(stolen, [NOT_CA, CLIENT, x509.SubjectAlternativeName([VIEWER_URI, admin_uri])]),
        forge(stolen, [NOT_CA, CLIENT, x509.SubjectAlternativeName([VIEWER_URI, x509.DNSName("node-1.voter.acp")])]),
        forge(self_issued, [NOT_CA, CLIENT, VIEWER]),
        forge(forge(stolen, [is_ca]), [NOT_CA, CLIENT, VIEWER]),
        pki.create_issuer_server_certificate(*stolen),
    ]
    control, *results = outcomes(server, [forge(stolen, [NOT_CA, CLIENT, VIEWER]), *forgeries])
    assert control == "OK"
    assert set(results) <= {REJECTED, "UNAVAILABLE"}, results  # The handshake rejects some of them.
