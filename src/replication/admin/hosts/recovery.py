"""Prepares a successor for a cluster that has lost its quorum for good. This is the work of `acp admin recover`.

Without a quorum, the old cluster cannot even vote to replace its voters, so the operators found a new one. It must
still stop the agents that the old cluster had stopped. `prepare_recovery` therefore reads the *sources* that are left:
backups, node directories, and the sidecars' copies of the status list. It writes the holds and approvers of the
newest source to a recovery file for the new cluster, and exports the longest audit log.

No source is trusted. Each is verified against the old genesis file, and then against the membership changes that the
others prove, so one source that knows of a change exposes a history that retired keys have signed.
"""

from __future__ import annotations

import itertools
import shutil
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec import structs

from replication._util.codec import digest_of, encode_pretty
from replication._util.files import atomic_write, locked_directory, sync_directory, write_file
from replication._util.limits import MAX_GENESIS_BYTES, WIDE_HOLDS_VERSION
from replication._util.paths import read_bytes, real_path, require_exclusive
from replication.admin.errors import RecoveryError
from replication.admin.hosts.backup_restore import genesis_of_backup, replayed
from replication.admin.hosts.backups import back_up
from replication.api.renewal import describe_seconds
from replication.enforcer.gate.cache import StatusListCache
from replication.errors import ReplicationError, VerificationError
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.audit_chain import genesis_header
from replication.node.storage.proofs import epoch_chain_of, export_lines
from replication.node.storage.store import Store
from replication.protocol.schema.blocks import Header
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.recovery import CarriedHold, Predecessor, Recovery, number_holds
from replication.protocol.schema.status_list import Approver, Hold, Item, Split, StatusList
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.errors import require
from replication.protocol.verify.genesis_file import EPOCHS_FILE, has_stored_epochs, load_epochs, load_genesis
from replication.protocol.verify.status_list import (
    HEAD_FILE,
    file_name,
    read_bucket,
    read_digests,
    read_head,
    verify_head,
)

RECOVERY_FILE: Final = "recovery.json"
OLD_GENESIS_FILE: Final = "old-genesis.json"
OLD_LOG_FILE: Final = "old-audit-log.jsonl"

MAX_RECOVERY_BYTES: Final = MAX_GENESIS_BYTES * 3 // 4
"""The largest recovery file. The rest of a genesis file is for the founders."""


@dataclass(frozen=True, slots=True)
class RecoverySource:
    """The verified content of one backup, node directory or status list directory.

    Attributes:
        header: The header of the source's last block.
        time_ms: The last time at which a quorum confirmed the status list, or 0 if the source has no signature.
        items: The status list after that block.
        has_log: Whether the source also has the audit log up to that block.
    """

    path: Path
    epochs: EpochChain
    header: Header
    time_ms: int
    items: Sequence[Item]
    has_log: bool

    @property
    def rank(self) -> tuple[int, int, int]:
        """A sort key that is greater for a newer source.

        A clock can be wrong, so the time only breaks ties between sources with the same epoch and height.
        """
        return self.header.epoch, self.header.height, self.time_ms

    @property
    def age(self) -> str:
        """The time since `time_ms` as text, which is "unknown" if the source has no block or a clock was wrong."""
        seconds = round(time.time() - self.time_ms / 1000)
        return describe_seconds(seconds) if self.time_ms and seconds >= 0 else "unknown"


@dataclass(frozen=True, slots=True)
class PreparedRecovery:
    """The result of a recovery. `sources` are sorted newest first, and the first one supplies the status list."""

    recovery: Recovery
    sources: Sequence[RecoverySource]


def claimed_genesis(paths: Sequence[Path]) -> tuple[Path, Genesis]:
    """Return the first source that has a genesis file, and that file. The caller must check the cluster ID.

    Raises:
        OperatorError: No source has a genesis file, or a source is unreadable.
    """
    for path in itertools.chain(paths, (part for given in paths for part in _parts(given))):
        if not path.is_dir():
            return path, genesis_of_backup(path)
        if (path / "genesis.json").exists():
            return path, load_genesis(path / "genesis.json")
    raise RecoveryError("No source contains the old genesis file. Specify --genesis FILE.")


