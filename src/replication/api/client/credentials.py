"""The TLS credentials of a client, which follow their files for as long as the client runs.

A service such as the sidecar runs for longer than its TLS certificate is valid. The client's transport therefore gets
its credentials from `CredentialFiles.current`, which notices when a renewal has replaced the files. New files are used
only if they are valid and have the same identity, so a bad copy does not cut off a working client.
"""

from __future__ import annotations

import datetime as dt
import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from replication._util.files import MAX_PEM_BYTES, read_file
from replication.api.credentials import POLL_SECONDS, FileStamps, credential_paths, file_stamps, read_key_pair
from replication.api.renewal import Renewer, is_joined
from replication.errors import ConnectionSettingsError, OperatorError
from replication.protocol.crypto.pki import check_certificate, identity_from_certificate, require_key_pair
from replication.protocol.crypto.roles import Role
from replication.protocol.errors import CertificateError

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Credentials:
    """A TLS certificate, its private key and the trusted CAs, in PEM format."""

    certificate: bytes
    private_key: bytes = field(repr=False)
    ca_certificate: bytes


class CredentialFiles:
    """The files from which a client loaded its credentials. Any number of clients and threads can share this object.

    If the files are in a directory that joined through an issuer, the constructor renews a certificate that is due, so
    that short-lived commands keep a directory current too. A node's certificate is renewed only by the node.

    Attributes:
        loaded: The credentials at the time of construction.
        renewer: The renewer of the certificate, or None if the certificate does not renew itself.

    Raises:
        OperatorError: A file is missing or unreadable.
    """

    def __init__(self, certificate: Path, key: Path, ca_certificate: Path) -> None:
        self._files = (certificate, key, ca_certificate)
        self.renewer = self._find_renewer(self._read().certificate)
        if self.renewer is not None:
            self.renewer.poll()
        self._files = (certificate.absolute(), key.absolute(), ca_certificate.absolute())
        self._stamps: FileStamps = file_stamps(*self._files)
        self.loaded = self._read()
        self._current = self.loaded
        self._next_check = 0.0
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[object, ...]:
        return CredentialFiles, self._files  # A `ClientConfig` can be passed to another process.

    def current(self, *, check_now: bool = False) -> Credentials:
        """Return the latest valid credentials, which are the same object until the files change.

        The files are checked at most every `POLL_SECONDS`, unless `check_now` is set.
        """
        if check_now or time.monotonic() >= self._next_check:
            with self._lock:
                self._reload()
                self._next_check = time.monotonic() + POLL_SECONDS
        return self._current

    def _reload(self) -> None:
        stamps = file_stamps(*self._files)
        if stamps == self._stamps:
            return
        try:
            credentials = self._read()
            if credentials != self._current:
                self._check(credentials)
                self._current = credentials
                _log.info("reloaded the TLS credentials of %s", self._files[0])
        except OperatorError as error:
            _log.warning("failed to reload the TLS credentials of %s, keeping the previous: %s", self._files[0], error)
        self._stamps = stamps

    def _check(self, credentials: Credentials) -> None:
        own = identity_from_certificate(self.loaded.certificate)
        certificate = credentials.certificate
        now = dt.datetime.now(dt.UTC)
        check_certificate(
            certificate, credentials.ca_certificate, now, cluster=own.cluster, roles=(own.role,), name=own.name
        )
        require_key_pair(certificate, credentials.private_key)

    def _read(self) -> Credentials:
        certificate, key, ca_certificate = self._files
        hint = "Restore the file, or specify another cluster directory."
        pair = read_key_pair(certificate, key, ConnectionSettingsError, hint)
        return Credentials(*pair, read_file(ca_certificate, MAX_PEM_BYTES, ConnectionSettingsError, hint))

    def _find_renewer(self, certificate: bytes) -> Renewer | None:
        file = self._files[0].absolute()
        with suppress(CertificateError):  # `ClientConfig.check` reports a malformed certificate.
            identity = identity_from_certificate(certificate)
            for directory in file.parents[:2]:
                is_own_file = credential_paths(directory, identity.role).certificate == file
                if identity.role is not Role.NODE and is_own_file and is_joined(directory):
                    return Renewer(directory, identity)
        return None
