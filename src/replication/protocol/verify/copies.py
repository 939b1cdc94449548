"""Verification and comparison of several nodes' copies of the audit log.

Each copy is verified like an export. Two valid copies can still conflict, but only if more voters are faulty than the
cluster tolerates.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from replication.errors import VerificationError
from replication.protocol.errors import OutgrownError
from replication.protocol.schema.records import Entry, Header
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.export import ExportChain


@dataclass(slots=True)
class LogCopy:
    """The result of verifying one node's copy of the audit log.

    Attributes:
        size: The length of the audit log up to the last verified block, including archived entries.
        head: The hash of the last verified entry.
        checkpoint: The height of the last archived block, which the copy lacks, or 0.
        problem: The reason why the copy is invalid, or an empty string.
    """

    size: int = 0
    head: str = ""
    checkpoint: int = 0
    problem: str = ""
    _is_outgrown: bool = False
    _hashes: dict[int, str] = field(default_factory=dict)
    """The hash of the entry at each position. The positions from `size` on belong to a block that did not verify."""

    def verify(self, lines: Iterable[bytes], known: EpochChain, on_progress: Callable[[int], object]) -> None:
        """Verify the lines of the node's export. If reading them raises an error, the part before it stays verified.

        Args:
            lines: The export.
            known: The verified epochs, which expose blocks that retired keys have signed. They are not changed.
            on_progress: A function that receives `size` after each block.
        """

        def observe(verified: Header, following: Sequence[Entry]) -> None:
            if known.is_proven(verified):  # Otherwise the first voter's fork would discredit the other copies.
                self.size, self.head = verified.size, verified.head
            self._hashes.update(enumerate((verified.head, *(entry.hash for entry in following)), verified.size - 1))
            on_progress(verified.size)

        exports, remaining = ExportChain(known.copy(), observe), iter(lines)
        try:
            exports.add_one(next(remaining, b""), remaining)
            self.checkpoint = exports.finish().checkpoint
        except VerificationError as error:
            self.problem = str(error)
            self._is_outgrown = isinstance(error, OutgrownError)

    def is_invalid(self, others: Iterable[LogCopy]) -> bool:
        """Return whether the copy has a problem. It may end in an outgrown epoch if another copy proves that end."""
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
