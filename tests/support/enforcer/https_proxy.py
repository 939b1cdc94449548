"""A real nginx in front of a sidecar, with the configuration of the guide and a private certificate authority."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from tests.support.enforcer.nginx import nginx
from tests.support.enforcer.sidecar import EXAMPLES, free_address


def write_certificates(directory: Path) -> None:
    """Write the authority `ca.pem`, and the directories of three servers. Only `valid` is valid for localhost."""
    now = dt.datetime.now(dt.UTC)
    keys = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("ca", "other-ca", "server")}

    def certificate(subject: str, issuer: str, *extensions: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string(f"CN={issuer}"),
            subject_name=x509.Name.from_rfc4514_string(f"CN={subject}"),
            public_key=keys[subject].public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - dt.timedelta(days=1),
            not_valid_after=now + dt.timedelta(days=1),
        )
        for extension in (
            *extensions,
            x509.SubjectKeyIdentifier.from_public_key(keys[subject].public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(keys[issuer].public_key()),
        ):
            builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        return builder.sign(keys[issuer], hashes.SHA256()).public_bytes(Encoding.PEM)

    signs_certificates = x509.KeyUsage(False, False, False, False, False, True, False, False, False)
    (directory / "ca.pem").write_bytes(certificate("ca", "ca", x509.BasicConstraints(True, 0), signs_certificates))
    servers = {"valid": ("ca", "localhost"), "other-name": ("ca", "a.example"), "other-ca": ("other-ca", "localhost")}
    for name, (issuer, host) in servers.items():
        (directory / name).mkdir()
        names = x509.SubjectAlternativeName([x509.DNSName(host)])
        (directory / name / "fullchain.pem").write_bytes(certificate("server", issuer, names))
        key = keys["server"].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        (directory / name / "privkey.pem").write_bytes(key)


@contextmanager
def https_proxy(sidecar: str, certificate: Path, changes: Mapping[str, str] | None = None) -> Iterator[str]:
    """Serve the sidecar at the address `sidecar`, and yield the proxy's URL. `changes` edits the configuration."""
    address = free_address()
    text = (EXAMPLES / "web" / "nginx.conf").read_text()
    for old, new in {
        **(changes or {}),
        "listen 443": f"listen {address}",
        "/etc/letsencrypt/live/permits.example.com": str(certificate),
        "127.0.0.1:8090": f"{sidecar}:" if sidecar.startswith("unix:") else sidecar,
    }.items():
        assert old in text
        text = text.replace(old, new)
    with nginx(text):
        yield f"https://localhost:{address.rpartition(':')[2]}"
