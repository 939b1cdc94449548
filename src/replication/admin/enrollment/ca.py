"""The certificate authority (CA) of a cluster: issuing TLS certificates and rotating the CA.

Each host has its own bundle of trusted CA certificates, so no single machine controls which CAs the others trust. The
bundle is ``tls/ca.crt`` for a node, ``ca.crt`` for an executor, and ``ca/ca.crt`` for other clients and the CA itself.

To rotate a compromised or expiring CA without downtime:

1. `rotate` creates a new CA. The new CA issues all further certificates and is trusted alongside the old CA.
2. `trust` installs the bundle with both CAs on every host.
3. Every TLS certificate is reissued. The issuer first gets an intermediate under the new CA, and hosts then renew
   through it (`renew_through_issuer`). A cluster without an issuer uses `renew_locally` and `renew_clients`.
4. `rotate` with `finish=True` removes the old CA, and `trust` installs the resulting bundle on every host.

A host rejects a CA bundle that would invalidate its own certificate, but it cannot check the certificates of other
hosts. The genesis file keeps the first CA certificate, which after a rotation only contributes to the cluster ID.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from agent_consensus.formats.names import EVERY_TARGET
from replication._util.appending import append_lines
from replication._util.codec import decode_pretty
from replication._util.errors import MalformedError
from replication._util.files import read_file, read_private, write_file, write_private
from replication._util.paths import make_directory, open_file
from replication._util.shell import shell_quote
from replication._util.text import text_lines
from replication.admin.enrollment.join_request import Invitation
from replication.admin.errors import EnrollmentError
from replication.api.credentials import credential_paths, finish_installation, install_certificate, read_key_pair
from replication.api.methods import OPERATORS
from replication.api.renewal import Renewer, is_joined
from replication.errors import OperatorError, prefix_errors
from replication.node.setup.directory import NodeDirectory, read_revoked, revoke_retired_roots
from replication.protocol.crypto.pki import (
    LEAF_DAYS,
    ca_for_key,
    certificate_to_pem,
    check_ca_bundle,
    create_ca,
    create_csr,
    expiry,
    fingerprint,
    identity_from_certificate,
    issuing_ca,
    key_digest,
    load_ca_bundle,
    require_key_pair,
    sign_csr,
    validity_start,
)
from replication.protocol.crypto.roles import SIGNING_ROLES, Identity, Role
from replication.protocol.errors import CertificateForeignError
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.genesis_file import load_genesis

T = TypeVar("T")

MAX_FILE_BYTES: Final = 16 * 1024 * 1024
"""The maximum size of an enrollment file. The largest is a genesis file."""

INVITATION_FILE: Final = "invitation.json"
"""The file that identifies the cluster of a CA directory without a genesis file. An issuer builds that file later."""

INTERMEDIATES_FILE: Final = "ca/intermediates.txt"
"""The log of the intermediate CAs that a root CA has signed.

The root CA keeps this log because an issuer that is restored from a backup does not know the intermediates that were
signed after the backup.
"""

_DATE_FORMAT: Final = "%Y-%m-%dT%H:%M:%SZ"
_MAX_ISSUED_LINE_LENGTH: Final = 1024
_ISSUED_LINE: Final = re.compile(
    r"(?P<fingerprint>[0-9a-f]{64})\s+(?P<role>[a-z]+)\s+(?P<name>[\w.-]+)\s+\S+\s+(?P<expires>[\dTZ:-]+)\s+"
    r"(?:-|(?P<key>[0-9a-f]{64}))",
    re.ASCII,
)
"""A line of ca/issued.txt.

