"""Verifies a backup, and restores a node directory or its settings from it. See `backup_format` for the file's parts.

Backup storage is not trusted. Every block must have a commit certificate and is executed again. All other files,
including the genesis file, are accepted only if the passphrase authenticates them or the node directory already has
them.

**A restore pins no key.** A pinned client key can cast the node's vote, and the operator may have unpinned a stolen key
since the backup. The backup therefore lists the pins apart from the settings, and a restore only reports them.
"""

from __future__ import annotations

import base64
import contextlib
import datetime as dt
import glob
import json
import os
import secrets
import shutil
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, NamedTuple

from replication._util.codec import decode
from replication._util.errors import ConfigError, MalformedError
from replication._util.files import locked_directory, sync_directory, unseal, write_file, write_private
from replication._util.limits import MAX_LINE_BYTES
from replication._util.paths import claim_directory, make_directory, open_file, read_bytes, require_exclusive
from replication.admin.errors import BackupError
from replication.admin.hosts.backup_format import PINS, SETTINGS_COPY, BackupHeader, stored_content
from replication.admin.hosts.host_services import SETTINGS_FILE
from replication.errors import OperatorError, PeerError, VerificationError
from replication.node.errors import StoreDamagedError
from replication.node.setup.config import TABLES, format_config, input_files, parse_config, read_config, read_identity
from replication.node.setup.directory import NodeDirectory, check_node_dir, take_lock
from replication.node.storage.state_transfer import Installer
from replication.node.storage.store import Store, Write
from replication.policy.file.loading import POLICY_FILES
from replication.policy.settings import COPY_DIRECTORY
from replication.policy.source_files import read_copy
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.ordering.replica import Replica
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.blocks import Block
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.genesis import Genesis, parse_genesis, require_protocol
from replication.protocol.schema.signatures import QuorumCertificate
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.genesis_file import load_genesis


class RestoreDraft(NamedTuple):
    """A restore that has changed nothing yet: its verified database, and the backup's files by relative path."""

    database: Path
    genesis: Genesis
    node_dir: NodeDirectory
    files: dict[str, str]

    def locate(self, file: Path) -> Path:
        """Return a file of the node directory, or a temporary copy if only the backup has it."""
        text = self.files.get(str(file.relative_to(self.node_dir.path)))
        if text is None or file.exists():
            return file
        write_private(copy := self.database.with_name(file.name), text.encode())
        return copy


@dataclass(frozen=True, slots=True)
class RestoredNodeDirectory:
    """The result of restoring a node directory from a backup.

    Attributes:
        genesis: The genesis file of the cluster.
        voter_id: The ID of the restored voter.
        height: The height of the last restored block.
        created: The time at which the backup was created.
        includes_keys: Whether keys and configuration were also restored from the backup.
        address: The address at which the other nodes expect this node.
        problems: The problems that must be fixed before the node can start.
        unpinned: The digests of the keys that the backup lists as pinned and that are not pinned now, by name.
    """

    genesis: Genesis
    voter_id: str
    height: int
    created: dt.datetime
    includes_keys: bool
    address: str
    problems: tuple[str, ...]
    unpinned: dict[str, str]


def require_no_database(draft: RestoreDraft) -> None:
    """Raise `BackupError` if a restore would replace a database."""
    if draft.node_dir.ledger.exists():
        raise BackupError(
            f"{draft.node_dir.path} already has a database, which may be newer than the backup. If the database is "
            f"damaged, move {draft.node_dir.data} elsewhere and try again."
        )


