"""Writes a backup of a node directory, in the format of `backup_format`, and copies the node's archives.

If the node is running, the blocks are fetched through its local socket, so that only the node ever opens its database.
"""

from __future__ import annotations

import base64
import contextlib
import json
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

import grpc

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.codec import encode
from replication._util.files import atomic_write, read_binary, read_file, seal, unseal, write_file
from replication._util.limits import MAX_LINE_BYTES
from replication._util.paths import make_directory, open_file, remove_file
from replication.admin.enrollment.pins import without_pins
from replication.admin.errors import BackupError
from replication.admin.hosts.backup_format import PINS, SETTINGS_COPY, BackupHeader, stored_text
from replication.admin.hosts.health import local_channel
from replication.admin.hosts.host_services import SETTINGS_FILE
from replication.errors import OperatorError
from replication.node.errors import NodeDirectoryInUseError
from replication.node.runtime.peers import fetching
from replication.node.setup.config import NodeConfig, format_settings, input_files
from replication.node.setup.directory import CheckedNodeDirectory, NodeDirectory, check_node_dir, open_node_dir
from replication.node.storage.archive_directory import read_contents
from replication.node.storage.archives import list_archives
from replication.node.storage.state_transfer import state_lines
from replication.node.storage.store import Store
from replication.policy.settings import COPY_DIRECTORY, RECORD_FILE
from replication.policy.source_files import SourceFiles
from replication.protocol.crypto.renewal_messages import ISSUER_FILE
from replication.protocol.ordering.limits import FETCH_BYTES
from replication.protocol.verify.genesis_file import EPOCHS_FILE
from replication.v1 import peer_pb2

RPC_TIMEOUT_SECONDS: Final = 30.0


class _Log(NamedTuple):
    """The audit log in a backup: its last height, the height of its checkpoint, and its lines."""

    height: int = 0
    checkpoint: int = 0
    lines: Iterable[bytes] = ()


_NO_LOG: Final = _Log()


def back_up(
    path: Path, file: Path, passphrase: str | None, *, with_audit_log: bool = True, may_lock: bool = True
) -> int:
    """Write a backup of a node directory. The node may be running or stopped.

    Args:
        path: The node directory.
        file: The backup file to create.
        passphrase: The passphrase that encrypts keys and configuration. If None, the backup contains only the audit log
            and cannot replace a lost host.
        with_audit_log: Whether to include the committed blocks. A backup without blocks can still replace a lost host
            while a quorum of the other nodes is available.
        may_lock: Whether to read the database of a stopped node, which keeps the node from starting meanwhile.

    Returns:
        The height of the last block in the backup.

    Raises:
        KeyFileError: The passphrase is too short.
        BackupError: The file exists or cannot be written, or the running node does not respond.
        OperatorError: The node directory is invalid.
        StorageError: The node's database is damaged.
    """
    if file.exists():
        raise BackupError(
            f"Backup file {file} already exists. Choose another name, because backups are never overwritten."
        )
    checked = check_node_dir(path, allow_expired=True)
    if not with_audit_log:
        return _write_backup(checked, file, _NO_LOG, passphrase)
    if may_lock:
        with (
            contextlib.suppress(NodeDirectoryInUseError),
            open_node_dir(path, allow_expired=True),
            contextlib.closing(Store.open(checked.node_dir.ledger, checked.genesis)) as store,
        ):
            return _write_backup(
                checked, file, _Log(store.state.height, store.chain.base.height, _stored_lines(store)), passphrase
            )
    with local_channel(checked) as channel:
        page = _fetch_page(channel, MAX_INTEGER)  # No block is that high, so this only asks for the node's height.
        lines = _fetched_lines(channel, page.checkpoint, page.height)
        return _write_backup(checked, file, _Log(page.height, page.checkpoint, lines), passphrase)


def copy_archives(source: Path, target: Path) -> list[Path]:
    """Copy the archives that the directory `target` lacks, and return the copies. Damaged archives are left out.

    Raises:
        BackupError: A directory cannot be read or written.
    """
    copies = []
    try:
        for archive in list_archives(source):
            copy = target / archive.path.name
            with contextlib.suppress(FileNotFoundError):  # The operator may move an archive away at any time.
                if not copy.exists() and read_contents(archive.path) is not None:
                    make_directory(target, 0o700)
                    for leftover in target.glob(f".{copy.name}.*.tmp"):  # A killed backup leaves this file.
                        remove_file(leftover)
                    with open_file(archive.path) as original, atomic_write(copy, private=True) as stream:
                        shutil.copyfileobj(original, stream)
                    copies.append(copy)
    except (OSError, OperatorError) as error:
        raise BackupError(
            f"The backup is saved, but the archives in {source} were not all copied to {target}. Check both "
            f"directories, and back up again. Cause: {error}"
        ) from error
    return copies


