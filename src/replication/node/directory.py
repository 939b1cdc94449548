"""A node's node directory: where each file is, and the checks that come before a node may start on it.

    config.toml          configuration (`config`)
    genesis.json         the cluster's genesis file
    keys/signing.pem     the voter's Ed25519 key, 0600
    tls/node.crt, tls/node.key (0600), tls/ca.crt, and tls/refused once a certificate is refused
    data/                0700: ledger.db (made with the node directory: it has what the voter has signed) and lock
    node.pid, node.log   of the running process
    policy.cel.toml      rules of a cel policy; config.toml may name another file
    notify.toml          whom `acp notify` tells, if anybody: 0600

A founding voter's key must match the genesis file. A later voter has `joins` in its config.toml, and only follows
until the record admits it.

These files control the node's votes and trust, so they must belong to its user or root and be writable by no one else.

Two processes on one node directory could sign conflicting statements with one key. So an open node_dir is locked (flock on
data/lock). The kernel releases the lock when the process ends, so there are no stale locks to remove.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import fcntl
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replication._util.addresses import is_loopback, split_address
from replication._util.codec import as_written
from replication._util.files import (
    MAX_PEM_BYTES,
    read_file,
    read_private,
    require_guarded,
    require_safe_way,
    write_file,
)
from replication.crypto import pki
from replication.crypto.keys import SigningKey
from replication.crypto.pki import fingerprint, identity_from_certificate
from replication.crypto.roles import CertificateMalformedError, Role
from replication.errors import OperatorError, naming
from replication.node.config import NodeConfig, read_config
from replication.schema.genesis import Genesis, load_genesis


class NodeDirectoryError(OperatorError, reason="NODE_DIR_INVALID"):
    """A node cannot start on this node directory."""


class NodeDirectoryInUseError(NodeDirectoryError, reason="NODE_DIR_IN_USE"):
    """Another process runs on this node directory."""


class NodeDirectory:
    """The paths inside a node's node directory. Touches no file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.config = path / "config.toml"
        self.genesis = path / "genesis.json"
        self.signing_key = path / "keys" / "signing.pem"
        self.tls_certificate = path / "tls" / "node.crt"
        self.tls_key = path / "tls" / "node.key"
        self.tls_authority = path / "tls" / "ca.crt"
        self.refused = path / "tls" / "refused"
        self.data = path / "data"
        self.ledger = path / "data" / "ledger.db"
        self.lock = path / "data" / "lock"
        self.pid = path / "node.pid"
        self.log = path / "node.log"
        self.policy = path / "policy.cel.toml"
        self.notify = path / "notify.toml"
        own = (self.signing_key, self.tls_certificate, self.tls_key)
        self.required = (self.config, self.genesis, *own, self.tls_authority)
        """The files that must be there before a node can start."""


@dataclass(frozen=True, slots=True)
class TransportFiles:
    """A node's certificate, key and trusted authorities (all PEM), and the SHA-256 of refused certificates."""

    certificate: bytes
    key: bytes
    authorities: bytes
    refused: frozenset[bytes] = frozenset()


@dataclass(frozen=True, slots=True)
class NodeDirAccess:
    """The parts of a node directory needed to call its node with its own certificate; no signing key."""

    node_dir: NodeDirectory
    config: NodeConfig
    genesis: Genesis
    tls: TransportFiles


@dataclass(frozen=True, slots=True)
class CheckedNodeDirectory(NodeDirAccess):
    """The contents of a node directory that passed all checks."""

    signing_key: SigningKey


def check_node_dir(path: str | os.PathLike[str]) -> CheckedNodeDirectory:
    """Read and validate a node directory. Changes nothing, and works while a node runs on it.

    Raises:
        NodeDirectoryError: the directory or a file is missing, the id is not a voter, or the key is not the one of
            the genesis file (voter and key are not compared for a node directory that `joins`).
        ConfigError, GenesisError, KeyFileError, CertificateError: a file is not what it must be, or other
            users can change it.
    """
    node_dir = NodeDirectory(Path(path))
    config, genesis = _read(node_dir, node_dir.required, node_dir.lock)
    signing_key = SigningKey.load(node_dir.signing_key)
    if not config.joins:
        _require_voter(node_dir, config, genesis, signing_key)
    return CheckedNodeDirectory(node_dir, config, genesis, read_transport(node_dir, genesis, config.id), signing_key)


