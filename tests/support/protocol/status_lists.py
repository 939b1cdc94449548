"""Builds published status lists from a `LedgerBuilder`, signed by a quorum, without running a cluster."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count, islice
from pathlib import Path

from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder, certify

from replication._util.codec import encode
from replication.enforcer.gate import cache
from replication.enforcer.gate.cache import StatusListCache
from replication.node.storage.status_list_files import StatusListFiles
from replication.protocol.schema.blocks import HeadAttestation, Header
from replication.protocol.schema.signatures import QuorumCertificate, Signed
from replication.protocol.schema.status_list import StatusList, bucket_of
from replication.protocol.verify.status_list import HEAD_FILE, file_name, read_head
from replication.verify import EpochChain


def sign_attestation(
    builder: LedgerBuilder, record: HeadAttestation, signers: Iterable[str] = ()
) -> QuorumCertificate[HeadAttestation]:
    """Return an attestation signed by `signers`, or by a quorum if no signers are given."""
    names = list(signers) or builder.epoch.ids[: builder.epoch.quorum]
    return QuorumCertificate(record, {name: Signed.by(name, builder.keys[name], record).signature for name in names})


def attest_head(builder: LedgerBuilder, header: Header) -> QuorumCertificate[HeadAttestation]:
    """Return a quorum's attestation that a block is the latest, dated by this host's clock."""
    epoch = builder.epoch
    now_ms = int(cache.wall_ms())
    return sign_attestation(
        builder,
        HeadAttestation(builder.genesis.cluster, epoch.number, epoch.digest, header.height, header.hash, now_ms),
    )


def build_status_list_files(builder: LedgerBuilder, status_list: StatusList | None = None) -> dict[str, bytes]:
    """Return all status list files by name. If `status_list` is given, the quorum signs it instead of the real list."""
    node = StatusListFiles()
    header = builder.store.chain.head()[0]
    head = read_head(node.read(builder.store, None, HEAD_FILE) or b"")
    if status_list is None:
        status_list = builder.store.state.status_list
    else:
        header = replace(header, state=status_list.root)
        head = replace(head, commit=certify(header, builder.epoch, builder.keys))
    files = {file_name("bucket", bucket.digest): bucket.text for bucket in status_list.walk()}
    epochs_file = file_name("epochs", head.epochs)
    files[epochs_file] = node.read(builder.store, None, epochs_file) or b""
    files[file_name("digests", status_list.root)] = encode(status_list.digests)
    return {**files, HEAD_FILE: encode(replace(head, attestation=attest_head(builder, header)))}


def names_in_same_bucket(name: str, number: int) -> list[str]:
    """Return `number` names that fall into the same status list bucket as `name`."""
    bucket = bucket_of(name)
    candidates = (f"x{index}" for index in count())
    return list(islice((other for other in candidates if bucket_of(other) == bucket), number))


def latest_pin(builder: LedgerBuilder) -> str:
    """Return the pin of the latest epoch, as `acp status` prints it for new hosts."""
    (links,) = (raw for name, raw in build_status_list_files(builder).items() if name.startswith("epochs"))
    return EpochChain.read(links, builder.genesis).pins[-1]


def write_status_list(files: dict[str, bytes], directory: Path) -> None:
    """Write status list files to a directory without verifying them."""
    directory.mkdir(exist_ok=True)
    others = {name: raw for name, raw in files.items() if name != HEAD_FILE}
    StatusListCache(directory).write(files[HEAD_FILE], others)