The pattern is strict, because a compromised issuer can write that file, and operators paste its values into their
shells.
"""

_log = logging.getLogger(__name__)


def key_to_keep(directory: Path, role: Role, *, rotate_key: bool) -> bytes | None:
    """Return the TLS key that a renewal keeps, or None if the renewal needs a new key.

    Nodes may pin an operator's key, and an issuer identifies a client by its key.
    """
    file = credential_paths(directory, role).tls_key
    is_kept = role in OPERATORS or (role not in SIGNING_ROLES and is_joined(directory))
    return read_private(file) if is_kept and not rotate_key and file.exists() else None


def is_ca_dir(directory: Path) -> bool:
    """Return whether a directory contains a CA private key, as created by `acp init` or with an issuer."""
    return (directory / "ca" / "ca.key").exists()


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """A certificate authority that issues TLS certificates and logs them in ca/issued.txt.

    Each certificate is logged before it is returned, so that an operator can always revoke it. A log line has the
    fingerprint, role, name, issue time, expiry time, and the signing key in the holder's join request ("-" if none).

    Attributes:
        directory: The CA directory.
        certificates: The certificates of all trusted CAs, in PEM format.
        key: The private key of the issuing CA, in PEM format.
    """

    directory: Path
    certificates: bytes
    key: bytes = field(repr=False)

    @property
    def _issued_log(self) -> Path:
        return self.directory / "ca" / "issued.txt"

    def holders(self) -> dict[str, Role]:
        """Return the latest role of each name in the log of issued TLS certificates."""
        return {entry["name"]: Role(entry["role"]) for entry in self._issued() if entry["role"] in set(Role)}

    def _issued(self) -> Iterator[re.Match[str]]:
        """Yield each valid line in the log of issued TLS certificates, which grows with every renewal."""
        malformed = 0
        try:
            with open_file(self._issued_log) as stream:
                for _, line in text_lines(stream, _MAX_ISSUED_LINE_LENGTH, self._issued_log, EnrollmentError):
                    if entry := _ISSUED_LINE.fullmatch(line.decode().strip()):
                        yield entry
                    else:
                        malformed += 1
        except FileNotFoundError:
            return
        except OSError as error:
            raise EnrollmentError(
                f"{self._issued_log} cannot be read: {error.strerror}. Check the path and the owner."
            ) from error
        if malformed:
            _log.warning("Skipped %d malformed lines in %s. Correct or delete them.", malformed, self._issued_log)

    def certify(
        self, tls_request: bytes, identity: Identity, days: float = LEAF_DAYS, signing_key: bytes = b""
    ) -> bytes:
        """Sign a certificate signing request, log the certificate, and return it in PEM format.

        Raises:
            CertificateError: The request or the identity is invalid.
            EnrollmentError: The log of issued certificates cannot be written.
        """
        certificate = sign_csr(self.certificates, self.key, tls_request, identity, days=days)
        now = dt.datetime.now(dt.UTC)
        expires = expiry(certificate)
        subject = f"{identity.role.value} {identity.name}"
        validity = f"{now:{_DATE_FORMAT}} {expires:{_DATE_FORMAT}}"
        line = f"{fingerprint(certificate).hex()} {subject} {validity} {signing_key.hex() or '-'}"
        _append_line(self._issued_log, line)
        return certificate

    def unexpired(self) -> list[tuple[str, str, bytes]]:
        """Return the fingerprint, name and public signing key of each logged TLS certificate that has not expired."""
        now = f"{dt.datetime.now(dt.UTC):{_DATE_FORMAT}}"
        return [
            (entry["fingerprint"], entry["name"], bytes.fromhex(entry["key"] or ""))
            for entry in self._issued()
            if entry["expires"] >= now
        ]

    def log_intermediate(self, certificate: bytes) -> None:
        """Add the key digest and the expiry time of an intermediate CA to `INTERMEDIATES_FILE`."""
        line = f"{key_digest(certificate)} {expiry(certificate):{_DATE_FORMAT}}"
        _append_line(self.directory / INTERMEDIATES_FILE, line)

    def intermediates(self) -> list[str]:
        """Return the key digest of each logged intermediate CA that has not expired, oldest first."""
        file = self.directory / INTERMEDIATES_FILE
        lines = read_enrollment_file(file).decode().splitlines() if file.exists() else []
        now = f"{dt.datetime.now(dt.UTC):{_DATE_FORMAT}}"
        return [digest for digest, _, expires in (line.partition(" ") for line in lines) if expires >= now]

    def issue(self, identity: Identity, days: float = LEAF_DAYS, tls_key: bytes | None = None) -> tuple[bytes, bytes]:
        """Issue a TLS certificate for `tls_key` or a new key, and return (certificate, private key) in PEM format."""
        request, key = create_csr(f"{identity.role.value} {identity.name}", tls_key)
        return self.certify(request, identity, days), key

    def issue_clients(
        self, genesis: Genesis, roles: Sequence[Role], days: float = LEAF_DAYS, *, rotate_key: bool = False
    ) -> None:
        """Write a new TLS certificate and its key for each role to the clients/ subdirectory of the CA directory."""
        clients = self.directory / "clients"
        make_directory(clients, 0o700)
        for role in roles:
            agents = (EVERY_TARGET,) if role is Role.ENFORCER else ()
            kept_key = key_to_keep(self.directory, role, rotate_key=rotate_key)
            certificate, key = self.issue(Identity(genesis.cluster, role, role.value, agents), days, tls_key=kept_key)
            write_file(clients / f"{role.value}.crt", certificate)
            write_private(clients / f"{role.value}.key", key)


def _append_line(file: Path, line: str) -> None:
    with wrap_write_errors(file):
        append_lines(file, f"{line}\n".encode("ascii"))


def load_ca(directory: Path) -> CertificateAuthority:
    """Load the certificate authority from a CA directory.

    Raises:
        EnrollmentError: The directory has no CA.
        KeyFileError: The CA key is unreadable or has unsafe permissions.
    """
    if not is_ca_dir(directory):
        raise EnrollmentError(f"{directory} is not a CA directory: it has no ca/ca.key. Check the path.")
    return CertificateAuthority(
        directory, read_enrollment_file(directory / "ca" / "ca.crt"), read_private(directory / "ca" / "ca.key")
    )


def read_invitation(directory: Path) -> tuple[Invitation, Genesis | None]:
    """Return the invitation to the cluster of a CA directory, and the genesis file if the directory has one."""
    genesis_file = directory / "genesis.json"
    if genesis_file.exists():
        genesis = load_genesis(genesis_file)
        return Invitation.to(genesis), genesis
    try:
        return decode_pretty(read_enrollment_file(directory / INVITATION_FILE), Invitation), None
    except MalformedError as error:
        raise EnrollmentError(
            f"{directory / INVITATION_FILE} is damaged: {error}. Copy genesis.json and epochs.json from a node to "
            f"{directory}."
        ) from error


def read_enrollment_file(file: Path) -> bytes:
    """Return the contents of an enrollment file, or raise `EnrollmentError` if it is unreadable or too large."""
    return read_file(file, MAX_FILE_BYTES, EnrollmentError)


def parse_file(file: Path, parse: Callable[[bytes], T]) -> T:
    """Read and parse an enrollment file, or raise `EnrollmentError` with the file's path."""
    raw = read_enrollment_file(file)
    with prefix_errors(file, EnrollmentError):
        return parse(raw)


