"""The layout of a node directory, and the checks that must pass before a node starts.

| Path | Contents |
|---|---|
| config.toml | The node's configuration |
| genesis.json | The cluster's genesis file |
| keys/signing.pem | The voter's Ed25519 key (mode 0600) |
| tls/node.crt, tls/node.key | The node's TLS certificate and its key (mode 0600) |
| tls/ca.crt | The trusted CA certificates |
| tls/revoked | The revoked names, keys and TLS certificates (optional) |
| issuer.json | The address of the issuer that renews the TLS certificate, if the node joined through one |
| data/ | The lock file, and ledger.db with everything that the voter has signed (mode 0700) |
| data/archives.txt | The names of all archives that the node has had, also of those that were moved away |
| data/revocations.pending | Exists until a node with a new database has adopted the other voters' revocations |
| data/node.sock | The local socket of the running node, on which its operator votes (mode 0600) |
| archives/ | The archives of old blocks, unless config.toml names another path (mode 0700) |
| node.pid, node.log | The process ID and the log of the running node, whose older lines are in node.log.1 |
| policy/ | The policy files and their Python modules, unless config.toml names another path |
| policy-source.json | In a local cluster, the path from which policy/ was copied |

A founding voter's key must match the genesis file. A voter that is added later has `join_existing` in its config.toml,
and only follows the cluster until its admission is committed.

These files control the node's votes and trust. They must belong to the node's user or to root, and no other user may
have write access.

Two processes in one node directory could sign conflicting statements with the same key, so a running node holds an
flock on data/lock. The kernel releases the lock when the process ends, so there are no stale locks to remove.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import fcntl
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replication._util.addresses import is_loopback, split_address
from replication._util.files import (
    MAX_PEM_BYTES,
    locked_directory,
    read_file,
    require_protected,
    require_safe_parents,
    write_file,
)
from replication._util.paths import claim_directory, read_bytes
from replication.api.credentials import read_key_pair
from replication.api.local_socket import SOCKET_PATH, is_accessible
from replication.api.renewal import is_joined
from replication.errors import OperatorError, prefix_errors
from replication.node.errors import NodeDirectoryError, NodeDirectoryInUseError
from replication.node.setup.config import NodeConfig, input_files, read_config
from replication.policy.settings import COPY_DIRECTORY
from replication.protocol.crypto import pki
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.revocation import NAME_PREFIX, certificate_entries, key_entry, parse_entry
from replication.protocol.crypto.roles import Role
from replication.protocol.errors import CertificateMalformedError
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.genesis_file import load_genesis

LOG_FILE: Final = "verdicts.db"
"""The file in data/ with the verdict log."""

REPLACED_FILE: Final = "verdicts.replaced"
"""The file in data/ that records the last replacement of a damaged verdict log."""

DAMAGE_FILE: Final = "ledger.db.damage.txt"
"""The file in data/ with the error that stopped the node, if its audit log was damaged. The next start deletes it."""


class NodeDirectory:
    """The paths of the files in a node directory. Creating this object does not access the disk."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.config = path / "config.toml"
        self.genesis = path / "genesis.json"
        self.signing_key = path / "keys" / "signing.pem"
        self.tls_certificate = path / "tls" / "node.crt"
        self.tls_key = path / "tls" / "node.key"
        self.ca_certificate_file = path / "tls" / "ca.crt"
        self.revoked = path / "tls" / "revoked"
        self.data = path / "data"
        self.ledger = path / "data" / "ledger.db"
        self.lock = path / "data" / "lock"
        self.archive_history = path / "data" / "archives.txt"
        self.last_backup = path / "data" / "backup.txt"
        self.revocations_pending = path / "data" / "revocations.pending"
        self.socket = path / SOCKET_PATH
        self.recordings = path / "recordings"
        self.pid = path / "node.pid"
        self.log = path / "node.log"
        self.policy = path / COPY_DIRECTORY
        credentials = (self.signing_key, self.tls_certificate, self.tls_key)
        self.required = (self.config, self.genesis, *credentials, self.ca_certificate_file)
        """The files that must exist before a node can start."""

    def archives(self, config: NodeConfig) -> Path:
        """Return the archive directory that the node's configuration names."""
        return self.path / config.archive_dir

    def backup_height(self) -> int | None:
        """Return the height of the newest backup that has both the keys and the audit log, or None if none is known."""
        with contextlib.suppress(OSError, ValueError):
            return int(read_bytes(self.last_backup))
        return None


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The contents of a node's tls/ directory.

    Attributes:
        certificate: The node's TLS certificate in PEM format.
        key: The certificate's private key in PEM format.
        authorities: The trusted CA certificates in PEM format.
        revoked: The entries of the revocation list (see `protocol.crypto.revocation`).
    """

    certificate: bytes
    key: bytes
    authorities: bytes
    revoked: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class NodeDirAccess:
    """The parts of a node directory that a local client needs to call the node. The signing key is not included."""

    node_dir: NodeDirectory
    config: NodeConfig
    genesis: Genesis


@dataclass(frozen=True, slots=True)
class CheckedNodeDirectory(NodeDirAccess):
    """The contents of a node directory that has passed all checks, including the signing key."""

    tls: TlsFiles
    signing_key: SigningKey


def check_node_dir(path: str | os.PathLike[str], *, allow_expired: bool = False) -> CheckedNodeDirectory:
    """Read and validate a node directory. This changes nothing, and works while the node is running.

    An expired TLS certificate is accepted with `allow_expired`, and in a directory that renews its certificate itself.

    Raises:
        NodeDirectoryError: The directory or a file is missing, or the voter ID or key does not match the genesis file.
            The ID and key are not checked if `join_existing` is set.
        OperatorError: A file is invalid, or other users can modify it.
    """
    node_dir = NodeDirectory(Path(path))
    config, genesis = _read(node_dir, node_dir.required, node_dir.lock)
    signing_key = SigningKey.load(node_dir.signing_key)
    if not config.join_existing:
        _require_voter(node_dir, config, genesis, signing_key)
    tls = read_tls_files(node_dir, genesis, config.id, allow_expired=allow_expired or is_joined(node_dir.path))
    return CheckedNodeDirectory(node_dir, config, genesis, tls, signing_key)


def check_access(path: str | os.PathLike[str]) -> NodeDirAccess:
    """Read and validate the parts of a node directory that a local client needs to call the node.

    This function needs no access to keys/ or data/, which are hidden from auxiliary services. It does not validate the
    TLS certificate, because the local socket works without one.
    """
    node_dir = NodeDirectory(Path(path))
    required = [file for file in node_dir.required if file != node_dir.signing_key]
    config, genesis = _read(node_dir, required, *([node_dir.lock] if is_accessible(node_dir.socket) else []))
    return NodeDirAccess(node_dir, config, genesis)


def _read(node_dir: NodeDirectory, required: Sequence[Path], *protected: Path) -> tuple[NodeConfig, Genesis]:
    """Check that a node directory's files exist with safe permissions, and return its configuration and genesis."""
    _require_files(node_dir, required)
    genesis = load_genesis(node_dir.genesis)  # Read first, because an unsupported version explains all other errors.
    config = read_config(node_dir.config)
    inputs = input_files(node_dir.path, config)
    if not is_loopback(split_address(config.listen)[0]):  # Only root needs a safe place for a local test cluster.
        require_safe_parents(node_dir.path)
    require_protected(
        node_dir.path, node_dir.config, node_dir.genesis, node_dir.ca_certificate_file, *protected, *inputs
    )
    return config, genesis