def check_access(path: str | os.PathLike[str]) -> NodeDirAccess:
    """As `check_node_dir`, but `keys` and `data` are not looked at: the services beside a node are shut out of them."""
    node_dir = NodeDirectory(Path(path))
    config, genesis = _read(node_dir, [file for file in node_dir.required if file != node_dir.signing_key])
    return NodeDirAccess(node_dir, config, genesis, read_transport(node_dir, genesis, config.id))


def _read(node_dir: NodeDirectory, required: Sequence[Path], *guarded: Path) -> tuple[NodeConfig, Genesis]:
    """Check the presence and permissions of a node directory's files; return its configuration and genesis file."""
    _require_files(node_dir, required)
    config = read_config(node_dir.config)
    policy = () if config.policy.file is None else (node_dir.path / config.policy.file,)
    if not is_loopback(split_address(config.listen)[0]):  # local trial clusters may live in any directory
        require_safe_way(node_dir.path)
    require_guarded(node_dir.path, node_dir.config, node_dir.genesis, node_dir.tls_authority, *guarded, *policy)
    return config, load_genesis(node_dir.genesis)


@contextlib.contextmanager
def open_node_dir(path: str | os.PathLike[str]) -> Iterator[CheckedNodeDirectory]:
    """Check a node directory, make its data directory, and hold its lock. For the process that runs the node.

    Raises:
        NodeDirectoryInUseError: another process has it open.
        OperatorError: as `check_node_dir`, or the data directory cannot be made or used.
    """
    checked = check_node_dir(path)
    node_dir = checked.node_dir
    owner = os.getpid()
    lock = _take_lock(node_dir)
    try:
        write_file(node_dir.pid, f"{owner}\n".encode(), NodeDirectoryError)
        yield checked
    finally:
        if os.getpid() == owner:  # in a child made by fork it would unlock for its parent
            if read_pid(node_dir.pid) == owner:
                with contextlib.suppress(OSError):  # a pid file that stays names a process that is gone
                    node_dir.pid.unlink()
            # Closing alone would leave the lock to a child that still has a copy of the descriptor.
            fcntl.flock(lock, fcntl.LOCK_UN)
        os.close(lock)


def read_transport(node_dir: NodeDirectory, genesis: Genesis, voter_id: str) -> TransportFiles:
    """Read and validate a node directory's TLS files. Raises NodeDirectoryError, CertificateError, KeyFileError."""
    now = dt.datetime.now(dt.UTC)
    bundle = read_file(node_dir.tls_authority, MAX_PEM_BYTES, NodeDirectoryError)
    with naming(node_dir.tls_authority):
        authorities = pki.check_authorities(bundle)
    certificate = read_file(node_dir.tls_certificate, MAX_PEM_BYTES, NodeDirectoryError)
    key = read_private(node_dir.tls_key)
    with naming(node_dir.tls_certificate):
        pki.check_certificate(certificate, authorities, now, cluster=genesis.cluster, roles=(Role.NODE,), name=voter_id)
    with naming(node_dir.tls_key):
        pki.require_key_pair(certificate, key)
    return TransportFiles(certificate, key, authorities, read_refused(node_dir.refused))


def _require_files(node_dir: NodeDirectory, required: Sequence[Path]) -> None:
    if not node_dir.path.is_dir():
        raise NodeDirectoryError(
            f"there is no directory {node_dir.path}. Give the node directory of one node; `acp init` makes the node directories of a cluster."
        )
    try:
        missing = [path for path in required if not path.exists()]
    except OSError as error:
        raise NodeDirectoryError(f"{error.filename} cannot be looked at: {error.strerror}. Check the owner.") from error
    if missing:
        raise NodeDirectoryError(
            f"{missing[0]} is missing. A node's node directory needs it; copy it from where the cluster was made."
        )


