"""A node's home: where each file is, and the checks that come before a node may start on it.

    config.toml          configuration (`config`)
    genesis.json         the cluster's genesis file
    keys/signing.pem     the member's Ed25519 key, 0600
    tls/node.crt, tls/node.key (0600), tls/ca.crt, and tls/refused once a certificate is refused
    data/                0700: ledger.db (made with the home: it has what the member has signed) and lock
    node.pid, node.log   of the running process
    policy.cel.toml      rules of a cel policy; config.toml may name another file
    notify.toml          whom `acp notify` tells, if anybody: 0600

A founding member's key must match the genesis file. A later member has `joins` in its config.toml, and only follows
until the record admits it.

These files control the node's votes and trust, so they must belong to its user or root and be writable by no one else.

Two processes on one home could sign conflicting statements with one key. So an open home is locked (flock on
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


class HomeError(OperatorError, reason="HOME_INVALID"):
    """A node cannot start on this home."""


class HomeInUseError(HomeError, reason="HOME_IN_USE"):
    """Another process runs on this home."""


class NodeHome:
    """The paths inside a node's home. Touches no file."""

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
class HomeAccess:
    """The parts of a home needed to call its node with its own certificate; no signing key."""

    home: NodeHome
    config: NodeConfig
    genesis: Genesis
    tls: TransportFiles


@dataclass(frozen=True, slots=True)
class CheckedHome(HomeAccess):
    """The contents of a home that passed all checks."""

    signing_key: SigningKey


def check_home(path: str | os.PathLike[str]) -> CheckedHome:
    """Read and validate a home. Changes nothing, and works while a node runs on it.

    Raises:
        HomeError: the directory or a file is missing, the id is not a member, or the key is not the one of
            the genesis file (member and key are not compared for a home that `joins`).
        ConfigError, GenesisError, KeyFileError, CertificateError: a file is not what it must be, or other
            users can change it.
    """
    home = NodeHome(Path(path))
    config, genesis = _read(home, home.required, home.lock)
    signing_key = SigningKey.load(home.signing_key)
    if not config.joins:
        _require_member(home, config, genesis, signing_key)
    return CheckedHome(home, config, genesis, read_transport(home, genesis, config.id), signing_key)


def check_access(path: str | os.PathLike[str]) -> HomeAccess:
    """As `check_home`, but `keys` and `data` are not looked at: the services beside a node are shut out of them."""
    home = NodeHome(Path(path))
    config, genesis = _read(home, [file for file in home.required if file != home.signing_key])
    return HomeAccess(home, config, genesis, read_transport(home, genesis, config.id))


def _read(home: NodeHome, required: Sequence[Path], *guarded: Path) -> tuple[NodeConfig, Genesis]:
    """Check the presence and permissions of a home's files; return its configuration and genesis file."""
    _require_files(home, required)
    config = read_config(home.config)
    policy = () if config.policy.file is None else (home.path / config.policy.file,)
    if not is_loopback(split_address(config.listen)[0]):  # local trial clusters may live in any folder
        require_safe_way(home.path)
    require_guarded(home.path, home.config, home.genesis, home.tls_authority, *guarded, *policy)
    return config, load_genesis(home.genesis)


@contextlib.contextmanager
def open_home(path: str | os.PathLike[str]) -> Iterator[CheckedHome]:
    """Check a home, make its data directory, and hold its lock. For the process that runs the node.

    Raises:
        HomeInUseError: another process has it open.
        OperatorError: as `check_home`, or the data directory cannot be made or used.
    """
    checked = check_home(path)
    home, owner = checked.home, os.getpid()
    lock = _take_lock(home)
    try:
        write_file(home.pid, f"{owner}\n".encode(), HomeError)
        yield checked
    finally:
        if os.getpid() == owner:  # in a child made by fork it would unlock for its parent
            if read_pid(home.pid) == owner:
                with contextlib.suppress(OSError):  # a pid file that stays names a process that is gone
                    home.pid.unlink()
            # Closing alone would leave the lock to a child that still has a copy of the descriptor.
            fcntl.flock(lock, fcntl.LOCK_UN)
        os.close(lock)


def read_transport(home: NodeHome, genesis: Genesis, member_id: str) -> TransportFiles:
    """Read and validate a home's TLS files. Raises HomeError, CertificateError, KeyFileError."""
    now = dt.datetime.now(dt.UTC)
    bundle = read_file(home.tls_authority, MAX_PEM_BYTES, HomeError)
    with naming(home.tls_authority):
        authorities = pki.check_authorities(bundle)
    certificate, key = read_file(home.tls_certificate, MAX_PEM_BYTES, HomeError), read_private(home.tls_key)
    with naming(home.tls_certificate):
        pki.check_certificate(
            certificate, authorities, now, cluster=genesis.cluster, roles=(Role.NODE,), name=member_id
        )
    with naming(home.tls_key):
        pki.require_key_pair(certificate, key)
    return TransportFiles(certificate, key, authorities, read_refused(home.refused))


def _require_files(home: NodeHome, required: Sequence[Path]) -> None:
    if not home.path.is_dir():
        raise HomeError(
            f"there is no directory {home.path}. Give the home of one node; `acp init` makes the homes of a cluster."
        )
    try:
        missing = [path for path in required if not path.exists()]
    except OSError as error:
        raise HomeError(f"{error.filename} cannot be looked at: {error.strerror}. Check the owner.") from error
    if missing:
        raise HomeError(f"{missing[0]} is missing. A node's home needs it; copy it from where the cluster was made.")


def _require_member(home: NodeHome, config: NodeConfig, genesis: Genesis, signing_key: SigningKey) -> None:
    """Raise HomeError unless the genesis file lists this member with this key."""
    member = genesis.epoch.get(config.id)
    if member is None:
        raise HomeError(
            f"{home.config}: id {config.id} is not a member of the cluster in {home.genesis}, whose members "
            f"are {', '.join(genesis.epoch.ids)}. Correct the id, or bring the genesis file of the right "
            "cluster. (A home for a member that is to be added is made by `acp enrol`.)"
        )
    if signing_key.public_key != member.public_key:
        raise HomeError(
            f"{home.signing_key} has the public key {signing_key.public_key.hex()}, but {home.genesis} has "
            f"{member.public_key.hex()} for {member.id}. Put the key of {member.id} there, or set the id it "
            "is for."
        )


def _take_lock(home: NodeHome) -> int:
    try:
        home.data.mkdir(mode=0o700, exist_ok=True)
        lock = os.open(home.lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise HomeError(f"{error.filename} cannot be opened: {error.strerror}. Check the owner.") from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(lock)
        pid = read_pid(home.pid)
        process = f"process {pid}" if pid is not None else "another process"
        raise HomeInUseError(
            f"{home.path} is in use by {process}. Two processes with one key could contradict each other; "
            "stop that one first, or give this one its own home."
        ) from None
    except OSError as error:
        os.close(lock)
        raise HomeError(
            f"{home.lock} cannot be locked: {error.strerror}. The home must be on a file system with locks."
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
        raise OperatorError(f"there is no {own_certificate}: give the home of a node")
    if refused == fingerprint(own_certificate.read_bytes()):
        raise OperatorError(f"{which} is the certificate that the node uses. Renew it first (acp certs renew).")
    line, known = " ".join((refused.hex(), *words[1:])), read_refused(file)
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
