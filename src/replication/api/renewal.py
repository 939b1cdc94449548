"""The automatic renewal of the TLS certificate in a directory that joined through an issuer.

The issuer is the service that gives hosts their TLS certificates. Nodes and clients poll a `Renewer`, which asks the
issuer for a new certificate after two thirds of the lifetime, and retries if that fails.

A `Renewer` only replaces the files. Nodes (`node.setup.tls_reload`) and clients (`api.client.credentials`) follow the
files, whichever process replaced them. Any number of processes can renew one directory: they take turns under a file
lock, and only the first finds the certificate due.

The issuer is not trusted. Its response can replace only the TLS certificate, and only with a valid certificate for the
same identity and the host's own key. The trusted CAs never come from the issuer.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import fcntl
import logging
import os
import random
import re
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from pathlib import Path
from typing import Final
from weakref import WeakSet

import msgspec

from replication._util.addresses import is_address
from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication._util.files import MAX_PEM_BYTES, read_file, read_private, write_file, write_private
from replication._util.host.descriptors import DIRECTORY, lock_within, opened
from replication._util.http_client import REQUEST_HEADERS, fetch
from replication._util.shell import shell_quote
from replication._util.times import host_time_ms
from replication.api.credentials import (
    POLL_SECONDS,
    FileStamps,
    credential_paths,
    file_stamps,
    finish_installation,
    install_certificate,
    read_key_pair,
)
from replication.errors import OperatorError
from replication.protocol.crypto import pki
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.renewal_messages import (
    ISSUER_FILE,
    MAX_RENEWAL_BYTES,
    RENEW_PATH,
    IssuerFile,
    IssuerRefusal,
    RenewalRequest,
    RenewalResponse,
    create_request,
)
from replication.protocol.crypto.revocation import revocation_entries
from replication.protocol.crypto.roles import SIGNING_ROLES, Identity
from replication.protocol.errors import CertificateError, RenewalError

REQUEST_SECONDS: Final = 5.0
"""The time limit of one request to the issuer."""

JITTER_FRACTION: Final = 1 / 30
"""The fraction of the lifetime over which the renewals of certificates that were issued together are spread."""

MIN_RETRY_LIMIT_SECONDS: Final = 2.0
MAX_RETRY_SECONDS: Final = 300.0
"""The longest delay after a failure. The delay starts at 1 s, doubles, and stays below a tenth of the time left."""

EXPIRED_RETRY_SECONDS: Final = 10.0
"""The longest delay after a failure while the host has no usable certificate."""

WARN_EVERY_SECONDS: Final = 600.0
"""The interval at which an unchanged failure is logged again."""

CA_WARNING_SECONDS: Final = 90 * 86_400
"""How long before its expiry a CA deserves a warning. A rotation needs the root CA's key, which is kept offline."""

_log = logging.getLogger(__name__)

_renewers: Final[WeakSet[Renewer]] = WeakSet()


def is_joined(directory: Path) -> bool:
    """Return whether a directory joined through an issuer, and therefore renews its TLS certificate itself."""
    return os.access(directory / ISSUER_FILE, os.F_OK)


def is_renewal_failing() -> bool:
    """Return whether this process uses a TLS certificate that is due, and has failed to renew it."""
    return any(renewer.error for renewer in _renewers.copy())


def expiry_warning_seconds(lifetime_seconds: float) -> float:
    """Return how long before its expiry a certificate deserves a warning. Automatic renewal comes earlier.

    The chart's `files/alerts.yaml` uses the same rule.
    """
    return min(lifetime_seconds / 4, 14 * 86_400)


def renewal_time(certificate: bytes) -> float:
    """Return the Unix time at which a TLS certificate is due: after two thirds of its lifetime, plus jitter.

    The jitter derives from the certificate, so that all processes that share the certificate agree.
    """
    jitter = JITTER_FRACTION * pki.fingerprint(certificate)[0] / 255
    return pki.expiry(certificate).timestamp() - (1 / 3 - jitter) * pki.lifetime(certificate).total_seconds()


def overdue_time(certificate: bytes) -> float:
    """Return the Unix time after which a TLS certificate that is still in use shows that its renewal has failed.

    Only the issuer signs with an intermediate CA, so a certificate without one is renewed by hand.
    """
    seconds = pki.lifetime(certificate).total_seconds()
    if _intermediate_key(certificate):
        return renewal_time(certificate) + seconds / 100
    return pki.expiry(certificate).timestamp() - expiry_warning_seconds(seconds)


