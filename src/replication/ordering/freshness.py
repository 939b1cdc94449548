"""FRESH: a quorum's proof that a block was still the newest at some time (PROTOCOL.md §15).

Nothing is ordered or written for it. An idle voter makes one signature an interval, and checks Q - 1.
"""

from __future__ import annotations

from collections import defaultdict

from replication.crypto.keys import Signer
from replication.ordering.messages import require_signed
from replication.schema.epochs import Epoch
from replication.schema.records import Commit, HeadAttestation, Header, QuorumCertificate, Signed


class Freshness:
    """Signs and collects the FRESH statements of one epoch. `own` is this voter's newest, for its heartbeats."""

    def __init__(self, voter: str, key: Signer, cluster: str, epoch: Epoch) -> None:
        self.own: Signed[HeadAttestation] | None = None
        self._voter = voter
        self._key = key
        self._cluster = cluster
        self._epoch = epoch
        self._interval_ms = epoch.rules.fresh_interval_ms
        self._newest: QuorumCertificate[HeadAttestation] | None = None
        self._signatures: defaultdict[str, dict[HeadAttestation, bytes]] = defaultdict(dict)
        # Voters sign the same time as far apart as their clocks are, so more than the last of each is kept.
        self._kept_per_voter = 2 + epoch.rules.clock_bound_ms // self._interval_ms

    def certificate(self, head: Header) -> QuorumCertificate[HeadAttestation] | None:
        """The newest FRESH of a quorum, if it is about this block."""
        return self._newest if self._newest is not None and self._newest.record.block == head.hash else None

    def due_ms(self, head: Header, commit: Signed[Commit] | None) -> int | None:
        """From when on this voter has a FRESH to sign, given its last committed block and its last COMMIT. None: not
        before the next block is committed.
        """
        if commit is not None and commit.record.height > head.height:
            return None  # that block may be final elsewhere, with a quarantine in it
        if self.own is not None and self.own.record.block == head.hash:
            return self.own.record.time_ms + self._interval_ms
        # A certified header proves its own time, so a busy cluster signs little. Block 0 has no certificate.
        return self._rounded(head.time_ms) + self._interval_ms if head.height else 0

    def sign(self, head: Header, now_ms: int) -> None:
        """Sign that `head` is the newest block. Only once `due_ms` has come."""
        epoch = self._epoch
        record = HeadAttestation(
            self._cluster, epoch.number, epoch.digest, head.height, head.hash, self._rounded(now_ms)
        )
        self.own = Signed.by(self._voter, self._key, record)
        self.collect(self._voter, self.own)

    def collect(self, sender: str, statement: Signed[HeadAttestation]) -> None:
        """Count the statement of a voter of this epoch; a repeated one costs no verification. Raises ProofError."""
        record = statement.record
        kept = self._signatures[sender]
        if record in kept or (self._newest is not None and _rank(record) <= _rank(self._newest.record)):
            return
        require_signed(statement, sender, self._cluster, self._epoch)
        kept[record] = statement.signature
        if len(kept) > self._kept_per_voter:  # whatever a voter signs displaces only its own statements
            del kept[next(iter(kept))]
        signatures = {voter: signed[record] for voter, signed in self._signatures.items() if record in signed}
        if len(signatures) >= self._epoch.quorum:
            self._newest = QuorumCertificate(record, signatures)

    def _rounded(self, time_ms: int) -> int:
        return time_ms - time_ms % self._interval_ms


def _rank(record: HeadAttestation) -> tuple[int, int]:
    return record.height, record.time_ms
