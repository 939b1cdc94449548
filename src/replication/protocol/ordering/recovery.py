"""Protection against equivocating after a restart from a lost or outdated disk (PROTOCOL.md §9).

A replica that has forgotten a statement could sign a conflicting statement. After each start it therefore asks its
peers for its newest statements. If its disk turns out to be outdated, it signs nothing until a REJOIN ends the epoch.

A REJOIN is a command that registers a new random ID for the voter's disk, called its *incarnation*. Statements conflict
only within one epoch, so nothing that the voter signs afterward can conflict with what it has forgotten.
"""

from __future__ import annotations

from typing import Any

from replication.protocol.crypto.keys import Signer
from replication.protocol.errors import OUTDATED_DISK, UNREGISTERED_DISK
from replication.protocol.ordering import limits
from replication.protocol.ordering.application import Application
from replication.protocol.ordering.safety_rules import SafetyRules, SafetyState, position_of
from replication.protocol.schema.blocks import Commit, Prepare, Propose, Timeout
from replication.protocol.schema.commands import Rejoin
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.signatures import Signed


class RestartRecovery:
    """The checks that decide whether a restarted replica may sign again.

    The replica creates one instance, and consults `signing_disabled_reason` before it signs. When a peer replies with
    the replica's last statements, the replica calls `check_rollback` for each statement, and then `record_response`. If
    `check_rollback` or `check_incarnation` returns True, the replica submits the result of `sign_rejoin`.

    `spare_incarnation` is a random identifier that the replica adopts for its disk if it has to rejoin.
    `known_height` is the height of a block that is known to be committed.
    """

    def __init__(
        self,
        voter: str,
        cluster: str,
        key: Signer,
        application: Application[Any],
        safety: SafetyRules,
        spare_incarnation: str,
        known_height: int = 0,
    ) -> None:
        self._voter = voter
        self._cluster = cluster
        self._key = key
        self._application = application
        self._safety = safety
        self._spare_incarnation = spare_incarnation
        self._known_height = known_height
        self._responders: set[str] = set()
        """The peers that have reported this replica's newest statements since it started."""
        self._is_cleared = False
        """Whether the startup checks have passed in this epoch. They cannot fail again until the epoch ends."""

    def is_voter(self, epoch: Epoch) -> bool:
        """Return whether this replica, with its current key, is a voter of `epoch`."""
        return epoch.key(self._voter) == self._key.public_key

    def signing_disabled_reason(self, epoch: Epoch, height: int) -> str:
        """Return why this replica may not sign, as a message for operators, or an empty string if it may sign."""
        if self._safety.signing_disabled_reason or self._is_cleared:
            return self._safety.signing_disabled_reason
        if not self.is_voter(epoch):
            problem = "has a different key" if self._voter in epoch else "is not a voter"
            return f"{self._voter} {problem} in epoch {epoch.number}"
        state = self._safety.state
        # A TIMEOUT signed on a truncated log would report less than an earlier COMMIT promised, and the pair would be
        # an equivocation proof (§12). Below the known height, the log could be a fork by retired keys (§11).
        if state.epoch > epoch.number or max(state.min_committed_height, self._known_height) > height:
            return (
                f"the audit log ends at block {height}, but this node has signed a later block or has one in "
                "epochs.json; waiting until it has caught up"
            )
        # At least one of f + 1 responses is from a correct replica.
        needed = min(epoch.max_faulty + 1, epoch.n - 1)
        if sum(name in epoch for name in self._responders) < needed:
            return f"waiting for {needed} other voters to report the last statements that this node signed"
        return ""

    def update(self, epoch: Epoch, height: int) -> None:
        """Run the startup checks, and skip them for the rest of the epoch once they pass."""
        self._is_cleared = self._is_cleared or not self.signing_disabled_reason(epoch, height)

    def begin_epoch(self) -> None:
        """Require the startup checks again for a new epoch."""
        self._is_cleared = False

    def record_response(self, sender: str, epoch: Epoch) -> None:
        """Record that `sender` has answered the startup query for the last messages that this replica signed."""
        if sender in epoch or len(self._responders) < limits.MAX_RESPONDERS:
            self._responders.add(sender)

    def check_incarnation(self, epoch: Epoch) -> bool:
        """Disable signing if this node's disk is not the disk that is registered in the audit log.

        Returns whether the replica should request to rejoin.
        """
        if not self.is_voter(epoch) or self._has_registered_disk:
            return False
        self._safety.disable_signing(UNREGISTERED_DISK)
        return True

    def check_rollback(self, statement: Signed, epoch: Epoch) -> bool:
        """Disable signing if `statement` proves that this replica's disk was rolled back.

        That is the case if the replica signed `statement` and has no record of it. Returns whether the replica should
        request to rejoin.
        """
        if statement.signer != self._voter or self._is_remembered(statement, epoch):
            return False
        # Without a signature check, any peer could disable this replica. The check uses the replica's own key, because
        # a log that was rolled back too may not contain the voters of the statement's epoch.
        if statement.record.cluster != self._cluster or not statement.verifies(self._key.public_key):
            return False
        self._safety.disable_signing(OUTDATED_DISK)
        return bool(self._spare_incarnation) and self.is_voter(epoch)

    def sign_rejoin(self, epoch: Epoch) -> Signed[Rejoin] | None:
        """Return a signed REJOIN request that registers a new ID for this replica's disk.

        The replica adopts the spare incarnation as that ID. The result is None if there is no incarnation to register.

        The incarnation has to be new, because this disk may be a copy of another disk. Repeated calls use the same
        incarnation: the first REJOIN may already be committed, and the cluster accepts only one per minute.
        """
        if self._spare_incarnation and self._safety.state.incarnation != self._spare_incarnation:
            self._safety.state = SafetyState(self._safety.state.epoch, self._spare_incarnation)
        incarnation = self._safety.state.incarnation
        if not incarnation:
            return None
        return Signed.by(self._voter, self._key, Rejoin(self._cluster, epoch.number, incarnation))

    @property
    def _has_registered_disk(self) -> bool:
        return self._safety.state.incarnation == self._application.incarnation(self._voter)

    def _is_remembered(self, statement: Signed, epoch: Epoch) -> bool:
        """Return whether the stored signing state accounts for a message that this replica signed.

        That is the case if the hard state is at least as new as `statement`, or does not have to include it.
        """
        state = self._safety.state
        record = statement.record
        if record.epoch != state.epoch:
            return record.epoch < state.epoch
        if state.epoch == epoch.number and not self._has_registered_disk:
            return True  # An earlier incarnation signed it. This incarnation signs nothing until the next epoch.
        if isinstance(record, Timeout):
            return record.view <= state.timed_out_view
        if not isinstance(record, Propose | Prepare | Commit):
            return True
        last = self._safety.last(type(record))
        return last is not None and position_of(record) <= position_of(last.record)
