"""The files in an issuer's directory, which the running service and the `acp admin issuer` commands share.

| Path | Contents |
|---|---|
| service.json | The issuer's address, the lifetime of its certificates, and the cluster's founders and voting rules |
| registry.db | The names, keys and token digests (see `registry`) |
| ca/ca.crt | The trusted root CA certificates |
| ca/intermediate.pem | The intermediate CA's key and certificate (mode 0600) |
| ca/issued.txt | The fingerprint and holder of every issued TLS certificate, except those of pods |
| genesis.json, epochs.json | The genesis file and the membership changes, once the cluster exists |
| tls/server.pem | The key and certificate for HTTPS (mode 0600), which the service renews |
| clients/operator.* | The TLS certificate with which the service proposes new voters, which the service renews |

The last two rows make it a cluster directory, so `--dir` accepts it.
"""

from __future__ import annotations

import datetime as dt
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from replication._util.codec import Number, TaggedStruct, decode_pretty
from replication._util.errors import MalformedError
from replication._util.files import read_file, read_private, require_protected, write_private
from replication._util.limits import MAX_GENESIS_BYTES
from replication._util.shell import shell_quote
from replication.admin.enrollment.ca import CertificateAuthority, read_enrollment_file
from replication.admin.errors import IssuerError
from replication.admin.issuer.registry import Registry, open_registry
from replication.admin.issuer.tokens import Charter
from replication.api.credentials import credential_paths
from replication.api.renewal import CA_WARNING_SECONDS
from replication.protocol.crypto import pki
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.genesis_file import load_genesis

CLIENT_NAME: Final = "issuer"
"""The name under which the issuer proposes changes. No token can grant it."""

EXPIRY_WARNING: Final = dt.timedelta(seconds=CA_WARNING_SECONDS)
"""The time before the intermediate CA expires from which the issuer warns."""

_CERTIFICATE_START: Final = b"-----BEGIN CERTIFICATE-----"


class IssuerSettings(TaggedStruct, frozen=True, tag="issuersettings"):
    """The settings that `acp admin issuer create` stores.

    Attributes:
        address: The HOST:PORT address at which hosts reach the issuer.
        lifetime_ms: The lifetime of the TLS certificates that the issuer signs.
        charter: The founders and the voting rules of the cluster.
    """

    address: str
    lifetime_ms: Number
    charter: Charter


class IssuerDirectory:
    """The files of an issuer. Every method reads the current contents, because commands change them at any time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.settings_file = path / "service.json"
        self.registry_file = path / "registry.db"
        self.roots_file = path / "ca" / "ca.crt"
        self.intermediate_file = path / "ca" / "intermediate.pem"
        self.genesis_file = path / "genesis.json"
        self.server_file = path / "tls" / "server.pem"
        self.client = credential_paths(path, Role.OPERATOR)
        self._genesis: Genesis | None = None

    def settings(self) -> IssuerSettings:
        """Read the issuer's settings.

        Raises:
            OperatorError: The directory is not an issuer's directory, or other users can modify it.
        """
        hint = f"To create an issuer, run: acp admin issuer create --issuer-dir {shell_quote(self.path)} …"
        raw = read_file(self.settings_file, MAX_GENESIS_BYTES, IssuerError, hint)
        require_protected(self.path, self.settings_file, self.registry_file, self.roots_file, self.genesis_file)
        try:
            return decode_pretty(raw, IssuerSettings)
        except MalformedError as error:
            raise IssuerError(f"{self.settings_file} is damaged: {error}. Restore it from a backup.") from error

    def registry(self, *, writes: bool = False) -> AbstractContextManager[Registry]:
        """Open a transaction on the registry, as `open_registry` does."""
        return open_registry(self.registry_file, writes=writes)

    def genesis(self) -> Genesis | None:
        """Return the genesis file, or None until all founders have joined."""
        if self._genesis is None and self.genesis_file.exists():
            self._genesis = load_genesis(self.genesis_file)
        return self._genesis

    def roots(self) -> bytes:
        """Return the certificates of the trusted root CAs, in PEM format."""
        return pki.check_ca_bundle(read_enrollment_file(self.roots_file))

    def intermediate(self) -> CertificateAuthority:
        """Return the intermediate CA."""
        key, start, rest = read_private(self.intermediate_file).partition(_CERTIFICATE_START)  # The key comes first.
        return CertificateAuthority(self.path, start + rest, key)

    def save_intermediate(self, certificate: bytes, key: bytes) -> None:
        """Replace the intermediate CA. One file has both parts, so that a crash cannot separate them."""
        write_private(self.intermediate_file, key + certificate)

    def expiry_warning(self, now: dt.datetime) -> str:
        """Return a warning if the intermediate CA has expired or expires soon, and an empty string otherwise."""
        expires = pki.expiry(self.intermediate().certificates)
        if expires - now > EXPIRY_WARNING:
            return ""
        is_root_due = max(ca.not_valid_after_utc for ca in pki.load_ca_bundle(self.roots())) - now <= EXPIRY_WARNING
        root_advice = " The root CA expires too, so rotate it first with acp admin certs rotate." if is_root_due else ""
        return (
            f"The issuer's intermediate CA {'expires' if expires > now else 'expired'} on {expires:%Y-%m-%d %H:%M} "
            "UTC. No TLS certificate that it signs is valid after that time."
            f"{root_advice} Run: acp admin issuer rotate --issuer-dir {shell_quote(self.path)} --ca-dir CA_DIR"
        )
