"""Connection settings with credentials that a test chooses."""

from __future__ import annotations

from pathlib import Path

from replication.api.client.config import ClientConfig, from_files


def with_credentials(directory: Path, certificate: Path, key: Path) -> ClientConfig:
    """Return settings for the cluster in `directory` that present the given certificate, and use no local socket."""
    return from_files(certificate, key, directory / "ca" / "ca.crt", directory / "genesis.json")
