"""The files of the list (`verify.listing`), made from a node's state when somebody asks for them."""

from __future__ import annotations

from collections import OrderedDict
from hashlib import sha256
from typing import Final

from replication._util.codec import encode
from replication.ledger.state import State
from replication.schema.records import HeadAttestation, QuorumCertificate
from replication.schema.status_list import Bucket
from replication.storage.database import Store
from replication.storage.proofs import links
from replication.verify.epochs import Epochs
from replication.verify.status_list import HEAD_FILE, IMMUTABLE_FILE, StatusListHead, file_name

EARLIER_FILES: Final = 1792
"""Files that are kept beside the newest buckets: a follower fetches a list while the next ones are decided."""


def list_time_ms(state: State, fresh: QuorumCertificate[HeadAttestation] | None) -> int:
    """Return the latest time at which a quorum has signed that the status list of `state` was current; 0 for none."""
    return max(state.time_ms if state.height else 0, 0 if fresh is None else fresh.record.time_ms)


def list_version(state: State, fresh: QuorumCertificate[HeadAttestation] | None) -> tuple[str, int, int]:
    """Changes when followers need another head: for another list or epoch, and once an interval; not for each block."""
    return state.listing.root, state.epoch.number, list_time_ms(state, fresh) // state.epoch.rules.fresh_interval_ms


class StatusListFiles:
    """The files that one node gives."""

    def __init__(self) -> None:
        self._version: object = None
        self._head = b""
        self._epochs = -1, b""
        self._files: OrderedDict[str, bytes | Bucket | tuple[str, ...]] = OrderedDict()

    def read(self, store: Store, fresh: QuorumCertificate[HeadAttestation] | None, name: str) -> bytes | None:
        """The file with this name, if there is one. `fresh` is about the store's last block."""
        if name == HEAD_FILE:
            if (version := list_version(store.state, fresh)) != self._version:
                self._version, self._head = version, self._new_head(store, fresh)
            return self._head
        if (named := IMMUTABLE_FILE.fullmatch(name)) and named[1] == "restriction":
            return store.restriction(named[2])
        found = self._files.get(name)
        if isinstance(found, Bucket):
            return found.text
        return encode(found) if isinstance(found, tuple) else found

    def _new_head(self, store: Store, fresh: QuorumCertificate[HeadAttestation] | None) -> bytes:
        listing = store.state.listing
        epoch = store.state.epoch.number
        if self._epochs[0] != epoch:
            self._epochs = epoch, encode(Epochs(store.genesis.cluster, tuple(links(store, epoch)))) + b"\n"
        head = StatusListHead(sha256(self._epochs[1]).hexdigest(), store.head()[1], fresh)
        self._offer(file_name("epochs", head.epochs), self._epochs[1])
        self._offer(file_name("digests", listing.root), listing.digests)
        buckets = list(listing.walk())
        for bucket in buckets:
            self._offer(file_name("bucket", bucket.digest), bucket)
        while len(self._files) > len(buckets) + EARLIER_FILES:
            self._files.popitem(last=False)
        return encode(head)

    def _offer(self, name: str, content: bytes | Bucket | tuple[str, ...]) -> None:
        self._files[name] = content
        self._files.move_to_end(name)
