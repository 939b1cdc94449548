"""Chooses the request ID of a proposal, and the salt that keeps its erased evidence from being guessed.

A retry needs the same salt, or two nodes could each propose it. The salt of a caller's own request ID therefore follows
from the ID and the client's private key. Every other salt is random, and the request ID is its hash. The audit log
shows only that hash. The caller of a failed call gets a *retry ID* instead, which contains the salt.
"""

from __future__ import annotations

import hmac
import re
import secrets
from hashlib import sha256
from typing import Final

from replication.api.messages.voting import ProposeRequest

_RETRY_PREFIX: Final = "salted-retry."


def choose_id_and_salt(request_id: str | None, salt: str | None, private_key: bytes) -> tuple[str, str]:
    """Complete the caller's request ID and salt. The ID is None if the client chooses it, and empty for a report."""
    if request_id is None:
        chosen = secrets.token_hex(16)
        return _id_of(chosen), salt or chosen
    if retry := re.fullmatch(re.escape(_RETRY_PREFIX) + "([0-9a-f]{32})", str(request_id)):
        return _id_of(retry[1]), retry[1]
    return request_id, salt or hmac.digest(private_key, f"salt {request_id!a}".encode(), "sha256")[:16].hex()


def retry_id(request: ProposeRequest) -> str:
    """Return the request ID with which a caller can repeat a request."""
    needs_salt = request.evidence and request.request_id == _id_of(request.salt)
    return _RETRY_PREFIX + request.salt if needs_salt else request.request_id


def _id_of(salt: str) -> str:
    return sha256(f"request {salt}".encode()).hexdigest()[:32]
