"""The background check of a node's whole database: hashes, certificates, indexes and evidence, block by block.

It finds damage in the part that a start does not read. On purpose it derives the indexes from the entries itself, and
not from `rulebook.Effects` as the store does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from replication._util.codec import encode
from replication.ledger.apply import apply_entry, follow
from replication.ledger.state import EmptyHistory, State
from replication.ordering.messages import check_certificate
from replication.schema.records import Cast, Commit, Entry, InclusionProof, Receipt, SaltedDigest, Signed, Tally
from replication.storage.database import NEEDS_EVIDENCE, Row, Store, founding_entry, founding_header, link_of


def audit(store: Store) -> Iterator[int]:
    """Check one block for each step, and yield its height. The record may grow between steps.

    Raises StoreDamagedError, after which the store refuses all use.
    """
    auditor = _Auditor(store)
    while auditor.height < store.last_height():
        store.guarded(auditor.next_block)
        if auditor.height == store.last_height():
            store.guarded(auditor.finish)
        yield auditor.height


class _Auditor:
    def __init__(self, store: Store) -> None:
        self.height = 0
        self._store = store
        self._state = State(store.genesis, EmptyHistory(), store.genesis.epoch)
        apply_entry(self._state, founding_entry(store.genesis))
        self._parent = founding_header(store.genesis).hash
        self._rows = Counter[str]()

    def next_block(self) -> None:
        """Check the next block, and what the indexes say of it."""
        store = self._store
        height = self.height + 1
        block, certificate = store.block(height)
        header = block.header
        entries = store.entries_of(height)
        draft = follow(self._state, header, entries)
        if store.ask("SELECT first FROM blocks WHERE height = ?", height) != [(self._state.size,)]:
            raise ValueError(f"block {height} is not found by its first entry")
        if (header.height, header.parent) != (height, self._parent) or not block.is_whole:
            raise ValueError(f"block {height} is not what its header says")
        if certificate is None or not isinstance(certificate.record, Commit) or certificate.record.header != header:
            raise ValueError(f"block {height} has the certificate of another block")
        check_certificate(certificate, Commit, store.genesis.cluster, self._state.epoch)
        if draft.epoch.digest != self._state.epoch.digest:
            self._rows["epochs"] += 1
            if store.links(header.epoch, header.epoch + 1) != [encode(link_of(certificate, entries))]:
                raise ValueError(f"the proof of the end of epoch {header.epoch} is not what block {height} gives")
        for entry in entries:
            self._check_index(entry, draft)
        for key, _ in draft.listing.changes_since(self._state.listing):  # all at once would hold up the node
            store.check_listed(key)
        self.height = height
        self._state = draft
        self._parent = header.hash

    def _check_index(self, entry: Entry, draft: State) -> None:
        data = entry.data
        store = self._store
        sequence = entry.sequence
        if isinstance(data, InclusionProof):
            self._rows["proposals"] += 1
            proposal = data.item
            found = store.ask(
                "SELECT digest, request_id, action, target, entry FROM proposals WHERE number = ?",
                self._rows["proposals"],
            )
            is_good = found == [(proposal.digest, proposal.request_id, proposal.action, proposal.target, sequence)]
            if isinstance(proposal.evidence, SaltedDigest):
                self._check_disclosure(self._rows["proposals"], proposal.evidence, draft)
        elif isinstance(data, Tally):
            row = self._row(data.proposal)
            status = ("expired",) if data.cause == "expired" else ("decided", "executed")
            is_good = (row.tally, row.decision) == (sequence, data.decision) and row.status in status
        elif isinstance(data, Signed) and isinstance(data.record, Receipt):
            is_done = data.record.outcome == "succeeded"
            row = self._row(data.record.proposal)
            is_good = sequence in row.reports and (row.status == "executed" or not is_done)
            self._rows["reports"] += 1
        elif isinstance(data, Cast):
            self._rows["ballots"] += 1
            is_good = bool(store.ask("SELECT 1 FROM ballots WHERE voter = ? AND entry = ?", entry.actor_id, sequence))
        else:
            is_good = True
        if not is_good:
            raise ValueError(f"an index is not what entry {sequence} says")

    def _check_disclosure(self, number: int, salted: SaltedDigest, draft: State) -> None:
        """Evidence is registered as its block says, and intact; or it is erased, and nobody needs it."""
        store = self._store
        found = store.ask("SELECT height, time_ms, digest FROM evidence WHERE number = ?", number)
        is_needed = store.ask(f"SELECT 1 FROM proposals WHERE number = ? AND ({NEEDS_EVIDENCE})", number)  # noqa: S608  # a constant
        if (found or is_needed) and found != [(draft.height, draft.time_ms, salted.digest)]:
            raise ValueError(f"the evidence of proposal {number} is not registered as its block says")
        store.disclosures.get(number)  # checks the digest

    def _row(self, digest: str) -> Row:
        found = self._store.ask("SELECT number FROM proposals WHERE digest = ?", digest)
        row = self._store.row(found[0][0]) if found else None
        if row is None:
            raise ValueError(f"proposal {digest} is missing in the index")
        return row

    def finish(self) -> None:
        """Check that the indexes hold nothing else."""
        store = self._store
        if store.entries_of(0) != [founding_entry(store.genesis)]:
            raise ValueError("the record has lost the founding of the cluster")
        self._rows["listed"] = sum(bucket.count for bucket in self._state.listing.buckets)
        for table in ("proposals", "listed", "ballots", "epochs"):
            if store.ask(f"SELECT COUNT(*) FROM {table}") != [(self._rows[table],)]:  # noqa: S608  # names from the line above
                raise ValueError(f"there are rows in {table} that no entry has made, or too few")
        reported = store.ask(
            "SELECT TOTAL(LENGTH(reports) - LENGTH(REPLACE(reports, ' ', '')) + (reports <> '')) FROM proposals"
        )
        if reported != [(self._rows["reports"],)]:
            raise ValueError("the index says otherwise than the record what was carried out")
