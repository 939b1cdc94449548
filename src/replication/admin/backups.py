"""Backups of a node's record, taken while it runs, and node_dirs made from them.

A backup is one file:

* a line of JSON: the genesis file, the height of the record, and when it was made;
* a line with the files of the node directory (keys, configuration, policy, authorities that it trusts, whom to notify), sealed
  with a passphrase; empty in a backup of the record alone;
* every committed block with its commit certificate, each pair as two lines; none in a backup without the record, which
  the other nodes have.

A running node is asked for its blocks by its own certificate, so that its file is only ever open in the node
itself.

**A backup never holds the signing state.** A stale one would let the voter contradict what it signed after the backup.
A restored node is therefore treated as one that lost its disk: it follows under a new incarnation, and signs again only
after its rejoin is committed.

Backup storage is not trusted. Every block must carry a commit certificate and is executed again. All other files, the
genesis file included, are accepted only if the passphrase authenticates them or the node directory already has them.
"""

from __future__ import annotations

import base64
import contextlib
import datetime as dt
import json
import os
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final

import grpc

from replication._util.codec import Form, MalformedError, Number, decode, encode
from replication._util.files import new_file, seal, unseal, write_private
from replication._util.limits import MAX_INTEGER
from replication.admin.health import own_channel
from replication.crypto.keys import SigningKey
from replication.errors import OperatorError, PeerError
from replication.ledger.application import VotingApplication
from replication.node.config import NodeConfig, read_config
from replication.node.directory import (
    CheckedNodeDirectory,
    NodeDirectory,
    NodeDirectoryInUseError,
    check_node_dir,
    open_node_dir,
)
from replication.node.peers import FETCH_BYTES, fetching
from replication.ordering.replica import Replica
from replication.ordering.safety_rules import SafetyState
from replication.schema.epochs import Epoch
from replication.schema.genesis import Genesis, load_genesis, parse_genesis
from replication.schema.records import Block, QuorumCertificate
from replication.storage.database import Store, Write
from replication.v1 import peer_pb2

MAX_LINE_BYTES: Final = 16 * 1024 * 1024
"""A block of the largest size; the genesis file and the sealed files of a node directory are smaller."""

CALL_SECONDS: Final = 30.0

Pairs = Iterator[tuple[bytes, bytes]]


class BackupError(OperatorError, reason="BACKUP_REFUSED"):
    """A backup cannot be made, is incomplete, or fails verification; nothing was changed."""


class _Head(Form, frozen=True, tag="backup"):
    """The first line."""

    genesis: str
    height: Number
    made_ms: Number


@dataclass(frozen=True, slots=True)
class RestoredNodeDirectory:
    """The result of a restore. `is_whole` says that keys and settings came from the backup too.

    The other nodes look for this one at `address`. `lacking` says what is to be put right before it can start.
    """

    genesis: Genesis
    voter_id: str
    height: int
    made: dt.datetime
    is_whole: bool
    address: str
    lacking: tuple[str, ...]


def back_up(path: Path, file: Path, passphrase: str | None, *, with_record: bool = True) -> int:
    """Write a backup of the node directory at `path`, whether its node runs or not; the height that is in it.

    Without a passphrase it is the record alone, and cannot replace a host that is lost. Without the record it can, as
    long as a quorum of the others lives.

    Raises:
        KeyFileError: the passphrase is too short.
        BackupError: the file exists or cannot be written, or the node does not answer.
        OperatorError, StorageError: the node directory or its record is not what it must be.
    """
    if file.exists():
        raise BackupError(f"{file} exists. Choose another name; a backup is never overwritten.")
    checked = check_node_dir(path)
    if not with_record:
        return _write(checked, file, 0, iter(()), passphrase)
    try:
        with open_node_dir(path), contextlib.closing(Store.open(checked.node_dir.ledger, checked.genesis)) as store:
            return _write(checked, file, store.state.height, _stored(store), passphrase)
    except NodeDirectoryInUseError:
        with own_channel(checked) as channel:
            height = _fetch(channel, MAX_INTEGER).height
            return _write(checked, file, height, _fetched(channel, height), passphrase)


