"""Decides which proposals the node evaluates in its own process, which saves the round trip to a policy worker."""

from __future__ import annotations

import time
from typing import Final

from replication._util.ratelimit import RateLimiter
from replication.node.setup.active_policy import ActivePolicy
from replication.policy.engine import ProposalInput
from replication.policy.result import Evaluation

PROPOSER_SHARE: Final = 0.1
"""The fraction of the node's time that the rules may spend on one voter's proposals. All voters get three times that.
"""

BURST_MS: Final = 25
"""The CPU time that the rules may spend on one voter's proposals at once, which is enough for a few hundred."""


class InlineVotes:
    """The quotas on the CPU time of these evaluations. A proposal over quota goes to a worker."""

    def __init__(self) -> None:
        self._proposers = RateLimiter(1000 * PROPOSER_SHARE, BURST_MS, max_delay_seconds=1)
        self._total = RateLimiter(3 * 1000 * PROPOSER_SHARE, 3 * BURST_MS, max_delay_seconds=1)

    def evaluate(self, policy: ActivePolicy, proposal: ProposalInput) -> Evaluation | None:
        """Return the policy's evaluation of a proposal, or None if the proposal needs a worker."""
        now = time.monotonic()
        if (
            policy.rules is None
            or self._proposers.is_exhausted(proposal.proposer, now)
            or self._total.is_exhausted("", now)
        ):
            return None
        started = time.thread_time()
        evaluation = policy.rules.evaluate_inline(proposal)
        cost_ms = 1000 * (time.thread_time() - started)
        self._proposers.reserve(proposal.proposer, now, cost_ms)
        self._total.reserve("", now, cost_ms)
        if evaluation is not None:
            policy.errors.add(proposal, evaluation)
        return evaluation
