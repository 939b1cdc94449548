"""Tests of the order in which a session's proposals expire."""

from __future__ import annotations

import random

import pytest
from tests.support.voting_sessions import Clock

from replication.consensus import ConsensusConfig, ConsensusProtocol


@pytest.mark.parametrize("seed", range(10))
def test_interleaved_tallies_do_not_change_expiry_order(seed: int) -> None:
    generator = random.Random(seed)
    clock = Clock(0)
    session = ConsensusProtocol(["a"], config=ConsensusConfig(max_active_proposals=1000), clock=clock)
    expiries: dict[str, tuple[float, int]] = {}  # of the open proposals
    for number in range(300):
        seconds = generator.randint(0, 200)
        proposal_id = session.propose("a", "release", expiry_seconds=seconds)
        if seconds:
            expiries[proposal_id] = (clock.now + seconds, number)
        for decided in generator.sample(sorted(expiries), len(expiries) // 9):
            session.tally(decided)
            del expiries[decided]
        clock.now += generator.randint(0, 2)
        known = len(session.audit_log)
        session.list_proposals()
        past = sorted((it for it in expiries if expiries[it][0] < clock.now), key=lambda it: expiries[it])
        assert [entry.proposal_id for entry in session.audit_log[known:]] == past
        for proposal_id in past:
            del expiries[proposal_id]
