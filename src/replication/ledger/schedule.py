"""The rule by which a checkpoint becomes due (PROTOCOL.md §19).

The rule depends only on the audit log, so all nodes archive the same blocks without asking each other.
"""

from __future__ import annotations

from replication.ledger import quotas
from replication.ledger.state import State


def schedule_checkpoint(state: State) -> None:
    """Update the due checkpoint in a draft of the state, after the last audit entry of its block."""
    if state.checkpoint_approval == state.height:
        state.checkpoint_ms = state.time_ms
        state.checkpoint_due = 0
    state.checkpoint_ms = min(state.checkpoint_ms, state.time_ms)  # A clock repair lowers block time.
    state.checkpoint_deadline_ms = None
    if state.checkpoint_due or not _is_a_third_full(state):
        return
    earliest_ms = state.checkpoint_ms + state.epoch.rules.checkpoint_interval_ms
    if state.checkpoint_approval and state.time_ms < earliest_ms:
        # Full quotas refuse commands, so no other block may ever come.
        state.checkpoint_deadline_ms = earliest_ms
    else:
        state.checkpoint_due = (state.checkpoint_approval + state.height + 1) // 2


def _is_a_third_full(state: State) -> bool:
    parts = (quotas.fill(state, voter, part) for voter in state.epoch.ids for part in quotas.Part)
    return any(3 * taken >= size for taken, size in parts)
