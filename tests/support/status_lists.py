"""Published lists without a cluster: the files that the nodes of a `LedgerBuilder` would give, with FRESH of a quorum."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count, islice
from pathlib import Path

from msgspec.structs import replace
from tests.support.ledger_builder import LedgerBuilder, certify

from replication._util.codec import encode
from replication.gate import cache
from replication.gate.cache import StatusListCache, StatusListClock
from replication.schema.records import HeadAttestation, Header, QuorumCertificate, SaltedDigest, Signed
from replication.schema.status_list import Hold, Split, StatusList, bucket_of
from replication.storage.status_list_files import StatusListFiles
from replication.verify import EpochChain
from replication.verify.status_list import HEAD_FILE, file_name, read_bucket, read_head


def quorum_of(
    book: LedgerBuilder, record: HeadAttestation, signers: Iterable[str] = ()
) -> QuorumCertificate[HeadAttestation]:
    """Signed by a quorum, or by whom the test wants."""
    names = list(signers) or book.epoch.ids[: book.epoch.quorum]
    return QuorumCertificate(record, {name: Signed.by(name, book.keys[name], record).signature for name in names})


def fresh_of(book: LedgerBuilder, header: Header) -> QuorumCertificate[HeadAttestation]:
    """FRESH for a block, by this host's clock."""
    epoch = book.epoch
    now_ms = int(cache.wall_ms())
    return quorum_of(
        book, HeadAttestation(book.genesis.cluster, epoch.number, epoch.digest, header.height, header.hash, now_ms)
    )


def files_of(book: LedgerBuilder, listing: StatusList | None = None) -> dict[str, bytes]:
    """All files by name. With `listing`, the quorum signs that in place of the list of its last block."""
    node = StatusListFiles()
    header = book.store.head()[0]
    head = read_head(node.read(book.store, None, HEAD_FILE) or b"")
    if listing is None:
        listing = book.store.state.listing
    else:
        header = replace(header, state=listing.root)
        head = replace(head, commit=certify(header, book.epoch, book.keys))
    files = {file_name("bucket", bucket.digest): bucket.text for bucket in listing.walk()}
    names = [file_name("epochs", head.epochs)] + [
        file_name("restriction", item.restriction.digest)
        for bucket in listing.walk()
        if not isinstance(items := read_bucket(bucket.text), Split)
        for item in items
        if isinstance(item, Hold) and isinstance(item.restriction, SaltedDigest)
    ]
    files |= {name: node.read(book.store, None, name) or b"" for name in names}
    files[file_name("digests", listing.root)] = encode(listing.digests)
    return {**files, HEAD_FILE: encode(replace(head, fresh=fresh_of(book, header)))}


def names_beside(name: str, number: int) -> list[str]:
    """Names that are chosen to fall into the bucket of this one."""
    bucket = bucket_of(name)
    tried = (f"x{tried}" for tried in count())
    return list(islice((other for other in tried if bucket_of(other) == bucket), number))


def pin_of(book: LedgerBuilder) -> str:
    """What `acp status` would give to new hosts."""
    (links,) = (raw for name, raw in files_of(book).items() if name.startswith("epochs"))
    return EpochChain.read(links, book.genesis).pins[-1]


def write_list(files: dict[str, bytes], directory: Path) -> None:
    """Put them into a directory, unverified."""
    directory.mkdir(exist_ok=True)
    others = {name: raw for name, raw in files.items() if name != HEAD_FILE}
    StatusListCache(directory).write(files[HEAD_FILE], others, StatusListClock())