class Renewer:
    """The renewal of one TLS certificate. All methods are thread-safe.

    Args:
        directory: The node, executor or client directory.
        identity: The identity that every new certificate must have.
        revoked: A function that returns this host's revocation list. A certificate that it lists is due at once.

    Attributes:
        error: The reason why the latest attempt failed, or an empty string if the certificate is not due.
    """

    def __init__(self, directory: Path, identity: Identity, revoked: Callable[[], frozenset[str]] = frozenset) -> None:
        self.directory = directory.absolute()
        self.paths = credential_paths(self.directory, identity.role)
        self.error = ""
        self._identity = identity
        self._revoked = revoked
        self._lock = threading.Lock()
        self._seen: tuple[FileStamps, frozenset[str]] | None = None
        self._certificate: bytes | None = None
        """The installed certificate, or None if it is unusable for another reason than its age."""
        self._valid_from = 0.0
        self._due_at = 0.0
        self._is_distrusted = False
        self._failures = 0
        self._retry_at = 0.0
        self._early_at = 0.0
        """The monotonic time from which `report_distrust` takes effect again."""
        self._warn_at = 0.0
        _renewers.add(self)

    def start(self) -> Callable[[], None]:
        """Call `poll` periodically in a background thread, and return the function that stops the thread."""
        stopped = threading.Event()

        def run() -> None:
            while not stopped.wait(POLL_SECONDS):
                try:
                    self.poll()
                except Exception:  # A dead thread would let the certificate expire without a warning.
                    _log.exception("the renewal of %s failed unexpectedly", self.paths.certificate)
                    stopped.wait(EXPIRED_RETRY_SECONDS)

        threading.Thread(target=run, name="acp-renewal", daemon=True).start()
        return stopped.set

    def poll(self) -> None:
        """Renew the certificate if it is due, unless the last failure is recent. A failure is logged, not raised."""
        with self._lock:
            if self._seen is None and os.access(self.paths.next_key, os.F_OK):  # A process may have crashed.
                with contextlib.suppress(OperatorError), self._directory_lock():
                    finish_installation(self.paths)
            if not self._is_due():
                self.error = ""
                self._failures = 0
            elif not self._failures or time.monotonic() >= self._retry_at:
                try:
                    self._renew_if_due()
                except OperatorError as error:
                    self._record_failure(str(error))
                self._is_distrusted = False

    def report_distrust(self) -> None:
        """Make the certificate due for one attempt, because a node no longer trusts the CA that issued it.

        One faulty node can cause this call, so it takes effect only at intervals.
        """
        if self._certificate is not None and time.monotonic() >= self._early_at:
            interval = min(pki.lifetime(self._certificate).total_seconds() / 10, MAX_RETRY_SECONDS)
            self._early_at = time.monotonic() + interval
            self._is_distrusted = True

    def renew_now(self, authorities: bytes | None = None) -> bytes:
        """Renew the certificate at an operator's request, even with an earlier expiry, and return the new certificate.

        Args:
            authorities: New trusted CAs. They replace the directory's CAs only if the renewal succeeds.

        Raises:
            OperatorError: The renewal failed.
        """
        with self._lock, self._directory_lock():
            return self._renew(None, authorities)

    def _is_due(self) -> bool:
        paths = self.paths
        seen = file_stamps(paths.certificate, paths.tls_key, paths.ca_bundle), self._revoked()
        if seen != self._seen:
            self._seen = seen
            self._certificate = self._usable_certificate()
            self._due_at = 0.0 if self._certificate is None else renewal_time(self._certificate)
            self._valid_from = 0.0 if self._certificate is None else pki.validity_start(self._certificate).timestamp()
            self._retry_at = 0.0
        return self._is_distrusted or not self._valid_from <= time.time() < self._due_at

    def _usable_certificate(self) -> bytes | None:
        try:
            certificate, key = read_key_pair(self.paths.certificate, self.paths.tls_key)
            self._check(certificate, key, read_file(self.paths.ca_bundle, MAX_PEM_BYTES), None)
        except OperatorError:
            return None
        return certificate

    def _check(self, certificate: bytes, key: bytes, authorities: bytes, now: dt.datetime | None) -> Identity:
        own = self._identity
        identity = pki.check_certificate(
            certificate, authorities, now, cluster=own.cluster, roles=(own.role,), name=own.name
        )
        pki.require_key_pair(certificate, key)
        if entries := revocation_entries(pki.verified_path(certificate, authorities)) & self._revoked():
            raise CertificateError(
                f"this node has revoked {min(entries)}. If that is the issuer's key, run: acp admin issuer rotate "
                "--ca-dir CA_DIR"
            )
        return identity

    def _renew_if_due(self) -> None:
        with self._directory_lock():
            if self._is_due():  # Another process may have renewed the certificate while this one waited.
                self._renew(self._certificate, None)
        self.error = ""
        self._failures = 0

    def _renew(self, current: bytes | None, new_authorities: bytes | None) -> bytes:
        """Request, check and install a new certificate, which must improve on `current`."""
        paths = self.paths
        authorities = new_authorities or read_file(paths.ca_bundle, MAX_PEM_BYTES, RenewalError)
        issuer = read_issuer_file(self.directory)
        address = issuer.address
        headers = issuer_headers(issuer.service_account_token, RenewalError)
        signing_key = SigningKey.load(paths.signing_key) if self._identity.role in SIGNING_ROLES else None
        finish_installation(paths)
        # The issuer knows a node or an executor by its signing key, so only these get a new TLS key.
        key = read_private(paths.tls_key) if signing_key is None else pki.create_csr(self._identity.name)[1]
        request = create_request(self._identity, key, signing_key, host_time_ms())
        with ThreadPoolExecutor(1) as thread:  # The calling thread may be running an event loop.
            certificate = thread.submit(asyncio.run, _post(address, authorities, request, headers)).result()
        try:
            self._check_response(certificate, key, authorities, current)
        except CertificateError as error:
            raise RenewalError(f"The issuer at {address} returned an unusable certificate: {error}") from error
        if new_authorities is not None:
            write_file(paths.ca_bundle, new_authorities, RenewalError)
        if signing_key is not None:
            write_private(paths.next_key, key)
        install_certificate(paths, certificate)
        _log.info("renewed %s, valid until %s", paths.certificate, pki.expiry(certificate).isoformat())
        return certificate

    def _check_response(self, certificate: bytes, key: bytes, authorities: bytes, current: bytes | None) -> None:
        identity = self._check(certificate, key, authorities, dt.datetime.now(dt.UTC))
        agents = self._identity.agents if current is None else pki.identity_from_certificate(current).agents
        if identity.agents != agents:
            raise CertificateError(
                "it is for other agents than the current certificate. To change them, run acp join --rejoin."
            )
        if time.time() >= renewal_time(certificate):
            raise CertificateError("it is already due for renewal. Check the clocks of this host and of the issuer.")
        if current is None or _intermediate_key(certificate) != _intermediate_key(current):
            return  # A certificate from a replaced intermediate must not outlast its successors.
        if pki.validity_start(current).timestamp() > time.time():
            return  # The current certificate dates from a time at which the clocks were ahead.
        if pki.expiry(certificate) <= pki.expiry(current):
            raise CertificateError(
                "it expires no later than the current certificate. If the issuer's own certificate expires soon, run "
                "acp admin issuer rotate --ca-dir CA_DIR. To accept a shorter lifetime, run: acp admin certs renew "
                f"{shell_quote(self.directory)}"
            )

    def _record_failure(self, error: str) -> None:
        now = time.monotonic()
        left = 0.0 if self._certificate is None else pki.expiry(self._certificate).timestamp() - time.time()
        limit = min(max(left / 10, MIN_RETRY_LIMIT_SECONDS), MAX_RETRY_SECONDS) if left > 0 else EXPIRED_RETRY_SECONDS
        self._retry_at = now + min(2.0 ** min(self._failures, 16), limit) * random.uniform(0.5, 1)  # noqa: S311
        self._failures += 1
        if error != self.error or now >= self._warn_at:
            self._warn_at = now + WARN_EVERY_SECONDS
            state = f"expires in {describe_seconds(left)}" if left > 0 else "is expired or unusable"
            _log.warning("cannot renew %s, which %s; will retry: %s", self.paths.certificate, state, error)
        self.error = error

    @contextlib.contextmanager
    def _directory_lock(self) -> Iterator[None]:
        directory = self.paths.tls_key.parent
        if problem := write_problem(directory):
            raise RenewalError(problem)
        with contextlib.ExitStack() as stack:
            try:
                descriptor = stack.enter_context(opened(directory, DIRECTORY))
                if not lock_within(descriptor, 2 * REQUEST_SECONDS, retry_seconds=0.05):
                    raise RenewalError(
                        f"Another process keeps {directory} locked. Check the processes that use this directory."
                    )
            except OSError as error:
                raise RenewalError(f"Cannot lock {directory}: {error.strerror}. Check the file system.") from error
            stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)  # A forked child may have the descriptor too.
            yield


