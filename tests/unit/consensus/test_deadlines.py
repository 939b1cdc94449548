"""Tests of the order in which a session's proposals expire."""

from __future__ import annotations

import random
import sys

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


class CountedTime(float):
    """A time that counts how often it is compared."""

    comparisons = 0

    def __add__(self, seconds):
        return CountedTime(float(self) + seconds)

    def __lt__(self, other):
        CountedTime.comparisons += 1
        return float(self) < float(other)

    def __gt__(self, other):
        CountedTime.comparisons += 1
        return float(self) > float(other)


def work_of_calls(size):
    """Return the lines run and the times compared by all calls on 50 proposals, while `size` are open and expiring."""
    clock = Clock(CountedTime(0))
    config = ConsensusConfig.for_cluster(
        {"lock_targets": True}, max_active_proposals=size + 2, default_expiry_seconds=size
    )
    session = ConsensusProtocol(["a"], config=config, clock=clock)
    for number in range(size + 2):
        clock.now += 1
        session.propose("a", "quarantine", f"open-{number}")
    lines = CountedTime.comparisons = 0

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        for number in range(50):
            clock.now += 1
            proposal_id = session.propose("a", "quarantine", f"new-{number}")
            session.vote(proposal_id, "a", "approve")
            session.tally(proposal_id)
            assert session.execute(proposal_id)
            assert session.get_proposal(f"prop-{number + 2:04}").status == "expired"
    finally:
        sys.settrace(previous)
    return lines, CountedTime.comparisons


def test_calls_with_10000_expiring_proposals_do_no_more_work_than_with_100():
    (few_lines, few_comparisons), (lines, comparisons) = work_of_calls(100), work_of_calls(10_000)
    assert lines < 1.1 * few_lines
    assert 0 < comparisons < 2 * few_comparisons  # The heap is twice as deep.