def _require_voter(node_dir: NodeDirectory, config: NodeConfig, genesis: Genesis, signing_key: SigningKey) -> None:
    """Raise NodeDirectoryError unless the genesis file lists this voter with this key."""
    voter = genesis.epoch.get(config.id)
    if voter is None:
        raise NodeDirectoryError(
            f"{node_dir.config}: id {config.id} is not a voter of the cluster in {node_dir.genesis}, whose voters "
            f"are {', '.join(genesis.epoch.ids)}. Correct the id, or bring the genesis file of the right "
            "cluster. (A node_dir for a voter that is to be added is made by `acp enroll`.)"
        )
    if signing_key.public_key != voter.public_key:
        raise NodeDirectoryError(
            f"{node_dir.signing_key} has the public key {signing_key.public_key.hex()}, but {node_dir.genesis} has "
            f"{voter.public_key.hex()} for {voter.id}. Put the key of {voter.id} there, or set the id it "
            "is for."
        )


def _take_lock(node_dir: NodeDirectory) -> int:
    try:
        node_dir.data.mkdir(mode=0o700, exist_ok=True)
        lock = os.open(node_dir.lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise NodeDirectoryError(f"{error.filename} cannot be opened: {error.strerror}. Check the owner.") from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        pid = read_pid(node_dir.pid)
        process = f"process {pid}" if pid is not None else "another process"
        raise NodeDirectoryInUseError(
            f"{node_dir.path} is in use by {process}. Two processes with one key could contradict each other; "
            "stop that one first, or give this one its own node directory."
        ) from None
    except OSError as error:
        os.close(lock)
        raise NodeDirectoryError(
            f"{node_dir.lock} cannot be locked: {error.strerror}. The node_dir must be on a file system with locks."
        ) from error
    return lock


def read_pid(file: Path) -> int | None:
    """The pid in a file; None when there is none or it is not a pid."""
    try:
        text = file.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        return None
    return int(text) if text.isdigit() and 1 < int(text) < 2**31 else None


# ------------------------------------------------------------------------------------------------- refused certificates
# tls/refused is a local revocation list: each line has a certificate's SHA-256, then any comment. Every host keeps its
# own list, so that no single machine can shut others out. A running node reloads it when it changes.

MAX_LIST_BYTES: Final = 16 * 1024 * 1024
"""A hundred thousand certificates."""

_FINGERPRINT: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)


def read_refused(file: Path) -> frozenset[bytes]:
    """The SHA-256 of each certificate in a list; none if there is no such file. Raises OperatorError."""
    if not file.exists():
        return frozenset()
    lines = as_written(read_file(file, MAX_LIST_BYTES)).decode("utf-8", "replace").splitlines()
    words = {number: line.split() for number, line in enumerate(lines, start=1)}
    return frozenset(_listed(found[0], f"{file}, line {number}") for number, found in words.items() if found)


def refuse(file: Path, own_certificate: Path, which: str) -> str:
    """Add a certificate to a list: one in a PEM file, or one by its SHA-256 in hex; returns its line. Raises
    OperatorError: `which` is neither, or the node's own; or the list cannot be read or written.
    """
    words = which.split() or [""]
    if _plain(words[0]) is None and Path(which).is_file():
        certificate = Path(which).read_bytes()
        identity = identity_from_certificate(certificate)
        words = [fingerprint(certificate).hex(), identity.role.value, identity.name]
    refused = _listed(words[0], repr(which))
    if not own_certificate.is_file():
        raise OperatorError(f"there is no {own_certificate}: give the node directory of a node")
    if refused == fingerprint(own_certificate.read_bytes()):
        raise OperatorError(f"{which} is the certificate that the node uses. Renew it first (acp certs renew).")
    line = " ".join((refused.hex(), *words[1:]))
    known = read_refused(file)
    if refused not in known:
        before = as_written(file.read_bytes()) + b"\n" if known else b""  # somebody may have edited it
        write_file(file, before + f"{line}\n".encode())
    return line


def _plain(text: str) -> str | None:
    """A fingerprint as 64 lower-case hex digits, or None. Accepts OpenSSL's form with colons."""
    plain = text.replace(":", "").lower()
    return plain if _FINGERPRINT.fullmatch(plain) else None


def _listed(text: str, where: str) -> bytes:
    plain = _plain(text)
    if plain is None:
        raise CertificateMalformedError(
            f"{where}: {text!r:.80} is neither the file of a certificate nor its SHA-256, 64 hex digits"
        )
    return bytes.fromhex(plain)