@contextlib.contextmanager
def open_node_dir(path: str | os.PathLike[str], *, allow_expired: bool = False) -> Iterator[CheckedNodeDirectory]:
    """Validate a node directory, create its data directory, and hold its lock while the node runs.

    Raises:
        NodeDirectoryInUseError: Another process holds the lock.
        OperatorError: `check_node_dir` failed, or the data directory cannot be created or used.
    """
    checked = check_node_dir(path, allow_expired=allow_expired)
    node_dir = checked.node_dir
    owner = os.getpid()
    lock = take_lock(node_dir)
    try:
        write_file(node_dir.pid, f"{owner}\n".encode(), NodeDirectoryError)
        yield checked
    finally:
        if os.getpid() == owner:  # A forked child must not release its parent's lock.
            if read_pid(node_dir.pid) == owner:
                with contextlib.suppress(OSError):  # A leftover PID file is harmless.
                    node_dir.pid.unlink()
            # Closing alone would leave the lock to a child that still has a copy of the descriptor.
            fcntl.flock(lock, fcntl.LOCK_UN)
        os.close(lock)


def read_tls_files(
    node_dir: NodeDirectory, genesis: Genesis, voter_id: str, *, allow_expired: bool = False
) -> TlsFiles:
    """Read and validate the TLS files of a node directory.

    Raises:
        OperatorError: A file is missing or invalid.
    """
    now = None if allow_expired else dt.datetime.now(dt.UTC)
    bundle = read_file(node_dir.ca_certificate_file, MAX_PEM_BYTES, NodeDirectoryError)
    with prefix_errors(node_dir.ca_certificate_file):
        authorities = pki.check_ca_bundle(bundle)
    certificate, key = read_key_pair(node_dir.tls_certificate, node_dir.tls_key, NodeDirectoryError)
    with prefix_errors(node_dir.tls_certificate):
        pki.check_certificate(certificate, authorities, now, cluster=genesis.cluster, roles=(Role.NODE,), name=voter_id)
    with prefix_errors(node_dir.tls_key):
        pki.require_key_pair(certificate, key)
    return TlsFiles(certificate, key, authorities, read_revoked(node_dir.revoked))


