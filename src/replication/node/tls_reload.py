"""Reloading of a node's TLS certificate, trusted CAs and revocation list without a restart.

The node polls its tls/ directory, and after SIGHUP reads the files even if they appear unchanged. New files are
validated in the same way as at startup. Valid files apply to all later handshakes, and the connections to peers are
reopened. Invalid files are logged and ignored.

The interceptor checks every call against the current files, including calls on existing connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import logging
import os
import time
from collections.abc import Awaitable, Callable
from threading import Lock
from typing import Final

import grpc

from replication._util.ratelimit import RateLimiter
from replication.crypto.pki import expiry, issuing_ca
from replication.errors import OperatorError
from replication.node.directory import CheckedNodeDirectory, read_tls_files

POLL_SECONDS: Final = 2.0
"""The interval between checks for changed TLS files. Each check costs four stat(2) calls."""

WARN_BEFORE: Final = dt.timedelta(days=14)
"""How long before the TLS certificate expires the node starts to log warnings."""

WARN_EVERY_SECONDS: Final = 86_400

_log = logging.getLogger(__name__)


class CertificateReloader:
    """The source of a node's TLS credentials. `files` always holds the latest valid set of TLS files."""

    def __init__(self, checked: CheckedNodeDirectory) -> None:
        self._checked = checked
        self.files = checked.tls
        self._presented = self.files
        self._presented_lock = Lock()
        self._seen = self._signature()
        self._warnings = RateLimiter(1 / WARN_EVERY_SECONDS, 1)

    def server_credentials(self) -> grpc.ServerCredentials:
        """Return server credentials that present the current TLS certificate in each handshake."""
        return grpc.dynamic_ssl_server_credentials(
            self._server_configuration(),
            self._new_server_configuration,  # type: ignore[arg-type]  # The type stubs do not allow None.
            require_client_authentication=True,
        )

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Return the credentials for outgoing connections, with the current TLS certificate."""
        files = self.files
        return grpc.ssl_channel_credentials(files.authorities, files.key, files.certificate)

    @property
    def authority(self) -> bytes:
        """The certificate of the CA that issued the node's TLS certificate, in PEM format."""
        return issuing_ca(self.files.certificate, self.files.authorities)

    @property
    def expires_ms(self) -> int:
        """The expiry time of the node's TLS certificate, in milliseconds since the Unix epoch."""
        return round(expiry(self.files.certificate).timestamp() * 1000)

    def force_reload(self) -> None:
        """Reload the TLS files at the next poll, even if they appear unchanged."""
        self._seen = []

    async def follow(self, renewed: Callable[[grpc.ChannelCredentials], Awaitable[None]]) -> None:
        """Watch the TLS files for changes until canceled.

        `renewed` is called after each valid change to the TLS certificate or the trusted CAs.
        """
        while True:
            self._warn()
            if self._reload():
                await renewed(self.channel_credentials())
            await asyncio.sleep(POLL_SECONDS)

    def _reload(self) -> bool:
        """Reload the TLS files if they have changed, and return whether connections need new credentials.

        Invalid files are not loaded.
        """
        signature = self._signature()
        if signature == self._seen:
            return False
        self._seen = signature
        try:
            files = read_tls_files(self._checked.node_dir, self._checked.genesis, self._checked.config.id)
        except OperatorError as error:
            # A renewal takes two renames. The key and the certificate do not match in between, but the next poll
            # succeeds.
            _log.warning("failed to reload the TLS files, keeping the previous ones: %s", error)
            return False
        if files == self.files:
            return False
        before = self.files
        self.files = files
        if files.authorities != before.authorities:
            _log.info("reloaded trusted CAs: %d", files.authorities.count(b"BEGIN"))
        if files.revoked != before.revoked:
            _log.info("reloaded revoked TLS certificates: %d", len(files.revoked))
        if files.certificate != before.certificate:
            _log.info("reloaded the TLS certificate, valid until %s", expiry(files.certificate).isoformat())
        return (files.certificate, files.authorities) != (before.certificate, before.authorities)

    def _warn(self) -> None:
        end = expiry(self.files.certificate)
        node_dir = self._checked.node_dir.path
        if end - dt.datetime.now(dt.UTC) < WARN_BEFORE and self._warnings.try_acquire("", time.monotonic()):
            _log.warning(
                "the TLS certificate expires at %s; renew it with: acp admin certs renew %s", end.isoformat(), node_dir
            )

    def _new_server_configuration(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the server's TLS configuration if it has changed since the last handshake, or None.

        gRPC calls this method from its own thread for each handshake. A configuration must be returned only once per
        change, because gRPC replaces the previous configuration while other handshakes still use it. Returning one for
        every handshake let a few hundred concurrent unauthenticated connections corrupt the process's heap.
        """
        with self._presented_lock:
            if self._presented is self.files:
                return None
            self._presented = self.files
            return self._server_configuration()

    def _server_configuration(self) -> grpc.ServerCertificateConfiguration:
        files = self.files
        return grpc.ssl_server_certificate_configuration([(files.key, files.certificate)], files.authorities)

    def _signature(self) -> list[tuple[str, int, int]]:
        """Return the name, inode and modification time of each file in tls/, for change detection."""
        with contextlib.suppress(OSError), os.scandir(self._checked.node_dir.tls_key.parent) as files:
            return sorted((file.name, file.inode(), file.stat().st_mtime_ns) for file in files)
        return []  # A file was being replaced. The next poll picks it up.
