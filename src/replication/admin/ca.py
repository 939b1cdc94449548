"""The certificate authority: its directory, the node directories that trust it, and its rotation after compromise or expiry.

Each host has its own file of trusted authorities: ``tls/ca.crt`` for a node, ``ca.crt`` for an executor, ``ca/ca.crt``
for other clients and the authority. So no single machine decides whom the others trust. To rotate without downtime:

1. `rotate` makes a new authority, which issues from then on and is trusted beside the old one.
2. `trust` installs the file with both on every host.
3. Every certificate is reissued (`enrollment.renew`, `renew_clients`).
4. `rotate` with `finish` drops the old authority, and `trust` installs that file on every host.

A host refuses a file that would invalidate its own certificate; it cannot check those of others. The genesis file keeps
the first authority, which then only contributes to the cluster's id.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from replication._util.escape import quoted
from replication._util.files import read_file, read_private, write_file, write_private
from replication.admin.enrollment_files import EnrollmentError
from replication.consensus.model import EVERY_TARGET
from replication.crypto.pki import (
    LEAF_DAYS,
    authority_of,
    authority_with_key,
    certificate_to_pem,
    check_authorities,
    create_authority,
    create_request,
    expiry,
    fingerprint,
    issue_requested,
    load_authorities,
)
from replication.crypto.roles import CertificateForeignError, Identity, Role
from replication.errors import naming
from replication.node.directory import NodeDirectory
from replication.schema.genesis import Genesis, load_genesis

T = TypeVar("T")

MAX_FILE_BYTES: Final = 4 * 1024 * 1024
"""A bundle holds a genesis file; everything else is smaller."""

MAX_LIST_BYTES: Final = 64 * 1024 * 1024
"""Some 300,000 certificates."""

_DATE: Final = "%Y-%m-%dT%H:%M:%SZ"
_FIELDS: Final = 6


@dataclass(frozen=True, slots=True)
class NodeDirFiles:
    """Where a node directory has its Ed25519 key (nodes and executors), its private transport key, and the certificates of the
    authorities that it trusts.
    """

    signing_key: Path
    tls_key: Path
    authorities: Path

    @property
    def certificate(self) -> Path:
        """Path of the transport certificate."""
        return self.tls_key.with_suffix(".crt")

    @property
    def next_key(self) -> Path:
        """Path of a new transport key that has no certificate yet."""
        return self.tls_key.with_name(f"{self.tls_key.name}.next")


def files_of(node_dir: Path, role: Role) -> NodeDirFiles:
    """The layout of a node directory; the module `enrollment` shows all of them."""
    if role is Role.NODE:
        node = NodeDirectory(node_dir)
        return NodeDirFiles(node.signing_key, node.tls_key, node.tls_authority)
    if role is Role.EXECUTOR:
        return NodeDirFiles(node_dir / "signing.pem", node_dir / "executor.key", node_dir / "ca.crt")
    return NodeDirFiles(
        node_dir / "signing.pem", node_dir / "clients" / f"{role.value}.key", node_dir / "ca" / "ca.crt"
    )


def is_authority(directory: Path) -> bool:
    """Whether an authority's private key is in the directory: one by `acp enroll invite`, or by `acp init`."""
    return (directory / "ca" / "ca.key").exists()


@dataclass(frozen=True, slots=True)
class Authority:
    """The authority of a directory: the certificates of those that it trusts, PEM, and the key of the one that issues.

    Whatever it issues is listed in ca/issued.txt first, or nobody could say later what to refuse. A line has
    the certificate's fingerprint, role and name, when it was issued, when it ends, and the public key with
    which a node or executor signs ("-" for others).
    """

    directory: Path
    certificates: bytes
    key: bytes = field(repr=False)

    @property
    def _issued(self) -> Path:
        return self.directory / "ca" / "issued.txt"

    def holder(self, name: str) -> bytes | None:
        """The Ed25519 public key listed with the latest certificate for `name`, in any role: empty if that has none,
        None if the name is unused. Raises `EnrollmentError`.
        """
        issued = read_file(self._issued, MAX_LIST_BYTES, EnrollmentError).decode("ascii", "replace")
        for line in reversed(issued.splitlines()):
            fields = line.split()
            if len(fields) == _FIELDS and fields[2] == name:
                return bytes.fromhex(fields[-1].strip("-"))
        return None

    def certify(
        self, tls_request: bytes, identity: Identity, days: float = LEAF_DAYS, signing_key: bytes = b""
    ) -> bytes:
        """The certificate of the key in a request, PEM. Raises `CertificateError`, `EnrollmentError`."""
        certificate = issue_requested(self.certificates, self.key, tls_request, identity, days=days)
        now = dt.datetime.now(dt.UTC)
        last = expiry(certificate)
        who = f"{identity.role.value} {identity.name}"
        line = f"{fingerprint(certificate).hex()} {who} {now:{_DATE}} {last:{_DATE}} {signing_key.hex() or '-'}"
        with writing(self._issued), self._issued.open("ab+") as stream:
            stream.seek(max(stream.tell() - 1, 0))
            is_cut = stream.read() not in (b"", b"\n")  # an editor has taken the end of the last line, or a crash
            stream.write(b"\n" * is_cut + f"{line}\n".encode("ascii"))
            stream.flush()
            os.fsync(stream.fileno())
        return certificate

    def issue(self, identity: Identity, days: float = LEAF_DAYS, signing_key: bytes = b"") -> tuple[bytes, bytes]:
        """Generate a key and certify it: (certificate, private key), both PEM. Raises as `certify`."""
        request, key = create_request(f"{identity.role.value} {identity.name}")
        return self.certify(request, identity, days, signing_key), key

    def issue_clients(self, genesis: Genesis, roles: Sequence[Role], days: float = LEAF_DAYS) -> None:
        """Make client keys and certificates for `roles` in clients/ of the directory. Raises as `certify`."""
        clients = self.directory / "clients"
        clients.mkdir(mode=0o700, exist_ok=True)
        for role in roles:
            agents = (EVERY_TARGET,) if role is Role.ENFORCER else ()
            certificate, key = self.issue(Identity(genesis.cluster, role, role.value, agents), days)
            (clients / f"{role.value}.crt").write_bytes(certificate)
            write_private(clients / f"{role.value}.key", key)