def _require_files(node_dir: NodeDirectory, required: Sequence[Path]) -> None:
    if not node_dir.path.is_dir():
        raise NodeDirectoryError(
            f"Directory {node_dir.path} does not exist. Specify the directory of one node, or run `acp init` "
            "to create a cluster."
        )
    try:
        missing = [path for path in required if not path.exists()]
    except OSError as error:
        raise NodeDirectoryError(
            f"Cannot access {error.filename}: {error.strerror}. Check its owner and permissions."
        ) from error
    if missing:
        raise NodeDirectoryError(
            f"{missing[0]} is missing. Copy the file from the host on which the cluster was created."
        )


def _require_voter(node_dir: NodeDirectory, config: NodeConfig, genesis: Genesis, signing_key: SigningKey) -> None:
    """Raise NodeDirectoryError unless the genesis file lists this voter with this key."""
    voter = genesis.epoch.get(config.id)
    if voter is None:
        raise NodeDirectoryError(
            f"{node_dir.config}: id {config.id} is not a voter in {node_dir.genesis}, which lists "
            f"{', '.join(genesis.epoch.ids)}. Correct the ID, or install the genesis file of the right "
            "cluster. To add a new voter, use `acp join`."
        )
    if signing_key.public_key != voter.public_key:
        raise NodeDirectoryError(
            f"{node_dir.signing_key} has the public key {signing_key.public_key.hex()}, but "
            f"{node_dir.genesis} lists {voter.public_key.hex()} for {voter.id}. Install the signing key of "
            f"{voter.id}, or correct the ID in config.toml."
        )


