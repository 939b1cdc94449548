"""Tests of how the ordering protocol treats ballots of late votes (PROTOCOL.md §17.14)."""

from __future__ import annotations

import pytest
from tests.support.node.small_world import SmallWorld
from tests.support.protocol.late_votes import late, late_ledger, settle, without_version_gate

from replication._util.codec import encode
from replication.protocol.ledger.selection import select
from replication.protocol.ordering.application import Body
from replication.protocol.ordering.equivocation import DoubleVoteDetector
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.ballots import SignedBallot
from replication.protocol.schema.proposals import Vote

pytestmark = pytest.mark.usefixtures("fast_signatures")


def test_double_vote_detector_gives_late_votes_their_own_slot() -> None:
    builder, detector = late_ledger(), DoubleVoteDetector()
    proposal = settle(builder)
    for ballot in *builder.votes(proposal, reject="m4"), late(builder, proposal), late(builder, proposal):
        assert detector.record(ballot) is None
    proof = detector.record(late(builder, proposal, "approve"))
    assert isinstance(proof, Equivocation)
    assert list(builder.block(proof).state.faulty) == ["m4"]


@pytest.mark.parametrize("is_late", [False, True])
def test_selection_does_not_take_late_votes_on_the_agenda_for_early_votes(is_late: bool) -> None:
    builder = late_ledger()
    proposal = builder.proposal()
    bodies: list[Body] = [builder.batch(proposal)]
    for voter in "m1", "m2", "m3":  # A vote on a decision that lacks this voter keeps its ballot from being void.
        decided = settle(builder, approve="m1 m2 m3 m4".replace(voter, ""))
        bodies.append(
            builder.ballot(voter, *(Vote(item.digest, "approve", late=is_late) for item in (decided, proposal)))
        )
    commands = [builder.application.admit(encode(body)) for body in bodies]
    assert select(builder.store.state, commands, builder.now_ms + 1).complete is not is_late


def test_coordinator_with_late_ballots_of_every_voter_still_waits_for_the_votes_on_its_agenda() -> None:
    world = SmallWorld()
    core, block_builder = world.core(0), world.core(0).replica._builder
    world.propose()
    world.until(lambda: block_builder._agenda is not None)
    now_ms = block_builder._ballot_timer.until_ms - 1
    for host in world.hosts.values():
        vote = Vote("0" * 64, "approve", late=True)
        ballot = SignedBallot.by(
            host.voter, world.core(world.names.index(host.voter)).outbox._key, core.genesis.cluster, 0, (vote,)
        )
        with without_version_gate():
            core.replica.submit(core.application.admit(encode(ballot)), now_ms)
    assert block_builder._collect_ballots(now_ms) is None
    assert block_builder._agenda is not None
