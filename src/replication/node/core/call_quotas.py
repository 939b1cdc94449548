"""Divides the audit log quota that this voter may spend on pending calls among enforcement points and accounts.

The ledger charges a proposal to its proposer, so each voter protects its own quota. An enforcement point and an account
get the same fraction of that quota as they get of the cluster's pending calls. The algorithm is that of
`ledger.quotas`. The use is kept in memory, so a restart resets it.
"""

from __future__ import annotations

from typing import Final

from replication.ledger.calls import quota_keys
from replication.ledger.quotas import CALL_BURST_MS, quota_used_until_ms
from replication.ledger.state import State
from replication.schema.records import Proposal

PRUNE_INTERVAL_MS: Final = 60_000


class CallQuotas:
    """The use of one voter's audit log quota by each enforcement point and account."""

    def __init__(self) -> None:
        self._used_until_ms: dict[tuple[str, ...], int] = {}
        self._pruned_ms = 0

    def shortage(self, state: State, proposal: Proposal) -> str:
        """Return which share is used up, or "" if the voter may propose the pending call at the state's time."""
        _, enforcer, account = quota_keys(proposal)
        for key, owner in (account, f"agent {account[1]}"), (enforcer, f"enforcement point {enforcer[0]}"):
            if self._used_until_ms.get(key, 0) > state.time_ms + CALL_BURST_MS:
                return f"{owner} has used its share of the audit log quota of voter {proposal.proposer}"
        return ""

    def charge(self, state: State, proposal: Proposal) -> None:
        """Charge a pending call to its account and to its enforcement point."""
        now_ms = state.time_ms
        if now_ms - self._pruned_ms >= PRUNE_INTERVAL_MS:
            self._pruned_ms = now_ms
            self._used_until_ms = {key: until for key, until in self._used_until_ms.items() if until > now_ms}
        rules = state.epoch.rules
        before_ms = max(now_ms, state.quota_used_until_ms.get(proposal.proposer, 0))
        cost_ms = max(1, quota_used_until_ms(state, proposal) - before_ms)
        _, enforcer, account = quota_keys(proposal)
        for key, slots in (
            (enforcer, rules.max_pending_calls_per_enforcer),
            (account, rules.max_pending_calls_per_account),
        ):
            scaled_ms = cost_ms * rules.max_pending_calls // slots
            self._used_until_ms[key] = max(now_ms, self._used_until_ms.get(key, 0)) + scaled_ms
