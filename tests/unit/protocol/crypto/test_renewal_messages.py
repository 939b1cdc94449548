"""Tests of the authentication of renewal requests."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from replication._util.codec import decode, encode
from replication.protocol.crypto import pki
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.renewal_messages import RenewalRequest, authenticate, create_request
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.errors import RenewalError

NOW_MS = 1_800_000_000_000
NODE = Identity("ab" * 32, Role.NODE, "node-1")
VIEWER = Identity("ab" * 32, Role.VIEWER, "alice")
SIGNING_KEY = SigningKey(b"\1" * 32)
CSR, TLS_KEY = pki.create_csr("own")
OTHER_CSR, OTHER_TLS_KEY = pki.create_csr("other")
NODE_REQUEST = create_request(NODE, OTHER_TLS_KEY, SIGNING_KEY, NOW_MS)
VIEWER_REQUEST = create_request(VIEWER, TLS_KEY, None, NOW_MS)


def check(request: RenewalRequest, identity: Identity) -> None:
    digest = pki.public_key_digest(pki.csr_public_key(CSR))
    received = decode(encode(request), RenewalRequest)
    authenticate(received, identity, signing_key=SIGNING_KEY.public_key, tls_key_digest=digest, now_ms=NOW_MS)


def test_authenticate_with_recorded_key_accepts() -> None:
    check(NODE_REQUEST, NODE)
    check(VIEWER_REQUEST, VIEWER)


FORGERIES = {
    "node with a stolen TLS key": (create_request(NODE, TLS_KEY, None, NOW_MS), NODE),
    "node with another signing key": (create_request(NODE, TLS_KEY, SigningKey(b"\2" * 32), NOW_MS), NODE),
    "node with a substituted TLS key": (replace(NODE_REQUEST, tls_request=CSR.decode()), NODE),
    "viewer with another key": (create_request(VIEWER, OTHER_TLS_KEY, None, NOW_MS), VIEWER),
    "viewer with a copied signing request": (replace(VIEWER_REQUEST, signature=b""), VIEWER),
    "viewer with a malformed signing request": (replace(VIEWER_REQUEST, tls_request="é"), VIEWER),
    "another role": (create_request(Identity(VIEWER.cluster, Role.ADMIN, "alice"), TLS_KEY, None, NOW_MS), VIEWER),
    "another cluster": (create_request(Identity("cd" * 32, Role.VIEWER, "alice"), TLS_KEY, None, NOW_MS), VIEWER),
    "a replay": (create_request(VIEWER, TLS_KEY, None, NOW_MS - 3_600_000), VIEWER),
    "a replay with a new time": (replace(VIEWER_REQUEST, created_ms=NOW_MS + 1), VIEWER),
}


@pytest.mark.parametrize("name", FORGERIES)
def test_authenticate_with_forged_request_raises(name: str) -> None:
    with pytest.raises(RenewalError):
        check(*FORGERIES[name])
