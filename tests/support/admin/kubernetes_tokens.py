"""An HTTPS server that publishes keys as Kubernetes does, and tokens that a real API server would refuse to sign."""

from __future__ import annotations

import datetime as dt
import json
import secrets
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

ACCOUNT = "agents/crew"
DISCOVERY_PATH = "/.well-known/openid-configuration"
KEYS_PATH = "/openid/v1/jwks"


class TokenSigner:
    """The signer of a Kubernetes cluster's tokens.

    Attributes:
        documents: The published documents, by path.
        authorizations: The Authorization header of each request so far.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self.documents: dict[str, Any] = {DISCOVERY_PATH: {"issuer": url, "jwks_uri": url + KEYS_PATH}}
        self.authorizations: list[str | None] = []
        self.rotate()

    def rotate(self) -> None:
        """Replace the signing key."""
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.key_id = secrets.token_hex(8)
        public_key = ECAlgorithm.to_jwk(self.key.public_key(), as_dict=True)
        self.documents[KEYS_PATH] = {"keys": [{**public_key, "kid": self.key_id}]}

    def token(self, audience: str, /, **changes: Any) -> str:
        """Return a token for a pod of `ACCOUNT`. Times in `changes` are seconds from now, and None removes a claim."""
        claims: dict[str, Any] = {
            "iss": self.url,
            "sub": "system:serviceaccount:agents:crew",
            "aud": [audience],
            "iat": 0,
            "exp": 600,
            "kubernetes.io": {"pod": {"name": "crew-1"}},
        }
        claims = {name: value for name, value in (claims | changes).items() if value is not None}
        now = int(time.time())
        claims |= {name: now + claims[name] for name in ("iat", "exp") if name in claims}
        return jwt.encode(claims, self.key, "ES256", {"kid": self.key_id})


@contextmanager
def token_signer(directory: Path) -> Iterator[TokenSigner]:
    """Serve a signer's documents. Meanwhile, SSL_CERT_FILE names the server's certificate, `directory`/ca.crt."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            signer.authorizations.append(self.headers["Authorization"])
            body = json.dumps(signer.documents.get(self.path)).encode()
            self.send_response_only(200 if self.path in signer.documents else 404)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as server, pytest.MonkeyPatch.context() as patch:
        server.socket = _server_tls(directory).wrap_socket(server.socket, server_side=True)
        patch.setenv("SSL_CERT_FILE", str(directory / "ca.crt"))
        signer = TokenSigner(f"https://localhost:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield signer
        finally:
            server.shutdown()


def _server_tls(directory: Path) -> ssl.SSLContext:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=localhost")
    now = dt.datetime.now(dt.UTC)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1)
        .not_valid_before(now - dt.timedelta(days=1))
        .not_valid_after(now + dt.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    (directory / "ca.crt").write_bytes(certificate.public_bytes(pem))
    private_key = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (directory / "server.key").write_bytes(private_key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "ca.crt", directory / "server.key")
    return tls