def prepare_recovery(
    paths: Sequence[Path], known: EpochChain, output: Path, *, rules: ClusterRules | None = None, pin: str = ""
) -> PreparedRecovery:
    """Verify the sources, and create a directory with the recovery file and the old audit log.

    The directory appears completely or not at all, so an interrupted call can be repeated.

    Args:
        paths: Backup files, node directories, and directories with a status list.
        known: The genesis file of the old cluster, with the epochs that are already known.
        output: The directory to create. It may exist if it is empty or has the same recovery file.
        rules: The voting rules that replace those of the old cluster, or None.
        pin: An epoch as NUMBER:DIGEST that the sources must prove, which stands in for stored epochs. Sources that
            retired keys could have forged are accepted only with the value that their refusal prints.

    Raises:
        OperatorError: A source is unusable or forged, two sources conflict, or the output cannot be written.
    """
    try:
        output = real_path(output)
        require_exclusive(output)
        draft = output.parent / f".{output.name}.unfinished"
        with locked_directory(output.parent):
            shutil.rmtree(draft, ignore_errors=True)
            draft.mkdir(mode=0o700)
            try:
                prepared = _prepare(paths, known, draft, rules, pin)
                _publish(draft, output)
            finally:
                shutil.rmtree(draft, ignore_errors=True)
    except OSError as error:
        raise RecoveryError(
            f"Cannot use {error.filename or output}: {error.strerror}. Check the path and the free disk space."
        ) from error
    return prepared


def _prepare(
    paths: Sequence[Path], known: EpochChain, draft: Path, rules: ClusterRules | None, pin: str
) -> PreparedRecovery:
    genesis = known.genesis
    sources: list[RecoverySource] = []
    log = genesis_header(genesis)
    for path in (part for given in paths for part in _parts(given)):
        if (path / HEAD_FILE).exists():
            sources.append(read_status_list(path, genesis))
        else:
            sources.append(_read_log(path, genesis, draft, log.height))
            log = max(log, sources[-1].header, key=lambda header: header.height)
    sources.sort(key=lambda source: source.rank, reverse=True)
    epochs = merge_epochs(sources, paths, genesis)
    # A pin that was saved long ago says nothing about these sources, so overriding a doubt takes their own digest.
    consent = f"{epochs.latest.number}:{digest_of((epochs.pins[-1], log.hash, sources[0].header.hash))}"
    if pin and pin not in (*epochs.pins, consent):
        raise RecoveryError(f"The sources do not lead to --epoch {pin:.100}. They are outdated or forged. Add another.")
    _check_sources(sources, epochs)
    # The known epochs only expose forgeries. Sources from before the last of them may be all that has survived.
    with _refusing("the sources conflict with the epochs beside the genesis file"):
        known.learn(epochs)
    for last in log, sources[0].header:
        require_proven(last, known, "Omit that source, or add a newer one.")
        if pin != consent and (doubt := _doubt(last, known, pin)):
            raise RecoveryError(
                f"{doubt} Nothing was changed. The sources lead to epoch {epochs.latest.number}, with the voters "
                f"{', '.join(epochs.latest.ids)}. If you trust them all the same, add: --epoch {consent}"
            )
    rules = rules or epochs.latest.rules
    recovery = Recovery(_predecessor(sources[0], log, rules), rules)
    text = encode_pretty(recovery)
    if len(text) > MAX_RECOVERY_BYTES:
        raise RecoveryError(
            f"The {len(recovery.predecessor.holds)} holds take {len(text)} bytes, and a genesis file has room for "
            f"{MAX_RECOVERY_BYTES}. Found an ordinary cluster, and propose the holds before you start the agents."
        )
    write_file(draft / OLD_GENESIS_FILE, genesis.raw, RecoveryError)
    write_file(draft / EPOCHS_FILE, known.text, RecoveryError)
    write_file(draft / RECOVERY_FILE, text, RecoveryError)
    return PreparedRecovery(recovery, sources)


