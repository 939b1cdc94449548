"""The TLS credentials of a host on disk: their paths, and how they are read and replaced while processes use them.

A key and its certificate are two files, which cannot be replaced in one step. A writer therefore stores the new key as
``KEY.next``, replaces the certificate, and then renames the key. A reader takes the key that matches the certificate,
so neither a concurrent renewal nor a crash leaves it with a mismatched pair.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replication._util.errors import KeyFileError
from replication._util.files import MAX_PEM_BYTES, read_file, read_private, write_file
from replication._util.host.descriptors import DIRECTORY, file_version, opened
from replication.errors import OperatorError
from replication.protocol.crypto.pki import require_key_pair
from replication.protocol.crypto.roles import Role
from replication.protocol.errors import CertificateError

POLL_SECONDS: Final = 1.0
"""The interval between checks for changed TLS files. Each check costs one stat(2) call per file."""

FileStamps = tuple[tuple[int, int, int] | None, ...]


@dataclass(frozen=True, slots=True)
class CredentialPaths:
    """The paths of the keys and certificates in a node, executor or client directory.

    Attributes:
        signing_key: The Ed25519 signing key. Only nodes and executors have this file.
        tls_key: The TLS private key.
        ca_bundle: The certificates of the trusted CAs.
    """

    signing_key: Path
    tls_key: Path
    ca_bundle: Path

    @property
    def certificate(self) -> Path:
        """The path of the TLS certificate."""
        return self.tls_key.with_suffix(".crt")

    @property
    def next_key(self) -> Path:
        """The path of a new TLS private key whose certificate has not been installed yet."""
        return _next_key(self.tls_key)


def credential_paths(directory: Path, role: Role) -> CredentialPaths:
    """Return the paths of the keys and certificates for a role. `admin.enrollment.enroll` documents the layouts."""
    if role is Role.NODE:
        tls = directory / "tls"
        return CredentialPaths(directory / "keys" / "signing.pem", tls / "node.key", tls / "ca.crt")
    if role is Role.EXECUTOR:
        return CredentialPaths(directory / "signing.pem", directory / "executor.key", directory / "ca.crt")
    return CredentialPaths(
        directory / "signing.pem", directory / "clients" / f"{role.value}.key", directory / "ca" / "ca.crt"
    )


def read_key_pair(
    certificate_file: Path, key_file: Path, error_class: type[OperatorError] = OperatorError, hint: str = ""
) -> tuple[bytes, bytes]:
    """Return a TLS certificate and its private key. If no key matches, the key is the contents of `key_file`.

    Raises:
        OperatorError: The certificate is unreadable. The error has the class `error_class`, and ends with `hint`.
        KeyFileError: The key is unreadable or has unsafe permissions.
    """
    for _ in range(2):  # A renewal can finish between any two reads, but only once.
        certificate = read_file(certificate_file, MAX_PEM_BYTES, error_class, hint)
        key = read_private(key_file)
        if _is_pair(certificate, key):
            break
        with contextlib.suppress(KeyFileError):
            if _is_pair(certificate, next_key := read_private(_next_key(key_file))):
                return certificate, next_key
    return certificate, key


def install_certificate(paths: CredentialPaths, certificate: bytes) -> None:
    """Replace the TLS certificate, and the key too if the certificate is for `paths.next_key`."""
    write_file(paths.certificate, certificate)
    finish_installation(paths)


def finish_installation(paths: CredentialPaths) -> None:
    """Rename the next key if the installed certificate is for that key. Call this before writing another next key."""
    if not (paths.next_key.exists() and paths.certificate.exists()):
        return
    if _is_pair(read_file(paths.certificate, MAX_PEM_BYTES), read_private(paths.next_key)):
        try:
            with opened(paths.tls_key.parent, DIRECTORY) as directory:
                os.replace(paths.next_key.name, paths.tls_key.name, src_dir_fd=directory, dst_dir_fd=directory)
                os.fsync(directory)
        except OSError as error:
            raise KeyFileError(f"{paths.tls_key} could not be replaced: {error.strerror}.") from error


def file_stamps(*files: Path) -> FileStamps:
    """Return a value that changes when one of the files is created, replaced, modified or removed."""
    return tuple(map(file_version, files))


def _next_key(key_file: Path) -> Path:
    return key_file.with_name(f"{key_file.name}.next")


def _is_pair(certificate: bytes, key: bytes) -> bool:
    try:
        require_key_pair(certificate, key)
    except CertificateError:
        return False
    return True
