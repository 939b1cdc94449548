"""What goes into one block, who waits for whom, and what is not said twice: whole nodes, in simulated time."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from tests.support.small_world import SmallWorld

from acp_harness.simulation.host import Host
from replication.consensus.model import VoteValue
from replication.errors import PeerError
from replication.ordering.batching import MOST_GRACES, BatchTimer, grace_ms
from replication.ordering.messages import Agenda, CommandOffer, Heartbeat, Message, Proposed

pytestmark = pytest.mark.usefixtures("fast_signatures")


def overhear(world: Any) -> list[Any]:
    """A list that gets every message that is sent from now on, once for each receiver."""
    sent: list[Any] = []
    send = world.network.send

    def listening(source: Host, to: str, message: Message) -> None:
        sent.append(message)
        send(source, to, message)

    world.network.send = listening
    return sent


def time_to_decide_ms(world: SmallWorld, place: int) -> int:
    began_us = world.engine.now_us
    world.decide(place)
    return (world.engine.now_us - began_us) // 1000


def test_a_step_ends_when_all_is_there_or_nothing_more_comes_and_never_late() -> None:
    step = BatchTimer(100, 1_000, 10)
    assert [step.waits(99, 1_009), step.waits(100, 1_000), step.waits(99, 1_010)] == [True, False, False]
    step.extend(1, 1_005)
    step.extend(1, 1_014)
    assert step.until_ms == 1_015
    for count in range(2, 99):
        step.extend(count, 1_000 + 9 * count)
    assert step.until_ms == 1_000 + MOST_GRACES * 10


def test_the_grace_follows_the_blocks() -> None:
    assert [grace_ms(block_ms, 200) for block_ms in (0, 80, 250, 3_000)] == [25, 40, 100, 1_000]


def test_clients_that_keep_asking_come_to_share_one_block() -> None:
    world: Any = SmallWorld()
    acknowledged = world.checkers.acknowledged

    def ask_again(host: Host, answer: Any) -> None:
        acknowledged(host, answer)
        world.engine.after(world.rng.randrange(20_000), world.propose, world.names.index(host.voter))

    world.checkers.acknowledged = ask_again
    for client in range(16):
        world.engine.after(7_000 * client, world.propose, client % 4)
    world.pass_ms(600)
    sent = overhear(world)
    before = world.core(0).application.state
    world.pass_ms(600)
    after = world.core(0).application.state
    assert after.proposals - before.proposals == 16 * (after.height - before.height) > 0
    assert not after.open, "each is decided in its own block"
    assert max(len(message.block.commands) for message in sent if isinstance(message, Proposed)) <= 2 * 4


def test_one_client_waits_for_nobody_and_a_silent_voter_is_waited_for_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Host, "policy_us", 1)
    world = SmallWorld(is_unanimous=True, sync_us=(100, 200))
    grace = world.core(0).replica.grace_ms
    assert max(time_to_decide_ms(world, place) for place in range(4)) < grace
    world.propose(3)
    world.decide(2)
    world.host(3).stop()
    first, *later = (time_to_decide_ms(world, 1) for _ in range(4))
    assert first < 3 * grace
    assert max(later[1:]) < grace


def test_what_came_during_a_block_is_taken_up_right_after_it() -> None:
    world = SmallWorld(is_unanimous=True)
    world.host(3).stop()  # its late COMMIT would wake the coordinator
    for count in (2, 4, 6):
        world.propose(1)
        world.until(lambda: world.core(0).replica.is_busy)
        world.propose(2)
        world.pass_ms(110)
        assert world.core(0).application.state.proposals == count


def test_after_a_long_rest_a_decision_takes_one_block() -> None:
    world = SmallWorld()
    world.decide()
    for host in world.hosts.values():
        host.clock_step_ms += 3_600_000
    world.pass_ms(2_000)
    height = world.core(0).replica.height
    world.decide()
    assert world.core(0).replica.height == height + 1


def test_only_the_coordinator_has_voters_vote_early_and_once_a_round() -> None:
    world = SmallWorld()
    sent = overhear(world)
    world.network.blocked |= {("m0", "m1")}
    world.propose(2)
    world.until(lambda: any(isinstance(message, Agenda) for message in sent))
    agenda = next(message for message in sent if isinstance(message, Agenda))
    replica = world.core(1).replica
    now_ms = world.host(1).local_ms()
    early = Agenda(agenda.height + 1, agenda.batches)
    for sender, message, seen in [("m2", agenda, 0), ("m0", early, 0), ("m0", agenda, 1), ("m0", agenda, 0)]:
        replica.receive(sender, message, now_ms)
        assert len(replica.take().seen) == seen
    with pytest.raises(PeerError, match="5 batches of 4 voters"):
        world.core(3).receive("m0", Agenda(agenda.height, 5 * agenda.batches), now_ms)


def test_messages_grow_with_the_voters_and_not_with_their_square() -> None:
    world = SmallWorld(13)
    world.pass_ms(1_000)
    sent = overhear(world)
    for place in range(13):
        world.propose(place)
    world.pass_ms(3_000)
    kinds = Counter(map(type, sent))
    blocks = world.core(0).replica.height
    assert kinds[CommandOffer] <= 12 * (1 + blocks), "a batch, and a ballot for each block"
    assert kinds.total() - kinds[CommandOffer] - kinds[Heartbeat] <= 12 * 6 * blocks, "nothing is repeated"
    assert kinds[Heartbeat] <= 13 * 10 * 3, "ten a second and voter"
    assert {len(core.in_contact(world.host(0).local_ms())) for core in world.cores} == {12}


@pytest.mark.parametrize("target", ["agreed", "split"])
def test_a_voter_that_proposes_and_never_votes_leaves_a_client_half_its_decisions(
    target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def decide(host: Host, _core: Any, digest: str, about: str) -> None:
        value = VoteValue.REJECT if (host.voter, about) == ("m2", "split") else VoteValue.APPROVE
        if host.voter != "m3":
            host.put(lambda core, now_ms: core.chosen(digest, value, "as seen", now_ms))

    def ask_again(host: Host, _answer: Any) -> None:
        if host.voter == "m1":
            decided[-1] += 1
            world.propose(1)

    monkeypatch.setattr(Host, "policy_us", 1)
    monkeypatch.setattr(Host, "_decide", decide)
    world = SmallWorld(sync_us=(100, 200))
    decided = [0]
    monkeypatch.setattr(world.checkers, "acknowledged", ask_again)
    world.propose(1)
    world.pass_ms(300)
    decided.append(0)
    for _ in range(5):
        world.propose(3, target=target)
        world.pass_ms(60)
    assert 2 * decided[1] >= decided[0] > 10
