"""The transport certificate of a running node and the authorities that it trusts, renewed without a restart.

The files in the home's tls/ are looked at every two seconds, after SIGHUP also if they seem unchanged. What is
new is judged as at the start. If it is good, it is used for every handshake from then on, and the links to the
other members are opened again with it; otherwise nothing changes, and the log says why. `access` judges callers
by what is trusted now, however long they have been connected.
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
from cryptography import x509

from replication.errors import OperatorError
from replication.identity.tls import authority_of
from replication.node.fairness import Pacer
from replication.node.home import CheckedHome, read_transport

LOOK_SECONDS: Final = 2.0
"""How often the files are looked at: four calls of stat(2)."""

WARN_BEFORE: Final = dt.timedelta(days=14)
"""How long before its end the certificate is complained about."""

WARN_EVERY_SECONDS: Final = 86_400

_log = logging.getLogger(__name__)


class ShownCertificate:
    """The certificate that the node shows. Made from an open home, whose files were judged; `files` are those of
    now."""

    def __init__(self, checked: CheckedHome) -> None:
        self._checked = checked
        self.files = checked.tls
        self._shown = self.files
        self._showing = Lock()
        self._seen = self._signature()
        self._warnings = Pacer(1 / WARN_EVERY_SECONDS, 1)

    def server_credentials(self) -> grpc.ServerCredentials:
        """Credentials that show the current certificate at each handshake."""
        return grpc.dynamic_ssl_server_credentials(
            self._server_configuration(),
            self._new_server_configuration,  # type: ignore[arg-type]  # the stubs do not know of None
            require_client_authentication=True,
        )

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Credentials for connections to others, with the certificate of now."""
        files = self.files
        return grpc.ssl_channel_credentials(files.authorities, files.key, files.certificate)

    @property
    def authority(self) -> bytes:
        """The certificate of the authority that issued it, PEM."""
        return authority_of(self.files.certificate, self.files.authorities)

    @property
    def expires_ms(self) -> int:
        """When that certificate ends, in milliseconds since the Unix epoch."""
        return round(self._expiry().timestamp() * 1000)

    def look_again(self) -> None:
        """Look at the files next time, changed or not."""
        self._seen = []

    async def follow(self, renewed: Callable[[grpc.ChannelCredentials], Awaitable[None]]) -> None:
        """Watch the files for ever, and call `renewed` when this node's certificate or the authorities are
        others that are good.
        """
        while True:
            self._warn()
            if self._changed():
                await renewed(self.channel_credentials())
            await asyncio.sleep(LOOK_SECONDS)

    def _changed(self) -> bool:
        signature = self._signature()
        if signature == self._seen:
            return False
        self._seen = signature
        try:
            files = read_transport(self._checked.home, self._checked.genesis, self._checked.config.id)
        except OperatorError as error:
            # Between the two renames of a renewal the pair does not fit; the next look sees it whole.
            _log.warning("the transport certificate is not renewed, the one before stays: %s", error)
            return False
        if files == self.files:
            return False
        before, self.files = self.files, files
        if files.authorities != before.authorities:
            _log.info("authorities that are trusted from now on: %d", files.authorities.count(b"BEGIN"))
        if files.refused != before.refused:
            _log.info("certificates that are refused from now on: %d", len(files.refused))
        if files.certificate != before.certificate:
            _log.info("the transport certificate is renewed, good until %s", self._expiry().isoformat())
        return (files.certificate, files.authorities) != (before.certificate, before.authorities)

    def _warn(self) -> None:
        if self._expiry() - dt.datetime.now(dt.UTC) < WARN_BEFORE and self._warnings.allows("", time.monotonic()):
            _log.warning(
                "the transport certificate ends at %s. Renew it: acp certs renew %s",
                self._expiry().isoformat(),
                self._checked.home.path,
            )

    def _expiry(self) -> dt.datetime:
        return x509.load_pem_x509_certificate(self.files.certificate).not_valid_after_utc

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
        """Which files are in tls/ now: another one has another inode or time."""
        with contextlib.suppress(OSError), os.scandir(self._checked.home.tls_key.parent) as files:
            return sorted((file.name, file.inode(), file.stat().st_mtime_ns) for file in files)
        return []  # one was being replaced: the next look sees it
