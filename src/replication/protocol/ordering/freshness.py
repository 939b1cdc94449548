"""Head attestations, by which a quorum proves that a block was still the newest at a given time (PROTOCOL.md §15).

A sidecar must know that its status list is recent, or else an attacker could hide a quarantine by serving an old list.
A new block proves its own time, but an idle cluster commits no blocks. The voters therefore sign at regular intervals
that their last block, the *head*, is still the newest.

Attestations are neither ordered nor written to disk. In each interval, an idle replica creates one signature and
verifies those of the rest of a quorum.
"""

from __future__ import annotations

from collections import defaultdict

from replication._util.bounded import remember
from replication.protocol.crypto.keys import Signer
from replication.protocol.ordering.messages import require_signed
from replication.protocol.schema.blocks import Commit, HeadAttestation, Header
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.signatures import QuorumCertificate, Signed


class Freshness:
    """A component that signs and collects attestations that the last committed block is still the newest.

    The replica creates one instance for each epoch. It calls `sign` at `due_ms`, and sends the attestation with its
    heartbeats. It passes the attestations of its peers to `collect`. Once a quorum has signed, `certificate` returns
    the proof that the status list is current.
    """

    def __init__(self, voter: str, key: Signer, cluster: str, epoch: Epoch) -> None:
        self.own: Signed[HeadAttestation] | None = None
        """This replica's newest attestation, which it includes in its heartbeats."""
        self._voter = voter
        self._key = key
        self._cluster = cluster
        self._epoch = epoch
        self._interval_ms = epoch.rules.attestation_interval_ms
        self._newest: QuorumCertificate[HeadAttestation] | None = None
        self._signatures: defaultdict[str, dict[HeadAttestation, bytes]] = defaultdict(dict)
        # Clock skew makes replicas sign the same timestamp at different moments, so several attestations of each
        # replica are kept.
        self._kept_per_voter = 2 + epoch.rules.max_clock_skew_ms // self._interval_ms

    def certificate(self, head: Header) -> QuorumCertificate[HeadAttestation] | None:
        """Return the latest quorum-signed attestation that `head` is the newest block, or None.

        The result is None if the latest attestation certificate is for another block.
        """
        return self._newest if self._newest is not None and self._newest.record.block == head.hash else None

    def due_ms(self, head: Header, commit: Signed[Commit] | None, now_ms: int) -> int | None:
        """Return the time at which this replica should sign its next attestation of the newest block.

        The result is None if the replica must wait for the next commit before it may sign.

        Args:
            head: The header of the last committed block.
            commit: The last COMMIT that this replica has signed.
            now_ms: The host's time, which is before the last attestation if the clock was set back.
        """
        if commit is not None and commit.record.height > head.height:
            return None  # That block may be committed on other replicas, and may contain a quarantine.
        if self.own is not None and self.own.record.block == head.hash and self.own.record.time_ms <= now_ms:
            return self.own.record.time_ms + self._interval_ms
        # A certified header proves its own time, so a busy cluster needs few attestations. Block 0 has no certificate.
        return self._rounded(head.time_ms) + self._interval_ms if head.height else 0

    def sign(self, head: Header, now_ms: int) -> None:
        """Sign an attestation that `head` is the newest block. The caller must wait until `due_ms`."""
        epoch = self._epoch
        record = HeadAttestation(
            self._cluster, epoch.number, epoch.digest, head.height, head.hash, self._rounded(now_ms)
        )
        self.own = Signed.by(self._voter, self._key, record)
        self.collect(self._voter, self.own)

    def collect(self, sender: str, statement: Signed[HeadAttestation]) -> None:
        """Count an attestation from a voter of this epoch. A repeated attestation is not verified again.

        Raises:
            ProofError: The attestation is not validly signed by `sender`.
        """
        record = statement.record
        kept = self._signatures[sender]
        if record in kept or (self._newest is not None and _rank(record) <= _rank(self._newest.record)):
            return
        require_signed(statement, sender, self._cluster, self._epoch)
        # A voter can evict only its own attestations.
        remember(kept, record, statement.signature, self._kept_per_voter)
        signatures = {voter: signed[record] for voter, signed in self._signatures.items() if record in signed}
        if len(signatures) >= self._epoch.quorum:
            self._newest = QuorumCertificate(record, signatures)

    def _rounded(self, time_ms: int) -> int:
        return time_ms - time_ms % self._interval_ms


def _rank(record: HeadAttestation) -> tuple[int, int]:
    return record.height, record.time_ms