def write_problem(directory: Path) -> str:
    """Return why this process cannot store a renewed TLS certificate in a directory, or an empty string."""
    if os.access(directory, os.W_OK):
        return ""
    return f"{directory} is read-only for this process. Make it writable, so that the TLS certificate can be renewed."


def describe_seconds(seconds: float) -> str:
    """Format a duration in the largest unit that fits, such as "40 seconds" or "13.5 days"."""
    for unit, size in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.1f} {unit}"
    return f"{seconds:.0f} seconds"


def _intermediate_key(certificate: bytes) -> list[str]:
    return [pki.public_key_digest(ca.public_key()) for ca in pki.load_chain(certificate)[1:]]


def issuer_headers(service_account_token: str | None, error: type[OperatorError]) -> dict[str, str]:
    """Return the headers for an authenticated issuer, with the service account token at the given path, if any.

    Raises:
        OperatorError: The file is unreadable or has no token. The class is `error`.
    """
    if service_account_token is None:
        return REQUEST_HEADERS
    hint = "Mount the pod's projected service account token at this path."
    token = read_file(Path(service_account_token), MAX_RENEWAL_BYTES, error, hint).strip()
    if not re.fullmatch(rb"[\w-]+\.[\w-]+\.[\w-]+", token):
        raise error(f"{service_account_token} does not contain a service account token. {hint}")
    return {**REQUEST_HEADERS, "Authorization": f"Bearer {token.decode('ascii')}"}


