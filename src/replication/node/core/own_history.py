"""Decides whether a voter that once signed alone has forgotten part of what it signed (PROTOCOL.md §9).

The only voter can be restored from a backup, or started from a disk snapshot, that lacks its last blocks. No peer can
tell it so, but the hosts that followed those blocks still have its signatures, and show them. Nothing else is believed,
so a client cannot stop a voter whose key has signed only one history.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from replication.errors import VerificationError
from replication.protocol.schema.blocks import Commit, Header
from replication.protocol.schema.signatures import QuorumCertificate
from replication.protocol.verify.epochs import EpochChain, EpochProof


def superseding_history(
    own: EpochChain, key: bytes, shown: Iterable[EpochProof], started_ms: Mapping[str, int], now_ms: int
) -> EpochChain | None:
    """Return the history that a voter must give way to, or None if the voter may continue.

    If the voter has ended the same epoch differently, the history that ran first continues. Otherwise the hosts of a
    second history could stop the first.

    Args:
        own: The epochs of the voter's audit log.
        key: The voter's public key.
        shown: Consecutive epoch proofs that another host knows. Those that `own` has are skipped.
        started_ms: When the node first ran after each restore, by the hash of the block with its clock repair. The
            block's own time counts for less, because a new host's clock may not have been set yet.
        now_ms: The node's time.

    Raises:
        VerificationError: The first proof that `own` lacks is invalid.
    """
    missing = (proof for proof in shown if proof.commit.record.header not in own.ends)
    # A cluster that tolerates a faulty voter must not depend on what the first key has signed.
    if own.latest.max_faulty or (first := next(missing, None)) is None:
        return None
    end = first.commit.record.header
    index = next((index for index, epoch in enumerate(own.epochs) if epoch.digest == end.voters), None)
    if index is None or [voter.public_key for voter in own.epochs[index].voters] != [key]:
        return None
    own.check_quorum(first.commit, "the epoch proof")  # Before the other proofs, which cost a signature each.
    other = EpochChain(own.genesis, [*own.proofs[:index], first])
    if index < len(own.ends):
        ours = own.ends[index]
        # An end that is still in the future shows that one of the two clocks is wrong, so the order is unknown.
        ran_first = max(ours.time_ms, started_ms.get(ours.hash, 0)) < end.time_ms <= now_ms
        # Whatever its date, a restore does not displace voters that have never needed one.
        is_displaced_by_restore = own.latest.n > 1 and other.latest.repaired > own.epochs[index + 1].repaired
        if ran_first or is_displaced_by_restore:
            return None
    with suppress(VerificationError):  # The later proofs only tell the node where to find today's voters.
        other.follow(missing)
    return other


def is_lost_block(own: EpochChain, key: bytes, commit: QuorumCertificate[Commit], stored: Header | None) -> bool:
    """Return whether the only voter has committed a block that its audit log lacks, and no restore has accounted for.

    Args:
        own: The epochs of the voter's audit log.
        key: The voter's public key.
        commit: A commit certificate that another host knows.
        stored: The log's block at that height, or None if the log is shorter.

    Raises:
        VerificationError: The certificate is invalid.
    """
    header = commit.record.header
    own.check_quorum(commit, "the commit certificate")
    epoch = own.at(header.epoch)
    is_alone = all([voter.public_key for voter in each.voters] == [key] for each in (epoch, own.latest))
    return is_alone and (epoch.digest, epoch.repaired) == (header.voters, own.latest.repaired) and header != stored
