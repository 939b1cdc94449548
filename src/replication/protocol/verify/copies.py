"""Verification and comparison of several nodes' copies of the audit log.

Each copy is verified like an export. Two valid copies can still conflict, but only if more voters are faulty than the
cluster tolerates.

The copies of correct nodes have the same blocks, so a block that an earlier copy has proven is not replayed again.
Every line of every copy is still read, and is either identical to a verified line or checked against its header.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import tee

from replication.errors import VerificationError
from replication.protocol.errors import OutgrownError
from replication.protocol.schema.blocks import Header
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.errors import require
from replication.protocol.verify.export import (
    Export,
    ExportChain,
    ExportReport,
    Observer,
    VerifiedBlock,
    certified_header,
    check_entries,
)
from replication.protocol.verify.replay import AuditLogReplay

Replays = dict[tuple[str, str], tuple[AuditLogReplay, dict[int, tuple[bytes, VerifiedBlock]], dict[int, set[str]]]]
"""The results of verifying the earlier copies, which later copies reuse.

The key says where a copy starts. It has the hashes of the copy's first block and of the block that approved that block
as a checkpoint, or twice the same hash for a copy that starts at the genesis. The value has the replay's state after
the longest such copy, for each height the SHA-256 of the block's line with the verified block, and for each height the
proposals whose evidence a copy lacks.
"""


class _CopyChain(ExportChain):
    """A verifier for one copy that skips the replay of the blocks that earlier copies have proven.

    The copies share one replay, so the counts in the summary can include blocks that only a longer copy has.
    """

    def __init__(self, known: EpochChain, observe: Observer, replays: Replays) -> None:
        super().__init__(known, observe)
        self._replays = replays

    def _start(self, first: Export, lines: Iterator[bytes]) -> tuple[AuditLogReplay, Header, Header]:
        replay, header, approval = super()._start(first, lines)
        replay, self._blocks, self._erased = self._replays.setdefault((header.hash, approval.hash), (replay, {}, {}))
        return replay, header, approval

    def _verify_block(self, line: bytes, parent: Header, replay: AuditLogReplay) -> VerifiedBlock:
        height = parent.height + 1
        digest = sha256(line).digest()
        if height not in self._blocks:
            self._blocks[height] = digest, super()._verify_block(line, parent, replay)
        verified_digest, verified = self._blocks[height]
        if digest == verified_digest:
            self._observe(parent, verified.entries)
            return verified
        # A correct node can have another commit certificate for the block, or may have erased the block's evidence.
        block, _ = self._read_block(line, parent)
        require(certified_header(block, replay.epoch_chain) == verified.header, "an earlier copy has another block")
        check_entries(block, verified.header, parent.size, parent.head)
        block.disclosed()  # Called only to check the evidence that the block has.
        return verified


@dataclass(slots=True)
class LogCopy:
    """The result of verifying one node's copy of the audit log.

    Attributes:
        size: The length of the audit log up to the last verified block, including archived entries.
        head: The hash of the last verified entry.
        summary: The facts of a copy that was verified completely, or None.
        problem: The reason why the copy is invalid, or an empty string.
    """

    size: int = 0
    head: str = ""
    summary: ExportReport | None = None
    problem: str = ""
    _is_outgrown: bool = False
    _hashes: dict[int, str] = field(default_factory=dict)
    """The hash of the entry at each position. The positions from `size` on belong to a block that did not verify."""

    def verify(
        self, lines: Iterable[bytes], known: EpochChain, replays: Replays, on_progress: Callable[[int], object]
    ) -> None:
        """Verify the lines of the node's export. If reading them raises an error, the part before it stays verified.

        Args:
            lines: The export. If `replays` is not empty, the lines stay in memory until the method returns.
            known: The verified epochs, which expose blocks that retired keys have signed. They are not changed.
            replays: A dictionary that is empty at first, and that the calls for all copies share.
            on_progress: A function that receives `size` after each block.
        """

        def observe(verified: Header, following: Sequence[str]) -> None:
            if known.is_proven(verified):  # Otherwise the first voter's fork would discredit the other copies.
                self.size, self.head = verified.size, verified.head
            self._hashes.update(enumerate((verified.head, *following), verified.size - 1))
            on_progress(verified.size)

        # Earlier copies may be the false ones, so they must never cause a rejection. After a failure, the same
        # lines are judged on their own. Fetching them again would let the node take back the proof of its fault.
        attempts = [replays.copy(), {}] if replays else [{}]
        replays.clear()  # A replay can fail in the middle of a block, so only a valid copy passes its replays on.
        for attempt, remaining in zip(attempts, tee(lines, len(attempts)), strict=True):
            self.size, self.head, self.problem, self._hashes = 0, "", "", {}
            exports = _CopyChain(known.copy(), observe, attempt)
            try:
                exports.add_one(next(remaining, b""), remaining)
                self.summary = exports.finish()
                replays |= attempt
                return
            except VerificationError as error:
                self.problem = str(error)
                self._is_outgrown = isinstance(error, OutgrownError)

    def is_invalid(self, others: Iterable[LogCopy]) -> bool:
        """Return whether the copy has a problem that the other copies do not resolve.

        A copy may end in an *outgrown* epoch, which had so few voters that their signatures no longer prove anything.
        Such a copy is still valid if the verified part of another copy contains its last entry.
        """
        end = max(self._hashes, default=0)
        proofs = (end < other.size and other._hashes.get(end) == self._hashes[end] for other in others)
        return bool(self.problem) and not (self._is_outgrown and any(proofs))

    def first_conflict(self, other: LogCopy) -> int | None:
        """Return the sequence number of the first entry in which the verified parts of two copies differ, or None."""
        return next((sequence for sequence in self._differences(other) if sequence < self.size), None)

    def first_bad_entry(self, others: Iterable[LogCopy]) -> int:
        """Return the sequence number of the first bad entry of an invalid copy.

        A block's signatures cover all its entries together, so only another copy can show which entry was changed. If
        no other copy shows that, the result is the first entry of the block.
        """
        changed = (sequence for other in others for sequence in self._differences(other) if sequence >= self.size)
        return min(changed, default=self.size)

    def _differences(self, other: LogCopy) -> Iterator[int]:
        """Yield the positions at which this copy differs from the verified part of another, in ascending order."""
        for sequence, digest in self._hashes.items():
            if sequence < other.size and other._hashes.get(sequence, digest) != digest:
                yield sequence