def restore(file: Path, path: Path, passphrase: Callable[[], str]) -> RestoredNodeDirectory:
    """Make the node directory at `path` from a backup, or put the record back into a node directory that has lost it.

    The `passphrase` is asked for only where files of the node directory are missing.

    Raises:
        KeyFileError: the passphrase is wrong, or the sealed files were changed.
        BackupError: the backup is not whole or not genuine, or the node directory has a record or another genesis file.
    """
    node_dir = NodeDirectory(path)
    if node_dir.ledger.exists():
        raise BackupError(
            f"{path} has a record already, which may be newer than the backup. If it is damaged, move "
            f"{node_dir.data} away first."
        )
    try:
        with file.open("rb") as stream:
            line, sealed = (stream.readline(MAX_LINE_BYTES).removesuffix(b"\n") for _ in range(2))
            try:
                head = decode(line, _Head)
                genesis = parse_genesis(head.genesis.encode())
            except (MalformedError, OperatorError) as error:
                raise BackupError(f"{file} is not a backup by acp: {error}") from error
            missing = [str(item.relative_to(path)) for item in node_dir.required if not item.exists()]
            files = _unsealed(file, line, sealed, passphrase, missing) if missing else {}
            address = _restore(file, stream, genesis, head.height, node_dir, files)
    except OSError as error:
        raise BackupError(
            f"{error.filename or file} cannot be read or written: {error.strerror}. Check the path and the free space."
        ) from error
    config = read_config(node_dir.config)
    made = dt.datetime.fromtimestamp(head.made_ms / 1000, dt.UTC)
    lacking = (*elsewhere(config), *_refusals(node_dir))
    return RestoredNodeDirectory(genesis, config.id, head.height, made, bool(files), address or config.listen, lacking)


def elsewhere(config: NodeConfig) -> list[str]:
    """Warnings about files that the node needs but backups lack, because they are outside the node directory."""
    policy = config.policy
    if not policy.is_program or (policy.file is not None and _is_inside(policy.file)):
        return []
    return [
        f"The policy {policy.file or policy.entry} is outside of the node directory, so no backup has it. The host needs it."
    ]


def _is_inside(file: str) -> bool:
    return not Path(file).is_absolute() and ".." not in Path(file).parts


def _refusals(node_dir: NodeDirectory) -> list[str]:
    """Why the node would not start on its files, such as a certificate that has run out since."""
    try:
        check_node_dir(node_dir.path)
    except OperatorError as error:
        return [str(error)]
    return []


def _unsealed(
    file: Path, line: bytes, sealed: bytes, passphrase: Callable[[], str], missing: Iterable[str]
) -> dict[str, str]:
    """The files of the node directory, by their path in it."""
    if not sealed:
        raise BackupError(
            f"{file} has the record alone, and the node directory lacks {', '.join(missing)}. Put these back first, or restore a "
            "whole backup; without either, replace the node by one with a new key. Nothing was changed."
        )
    files: dict[str, str] = json.loads(unseal(base64.b64decode(sealed), passphrase(), line))
    return files


def _restore(
    file: Path, stream: BinaryIO, genesis: Genesis, height: int, node_dir: NodeDirectory, files: dict[str, str]
) -> str:
    """Write the record and the missing files; return the voter's address on record, or ""."""
    if node_dir.genesis.exists() and load_genesis(node_dir.genesis).raw != genesis.raw:
        raise BackupError(f"{node_dir.path} is of another cluster than {file}. Nothing was changed.")
    place = next(filter(Path.exists, (node_dir.data, node_dir.path)), node_dir.path.parent)
    with TemporaryDirectory(prefix=".restore.", dir=place) as directory:
        draft = Path(directory) / "ledger.db"
        epoch = _replay(file, stream, genesis, height, draft)
        for made in (node_dir.path, node_dir.path / "keys", node_dir.path / "tls", node_dir.data):
            made.mkdir(mode=0o700, exist_ok=True)
        for name, text in files.items():
            path = node_dir.path / name
            if not path.exists():  # never overwrite
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                write_private(path, text.encode("utf-8"))
        voter = epoch.get(read_config(node_dir.config).id)
        draft.replace(node_dir.ledger)
    return "" if voter is None else voter.address


