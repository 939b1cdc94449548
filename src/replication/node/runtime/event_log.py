"""The log lines that tell what the cluster did: its decisions, coordinators, members and checkpoints.

A line consists of fixed words, numbers and names. Evidence, arguments and reasons stay in the audit log, where they can
be erased. Only the lines about decisions have a rate limit, so a flood of proposals cannot displace the others.
The module `peers` logs the peers that a node loses and regains.
"""

from __future__ import annotations

import logging
from collections import Counter
from typing import Final
from urllib.parse import quote

from replication._util.codec import decode
from replication._util.plural import pluralize
from replication._util.ratelimit import RateLimiter
from replication.consensus.approval import APPROVER, GOVERNANCE, PERMIT
from replication.consensus.model import Decision
from replication.node.runtime.quotas import LOG_LINES_PER_SECOND
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.state import FinishedProposal
from replication.protocol.ordering.replica import Replica
from replication.protocol.schema.audit_chain import ApprovedChange, AuditEventType, Entry
from replication.protocol.schema.epochs import (
    Add,
    AddExecutor,
    Approvable,
    Checkpoint,
    Epoch,
    Remove,
    Replace,
    UpdateRules,
)
from replication.protocol.schema.masks import mask_text
from replication.protocol.schema.tally import Tally

DECISION_BURST: Final = 200
"""The number of decisions with the same action and result that get a line each, however fast they follow each other."""

SUMMARY_MS: Final = 5_000
"""The longest time for which decisions and blocks are counted before a summary reports them."""

MAX_LAG_MS: Final = 5_000
"""The age above which a fetched block counts as catching up. A healthy node also fetches a block now and then."""

_log = logging.getLogger(__name__)


class EventLog:
    """The writer of one node's log lines about the cluster.

    The driver creates it after the replica has started. It calls `committed` for each block that has become durable,
    `observe` after each turn, and `summarize` when it stops. All times are those of the replica's timers.
    """

    def __init__(self, replica: Replica[Execution], now_ms: int) -> None:
        self._replica = replica
        self._started_ms = replica.host_ms(now_ms)
        self._coordinator = replica.coordinator
        self._limiter = RateLimiter(LOG_LINES_PER_SECOND, DECISION_BURST)
        self._left_out: Counter[str] = Counter()
        """The decisions that exceeded the rate limit since the last summary, by action and result."""
        self._missed: Counter[str] = Counter()
        """The blocks that this node has caught up on since the last summary, and the decisions in them."""
        self._summary_due_ms = 0
        _log.info("%s, and the coordinator is %s", _describe_voters(replica.epoch), replica.coordinator)

    def committed(self, execution: Execution, now_ms: int, *, was_fetched: bool) -> None:
        """Log the events of a block, or only count its decisions if the node is catching up."""
        state = execution.state
        results = ((state.block.results[tally.proposal], tally) for tally in state.block.effects.decided)
        decisions = [(item, tally) for item, tally in results if item.action not in {PERMIT, GOVERNANCE}]
        predates_start = was_fetched and state.time_ms < self._started_ms
        is_catching_up = was_fetched and (self._missed or state.time_ms < self._replica.host_ms(now_ms) - MAX_LAG_MS)
        if not self._missed and not self._left_out:
            self._summary_due_ms = now_ms + SUMMARY_MS
        if predates_start or is_catching_up:
            self._missed.update(blocks=1, decisions=len(decisions))
        else:
            if self._missed:
                self.summarize()
                self._log_coordinator()
            for item, tally in decisions:
                self._log_decision(item, tally, now_ms)
        # A flood can make a node lag, which must not hide a change that happens while the node runs.
        if not predates_start:
            _log_governance(execution)

    def observe(self, now_ms: int) -> None:
        """Log a summary if one is due, and any change of coordinator."""
        if now_ms >= self._summary_due_ms:
            self.summarize()
        if not self._missed:  # Old blocks lead a replica through all of their views.
            self._log_coordinator()

    def summarize(self) -> None:
        """Log what has only been counted so far."""
        if self._left_out:
            counts = ", ".join(f"{count} {kind}" for kind, count in self._left_out.most_common())
            _log.info("left out %s, which the audit log has: %s", pluralize(self._left_out.total(), "decision"), counts)
            self._left_out.clear()
        if self._missed:
            _log.info(
                "caught up on %s with %s: %s",
                pluralize(self._missed["blocks"], "block"),
                pluralize(self._missed["decisions"], "decision"),
                _describe_voters(self._replica.epoch),
            )
            self._missed.clear()

    def _log_coordinator(self) -> None:
        replica = self._replica
        if replica.coordinator != self._coordinator:
            _log.info(
                "the coordinator changed from %s to %s in view %d, because %s",
                self._coordinator,
                replica.coordinator,
                replica.view,
                replica.view_cause,
            )
            self._coordinator = replica.coordinator

    def _log_decision(self, item: FinishedProposal, tally: Tally, now_ms: int) -> None:
        result = f"undecided ({tally.cause})" if item.decision is Decision.NO_QUORUM else tally.decision
        # Each kind has its own limit, so that a flood of rejected proposals cannot hide an approved one.
        kind = f"{item.action} {result}"
        if not self._limiter.try_acquire(kind, now_ms / 1000):
            self._left_out[kind] += 1
            return
        _log.info(
            "%s %s with %d for, %d against and %d abstaining of %s%s: %s",
            item.id,
            result,
            tally.approve_count,
            tally.reject_count,
            tally.abstain_count,
            pluralize(tally.total_voters, "voter"),
            f", and {pluralize(len(tally.approvals), 'vote')} by approvers" if tally.approvals else "",
            # An attacker can choose the name. As a single word at the end, it cannot imitate a message or a field.
            f"{item.action} {quote(mask_text(item.target), safe='/*:@[]')}".rstrip(),
        )


def _log_governance(execution: Execution) -> None:
    """Log a block's checkpoint, and its changes to the voters, executors, approvers and voting rules."""
    state = execution.state
    for subject in sorted(state.block.changed_subjects):
        if (name := subject.removeprefix(APPROVER)) != subject:
            _log.info("approver %s was %s", name, "enrolled" if name in state.approvers else "removed")
    for entry in execution.entries:
        if entry.event_type is AuditEventType.GOVERNANCE:
            _log.info("%s", _describe_change(entry, execution))


def _describe_change(entry: Entry, execution: Execution) -> str:
    """Describe an audit entry of the type `governance`, which has either an approved change or a request to join."""
    voters = _describe_voters(execution.state.epoch)
    if not isinstance(entry.data, ApprovedChange):
        verb = "rejoined with a new database" if entry.actor_id in execution.base.epoch else "joined as a voter"
        return f"{entry.actor_id} {verb}: {voters}"
    match decode(bytes(entry.data.change), Approvable):  # type: ignore[arg-type]  # A union is no type.
        case Checkpoint(height):
            return f"{entry.proposal_id} approved the checkpoint at height {height}"
        case Add(voter):
            change = f"allowed {voter.id} to join"
        case AddExecutor(executor):
            change = f"added the executor {executor.id}"
        case Remove(name):
            change = f"removed {name}"
        case Replace(name, voter):
            change = (
                f"changed the key, weight or address of {name}"
                if name == voter.id
                else f"replaced {name} with {voter.id}"
            )
        case UpdateRules():
            change = "changed the voting rules"
        case _:
            change = "repaired the clock"
    return f"{entry.proposal_id} {change}: {voters}"


def _describe_voters(epoch: Epoch) -> str:
    return f"epoch {epoch.number} has the voters {', '.join(epoch.ids)} with a quorum of {epoch.quorum}"
