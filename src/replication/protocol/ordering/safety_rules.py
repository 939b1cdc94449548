"""Signs consensus messages and remembers them, so that a replica never equivocates (PROTOCOL.md §3).

A correct replica never signs two conflicting statements, as in PBFT's rule of one vote per view and sequence number.
`SafetyState` contains everything that constrains later signatures, and is written to disk before a statement is sent.
After a restart the replica reloads this state. A repeated request then returns the stored statement, and a conflicting
request raises an error.
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec

from replication._util.codec import TaggedStruct, cached, type_tag
from replication.errors import InvariantError
from replication.protocol.crypto.keys import Signer
from replication.protocol.ordering.messages import TimeoutCertificate, TimeoutMessage
from replication.protocol.schema.blocks import Commit, NewView, Prepare, Propose, Suspect, Timeout
from replication.protocol.schema.signatures import QuorumCertificate, Signed

Statement = Propose | Prepare | Commit
"""A statement that a replica signs at most once per position (view, height), and only at increasing positions."""

S = TypeVar("S", bound=Statement)
U = TypeVar("U", Suspect, NewView)


class SafetyState(TaggedStruct, frozen=True, tag="signstate"):
    """The durable record of the consensus messages that a replica has signed (its hard state).

    The state covers one epoch and one *incarnation* of the replica's disk. A disk that was wiped or restored may have
    forgotten signatures, so it counts as a new incarnation.

    Attributes:
        epoch: The epoch of the statements.
        incarnation: The ID of the disk. It is empty for the disk with which the voter was created.
        propose: The last PROPOSE.
        prepare: The last PREPARE.
        commit: The last COMMIT.
        lock: The prepare certificate that the replica is locked on. It is obsolete once its height is committed.
        timeout: The TIMEOUT for the highest view that the replica has timed out of, exactly as it was sent.
        justification: The timeout certificate by which the replica entered its view.
    """

    epoch: int = 0
    incarnation: str = ""
    propose: Signed[Propose] | None = None
    prepare: Signed[Prepare] | None = None
    commit: Signed[Commit] | None = None
    lock: QuorumCertificate[Prepare] | None = None
    timeout: TimeoutMessage | None = None
    justification: TimeoutCertificate | None = None

    @property
    def statements(self) -> tuple[Signed[Statement], ...]:
        """The last COMMIT, PREPARE and PROPOSE that the replica signed, in that order.

        A kind that the replica has not signed is omitted.
        """
        return tuple(item for item in (self.commit, self.prepare, self.propose) if item is not None)

    @property
    def timed_out_view(self) -> int:
        """The highest view that the replica has timed out of, or -1."""
        return -1 if self.timeout is None else self.timeout.view

    @cached
    def min_committed_height(self) -> int:
        """The minimum height that the replica must have committed, judging by the messages that it signed.

        A shorter log has been rolled back.
        """
        heights = [item.record.height - 1 for item in (*self.statements, self.lock) if item is not None]
        if self.timeout is not None:
            heights.append(self.timeout.timeout.record.height)
        return max(heights, default=0)


def position_of(record: Statement) -> tuple[int, int]:
    """Return the (view, height) pair of a PROPOSE, PREPARE or COMMIT."""
    return record.view, record.height


class SafetyRules:
    """A signer that signs at most one PROPOSE, one PREPARE and one COMMIT for each view and height.

    The replica creates the signer from its stored state. It asks `may_sign` before it calls `sign`, because `sign`
    treats an unsafe request as a fatal error. The caller must make `state` durable before it sends a returned
    statement. While signing is disabled, the replica still follows the log.
    """

    def __init__(self, voter: str, key: Signer, state: SafetyState) -> None:
        self._voter = voter
        self._key = key
        self.state = state
        self.signing_disabled_reason = ""

    def disable_signing(self, reason: str) -> None:
        """Disable signing until the next call of `begin_epoch`. Only the first reason is kept."""
        self.signing_disabled_reason = self.signing_disabled_reason or reason

    def last(self, kind: type[S]) -> Signed[S] | None:
        """Return the last signed statement of type `kind`, or None."""
        last: Signed[S] | None = getattr(self.state, type_tag(kind))
        return last

    def may_sign(self, record: Statement) -> bool:
        """Return whether the replica can sign `record` without violating the safety rules.

        `sign` succeeds if the view and height are new, or if `record` repeats the last statement.
        """
        # The stored statements cover one epoch, so they could not rule out a conflict in any other.
        if self.signing_disabled_reason or record.epoch != self.state.epoch:
            return False
        last = self.last(type(record))
        if last is not None and last.record == record:
            return True
        # §2: a TIMEOUT is the final report of the lock for its view, so no new statement may follow in that view.
        if record.view <= self.state.timed_out_view:
            return False
        # §3: positions only increase, so storing the last statement is enough to never sign a position twice.
        return last is None or position_of(record) > position_of(last.record)

    def sign(self, record: S) -> Signed[S]:
        """Sign a PROPOSE, PREPARE or COMMIT, and remember it in the durable state.

        A repeat of the last statement returns the stored signature. Any other statement must be at a new position
        (view, height).

        Raises:
            InvariantError: Signing is disabled, the position is not above the last signed position, or the replica has
                timed out of the view.
        """
        last = self.last(type(record))
        if not self.may_sign(record):
            raise InvariantError(
                f"signing {record!r:.300} would violate the safety rules: "
                f"{self.signing_disabled_reason or last} (last timed-out view: {self.state.timed_out_view})"
            )
        if last is not None and last.record == record:
            return last
        signed = Signed.by(self._voter, self._key, record)
        self._change(**{type_tag(type(record)): signed})
        return signed

    def lock(self, certificate: QuorumCertificate[Prepare]) -> None:
        """Lock the replica on the block of a prepare certificate.

        Every later TIMEOUT has to report the lock.

        The lock only moves forward. A certificate from an earlier view, a lower height or another epoch is ignored.
        """
        new = certificate.record
        current = self.state.lock
        if new.epoch != self.state.epoch:
            return
        if current is None or (new.height, new.view) > (current.record.height, current.record.view):
            self._change(lock=certificate)

    def time_out(self, record: Timeout, **proofs: Any) -> TimeoutMessage:
        """Sign the TIMEOUT for a view, or return the stored TIMEOUT if that view already has one.

        Raises:
            InvariantError: Signing is disabled, the epoch differs, or the replica has timed out of a later view.
        """
        last = self.state.timeout
        if last is not None and (last.timeout.record.epoch, last.view) == (record.epoch, record.view):
            return last
        timed_out_view = self.state.timed_out_view
        if self.signing_disabled_reason or record.epoch != self.state.epoch or record.view < timed_out_view:
            reason = self.signing_disabled_reason or f"the last TIMEOUT was for view {timed_out_view}"
            raise InvariantError(f"cannot sign a TIMEOUT for view {record.view} of epoch {record.epoch}: {reason}")
        report = TimeoutMessage(Signed.by(self._voter, self._key, record), **proofs)
        self._change(timeout=report)
        return report

    def sign_nonbinding(self, record: U) -> Signed[U]:
        """Sign a SUSPECT or a NEWVIEW, which cannot conflict with another statement and so is not stored.

        A coordinator may open the same view with different timeout certificates.
        """
        return Signed.by(self._voter, self._key, record)

    def enter(self, justification: TimeoutCertificate | None) -> None:
        """Store the timeout certificate by which the replica entered its view."""
        if justification is None or justification.epoch == self.state.epoch:
            self._change(justification=justification)

    def begin_epoch(self, epoch: int) -> None:
        """Discard the statements of earlier epochs, and enable signing again.

        Statements from `epoch` or a later epoch are kept. They exist if the log was behind the hard state.
        """
        if epoch > self.state.epoch:
            self.state = SafetyState(epoch, self.state.incarnation)
        self.signing_disabled_reason = ""

    def _change(self, **changes: object) -> None:
        self.state = msgspec.structs.replace(self.state, **changes)
