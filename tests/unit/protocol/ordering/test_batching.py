"""Tests of batching and message counts, with complete nodes in simulated time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from tests.support.node.small_world import SmallWorld

from acp_harness.simulation.host import Host
from replication.consensus.model import VoteValue
from replication.errors import PeerError
from replication.protocol.ordering.batching import MAX_GRACE_PERIODS, BatchTimer, grace_ms
from replication.protocol.ordering.messages import Agenda, CommandOffer, Heartbeat, Message, Proposed

pytestmark = pytest.mark.usefixtures("fast_signatures")


def capture_messages(world: Any) -> list[Any]:
    """Return a list that collects every message sent from now on, once per receiver."""
    sent: list[Any] = []
    send = world.network.send

    def listening(source: Host, to: str, message: Message) -> None:
        sent.append(message)
        send(source, to, message)

    world.network.send = listening
    return sent


def time_to_decide_ms(world: SmallWorld, index: int) -> int:
    began_us = world.engine.now_us
    world.decide(index)
    return (world.engine.now_us - began_us) // 1000


def test_batching_wait_ends_on_completion_pause_or_timeout() -> None:
    step = BatchTimer(100, 1_000, 10)
    assert [step.is_waiting(99, 1_009), step.is_waiting(100, 1_000), step.is_waiting(99, 1_010)] == [True, False, False]
    step.extend(1, 1_005)
    step.extend(1, 1_014)
    assert step.until_ms == 1_015
    for count in range(2, 99):
        step.extend(count, 1_000 + 9 * count)
    assert step.until_ms == 1_000 + MAX_GRACE_PERIODS * 10


def test_batching_grace_period_scales_with_block_latency() -> None:
    assert [grace_ms(block_ms, 200) for block_ms in (0, 80, 250, 3_000)] == [25, 40, 100, 1_000]


@pytest.mark.slow
def test_batching_with_concurrent_clients_puts_all_requests_in_one_block() -> None:
    world: Any = SmallWorld()
    keep_proposing(world, 16, lambda: world.rng.randrange(20_000), apart_us=7_000)
    world.pass_ms(600)
    sent = capture_messages(world)
    before = world.core(0).application.state
    world.pass_ms(600)
    after = world.core(0).application.state
    assert after.proposals - before.proposals == 16 * (after.height - before.height) > 0
    assert not after.open, "each proposal is decided in the block that commits it"
    for commands in (message.block.commands for message in sent if isinstance(message, Proposed)):
        late_ballots = sum(b'"late":true' in bytes(command) for command in commands)
        assert len(commands) - late_ballots <= 2 * 4
        assert late_ballots <= 4


def keep_proposing(world: Any, clients: int, pause_us: Callable[[], int], apart_us: int = 500) -> list[int]:
    """Let clients propose again after each result, and return a list that collects the decisions in each block."""
    acknowledged, committed = world.checkers.acknowledged, world.checkers.committed
    decisions: list[int] = []

    def propose_again(host: Host, answer: Any) -> None:
        acknowledged(host, answer)
        world.engine.after(pause_us(), world.propose, world.names.index(host.voter))

    def count(host: Host, block: Any) -> None:
        committed(host, block)
        if host is world.host(0):
            decisions.append(len(block.execution.state.block.effects.decided))

    world.checkers.acknowledged, world.checkers.committed = propose_again, count
    for client in range(clients):
        world.engine.after(apart_us * client, world.propose, client % 4)
    return decisions


@pytest.mark.slow
def test_batching_with_many_clients_that_are_slower_than_a_grace_period_keeps_them_in_one_block() -> None:
    world: Any = SmallWorld(is_unanimous=True)
    grace_us = 1000 * world.core(0).replica.grace_ms
    decisions = keep_proposing(world, 64, lambda: world.rng.randrange(grace_us * 5 // 4, grace_us * 7 // 4))
    world.until(lambda: len(decisions) >= 8)
    assert decisions[3:8] == [64] * 5


@pytest.mark.slow
def test_batching_with_a_block_of_late_votes_in_between_keeps_the_clients_in_one_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Host, "policy_us", 1)
    world: Any = SmallWorld(is_unanimous=True)  # The last ballot misses each tally.
    decisions = keep_proposing(world, 64, lambda: world.rng.randrange(20_000, 45_000))
    world.until(lambda: len(decisions) >= 24)
    assert set(decisions[4:]) == {0, 64}


def test_stopped_voter_delays_batching_only_briefly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Host, "policy_us", 1)
    world = SmallWorld(is_unanimous=True, sync_us=(100, 200))
    grace = world.core(0).replica.grace_ms
    assert max(time_to_decide_ms(world, index) for index in range(4)) < grace
    world.propose(3)
    world.decide(2)
    world.host(3).stop()
    first, *later = (time_to_decide_ms(world, 1) for _ in range(4))
    assert first < 3 * grace
    assert max(later[1:]) < grace


def test_proposal_arriving_mid_block_is_ordered_next() -> None:
    world = SmallWorld(is_unanimous=True)
    world.host(3).stop()  # Its late COMMIT would wake the coordinator.
    for count in (2, 4, 6):
        world.propose(1)
        world.until(lambda: world.core(0).replica.is_busy)
        world.propose(2)
        world.pass_ms(110)
        assert world.core(0).application.state.proposals == count


def test_proposal_after_long_idle_period_is_decided_in_one_block() -> None:
    world = SmallWorld()
    world.decide()
    for host in world.hosts.values():
        host.clock_step_ms += 3_600_000
    world.pass_ms(2_000)
    height = world.core(0).replica.height
    world.decide()
    assert world.core(0).replica.height == height + 1


def test_agenda_is_accepted_only_from_coordinator_and_once_per_round() -> None:
    world = SmallWorld()
    sent = capture_messages(world)
    world.network.blocked |= {("m0", "m1")}
    world.propose(2)
    world.until(lambda: any(isinstance(message, Agenda) for message in sent))
    agenda = next(message for message in sent if isinstance(message, Agenda))
    replica = world.core(1).replica
    now_ms = world.host(1).local_ms()
    early = Agenda(agenda.height + 1, agenda.batches)
    for sender, message, expected in [("m2", agenda, 0), ("m0", early, 0), ("m0", agenda, 1), ("m0", agenda, 0)]:
        replica.receive(sender, message, now_ms)
        assert len(replica.take_announced()) == expected
    with pytest.raises(PeerError, match="5 batches for 4 voters"):
        world.core(3).receive("m0", Agenda(agenda.height, 5 * agenda.batches), now_ms)


@pytest.mark.slow
def test_message_count_grows_linearly_with_cluster_size() -> None:
    world = SmallWorld(13)
    world.pass_ms(1_000)
    sent = capture_messages(world)
    for index in range(13):
        world.propose(index)
    world.pass_ms(3_000)
    kinds = Counter(map(type, sent))
    blocks = world.core(0).replica.height
    assert kinds[CommandOffer] <= 12 * (1 + blocks), "a batch, and a ballot for each block"
    assert kinds.total() - kinds[CommandOffer] - kinds[Heartbeat] <= 12 * 6 * blocks, "no message is resent"
    assert kinds[Heartbeat] <= 13 * 10 * 3, "at most ten heartbeats per second per voter"
    assert {len(core.contacts.in_contact(world.host(0).local_ms())) for core in world.cores} == {12}


@pytest.mark.slow
@pytest.mark.parametrize("target", ["agreed", "split"])
def test_non_voting_proposer_reduces_throughput_by_at_most_half(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def decide(host: Host, _core: Any, digest: str, about: str) -> None:
        value = VoteValue.REJECT if (host.voter, about) == ("m2", "split") else VoteValue.APPROVE
        if host.voter != "m3":
            host.put(lambda core, now_ms: core.policy_voted(digest, value, "as seen", now_ms))

    def propose_again(host: Host, _answer: Any) -> None:
        if host.voter == "m1":
            decided[-1] += 1
            world.propose(1)

    monkeypatch.setattr(Host, "policy_us", 1)
    monkeypatch.setattr(Host, "_decide", decide)
    world = SmallWorld(sync_us=(100, 200))
    decided = [0]
    monkeypatch.setattr(world.checkers, "acknowledged", propose_again)
    world.propose(1)
    world.pass_ms(300)
    decided.append(0)
    for _ in range(5):
        world.propose(3, target=target)
        world.pass_ms(60)
    assert 2 * decided[1] >= decided[0] > 10
