"""The verification of service account tokens. tests/engines/test_agents.py uses the tokens of a real API server."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from tests.support.admin.kubernetes_tokens import ACCOUNT, DISCOVERY_PATH, KEYS_PATH, TokenSigner, token_signer

from replication.admin.errors import IssuerUnavailableError, TokenExpiredError, TokenMismatchError
from replication.admin.issuer import kubernetes
from replication.admin.issuer.kubernetes import KEYS_SECONDS, REFETCH_SECONDS, TokenVerifier, fetch_keys

AUDIENCE = "acp:cluster"


@pytest.fixture
def signer(tmp_path: Path) -> Iterator[TokenSigner]:
    with token_signer(tmp_path) as running:
        yield running


def verify(verifier: TokenVerifier, token: str) -> str:
    return asyncio.run(verifier.verify(token, ACCOUNT, AUDIENCE))


def test_verify_token_with_a_wrong_or_missing_claim_is_refused(signer: TokenSigner) -> None:
    verifier = TokenVerifier(signer.url)
    cases: list[dict[str, Any]] = [
        {"sub": "system:serviceaccount:agents:crew-2"},
        {"sub": "system:serviceaccount:others:crew"},
        {"aud": ["acp:another-cluster"]},
        {"iss": "https://another.example"},
        {"exp": 3601},
        {"iat": 86_400, "exp": 87_000},
        {"kubernetes.io": {"namespace": "agents"}},
        *({claim: None} for claim in ("sub", "aud", "iss", "iat", "exp", "kubernetes.io")),
    ]
    assert verify(verifier, signer.token(AUDIENCE, iat=60, exp=3660)) == "crew-1"
    for changes in cases:
        with pytest.raises(TokenMismatchError):
            verify(verifier, signer.token(AUDIENCE, **changes))
    with pytest.raises(TokenExpiredError):
        verify(verifier, signer.token(AUDIENCE, iat=-601, exp=-1))


def test_verify_forged_token_is_refused(signer: TokenSigner) -> None:
    verifier = TokenVerifier(signer.url)
    claims = jwt.decode(signer.token(AUDIENCE), options={"verify_signature": False})
    keys: dict[str, Any] = {"none": None, "HS256": "k" * 32, "ES256": ec.generate_private_key(ec.SECP256R1())}
    forged = [jwt.encode(claims, key, algorithm, {"kid": signer.key_id}) for algorithm, key in keys.items()]
    headers = [b"[" * 6000, b'{"kid": []}', b'{"kid": "%s", "alg": []}' % signer.key_id.encode()]
    malformed = [f"{jwt.utils.base64url_encode(header).decode()}.e30.AAAA" for header in headers]
    for token in (*forged, *malformed, "", "\xff.\xff.\xff"):
        with pytest.raises(TokenMismatchError):
            verify(verifier, token)


def test_verify_after_a_key_rotation_fetches_once_in_each_interval(signer: TokenSigner) -> None:
    now = 0.0
    verifier = TokenVerifier(signer.url, lambda: now)
    old = signer.token(AUDIENCE)
    verify(verifier, old)
    signer.rotate()
    with pytest.raises(IssuerUnavailableError):
        verify(verifier, signer.token(AUDIENCE))
    now += REFETCH_SECONDS
    verify(verifier, signer.token(AUDIENCE))
    with pytest.raises(IssuerUnavailableError):
        verify(verifier, old)
    assert signer.authorizations == [None] * 4


def test_verify_while_keys_are_unavailable_uses_them_only_until_they_are_stale(signer: TokenSigner) -> None:
    now = 0.0
    verifier = TokenVerifier(signer.url, lambda: now)
    token = signer.token(AUDIENCE)
    verify(verifier, token)
    signer.rotate()
    signer.documents.clear()
    now += REFETCH_SECONDS
    with pytest.raises(IssuerUnavailableError):
        verify(verifier, signer.token(AUDIENCE))
    verify(verifier, token)
    now += KEYS_SECONDS
    with pytest.raises(IssuerUnavailableError):
        verify(verifier, token)


def test_fetch_keys_without_authentic_usable_keys_fails(signer: TokenSigner) -> None:
    with pytest.raises(IssuerUnavailableError, match="HTTPS"):
        asyncio.run(fetch_keys(signer.url.replace("https", "http")))
    with pytest.raises(IssuerUnavailableError):
        asyncio.run(fetch_keys(signer.url.replace("localhost", "127.0.0.1")))
    for keys in (None, [], [{"kty": "RSA"}], [{"kty": "RSA", "n": 1, "e": 1}]):
        signer.documents[KEYS_PATH] = {"keys": keys}
        with pytest.raises(IssuerUnavailableError):
            asyncio.run(fetch_keys(signer.url))


def test_fetch_keys_of_own_cluster_sends_credentials_only_to_the_api_server(
    signer: TokenSigner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kubernetes, "OWN_CLUSTER", signer.url)
    monkeypatch.setattr(kubernetes, "CREDENTIALS", tmp_path)
    (tmp_path / "token").write_text("own")
    signer.documents[DISCOVERY_PATH]["jwks_uri"] = "https://localhost:1/keys"

    assert list(asyncio.run(fetch_keys(signer.url)).keys) == [signer.key_id]
    assert signer.authorizations == ["Bearer own"] * 2
