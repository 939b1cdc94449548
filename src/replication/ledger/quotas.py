"""TODO: describe this module (split from ledger/validate.py)."""

from __future__ import annotations

from typing import Final

from replication.ledger.state import State
from replication.schema.records import (
    Proposal,
)

DAY_MS: Final = 24 * 3600 * 1000

BYTES_A_VOTE: Final = 2048
"""Estimated bytes that a vote with a short reason adds to the record, in its block and in its entry."""


def quota_used_until_ms(state: State, proposal: Proposal) -> int:
    """The block time up to which the proposer would have used its allowance, with this proposal and its votes (§17.3).

    Bytes are converted into the time in which the voter earns them (the generic cell rate algorithm, ITU-T I.371).
    """
    return _grown_ms(state, proposal.proposer, 2 * proposal.length + state.epoch.n * BYTES_A_VOTE)


def _grown_ms(state: State, voter: str, size: int) -> int:
    takes_ms = size * state.epoch.n * DAY_MS // (state.epoch.rules.audit_log_mib_per_day * 2**20)
    return max(state.time_ms, state.quota_used_until_ms.get(voter, 0)) + takes_ms


def _is_overdrawn(state: State, author: str) -> bool:
    """Whether somebody is further beyond its share than proposals can take it: by padded ballots or long receipts."""
    return state.quota_used_until_ms.get(author, 0) > state.time_ms + 3 * DAY_MS


def _charge(state: State, voter: str, size: int) -> None:
    """Charge `size` bytes of the record to a voter's allowance (§17.3)."""
    if size > 0:
        state.quota_used_until_ms[voter] = _grown_ms(state, voter, size)
