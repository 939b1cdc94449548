"""An authority that the tests of this directory share."""

from __future__ import annotations

import pytest

from replication.crypto.pki import create_authority


@pytest.fixture(scope="session")
def authority() -> tuple[bytes, bytes]:
    """Certificate and key of an authority, PEM."""
    return create_authority("test cluster")
