"""The only place that signs statements, and what it remembers.

A correct voter never signs two conflicting statements (PBFT's one vote a view and sequence number). Whatever
constrains what it may sign later is in `SafetyState`, which is on disk before the statement leaves. After a restart the
same state is loaded again: a repeated request gets the stored statement, a conflicting one raises.
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec

from replication._util.codec import Form, cached, name_of
from replication.crypto.keys import Signer
from replication.errors import InvariantError
from replication.ordering.messages import TimeoutCertificate, TimeoutMessage
from replication.schema.records import Commit, NewView, Prepare, Propose, QuorumCertificate, Signed, Suspect, Timeout

Statement = Propose | Prepare | Commit
"""What a voter signs once at a (view, height), in ever higher positions."""

S = TypeVar("S", bound=Statement)
U = TypeVar("U", Suspect, NewView)


class SafetyState(Form, frozen=True, tag="signstate"):
    """What a voter has promised in one epoch, under one incarnation of its disk.

    `propose`, `prepare` and `commit` are the last statements of each kind; `lock` the prepare certificate it is locked
    on (void once its height is committed); `timeout` the TIMEOUT of the highest view it gave up, as it was sent;
    `justification` the timeout certificate by which it entered its view. `incarnation` names the incarnation: empty for
    the disk that was there when the cluster was made.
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
        """The last statements, the strongest first."""
        return tuple(item for item in (self.commit, self.prepare, self.propose) if item is not None)

    @property
    def given_up(self) -> int:
        """The highest view given up; -1 for none."""
        return -1 if self.timeout is None else self.timeout.view

    @cached
    def rests_on(self) -> int:
        """Height up to which this voter had committed when it signed this: a record that ends below was rolled
        back.
        """
        heights = [item.record.height - 1 for item in (*self.statements, self.lock) if item is not None]
        if self.timeout is not None:
            heights.append(self.timeout.timeout.record.height)
        return max(heights, default=0)


def position_of(record: Statement) -> tuple[int, int]:
    """(view, height)."""
    return record.view, record.height


class SafetyRules:
    """Signs each position once. `state` must be durable before what it returned is sent.

    A silent signer signs nothing: this voter follows the log, but may not speak.
    """

    def __init__(self, voter: str, cluster: str, key: Signer, state: SafetyState) -> None:
        self._voter = voter
        self._cluster = cluster
        self._key = key
        self.state = state
        self.signing_disabled_reason = ""

    def silence(self, reason: str) -> None:
        """Sign nothing from now on, until `begin_epoch` says otherwise. The first reason is kept."""
        self.signing_disabled_reason = self.signing_disabled_reason or reason

    def last(self, kind: type[S]) -> Signed[S] | None:
        """The last statement of a kind."""
        last: Signed[S] | None = getattr(self.state, name_of(kind))
        return last

    def may_sign(self, record: Statement) -> bool:
        """Whether `sign` would succeed: the position is new, or this very statement was the last one."""
        if self.signing_disabled_reason or record.epoch != self.state.epoch:
            return False
        last = self.last(type(record))
        if last is not None and last.record == record:
            return True
        # §2: a TIMEOUT reports the lock once and for all, so nothing new is signed in its view afterwards.
        if record.view <= self.state.given_up:
            return False
        # §3: positions only rise, so remembering the last statement is enough to never sign twice for one.
        return last is None or position_of(record) > position_of(last.record)

    def sign(self, record: S) -> Signed[S]:
        """The statement: the stored one for a repeat, a new one for a higher position.

        Raises InvariantError when the position was used for something else, lies below the last one, or belongs to a
        view that was given up.
        """
        last = self.last(type(record))
        if not self.may_sign(record):
            raise InvariantError(
                f"refusing to sign {record!r:.300}: {self.signing_disabled_reason or last}, view {self.state.given_up} was given up"
            )
        if last is not None and last.record == record:
            return last
        signed = Signed.by(self._voter, self._key, record)
        self._change(**{name_of(type(record)): signed})
        return signed

    def lock(self, certificate: QuorumCertificate[Prepare]) -> None:
        """Remember the prepare certificate that a COMMIT promises to carry into later views.

        A lock only ever rises: one of an earlier view, of a height below, or of another epoch changes nothing.
        """
        new = certificate.record
        held = self.state.lock
        if new.epoch != self.state.epoch:
            return
        if held is None or (new.height, new.view) > (held.record.height, held.record.view):
            self._change(lock=certificate)

    def time_out(self, record: Timeout, **proofs: Any) -> TimeoutMessage:
        """Sign a TIMEOUT, once a view; the stored one for a view that was given up already. Raises InvariantError."""
        last = self.state.timeout
        if last is not None and (last.timeout.record.epoch, last.view) == (record.epoch, record.view):
            return last
        if self.signing_disabled_reason or record.epoch != self.state.epoch or record.view < self.state.given_up:
            raise InvariantError(
                f"refusing to time out of view {record.view}: {self.signing_disabled_reason or self.state.given_up}"
            )
        report = TimeoutMessage(Signed.by(self._voter, self._key, record), **proofs)
        self._change(timeout=report)
        return report

    def say(self, record: U) -> Signed[U]:
        """Sign what binds to nothing, so that nothing has to be remembered: a complaint; or the opening of a view,
        which another certificate may open as well.
        """
        return Signed.by(self._voter, self._key, record)

    def enter(self, justification: TimeoutCertificate | None) -> None:
        """Remember the certificate by which the view was entered."""
        if justification is None or justification.epoch == self.state.epoch:
            self._change(justification=justification)

    def begin_epoch(self, epoch: int) -> None:
        """A new epoch voids every statement of the old one. What was signed in this very epoch, or a later one, still
        holds: then it is the record that was behind.
        """
        if epoch > self.state.epoch:
            self.state = SafetyState(epoch, self.state.incarnation)
        self.signing_disabled_reason = ""

    def _change(self, **changes: object) -> None:
        self.state = msgspec.structs.replace(self.state, **changes)