def restore(
    file: Path,
    path: Path,
    passphrase: Callable[[], str],
    complete: Callable[[RestoreDraft], None] = require_no_database,
) -> RestoredNodeDirectory:
    """Restore a whole node directory from a backup, or only the database if the other files still exist.

    Args:
        file: The backup file.
        path: The node directory to create or complete.
        passphrase: A function that returns the passphrase. It is called only if the node directory is missing files.
        complete: A function that can refuse or extend the verified database, before the node directory is changed.

    Raises:
        KeyFileError: The passphrase is wrong, or the encrypted files were modified.
        BackupError: The backup is truncated or fails verification, or the node directory has a database or a different
            genesis file.
    """
    node_dir = NodeDirectory(path)
    with _opened(file) as (stream, line, encrypted):
        header, genesis = _parse_header(file, line)
        missing = [str(item.relative_to(path)) for item in node_dir.required if not item.exists()]
        files = _select_files(node_dir, _decrypt_files(file, line, encrypted, passphrase, missing)) if missing else {}
        pins = json.loads(files.pop(PINS, "{}"))
        address = _restore(file, stream, genesis, header, node_dir, files, complete)
    # A setting that this release has retired is one more problem to report, beside the pins and the other warnings.
    config = read_identity(node_dir.config)
    with contextlib.suppress(ConfigError):
        config = read_config(node_dir.config)
    created = dt.datetime.fromtimestamp(header.created_ms / 1000, dt.UTC)
    problems = tuple(_startup_errors(node_dir))
    unpinned = {name: digest for name, digest in pins.items() if digest not in config.pinned_keys.values()}
    return RestoredNodeDirectory(
        genesis, config.id, header.height, created, bool(files), address or config.listen, problems, unpinned
    )


def genesis_of_backup(file: Path) -> Genesis:
    """Return the genesis file in a backup's header, or raise `BackupError` if the backup is unreadable.

    The header is not authenticated here, so the caller must check the cluster ID.
    """
    with _opened(file) as (_, line, _encrypted):
        return _parse_header(file, line)[1]


def replayed(file: Path, genesis: Genesis, database: Path) -> contextlib.closing[Store]:
    """Verify a backup's blocks against a trusted genesis file, and return them as an open store in a new file.

    Raises:
        BackupError: The backup is truncated, fails verification, or ends before the approval of its checkpoint.
    """
    with _opened(file) as (stream, line, _):
        _replay(file, stream, genesis, _parse_header(file, line)[0], database)
    require_approved(database, genesis, f"Backup {file}")
    return contextlib.closing(Store.open(database, genesis))


def require_approved(database: Path, genesis: Genesis, name: str = "The audit log") -> None:
    """Raise `BackupError` if a database starts at a checkpoint, and ends before the block that approved it.

    Only the blocks up to the approval show that the checkpoint's state is genuine. A voter with peers fetches and
    compares them, as it does after a state transfer, so only a command that acts without peers needs this check.
    """
    with contextlib.closing(Store.open(database, genesis)) as store:
        if any(claimed.height > store.state.height for claimed in store.claimed_blocks):
            raise BackupError(
                f"{name} ends before the block that approved its checkpoint, so its state may be forged. Use another "
                "backup. Nothing was changed."
            )


def restore_settings(file: Path, directory: Path, passphrase: Callable[[], str]) -> tuple[list[Path], dict[str, str]]:
    """Write a backup's settings file and policy files to a directory. No key is written or pinned.

    Returns:
        The paths of the files, and the digests of the keys that were pinned, by name.

    Raises:
        KeyFileError: The passphrase is wrong, or the encrypted files were modified.
        BackupError: The backup has no settings, or the directory has other files with the same names.
    """
    with _opened(file) as (_, line, encrypted):
        _parse_header(file, line)
        files = _decrypt_files(file, line, encrypted, passphrase, []) if encrypted else {}
        # A forged backup could have other files, such as a shell's profile for root's home directory.
        contents = {
            directory / name.removeprefix(SETTINGS_COPY): stored_content(text)
            for name, text in files.items()
            if name.startswith(SETTINGS_COPY) and name.split("/")[1] in (SETTINGS_FILE, COPY_DIRECTORY)
        }
        if not contents:
            raise BackupError(f"{file} contains no settings. Use a backup that was created without --data-only.")
        for path in (*contents, *(directory / COPY_DIRECTORY).glob(POLICY_FILES)):
            if path.exists() and read_bytes(path) != contents.get(path):
                raise BackupError(f"{path} exists and differs from the backup. Move it away. Nothing was changed.")
        claim_directory(directory, 0o755, parents=True)
        for path, content in contents.items():
            for parent in reversed(path.relative_to(directory).parents):
                claim_directory(directory / parent, 0o755)
            write_file(path, content, BackupError)
            path.chmod(path.stat().st_mode & 0o644)
    return sorted(contents), json.loads(files.get(PINS, "{}"))


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[tuple[BinaryIO, bytes, bytes]]:
    """Yield a backup's stream, its header line and its encrypted line, and convert I/O errors to `BackupError`."""
    try:
        with open_file(file) as stream:
            line, encrypted = (stream.readline(MAX_LINE_BYTES).removesuffix(b"\n") for _ in range(2))
            yield stream, line, encrypted
    except OSError as error:
        raise BackupError(
            f"Cannot read or write {error.filename or file}: {error.strerror}. Check the path and the free disk space."
        ) from error


