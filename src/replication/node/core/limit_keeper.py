"""Keeps a voter's `LimitCounter` equal to the audit log (PROTOCOL.md §17.9).

No total is stored. After a start, a changed limit, a clock repair or fetched evidence, the affected limits are counted
again from the log. That takes one short step in each turn of the node, and delays only the calls under those limits.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Final

from agent_consensus.formats.names import account_of
from replication.consensus.approval import PERMIT
from replication.consensus.model import Decision
from replication.ledger.execution import Execution
from replication.ledger.state import OpenProposal, State
from replication.node.core.limit_counter import DEFAULT_MAX_BYTES, LimitCounter, UnknownCall
from replication.node.core.limit_totals import CallKind, LimitTotals
from replication.policy.file.loading import PolicySet
from replication.schema.epochs import Epoch
from replication.schema.permits import PermitRequest, proposed_request
from replication.schema.records import Disclosure, PendingCall, Proposal
from replication.storage.approved_calls import ApprovedCall, approved_calls
from replication.storage.database import Store, Write

STEP_CALLS: Final = 32
STEP_BYTES: Final = 64 * 1024
"""The number of calls, and the amount of their evidence, after which a step ends. Ordering waits during a step."""


class LimitKeeper:
    """The link between a node's database and its limits. Call its methods only between writes.

    Attributes:
        counter: The totals as of the last written block.
        is_starting: Whether the limits with which the node started are still loading.
    """

    def __init__(self, policy_set: PolicySet | None, store: Store, max_bytes: int = DEFAULT_MAX_BYTES) -> None:
        self.counter = LimitCounter(None, max_bytes)
        self.is_starting = False
        self._store = store
        self._after = 0
        """The position at which loading continues: the audit sequence number of the last counted call's tally."""
        self.configure(policy_set)
        self.is_starting = self.is_loading

    @property
    def is_loading(self) -> bool:
        """Whether `load` has more to do."""
        return any(totals.is_loading for totals in self.counter.totals)

    def configure(self, policy_set: PolicySet | None) -> None:
        """Switch to other policy files."""
        self.counter.configure(policy_set, is_loading=True)
        self._recount(self._store.state, lambda _: False)
        # Load the first page now. If the history fits into that page, no call has to wait for the totals.
        self.load()

    def written(self, write: Write) -> None:
        """Apply the blocks and the fetched evidence that the node has written."""
        if not self.counter.totals:
            return
        for committed in write.committed:
            self._apply(committed.execution)
        if write.disclosed and any(totals.lacks_evidence for totals in self.counter.totals):
            self._recount(self._store.state, lambda totals: totals.lacks_evidence)

    def load(self) -> None:
        """Count the next approved calls of the audit log."""
        loading = [totals for totals in self.counter.totals if totals.is_loading]
        if not loading:
            self.is_starting = False
            return
        state = self._store.state
        since_ms = state.time_ms - max(totals.limit.window_ms for totals in loading)
        page = approved_calls(self._store, since_ms, self._after, STEP_CALLS)
        size = 0
        for approved in page:
            age_ms = state.time_ms - approved.approved_ms
            self._count(approved, [totals for totals in loading if age_ms < totals.limit.window_ms])
            self._after = approved.tally
            size += 0 if approved.disclosure is None else len(approved.disclosure.evidence)
            if size >= STEP_BYTES:
                return
        if len(page) < STEP_CALLS:
            for totals in loading:
                totals.is_loading = False
            self.is_starting = False
            self._advance(state)

    def _count(self, approved: ApprovedCall, loading: list[LimitTotals]) -> None:
        proposal = approved.proposal
        if proposal is None or proposal.call is None:
            for totals in loading:
                totals.count(None, approved.approved_ms)
            return
        call = _without_evidence(proposal, proposal.call)
        if covering := [totals for totals in self.counter.covering(call) if totals in loading]:
            self.counter.count(self._request(proposal, approved.disclosure) or call, approved.approved_ms, covering)

    def _apply(self, execution: Execution) -> None:
        """Apply a block with its own state, which is the same on all voters even if several blocks share a write."""
        state = execution.state
        for item in state.block.effects.opened:
            if item.proposal.digest not in state.open:  # The ledger accepts a call and its votes in one block.
                self._open(item, execution.base, is_late=True)
        for tally in state.block.effects.decided:
            ended = state.block.results[tally.proposal]
            if ended.action == PERMIT:
                self.counter.close(ended.request_id, state.time_ms, is_approved=ended.decision is Decision.APPROVED)
        # A clock repair moves block time back, which can bring expired calls back into a window.
        if execution.base.awaits_repair:
            self._recount(state, lambda _: True)
        self._advance(state)
        for item in state.block.effects.opened:
            if item.proposal.digest in state.open:
                self._open(item, state, is_late=False)

    def _recount(self, state: State, is_stale: Callable[[LimitTotals], bool]) -> None:
        """Start to load some limits. Those that are loading start again, because all share one position in the log."""
        self.counter.reset(lambda totals: totals.is_loading or is_stale(totals))
        self._after = 0
        self._advance(state)
        for item in sorted(state.open.values(), key=attrgetter("number")):
            self._open(item, state, is_late=True)

    def _advance(self, state: State) -> None:
        for totals in self.counter.totals:
            totals.max_window_ms = state.epoch.rules.max_limit_window_ms
            totals.advance(state.time_ms)

    def _open(self, item: OpenProposal, state: State, *, is_late: bool) -> None:
        proposal = item.proposal
        if proposal.call is None:
            return
        call = _without_evidence(proposal, proposal.call)
        if any(call.digest not in totals.calls for totals in self.counter.covering(call)):
            request = self._request(proposal, self._store.disclosures.get(item.number))
            self.counter.open(request or call, state.time_ms, kind_of(proposal.call, state.epoch), is_late=is_late)

    def _request(self, proposal: Proposal, disclosure: Disclosure | None) -> PermitRequest | None:
        cluster = self._store.state.genesis.cluster
        return None if disclosure is None else proposed_request(proposal, bytes(disclosure.evidence), cluster)


def kind_of(call: PendingCall, epoch: Epoch) -> CallKind:
    """Return the kind of approval that a call needs.

    `EXCESS` requires f + 1 verdicts that report an exceeded limit, so that faulty voters alone cannot cause it.
    """
    if call.is_automatic:
        return CallKind.AUTOMATIC
    warnings = sum(verdict.excess for voter, verdict in call.verdicts.items() if voter in epoch)
    return CallKind.EXCESS if warnings > epoch.max_faulty else CallKind.REVIEW


def _without_evidence(proposal: Proposal, call: PendingCall) -> UnknownCall:
    return UnknownCall(proposal.request_id, account_of(proposal.target, call.fixed_parts), call.tool)
