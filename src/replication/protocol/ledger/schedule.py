"""The rule by which a checkpoint becomes due (PROTOCOL.md §19).

The audit log has a fixed size, so the nodes must archive old blocks before it is full. A *checkpoint* is the decision
that lets them do so. The log's space is divided into *parts*, such as each voter's *share* (see `quotas`). A checkpoint
becomes due when any part is a third full, but no sooner than `checkpoint_interval_ms` after the last one.
`schedule_checkpoint` runs at the end of every block, and sets `State.checkpoint_due` to the height up to which
`node.runtime.log_keeper` then archives.

The rule depends only on the audit log, so all nodes archive the same blocks without asking each other.
"""

from __future__ import annotations

from typing import Final

from replication._util.limits import DAY_MS
from replication.protocol.ledger import quotas
from replication.protocol.ledger.state import State

QUIET_INTERVALS: Final = 24
"""The number of intervals between two checkpoints while little is written, up to a day in all.

The records that survive a checkpoint can fill a third of a part by themselves. An idle cluster would then write an
archive after every interval, each with the same records. It cannot stop altogether, because only a checkpoint frees the
records that have expired.
"""


def schedule_checkpoint(state: State) -> None:
    """Update the due checkpoint in a draft of the state, after the last audit entry of its block."""
    # A block that approves a checkpoint begins a new period. `recent_bytes` counts what is written or ends in the
    # current period, and `earlier_bytes` in the one before.
    if state.checkpoint_approval == state.height:
        state.checkpoint_ms = state.time_ms
        state.checkpoint_due = 0
        state.earlier_bytes = state.recent_bytes
        state.recent_bytes = 0
    state.checkpoint_ms = min(state.checkpoint_ms, state.time_ms)  # A clock repair lowers block time.
    state.checkpoint_deadline_ms = None
    if state.checkpoint_due or not _is_a_third_full(state):
        return
    rules = state.epoch.rules
    share = quotas.nominal_size(rules.audit_log_mib, state.epoch.n, quotas.Part.SHARE)
    # Anything older than these two periods is archived already, so they are about all that a checkpoint could free. It
    # can wait if that is less than a sixteenth of a share.
    is_quiet = 16 * (state.earlier_bytes + state.recent_bytes) < share
    quiet_ms = min(QUIET_INTERVALS * rules.checkpoint_interval_ms, DAY_MS) if is_quiet else 0
    earliest_ms = state.checkpoint_ms + max(rules.checkpoint_interval_ms, quiet_ms)
    if state.checkpoint_approval and state.time_ms < earliest_ms:
        # The deadline makes the coordinator produce a block at that time. Full quotas refuse commands, so there might
        # otherwise never be another block in which the checkpoint becomes due.
        state.checkpoint_deadline_ms = earliest_ms
    else:
        # Archive the older half of the blocks since the last checkpoint was approved.
        state.checkpoint_due = (state.checkpoint_approval + state.height + 1) // 2


def _is_a_third_full(state: State) -> bool:
    parts = (quotas.fill(state, _fullest(state, part), part) for part in quotas.Part)
    return any(3 * taken >= size for taken, size in parts)


def _fullest(state: State, part: quotas.Part) -> str:
    """Return the voter that has used the most of its part. The parts of all voters have the same size."""
    return max(state.epoch.ids, key=lambda voter: quotas.used_bytes(state, quotas.path(voter, part)[0]))