@contextlib.contextmanager
def wrap_write_errors(directory: Path) -> Iterator[None]:
    """Convert an `OSError` in the `with` block to an `EnrollmentError` that names the file."""
    try:
        yield
    except OSError as error:
        raise EnrollmentError(
            f"Cannot write {error.filename or directory}: {error.strerror}. Check the directory's permissions "
            "and the free disk space."
        ) from error


def rotate(directory: Path, *, finish: bool = False) -> Path:
    """Start or finish a CA rotation, and return the path of the CA bundle to install on every host.

    The operation is safe to repeat after a crash.

    Raises:
        OperatorError: The directory has no cluster, too many CAs would be trusted, or finishing would invalidate the
            client certificates in the directory.
    """
    current_ca = load_ca(directory)
    invitation, _ = read_invitation(directory)
    file = directory / "ca" / "ca.crt"
    if finish:
        remaining = ca_for_key(current_ca.key, current_ca.certificates)
        _require_issued(_certificates(directory, Role.ADMIN), remaining, file)
        write_file(file, remaining)
        return file
    certificate, key = create_ca(f"{invitation.name} CA")
    with prefix_errors(file, EnrollmentError):
        trusted = check_ca_bundle(certificate + current_ca.certificates)
    with wrap_write_errors(directory):
        write_file(file, trusted)
        write_private(directory / "ca" / "ca.key", key)
    return file


