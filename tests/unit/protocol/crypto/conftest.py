"""A certificate authority (CA) that the tests in this directory share."""

from __future__ import annotations

import pytest

from replication.protocol.crypto.pki import create_ca


@pytest.fixture(scope="session")
def ca() -> tuple[bytes, bytes]:
    """Return the certificate and the private key of a CA, as PEM."""
    return create_ca("test cluster")
