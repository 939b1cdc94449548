"""Quotas that limit how fast each voter, executor and approver can grow the audit log (PROTOCOL.md §17.3).

The quotas use the generic cell rate algorithm (ITU-T I.371). Bytes are converted to the time needed to earn them, and
the state keeps the block time up to which each author's quota is spent.
"""

from __future__ import annotations

from typing import Final

from replication.ledger.state import State
from replication.schema.records import (
    Proposal,
)

DAY_MS: Final = 24 * 3600 * 1000

CALL_BURST_MS: Final = DAY_MS // 2
"""The part of a voter's daily quota that pending calls may use, so that they cannot keep it from proposing a hold."""

BYTES_PER_VOTE: Final = 2048
"""The estimated number of bytes that a vote with a short reason occupies in its block and its audit entry."""


def quota_used_until_ms(state: State, proposal: Proposal) -> int:
    """Return the time by which the proposer's audit log quota would refill if `proposal` were accepted.

    The result is a block time. The cost includes the votes on the proposal.
    """
    return _used_until_ms(state, proposal.proposer, 2 * proposal.length + state.epoch.n * BYTES_PER_VOTE)


def _used_until_ms(state: State, author: str, size: int) -> int:
    cost_ms = size * state.epoch.n * DAY_MS // (state.epoch.rules.audit_log_mib_per_day * 2**20)
    return max(state.time_ms, state.quota_used_until_ms.get(author, 0)) + cost_ms


def is_overdrawn(state: State, author: str) -> bool:
    """Return whether an author is far over its audit log quota.

    The threshold is higher than proposals alone can reach.

    Only padded ballots or long receipts take an author this far.
    """
    return state.quota_used_until_ms.get(author, 0) > state.time_ms + 3 * DAY_MS


def charge(state: State, author: str, size: int) -> None:
    """Charge `size` bytes to an author's audit log quota. A size of zero or less is ignored."""
    if size > 0:
        state.quota_used_until_ms[author] = _used_until_ms(state, author, size)