def trust(node_dir: Path, file: Path) -> list[str]:
    """Replace the trusted CAs of a node, executor or client directory with the CAs in `file`.

    Running processes load the new bundle within seconds. If the directory joined through an issuer and none of the CAs
    issued its TLS certificate, the certificate is renewed in the same step.

    Returns:
        The fingerprints of the CAs. The operator must compare them with those on the CA host, because an attacker who
        modified the file in transit could issue any certificate.

    Raises:
        OperatorError: `file` contains no valid CA certificates, or the directory has a TLS certificate that none of the
            CAs issued.
    """
    if is_ca_dir(node_dir):
        raise EnrollmentError(
            f"{node_dir} is the CA directory. To change its CAs, run: acp admin certs rotate {shell_quote(node_dir)}"
        )
    role = _directory_role(node_dir)
    trusted = parse_file(file, check_ca_bundle)
    bundle = credential_paths(node_dir, role).ca_bundle
    before = b""
    with suppress(OperatorError):  # This command also repairs a damaged file.
        before = parse_file(bundle, check_ca_bundle)
    try:
        _require_issued(_certificates(node_dir, role), trusted, file)
    except EnrollmentError:
        if not is_joined(node_dir):
            raise
        renew_through_issuer(node_dir, trusted)
    write_file(bundle, trusted)
    if role is Role.NODE:
        revoke_retired_roots(NodeDirectory(node_dir), before, trusted)
    return fingerprints(trusted)


def renew_through_issuer(directory: Path, authorities: bytes | None = None) -> bytes:
    """Renew the TLS certificate of a joined directory now, and return the new certificate.

    `authorities` replaces the trusted CAs if the renewal succeeds.

    Raises:
        OperatorError: The directory does not have exactly one certificate, or the renewal failed.
    """
    revoked = read_revoked(NodeDirectory(directory).revoked)
    return Renewer(directory, _holder(directory), lambda: revoked).renew_now(authorities)


def renew_locally(directory: Path, node_dir: Path, *, days: float = LEAF_DAYS, rotate_key: bool = False) -> bytes:
    """Renew a TLS certificate with a CA directory on the same host, and return the new certificate.

    `node_dir` may belong to another user than the CA. The new certificate therefore grants exactly what the current
    certificate grants, and `node_dir` must have the current private key.

    Raises:
        OperatorError: This CA did not issue the current certificate, or `node_dir` does not trust the newest CA.
    """
    ca = load_ca(directory)
    files = credential_paths(node_dir, _holder(node_dir).role)
    current, current_key = read_key_pair(files.certificate, files.tls_key, EnrollmentError)
    with prefix_errors(files.certificate, EnrollmentError):
        require_key_pair(current, current_key)
        issuing_ca(current, ca.certificates)
    identity = identity_from_certificate(current)
    finish_installation(files)
    certificate, key = ca.issue(identity, days, tls_key=key_to_keep(node_dir, identity.role, rotate_key=rotate_key))
    try:
        issuing_ca(certificate, read_enrollment_file(files.ca_bundle))
    except CertificateForeignError:
        raise EnrollmentError(
            f"{node_dir} does not trust the newest CA, so its certificate was not replaced. First run: acp admin certs "
            f"trust {shell_quote(node_dir)} {shell_quote(directory / 'ca' / 'ca.crt')}"
        ) from None
    write_private(files.next_key, key)
    install_certificate(files, certificate)
    return certificate