def is_replica(directory: Path) -> bool:
    """Return whether a directory joined with a service account token, so that other pods can have its name.

    Raises:
        RenewalError: The directory's record of its issuer is invalid.
    """
    return (directory / ISSUER_FILE).exists() and read_issuer_file(directory).service_account_token is not None


def read_issuer_file(directory: Path) -> IssuerFile:
    """Return the settings with which a directory that has joined renews its certificate.

    Raises:
        RenewalError: The file is missing or invalid.
    """
    file = directory / ISSUER_FILE
    try:  # An operator edits this file if the issuer moves, so any formatting is accepted.
        issuer = msgspec.json.decode(read_file(file, MAX_RENEWAL_BYTES, RenewalError), type=IssuerFile)
    except (msgspec.DecodeError, ValueError) as error:
        raise RenewalError(f"{file} is invalid: {error}. Correct the file.") from error
    if not is_address(issuer.address):
        raise RenewalError(f"{file}: {issuer.address!r:.80} is not an address. Use the issuer's HOST:PORT.")
    return issuer


async def _post(address: str, authorities: bytes, request: RenewalRequest, headers: Mapping[str, str]) -> bytes:
    """Send a renewal request to the issuer, and return the certificate in its response."""
    import httpx2

    context = ssl.create_default_context(cadata=pki.check_ca_bundle(authorities).decode("ascii"))
    try:
        message = httpx2.Request(
            "POST",
            f"https://{address}{RENEW_PATH}",
            headers={**headers, "Content-Type": "application/json"},
            content=encode(request),
            extensions={"sni_hostname": pki.ISSUER_NAME},
        )
        async with httpx2.AsyncHTTPTransport(context) as transport, asyncio.timeout(REQUEST_SECONDS):
            response, body = await fetch(transport, message, MAX_RENEWAL_BYTES)
    except (httpx2.TransportError, httpx2.InvalidURL, OSError) as error:
        cause = f"{error!s:.200}" or "no response"
        if "CERTIFICATE_VERIFY_FAILED" in cause:
            raise RenewalError(
                f"The server at {address} cannot prove that it is this cluster's issuer ({cause}). If the CA was "
                "rotated, install the new ca.crt with acp admin certs trust."
            ) from error
        raise RenewalError(
            f"The issuer at {address} cannot be reached ({cause}). Check that acp service issue is running, and the "
            f"address in {ISSUER_FILE}."
        ) from error
    with contextlib.suppress(MalformedError, msgspec.DecodeError, ValueError, RecursionError):
        if response.status_code == HTTPStatus.OK:
            return decode(body, RenewalResponse).certificate.encode()
        reason = "".join(filter(str.isprintable, msgspec.json.decode(body, type=IssuerRefusal).message[:500]))
        raise RenewalError(f"The issuer at {address} rejected the request: {reason}")
    raise RenewalError(f"The issuer at {address} sent an invalid response with status {response.status_code}.")