def _parse_header(file: Path, line: bytes) -> tuple[BackupHeader, Genesis]:
    try:
        header = decode(line, BackupHeader)
        return header, parse_genesis(header.genesis.encode())
    except (MalformedError, OperatorError) as error:
        raise BackupError(f"{file} is not a backup that this release can read: {error}") from error


def _select_files(node_dir: NodeDirectory, files: dict[str, str]) -> dict[str, str]:
    """Return the files to restore. The node uses the copy of its settings only if this host lacks the originals."""
    own = {name: text for name, text in files.items() if not name.startswith(SETTINGS_COPY)}
    name = node_dir.config.name
    if node_dir.config.exists():
        # A policy file that the operator has removed since the backup must not return.
        has_policy = bool(read_copy(node_dir.policy))
        return {item: text for item, text in own.items() if not (has_policy and item.startswith(f"{COPY_DIRECTORY}/"))}
    try:
        config = parse_config(files[name], "the backup's config.toml")
    except ConfigError:  # The operator can remove the setting of an older release only once the file is on the disk.
        return files
    restored = {node_dir.path / path for item in own for path in (item, Path(item).parent)}
    if all(path.exists() or path in restored for path in input_files(node_dir.path, config)):
        return own
    return files | {name: format_config(replace(config, settings_file=SETTINGS_COPY + SETTINGS_FILE), TABLES)}


def _startup_errors(node_dir: NodeDirectory) -> list[str]:
    """Return the errors that would prevent the node from starting, such as an expired TLS certificate."""
    try:
        check_node_dir(node_dir.path)
    except OperatorError as error:
        return [str(error)]
    return []


def _decrypt_files(
    file: Path, line: bytes, encrypted: bytes, passphrase: Callable[[], str], missing: Iterable[str]
) -> dict[str, str]:
    """Decrypt the files in a backup and return their contents by relative path."""
    if not encrypted:
        raise BackupError(
            f"{file} contains only the audit log, and the node directory is missing {', '.join(missing)}. "
            "Restore these files first, or use a backup that includes keys. If you have neither, replace the "
            "voter with a new key. Nothing was changed."
        )
    files: dict[str, str] = json.loads(unseal(base64.b64decode(encrypted), passphrase(), line))
    # The node knows the passphrase of its scheduled backups, so a compromised node can choose these names.
    for name in files:
        if not {"", ".", ".."}.isdisjoint(name.split("/")):
            raise BackupError(
                f"{file} was forged, because it has a file named {name!r:.100}, which could lead out of the "
                "restored directory. Use a backup that its host could not change. Nothing was changed."
            )
    return files


