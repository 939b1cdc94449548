"""Renewal and reloading of a node's TLS certificate, trusted CAs and revocation list without a restart.

The node polls its tls/ directory, and after SIGHUP reads the files even if they appear unchanged. New files are
validated in the same way as at startup. Valid files apply to all later handshakes, and the connections to peers are
reopened. Invalid files are logged and ignored.

A node that joined through an issuer also renews its certificate (`api.renewal`). Such a node starts even with an
expired certificate. It then serves its local socket and its metrics, and is not ready until the renewal succeeds.

The interceptor checks every call against the current files, including calls on existing connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import logging
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from threading import Lock
from typing import Final

import grpc

from replication._util.files import MAX_PEM_BYTES, read_file
from replication._util.ratelimit import RateLimiter
from replication._util.shell import shell_quote
from replication.api.credentials import POLL_SECONDS, FileStamps, file_stamps
from replication.api.renewal import Renewer, expiry_warning_seconds, is_joined
from replication.errors import OperatorError, prefix_errors
from replication.node.setup.directory import (
    CheckedNodeDirectory,
    NodeDirAccess,
    TlsFiles,
    check_access,
    read_revoked,
    read_tls_files,
)
from replication.node.setup.log_lines import configure_logging
from replication.protocol.crypto.pki import (
    certificate_to_pem,
    check_ca_bundle,
    check_certificate,
    expiry,
    issuing_ca,
    lifetime,
    load_chain,
)
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.errors import CertificateError

WARN_EVERY_SECONDS: Final = 86_400

_log = logging.getLogger(__name__)


def renew_at_start(path: Path) -> None:
    """Renew the TLS certificate of a joined node if it is due, and wait for the issuer if the node cannot start.

    The node cannot start if its certificate is damaged, does not match its key, or is from a CA that it does not trust.
    """
    if not is_joined(path):
        return
    access = check_access(path)
    config = access.config
    configure_logging(config.log.level, config.id, log_format=config.log.format)
    renewer = Renewer(path, Identity(access.genesis.cluster, Role.NODE, config.id))
    renewer.poll()
    if problem := _certificate_problem(access):
        _log.warning("waiting for the issuer to replace the TLS certificate: %s", problem)
    while _certificate_problem(access):
        time.sleep(POLL_SECONDS)
        renewer.poll()


def _certificate_problem(access: NodeDirAccess) -> str:
    """Return why the node cannot start with its TLS certificate, if a renewal would help, or an empty string."""
    node_dir = access.node_dir
    read_revoked(node_dir.revoked)  # The issuer cannot repair these two files, so their errors stop the node.
    with prefix_errors(node_dir.ca_certificate_file):
        check_ca_bundle(read_file(node_dir.ca_certificate_file, MAX_PEM_BYTES))
    try:
        read_tls_files(node_dir, access.genesis, access.config.id, allow_expired=True)
    except CertificateError as error:
        return str(error)
    return ""


class CertificateReloader:
    """The source of a node's TLS credentials.

    Attributes:
        files: The latest valid set of TLS files.
        renewer: The renewer of the TLS certificate, or None if the node did not join through an issuer.
        expires_ms: The expiry time of the TLS certificate, in milliseconds since the Unix epoch.
        lifetime_ms: The lifetime of the TLS certificate.
    """

    def __init__(self, checked: CheckedNodeDirectory) -> None:
        self._checked = checked
        self._set_files(checked.tls)
        self._presented = self.files  # The files that the gRPC server was last given.
        self._presented_lock = Lock()
        # The files' versions at the last poll. None are known yet, because the files may have changed since the check.
        self._seen: FileStamps = ()
        self._warnings = RateLimiter(1 / WARN_EVERY_SECONDS, 1)
        self.renewer: Renewer | None = None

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
    def certificates(self) -> dict[str, bytes]:
        """The node's TLS certificate and those of its CAs, in PEM format. Each key is a label of the expiry metric."""
        files = self.files
        chain = zip(("node", "intermediate"), map(certificate_to_pem, load_chain(files.certificate)), strict=False)
        return dict(chain, ca=issuing_ca(files.certificate, files.authorities))

    @property
    def renewal_error(self) -> str:
        """The reason why the automatic renewal is failing, or an empty string."""
        return "" if self.renewer is None else self.renewer.error

    def force_reload(self) -> None:
        """Reload the TLS files at the next poll, even if they appear unchanged."""
        self._seen = ()

    async def follow(self, renewed: Callable[[], Awaitable[None]]) -> None:
        """Renew the TLS certificate when it is due, and watch the TLS files for changes, until canceled.

        `renewed` is called after each valid change to the TLS certificate or the trusted CAs.
        """
        checked = self._checked
        with contextlib.ExitStack() as stack:
            while True:
                if self.renewer is None and is_joined(checked.node_dir.path):
                    identity = Identity(checked.genesis.cluster, Role.NODE, checked.config.id)
                    self.renewer = Renewer(checked.node_dir.path, identity, lambda: self.files.revoked)
                    stack.callback(self.renewer.start())
                if self._reload():
                    await renewed()
                self._warn()
                await asyncio.sleep(POLL_SECONDS)

    def _set_files(self, files: TlsFiles) -> None:
        self.files = files
        self.expires_ms = round(expiry(files.certificate).timestamp() * 1000)
        self.lifetime_ms = round(lifetime(files.certificate).total_seconds() * 1000)

    def _read(self) -> TlsFiles:
        """Read the TLS files, and reject an expired certificate only if it is new.

        Otherwise the expiry of the current certificate would keep the node from loading a new revocation list.
        """
        checked = self._checked
        files = read_tls_files(checked.node_dir, checked.genesis, checked.config.id, allow_expired=True)
        if files.certificate != self.files.certificate:
            with prefix_errors(checked.node_dir.tls_certificate):
                check_certificate(files.certificate, files.authorities, dt.datetime.now(dt.UTC))
        return files

    def _reload(self) -> bool:
        """Reload the TLS files if they have changed, and return whether connections need new credentials.

        Invalid files are not loaded.
        """
        paths = self._checked.node_dir
        stamps = file_stamps(paths.tls_certificate, paths.tls_key, paths.ca_certificate_file, paths.revoked)
        if stamps == self._seen:
            return False
        self._seen = stamps
        try:
            files = self._read()
        except OperatorError as error:
            _log.warning("failed to reload the TLS files, keeping the previous ones: %s", error)
            return False
        if files == self.files:
            return False
        before = self.files
        self._set_files(files)
        if files.authorities != before.authorities:
            _log.info("reloaded trusted CAs: %d", files.authorities.count(b"BEGIN"))
        if files.revoked != before.revoked:
            _log.info("reloaded revoked TLS certificates: %d", len(files.revoked))
        if files.certificate != before.certificate:
            _log.info("reloaded the TLS certificate, valid until %s", expiry(files.certificate).isoformat())
        return (files.certificate, files.authorities) != (before.certificate, before.authorities)

    def _warn(self) -> None:
        """Warn about a certificate that an operator must renew. A renewer logs its own failures."""
        is_expiring = self.expires_ms / 1000 - time.time() < expiry_warning_seconds(self.lifetime_ms / 1000)
        if is_expiring and self.renewer is None and self._warnings.try_acquire("", time.monotonic()):
            _log.warning(
                "the TLS certificate expires at %s; renew it with: acp admin certs renew %s",
                expiry(self.files.certificate).isoformat(),
                shell_quote(self._checked.node_dir.path),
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