def take_lock(node_dir: NodeDirectory) -> int:
    """Lock a node directory until the returned descriptor is closed, or raise `NodeDirectoryInUseError`."""
    try:
        claim_directory(node_dir.data, 0o700)
        lock = os.open(node_dir.lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise NodeDirectoryError(
            f"Cannot open {error.filename}: {error.strerror}. Check its owner and permissions."
        ) from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        pid = read_pid(node_dir.pid)
        process = f"process {pid}" if pid is not None else "another process"
        raise NodeDirectoryInUseError(
            f"{node_dir.path} is in use by {process}. Stop that process or use a different node directory, "
            "because two processes with the same key could sign conflicting statements."
        ) from None
    except OSError as error:
        os.close(lock)
        raise NodeDirectoryError(
            f"Cannot lock {node_dir.lock}: {error.strerror}. Move the node directory to a file system that "
            "supports file locks."
        ) from error
    return lock


def read_pid(file: Path) -> int | None:
    """Return the process ID in a PID file, or None if the file is missing or invalid."""
    try:
        text = read_bytes(file).decode("ascii").strip()
    except (OSError, UnicodeDecodeError):
        return None
    return int(text) if text.isdigit() and 1 < int(text) < 2**31 else None


# ------------------------------------------------------------------------------------------------- revoked certificates
# tls/revoked is a local revocation list. Each line has an entry (see `crypto.revocation`), and optionally a comment.
# Every host keeps its own list, so that no single machine can lock others out. A running node reloads the list when it
# changes.

MAX_REVOCATION_LIST_BYTES: Final = 16 * 1024 * 1024
"""The maximum size of the revocation list, which is enough for 100,000 entries."""


def read_revoked(file: Path) -> frozenset[str]:
    """Return the entries of a revocation list, or an empty set if the file does not exist.

    Raises:
        OperatorError: The file is unreadable or has an invalid line.
    """
    words = {number: line.split() for number, line in enumerate(_revocation_lines(file), start=1)}
    return frozenset(_parse_entry(fields[0], f"{file}, line {number}") for number, fields in words.items() if fields)


def _revocation_lines(file: Path) -> list[str]:
    return read_file(file, MAX_REVOCATION_LIST_BYTES).decode().splitlines() if file.exists() else []


def add_revoked(node_dir: NodeDirectory, reference: str, *, intermediate: bool = False) -> str:
    """Add an entry to a node's revocation list, and return its line in the list.

    Args:
        node_dir: The node directory.
        reference: An entry with an optional comment, or the path of a certificate file, whose key is revoked.
        intermediate: Whether to revoke the intermediate CA in the certificate file instead of the TLS certificate.

    Raises:
        OperatorError: `reference` is invalid or names the node itself or a root CA, or the list cannot be read or
            written.
    """
    if not node_dir.tls_certificate.is_file():
        raise OperatorError(f"{node_dir.tls_certificate} does not exist. Specify the directory of a node.")
    words = reference.split() or [""]
    if intermediate or (parse_entry(words[0]) is None and Path(reference).is_file()):
        words = _entry_for_file(Path(reference), intermediate=intermediate)
    entry = _parse_entry(words[0], repr(reference))
    _require_revocable(node_dir, entry, reference)
    line = " ".join((entry, *words[1:]))
    append_revoked(node_dir.revoked, {entry: line})
    return line


def append_revoked(file: Path, lines: Mapping[str, str]) -> None:
    """Add the lines, by entry, that a revocation list lacks. The node and its operator can do so at the same time."""
    with locked_directory(file.parent):
        known = read_revoked(file)
        if added := "".join(f"{line}\n" for entry, line in lines.items() if entry not in known):
            before = "".join(f"{line}\n" for line in _revocation_lines(file))
            if len(content := (before + added).encode()) > MAX_REVOCATION_LIST_BYTES:
                raise OperatorError(f"{file} would exceed {MAX_REVOCATION_LIST_BYTES} bytes. Remove expired entries.")
            write_file(file, content)


def revoke_retired_roots(node_dir: NodeDirectory, before: bytes, trusted: bytes) -> None:
    """Revoke the older root CAs that a node has stopped trusting, and delete the entries of those that it trusts.

    A backup can contain a retired CA, and a restored node learns from the other voters only what they have revoked.
    """
    roots = {key_entry(root): root.not_valid_before_utc for root in pki.load_ca_bundle(trusted)}
    former = {key_entry(root): root.not_valid_before_utc for root in (pki.load_ca_bundle(before) if before else ())}
    retired = (entry for entry, created in former.items() if entry not in roots and created <= max(roots.values()))
    append_revoked(node_dir.revoked, {entry: f"{entry} retired root CA" for entry in retired})
    with locked_directory(node_dir.revoked.parent):
        if not roots.keys().isdisjoint(read_revoked(node_dir.revoked)):
            kept = (line for line in _revocation_lines(node_dir.revoked) if not line.startswith(tuple(roots)))
            write_file(node_dir.revoked, "".join(f"{line}\n" for line in kept).encode())


def _entry_for_file(file: Path, *, intermediate: bool) -> list[str]:
    """Return the entry for the key in a certificate file, followed by the words of a comment."""
    pem = read_file(file, MAX_PEM_BYTES)
    with prefix_errors(file):
        chain = pki.load_chain(pem)
        if pki.is_ca(chain[-1]) and (intermediate or len(chain) == 1):
            return [key_entry(chain[-1]), "intermediate", "CA"]
        if intermediate:
            raise CertificateMalformedError("the file has no intermediate CA certificate. Omit --intermediate.")
        identity = pki.identity_from_certificate(pem)
    return [key_entry(chain[0]), identity.role.value, identity.name]


def _require_revocable(node_dir: NodeDirectory, entry: str, reference: str) -> None:
    own = read_file(node_dir.tls_certificate, MAX_PEM_BYTES)
    if entry == NAME_PREFIX + pki.identity_from_certificate(own).name:
        raise OperatorError(f"{reference} is this node's own name. Revoke it on the other nodes.")
    if entry in certificate_entries(pki.load_certificate(own)):
        raise OperatorError(
            f"{reference} is this node's own TLS certificate. Renew it first with `acp admin certs renew`."
        )
    roots = pki.load_ca_bundle(read_file(node_dir.ca_certificate_file, MAX_PEM_BYTES))
    if any(entry in certificate_entries(root) for root in roots):
        raise OperatorError(f"{reference} is a root CA, which cannot be revoked. Run `acp admin certs rotate` instead.")


def _parse_entry(text: str, where: str) -> str:
    entry = parse_entry(text)
    if entry is None:
        raise CertificateMalformedError(
            f"{where}: {text!r:.80} is neither a TLS certificate file, name:NAME, key:DIGEST nor a SHA-256 fingerprint "
            "of 64 hex digits"
        )
    return entry