@contextmanager
def _refusing(source: object) -> Iterator[None]:
    """Report a failed verification as a `RecoveryError` that names the source."""
    try:
        yield
    except ReplicationError as error:
        raise RecoveryError(f"{source}: {error}. Nothing was changed. Omit a damaged or forged source.") from error


def _parts(path: Path) -> list[Path]:
    """Return a backup file, or every source below a directory.

    All subdirectories are searched, because an overlooked source could be the only one with the newest hold.
    """
    if not path.is_dir():
        return [path]
    directories = (path, *sorted(filter(Path.is_dir, path.rglob("*"))))
    parts = [item for item in directories if (item / HEAD_FILE).exists() or NodeDirectory(item).ledger.exists()]
    parts += sorted(filter(Path.is_file, path.rglob("*.backup")))
    if not parts:
        raise RecoveryError(
            f"{path} has no node's database, status list ({HEAD_FILE}) or *.backup file. Omit it, or name its files."
        )
    return parts


def _read_log(path: Path, genesis: Genesis, draft: Path, exported_height: int) -> RecoverySource:
    """Verify the audit log of a backup or a node, and export it if it is longer than the log exported so far."""
    scratch = draft / "scratch"
    scratch.mkdir()
    _, claimed = claimed_genesis([path])
    if claimed.cluster != genesis.cluster:
        raise RecoveryError(f"{path} belongs to the cluster {claimed.cluster}, not to {genesis.cluster}. Omit it.")
    backup = path
    if path.is_dir():  # A node's database is no more trusted than a backup, and the node may be running.
        backup = scratch / f"{path.name}.backup"
        back_up(path, backup, None)
    with replayed(backup, genesis, scratch / "ledger.db") as store:
        source = read_store(path, store)
        if source.header.height > exported_height:
            with atomic_write(draft / OLD_LOG_FILE, RecoveryError, private=True) as stream:
                stream.writelines(export_lines(store))
    shutil.rmtree(scratch)
    return source


def read_store(path: Path, store: Store) -> RecoverySource:
    """Return the content of an open database that came from `path`."""
    header, _ = store.chain.head()
    items = list(store.state.status_list.items())
    return RecoverySource(
        path, epoch_chain_of(store), header, header.time_ms if header.height else 0, items, has_log=True
    )


def read_status_list(path: Path, genesis: Genesis) -> RecoverySource:
    """Return the content of a status list directory, or raise `RecoveryError` if it fails verification."""
    cache = StatusListCache(path)
    with _refusing(path):
        head = read_head(cache.read(HEAD_FILE))
        epochs = EpochChain.read(cache.read(file_name("epochs", head.epochs)), genesis)
        report = verify_head(head, epochs)
        items = list(_items(cache, read_digests(cache.read(file_name("digests", report.root)))))
    header = report.header or genesis_header(genesis)
    time_ms = report.time_ms or header.time_ms  # A list that a clock repair has voided still has the right holds.
    return RecoverySource(path, epochs, header, time_ms, items, has_log=False)


def _items(cache: StatusListCache, digests: Iterable[str]) -> Iterator[Item]:
    remaining = set(digests)
    seen = set[str]()
    while remaining:
        seen.add(digest := remaining.pop())
        content = read_bucket(cache.read(file_name("bucket", digest)))
        if isinstance(content, Split):
            remaining |= set(content.branches) - seen
        else:
            yield from content


def merge_epochs(sources: Sequence[RecoverySource], paths: Sequence[Path], genesis: Genesis) -> EpochChain:
    """Return all epochs that any source proves, and raise `RecoveryError` if two proofs conflict."""
    chains = [(source.path, source.epochs) for source in sources]
    for directory in sorted(filter(Path.is_dir, {*paths, *(source.path for source in sources)})):
        with _refusing(directory):
            chains.append((directory, load_epochs(directory, genesis)))
        chains += [(directory, chain) for chain in StatusListCache(directory).epoch_chains(genesis)]
    longest_path, longest = max(chains, key=lambda pair: len(pair[1].proofs))
    for path, chain in chains:
        with _refusing(f"{path} conflicts with {longest_path}"):
            longest.learn(chain)
    return longest