def _restore(
    file: Path,
    stream: BinaryIO,
    genesis: Genesis,
    header: BackupHeader,
    node_dir: NodeDirectory,
    files: dict[str, str],
    complete: Callable[[RestoreDraft], None],
) -> str | None:
    """Restore a node's database and any missing files, and return the node's address as a voter.

    Returns None if the node is not a voter in the last epoch of the backup.
    """
    if node_dir.genesis.exists() and load_genesis(node_dir.genesis).raw != genesis.raw:
        raise BackupError(f"{node_dir.path} and the backup {file} belong to different clusters. Nothing was changed.")
    parents = (node_dir.data, node_dir.path, node_dir.path.parent)
    prefix = f".restore.{node_dir.path.name}."
    with contextlib.ExitStack() as stack:
        require_exclusive(node_dir.data)
        stack.enter_context(locked_directory(node_dir.path.parent))
        if node_dir.ledger.exists():
            stack.callback(os.close, take_lock(node_dir))
        # A killed restore can leave signed blocks, which must not outlive the restore that replaces them.
        for leftover in (item for parent in parents for item in parent.glob(f"{glob.escape(prefix)}{'?' * 8}")):
            shutil.rmtree(leftover)
        parent = next(filter(Path.exists, parents), node_dir.path.parent)
        draft = Path(stack.enter_context(TemporaryDirectory(prefix=prefix, dir=parent))) / "ledger.db"
        epoch = _replay(file, stream, genesis, header, draft)
        complete(RestoreDraft(draft, genesis, node_dir, files))
        for subdirectory in (node_dir.path, node_dir.path / "keys", node_dir.path / "tls", node_dir.data):
            claim_directory(subdirectory, 0o700)
        # config.toml is last, so that an interrupted restore can be repeated.
        for name, text in sorted(files.items(), key=lambda item: item[0] == node_dir.config.name):
            path = node_dir.path / name
            if not path.exists():  # Existing files may be newer than the backup.
                make_directory(path.parent, 0o700, parents=True)
                write_private(path, stored_content(text))
        voter = epoch.get(read_identity(node_dir.config).id)
        draft.replace(node_dir.ledger)
        sync_directory(node_dir.data)
    return None if voter is None else voter.address


def _replay(file: Path, stream: BinaryIO, genesis: Genesis, header: BackupHeader, target: Path) -> Epoch:
    """Verify and execute every block of a backup into a new database at `target`, and return the last epoch.

    The replica that does this has a throwaway key and is not a voter.
    """
    Store.create(target, genesis, SafetyState(0, secrets.token_hex(32)))
    with contextlib.closing(Store.open(target, genesis)) as store:
        if header.checkpoint:
            _install_state(file, stream, store)
        application = VotingApplication(store.state)
        replica = Replica("", genesis.cluster, SigningKey.generate(), application, store.restored(""))
        for number in range(store.state.height + 1, header.height + 1):
            require_protocol(store.state.epoch.rules.protocol_version)
            block, certificate = (stream.readline(MAX_LINE_BYTES) for _ in range(2))
            if not certificate.endswith(b"\n"):
                raise BackupError(f"Backup {file} is truncated at block {number} of {header.height}.")
            try:
                replica.receive_committed(
                    "the backup", decode(block[:-1], Block), decode(certificate[:-1], QuorumCertificate), 0
                )
                store.write(Write(replica.take_output().committed))
            except (PeerError, StoreDamagedError) as error:
                raise BackupError(
                    f"Block {number} of {header.height} in backup {file} failed verification: {error}"
                ) from error
        epoch = store.state.epoch
    if stream.read(1):
        raise BackupError(
            f"Backup {file} has unexpected data after its last block ({header.height}). The file was modified."
        )
    with target.open("rb+") as written:
        os.fsync(written.fileno())
    return epoch


def _install_state(file: Path, stream: BinaryIO, store: Store) -> None:
    installer = Installer(store, EpochChain(store.genesis), store.chain.head()[0])
    try:
        installer.add(iter(lambda: None if installer.is_complete else stream.readline(MAX_LINE_BYTES), None))
    except VerificationError as error:
        raise BackupError(f"The checkpoint in backup {file} failed verification: {error}") from error