def _replay(file: Path, stream: BinaryIO, genesis: Genesis, height: int, target: Path) -> Epoch:
    """Verify and execute every block with a non-voter replica, into a new store at `target`; return the last epoch."""
    Store.create(target, genesis, SafetyState(0, secrets.token_hex(32)))
    with contextlib.closing(Store.open(target, genesis)) as store:
        application = VotingApplication(store.state)
        replica = Replica("", genesis.cluster, SigningKey.generate(), application, store.restored(""))
        for number in range(1, height + 1):
            block, certificate = (stream.readline(MAX_LINE_BYTES) for _ in range(2))
            if not certificate.endswith(b"\n"):
                raise BackupError(f"{file} breaks off at block {number} of {height}.")
            try:
                replica.receive_committed(
                    "the backup", decode(block[:-1], Block), decode(certificate[:-1], QuorumCertificate), 0
                )
            except PeerError as error:
                raise BackupError(f"{file}: block {number} of {height} is not genuine: {error}") from error
            store.write(Write(replica.take().committed))
        epoch = store.state.epoch
    if stream.read(1):
        raise BackupError(f"{file} goes on behind its last block, {height}: it is not what was written.")
    with target.open("rb+") as written:
        os.fsync(written.fileno())
    return epoch


def _files(checked: CheckedNodeDirectory) -> dict[str, str]:
    """The files of a node directory that are to be sealed."""
    node_dir = checked.node_dir
    policy = checked.config.policy.file
    paths = {*node_dir.required, *node_dir.tls_authority.parent.glob("[!.]*")}
    paths.update(path for name in (node_dir.notify.name, "*.join.json") for path in node_dir.path.glob(name))
    if policy is not None and _is_inside(policy):
        paths.add(node_dir.path / policy)
    return {str(path.relative_to(node_dir.path)): path.read_text(encoding="utf-8") for path in sorted(paths)}


def _write(checked: CheckedNodeDirectory, file: Path, height: int, pairs: Pairs, passphrase: str | None) -> int:
    line = encode(_Head(checked.genesis.raw.decode(), height, time.time_ns() // 10**6))
    sealed = b"" if passphrase is None else seal(json.dumps(_files(checked)).encode(), passphrase, line)
    with new_file(file, BackupError, private=True) as stream:
        stream.write(line + b"\n" + base64.b64encode(sealed) + b"\n")
        for block, certificate in pairs:
            stream.write(block + b"\n" + certificate + b"\n")
    return height


def _stored(store: Store) -> Pairs:
    height = 1
    while page := store.blocks(height, FETCH_BYTES):
        yield from page
        height += len(page)


def _fetched(channel: grpc.Channel, height: int) -> Pairs:
    number = 1
    while number <= height:
        page = _fetch(channel, number).blocks
        if not page:
            raise BackupError(f"the node gives no block {number} of {height}.")
        yield from ((item.block, item.certificate) for item in page[: height + 1 - number])
        number += len(page)


def _fetch(channel: grpc.Channel, height: int) -> peer_pb2.BlockPage:
    """A page of blocks of the running node."""
    request = peer_pb2.FetchBlocksRequest(from_height=height)
    try:
        page: peer_pb2.BlockPage = fetching(channel)(request, timeout=CALL_SECONDS, wait_for_ready=True)
    except grpc.RpcError as error:
        raise BackupError(f"the node gives no blocks: {error}"[:300]) from error
    return page