def renew_expiring(directory: Path, node_dirs: Sequence[Path], within_days: float = 30.0) -> list[Path]:
    """Renew the TLS certificates of a local cluster that expire within `within_days`, and return their directories.

    Certificates that were issued while the clock was ahead are renewed too.
    """
    cutoff = dt.datetime.now(dt.UTC) + dt.timedelta(days=within_days)
    expiring = [
        node_dir
        for node_dir in (*node_dirs, directory)
        if first_expiry(node_dir) < cutoff or is_postdated(directory, node_dir)
    ]
    for node_dir in expiring:
        if node_dir == directory:
            renew_clients(directory, LEAF_DAYS)
        else:
            renew_locally(directory, node_dir)
    return expiring


def _holder(directory: Path) -> Identity:
    """Return the unverified identity in a directory's only TLS certificate."""
    files = _certificates(directory, _directory_role(directory))
    if len(files) != 1:
        raise EnrollmentError(f"{directory} must have exactly one TLS certificate, but has {len(files)}.")
    return parse_file(files[0], identity_from_certificate)


def fingerprints(ca_bundle: bytes) -> list[str]:
    """Return the hex SHA-256 fingerprint of each certificate in a CA bundle."""
    return [fingerprint(certificate_to_pem(ca)).hex() for ca in load_ca_bundle(ca_bundle)]


def renew_clients(directory: Path, days: float, *, rotate_key: bool = False) -> list[str]:
    """Reissue the client certificates in the CA directory, and return their names.

    The operator and the administrator keep their keys unless `rotate_key` is set. Other roles get new keys.

    Raises:
        OperatorError: The directory has no cluster or is not writable.
    """
    ca = load_ca(directory)
    genesis = load_genesis(directory / "genesis.json")
    names = [file.stem for file in _certificates(directory, Role.ADMIN) if file.stem in set(Role)]
    with wrap_write_errors(directory):
        ca.issue_clients(genesis, [Role(name) for name in names], days, rotate_key=rotate_key)
    return names


def is_postdated(directory: Path, node_dir: Path) -> bool:
    """Return whether the cluster's CA is already valid, but a TLS certificate in `node_dir` is not."""
    files = directory / "ca" / "ca.crt", *_certificates(node_dir, _directory_role(node_dir))
    ca_start, *starts = (validity_start(read_enrollment_file(file)) for file in files)
    return any(ca_start <= dt.datetime.now(dt.UTC) < start for start in starts)


def first_expiry(node_dir: Path) -> dt.datetime:
    """Return the earliest expiry of the TLS certificates in a directory, or `datetime.max` if there are none.

    Raises:
        EnrollmentError: The directory is not enrolled, or a certificate is unreadable.
        CertificateMalformedError: A certificate cannot be parsed.
    """
    expiries = (expiry(read_enrollment_file(file)) for file in _certificates(node_dir, _directory_role(node_dir)))
    return min(expiries, default=dt.datetime.max.replace(tzinfo=dt.UTC))


def _directory_role(node_dir: Path) -> Role:
    """Infer the role of a directory from its layout. `Role.ADMIN` stands for every client role."""
    for role in (Role.NODE, Role.EXECUTOR, Role.ADMIN):
        if credential_paths(node_dir, role).ca_bundle.exists():
            return role
    raise EnrollmentError(
        f"{node_dir} is not a node or client directory: it has no ca.crt. To create one, run: acp join TOKEN --dir "
        f"{shell_quote(node_dir)}"
    )


def _certificates(node_dir: Path, role: Role) -> list[Path]:
    """Return the paths of a directory's own TLS certificates. The list is empty until the host has joined."""
    file = credential_paths(node_dir, role).certificate
    return sorted(file.parent.glob("*.crt" if role is Role.ADMIN else file.name))


def _require_issued(certificates: list[Path], trusted: bytes, bundle_file: Path) -> None:
    for file in certificates:
        try:
            issuing_ca(read_enrollment_file(file), trusted)
        except CertificateForeignError:
            raise EnrollmentError(
                f"{file} was not issued by any CA that would remain in {bundle_file}. Renew the certificate "
                "first with acp admin certs renew. Nothing was changed."
            ) from None