def load_authority(directory: Path) -> Authority:
    """The authority of a directory. Raises `EnrollmentError`, `KeyFileError`."""
    if not is_authority(directory):
        raise EnrollmentError(
            f"{directory} is not an authority's directory: it has no ca/ca.key. Make one with: acp enroll invite "
            f"{quoted(directory)}"
        )
    return Authority(directory, read(directory / "ca" / "ca.crt"), read_private(directory / "ca" / "ca.key"))


def read(file: Path) -> bytes:
    """The contents of an enrollment file. Raises `EnrollmentError`."""
    return read_file(file, MAX_FILE_BYTES, EnrollmentError)


def parsed(file: Path, parse: Callable[[bytes], T]) -> T:
    """Read a file and apply `parse`. Raises `EnrollmentError` with the file's path."""
    raw = read(file)
    with naming(file, EnrollmentError):
        return parse(raw)


@contextlib.contextmanager
def writing(directory: Path) -> Iterator[None]:
    """Turn an OSError into an EnrollmentError with advice."""
    try:
        yield
    except OSError as error:
        raise EnrollmentError(
            f"{error.filename or directory} cannot be written: {error.strerror}. Check the directory and its free space."
        ) from error


def rotate(directory: Path, *, finish: bool = False) -> Path:
    """Start a rotation of the authority, or `finish` it; return the file to install on every host.

    Safe to repeat after a crash. Raises OperatorError if there is no cluster, too many authorities are trusted, or
    finishing would invalidate the directory's own client certificates.
    """
    before = load_authority(directory)
    genesis = load_genesis(directory / "genesis.json")
    file = directory / "ca" / "ca.crt"
    if finish:
        left = authority_with_key(before.key, before.certificates)
        _require_issued(_certificates(directory, Role.ADMIN), left, file)
        write_file(file, left)
        return file
    certificate, key = create_authority(f"{genesis.name} authority")
    with naming(file, EnrollmentError):
        trusted = check_authorities(certificate + before.certificates)
    with writing(directory):
        (directory / "invitation.json").unlink(missing_ok=True)  # it names the old authority
        write_file(file, trusted)
        write_private(directory / "ca" / "ca.key", key)
    return file


def trust(node_dir: Path, file: Path) -> list[str]:
    """Make `node_dir` trust exactly the authorities in `file`. Returns their fingerprints, which approvers must compare: an
    attacker who changed the file in transit could issue any certificate.

    A running node takes them up within seconds. Raises OperatorError: `file` holds no authorities, or `node_dir` has a
    certificate that none of them issued.
    """
    if is_authority(node_dir):
        raise EnrollmentError(f"{node_dir} is the authority's own directory. Use: acp certs rotate {quoted(node_dir)}")
    role = _role(node_dir)
    trusted = parsed(file, check_authorities)
    _require_issued(_certificates(node_dir, role), trusted, file)
    write_file(files_of(node_dir, role).authorities, trusted)
    return fingerprints(trusted)


def fingerprints(authorities: bytes) -> list[str]:
    """The SHA-256 of each of several authorities, in hex. Raises `CertificateMalformedError`."""
    return [fingerprint(certificate_to_pem(authority)).hex() for authority in load_authorities(authorities)]


def renew_clients(directory: Path, days: float) -> list[str]:
    """Reissue, with new keys, the client certificates in the authority's directory; return their names. Raises
    OperatorError if there is no cluster or the directory is not writable.
    """
    authority = load_authority(directory)
    genesis = load_genesis(directory / "genesis.json")
    own = {role.value for role in Role}
    names = [file.stem for file in _certificates(directory, Role.ADMIN) if file.stem in own]
    with writing(directory):
        authority.issue_clients(genesis, [Role(name) for name in names], days)
    return names


def first_expiry(node_dir: Path) -> dt.datetime:
    """The earliest expiry of a node directory's certificates, or `datetime.max`. Raises `EnrollmentError`,
    `CertificateMalformedError`.
    """
    ends = (expiry(read(file)) for file in _certificates(node_dir, _role(node_dir)))
    return min(ends, default=dt.datetime.max.replace(tzinfo=dt.UTC))


def _role(node_dir: Path) -> Role:
    """The kind of node directory, by its layout. ADMIN stands for any other client."""
    for role in (Role.NODE, Role.EXECUTOR, Role.ADMIN):
        if files_of(node_dir, role).authorities.exists():
            return role
    raise EnrollmentError(
        f"{node_dir} is no node directory: it has no ca.crt. Make one with: acp enroll key {quoted(node_dir)} …"
    )


def _certificates(node_dir: Path, role: Role) -> list[Path]:
    """The node_dir's own certificates; none before its first one has come."""
    file = files_of(node_dir, role).certificate
    return sorted(file.parent.glob("*.crt" if role is Role.ADMIN else file.name))


def _require_issued(certificates: list[Path], trusted: bytes, by: Path) -> None:
    for file in certificates:
        try:
            authority_of(read(file), trusted)
        except CertificateForeignError:
            raise EnrollmentError(
                f"{file} was issued by none of the authorities that would be left in {by}. Have it issued "
                "again first (acp certs renew); nothing was changed."
            ) from None