def _files_to_encrypt(checked: CheckedNodeDirectory) -> dict[str, str]:
    """Return the contents of the node directory's keys and configuration files, by relative path."""
    node_dir = checked.node_dir
    config = checked.config
    paths = {*node_dir.required, *node_dir.ca_certificate_file.parent.glob("[!.]*")}
    paths.update(
        path for name in (RECORD_FILE, ISSUER_FILE, EPOCHS_FILE, "*.join.json") for path in node_dir.path.glob(name)
    )
    root = node_dir.path.absolute()
    inputs = (path.relative_to(root) for path in input_files(root, config) if path.is_relative_to(root))
    texts = {path: _read_text(path) for path in paths - {node_dir.tls_certificate, node_dir.tls_key}}
    for path in (node_dir.path / path for path in inputs if ".." not in path.parts and not (root / path).is_dir()):
        texts[path] = stored_text(read_binary(path, MAX_LINE_BYTES, BackupError))
    # Use the certificate and key that were loaded together. During a renewal, the two files may not match.
    texts |= {node_dir.tls_certificate: checked.tls.certificate.decode(), node_dir.tls_key: checked.tls.key.decode()}
    settings = {(root / name).resolve() for name in (node_dir.config.name, config.settings_file) if name}
    texts |= {path: without_pins(_read_text(path), path) for path in texts if path.resolve() in settings}
    files = {str(path.relative_to(node_dir.path)): texts[path] for path in sorted(texts)}
    files[PINS] = json.dumps(dict(config.pinned_keys))
    return files | {SETTINGS_COPY + name: text for name, text in _settings_copy(node_dir, config).items()}


def _settings_copy(node_dir: NodeDirectory, config: NodeConfig) -> dict[str, str]:
    """Return a settings file with all of a node's tables, and the policy's files, by file name."""
    policy = replace(config.policy, file=config.policy.file and COPY_DIRECTORY)
    copy = {} if config.policy.file is None else SourceFiles.read(node_dir.path / config.policy.file).copy
    files = {f"{COPY_DIRECTORY}/{name}": stored_text(content) for name, content in copy.items()}
    return files | {SETTINGS_FILE: format_settings(replace(config, policy=policy, pinned_keys={}))}


def _read_text(file: Path) -> str:
    return read_file(file, MAX_LINE_BYTES, BackupError).decode()


def is_sealed_with(file: Path, passphrase: str) -> bool:
    """Return whether a passphrase opens the encrypted files of a backup."""
    with suppress(OSError, ValueError, OperatorError), open_file(file) as stream:
        header, encrypted = (stream.readline(MAX_LINE_BYTES).removesuffix(b"\n") for _ in range(2))
        return bool(unseal(base64.b64decode(encrypted), passphrase, header))
    return False


def _write_backup(checked: CheckedNodeDirectory, file: Path, log: _Log, passphrase: str | None) -> int:
    line = encode(BackupHeader(checked.genesis.raw.decode(), log.height, time.time_ns() // 10**6, log.checkpoint))
    encrypted = b"" if passphrase is None else seal(json.dumps(_files_to_encrypt(checked)).encode(), passphrase, line)
    with atomic_write(file, BackupError, private=True) as stream:
        stream.write(line + b"\n" + base64.b64encode(encrypted) + b"\n")
        stream.writelines(text + b"\n" for text in log.lines)
    if passphrase is not None and log is not _NO_LOG:
        with contextlib.suppress(OperatorError):  # The record only serves the doctor, so a read-only volume is fine.
            write_file(checked.node_dir.last_backup, b"%d\n" % log.height)
    return log.height


def _stored_lines(store: Store) -> Iterator[bytes]:
    yield from state_lines(store, store.chain.base.height)
    height = store.chain.base.height + 1
    while page := store.chain.blocks(height, FETCH_BYTES):
        yield from chain.from_iterable(page)
        height += len(page)


def _fetched_lines(channel: grpc.Channel, checkpoint: int, height: int) -> Iterator[bytes]:
    position = 0
    while checkpoint and (page := _fetch_page(channel, checkpoint, position)).state:
        yield from page.state
        position = page.state_position
    number = checkpoint + 1
    while number <= height:
        page = _fetch_page(channel, number)
        if not page.blocks or page.checkpoint >= number:
            raise BackupError(f"The running node did not return block {number} of {height}. Run the backup again.")
        for item in page.blocks[: height + 1 - number]:
            yield from (item.block, item.certificate)
        number += len(page.blocks)


def _fetch_page(channel: grpc.Channel, height: int, state_position: int | None = None) -> peer_pb2.BlockPage:
    """Fetch a page of the running node's blocks from `height` on, or of its state at `height`."""
    request = peer_pb2.FetchBlocksRequest(from_height=height, state_position=state_position)
    try:
        page: peer_pb2.BlockPage = fetching(channel)(request, timeout=RPC_TIMEOUT_SECONDS, wait_for_ready=True)
    except grpc.RpcError as error:
        raise BackupError(f"Cannot fetch blocks from the running node: {error}"[:300]) from error
    return page