def require_proven(last: Header, known: EpochChain, advice: str) -> None:
    """Raise `RecoveryError` if retired keys could have forged a source that ends with `last`."""
    try:
        known.check_block(last)
        require(not last.height or known.is_proven(last), "the first voters alone could have forged it")
    except VerificationError as error:
        raise RecoveryError(
            f"A source ends with block {last.height} of epoch {last.epoch}, but the cluster has reached epoch "
            f"{known.latest.number}, and {error}. Nothing was changed. {advice}"
        ) from error


def _doubt(last: Header, known: EpochChain, pin: str) -> str:
    """Return how retired keys could have forged a source that ends with `last`, and the remedy, or an empty string."""
    if known.genesis.epoch.n == 1 and not pin and not has_stored_epochs(known.genesis):
        return (
            "The cluster was founded with one voter, whose key alone could have forged the sources. Put a trusted "
            f"host's {EPOCHS_FILE} beside the file that you pass as --genesis."
        )
    if last.height and last not in known.ends and known.is_retired(last.epoch):
        return (
            f"A source ends in epoch {last.epoch}, whose keys have since been retired and could have forged it. Omit "
            "that source, or add a newer one."
        )
    return ""


def _check_sources(sources: Sequence[RecoverySource], epochs: EpochChain) -> None:
    """Check that the sources fit the merged epochs and each other, and that the newest is from the latest epoch."""
    by_height: dict[int, RecoverySource] = {}
    for source in sources:
        header = source.header
        other = by_height.setdefault(header.height, source)
        with _refusing(source.path):
            epochs.check_block(header)
            require(header == other.header, f"{other.path} has another block {header.height}")
    newest = sources[0]
    if not newest.time_ms:
        raise RecoveryError(
            "No source has a block or a signed status list. Add a backup that was made without --keys-only, or the "
            "directory of a sidecar."
        )
    if epochs.ends and newest.header.height < epochs.ends[-1].height:
        raise RecoveryError(
            f"A source proves that epoch {epochs.latest.number} began after block {epochs.ends[-1].height}, but the "
            f"newest status list is from block {newest.header.height}. Add a newer source. The proof can come from the "
            "file epochs.json in a directory."
        )


def _predecessor(newest: RecoverySource, log: Header, rules: ClusterRules) -> Predecessor:
    items: Iterable[Item] = newest.items
    # The list follows the rules of its own block, which may be the one that has activated a newer version.
    if newest.epochs.at(newest.header.epoch).rules.protocol_version < WIDE_HOLDS_VERSION <= rules.protocol_version:
        items = StatusList.of(items).with_wide_holds().items()
    listed = sorted((item for item in items if isinstance(item, Hold)), key=lambda hold: hold.number)
    holds = tuple(CarriedHold(it.action, it.target, it.proposal_id, it.restriction, it.is_wide) for it in listed)
    enrolled = sorted((item for item in newest.items if isinstance(item, Approver)), key=lambda item: item.name)
    approvers = tuple(structs.replace(approver, sequence=0) for approver in enrolled)
    root = StatusList.of((*number_holds(holds), *approvers)).root
    header = newest.header
    return Predecessor(header.cluster, log.height, log.head, header.height, header.hash, root, holds, approvers)


def _publish(draft: Path, output: Path) -> None:
    existing = output / RECOVERY_FILE
    if existing.exists() and read_bytes(existing) == read_bytes(draft / RECOVERY_FILE):
        return
    if output.exists() and any(output.iterdir()):
        raise RecoveryError(f"{output} exists and has other content than these sources give. Choose a new directory.")
    draft.replace(output)
    sync_directory(output.parent)
