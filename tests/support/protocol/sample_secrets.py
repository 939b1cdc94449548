"""Invented secrets. They are assembled here, so that secret scanners do not report the repository."""

from __future__ import annotations

from base64 import b64encode
from hashlib import shake_128

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from replication.enforcer.sidecar.tokens import TOKEN_PREFIX

BODY = b64encode(shake_128(b"sample").digest(90), b"xy").decode()
TOKEN = "ghp_" + BODY[:36]
KEY = (
    Ed25519PrivateKey.from_private_bytes(shake_128(b"key").digest(32))
    .private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    .decode()
    .strip()
)
SECRETS = [
    TOKEN,
    "AKIA" + BODY[:16].upper(),
    "github_pat_" + BODY[:82],
    "glpat-" + BODY[:20],
    "xoxb-" + "1234567890-1234567890-" + BODY[:24],
    "sk_live_" + BODY[:50],
    "sk-" + BODY[:48],
    "sk-proj-" + BODY,
    "sk-ant-" + "api03-" + BODY,
    "AIza" + BODY[:35],
    "ya29." + BODY,
    f"SG.{BODY[:22]}.{BODY[:43]}",
    "hf_" + BODY[:34],
    "npm_" + BODY[:36],
    TOKEN_PREFIX + "0f" * 32,
    KEY,
]

_PARTS = [BODY[:12], BODY[20:32], KEY.split("\n")[1][24:36]]
_PARTS += [b64encode(BODY[start : start + 12].encode()).decode() for start in range(3)]


def shows_secret(text: str) -> bool:
    """Return whether a text has a part of a sample secret, even in another case or in base64."""
    return any(part.lower() in text.lower() for part in _PARTS)
