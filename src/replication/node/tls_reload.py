"""Reloads a node's transport certificate and trusted authorities without a restart.

The node_dir's tls/ directory is polled, and read again after SIGHUP even if it seems unchanged. New files are validated as at
start-up. Valid ones are used for all later handshakes, and connections to peers are reopened; invalid ones are logged
and ignored. `access` checks every call against the current files, also on old connections.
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
from replication.crypto.pki import authority_of, expiry
from replication.errors import OperatorError
from replication.node.directory import CheckedNodeDirectory, read_transport

LOOK_SECONDS: Final = 2.0
"""Polling interval; each poll costs four calls of stat(2)."""

WARN_BEFORE: Final = dt.timedelta(days=14)
"""How long before its expiry the log warns about the certificate."""

WARN_EVERY_SECONDS: Final = 86_400

_log = logging.getLogger(__name__)


class CertificateReloader:
    """The certificate that the node presents. `files` always holds the latest valid set."""

    def __init__(self, checked: CheckedNodeDirectory) -> None:
        self._checked = checked
        self.files = checked.tls
        self._shown = self.files
        self._showing = Lock()
        self._seen = self._signature()
        self._warnings = RateLimiter(1 / WARN_EVERY_SECONDS, 1)

    def server_credentials(self) -> grpc.ServerCredentials:
        """Credentials that show the current certificate at each handshake."""
        return grpc.dynamic_ssl_server_credentials(
            self._server_configuration(),
            self._new_server_configuration,  # type: ignore[arg-type]  # the stubs do not know of None
            require_client_authentication=True,
        )

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Credentials for outgoing connections, with the current certificate."""
        files = self.files
        return grpc.ssl_channel_credentials(files.authorities, files.key, files.certificate)

    @property
    def authority(self) -> bytes:
        """The certificate of the authority that issued it, PEM."""
        return authority_of(self.files.certificate, self.files.authorities)

    @property
    def expires_ms(self) -> int:
        """Expiry of the certificate, in milliseconds since the Unix epoch."""
        return round(expiry(self.files.certificate).timestamp() * 1000)

    def look_again(self) -> None:
        """Reload the files at the next poll even if they seem unchanged."""
        self._seen = []

    async def follow(self, renewed: Callable[[grpc.ChannelCredentials], Awaitable[None]]) -> None:
        """Poll until cancelled; call `renewed` after each valid change of the certificate or the authorities."""
        while True:
            self._warn()
            if self._reload():
                await renewed(self.channel_credentials())
            await asyncio.sleep(LOOK_SECONDS)

    def _reload(self) -> bool:
        """Take up changed files if they are valid; return whether connections need new credentials."""
        signature = self._signature()
        if signature == self._seen:
            return False
        self._seen = signature
        try:
            files = read_transport(self._checked.node_dir, self._checked.genesis, self._checked.config.id)
        except OperatorError as error:
            # A renewal takes two renames, between which key and certificate do not match; the next poll succeeds.
            _log.warning("the transport certificate is not renewed, the one before stays: %s", error)
            return False
        if files == self.files:
            return False
        before = self.files
        self.files = files
        if files.authorities != before.authorities:
            _log.info("authorities that are trusted from now on: %d", files.authorities.count(b"BEGIN"))
        if files.refused != before.refused:
            _log.info("certificates that are refused from now on: %d", len(files.refused))
        if files.certificate != before.certificate:
            _log.info("the transport certificate is renewed, good until %s", expiry(files.certificate).isoformat())
        return (files.certificate, files.authorities) != (before.certificate, before.authorities)

    def _warn(self) -> None:
        end = expiry(self.files.certificate)
        node_dir = self._checked.node_dir.path
        if end - dt.datetime.now(dt.UTC) < WARN_BEFORE and self._warnings.try_acquire("", time.monotonic()):
            _log.warning(
                "the transport certificate ends at %s. Renew it: acp certs renew %s", end.isoformat(), node_dir
            )

    def _new_server_configuration(self) -> grpc.ServerCertificateConfiguration | None:
        """Called by gRPC in a thread of its own, at each handshake. None: as before.

        A configuration is given once for each change, and never for every handshake: gRPC puts it in the
        place of the one before while other handshakes use that, and some hundred connections at once, from
        anybody, corrupted the heap of the process.
        """
        with self._showing:
            if self._shown is self.files:
                return None
            self._shown = self.files
            return self._server_configuration()

    def _server_configuration(self) -> grpc.ServerCertificateConfiguration:
        files = self.files
        return grpc.ssl_server_certificate_configuration([(files.key, files.certificate)], files.authorities)

    def _signature(self) -> list[tuple[str, int, int]]:
        """Name, inode and modification time of each file in tls/, to detect changes."""
        with contextlib.suppress(OSError), os.scandir(self._checked.node_dir.tls_key.parent) as files:
            return sorted((file.name, file.inode(), file.stat().st_mtime_ns) for file in files)
        return []  # a file was being replaced; the next poll sees it
