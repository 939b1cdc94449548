"""Checks in the simulator that a voter that misses a join cannot be forked, and that growth still completes."""

from __future__ import annotations

import pytest
from tests.support.node.growth_world import GrowthWorld

from acp_harness.simulation.host import Host
from acp_harness.simulation.scenario import EpochChange, Scenario
from acp_harness.simulation.world import World

pytestmark = pytest.mark.usefixtures("fast_signatures")


@pytest.mark.parametrize("is_cut_late", [False, True], ids=["before the vote", "at the request to join"])
@pytest.mark.parametrize(("voters", "victims"), [(3, ["m2"]), (6, ["m4", "m5"])], ids=["3 to 4", "6 to 7"])
def test_voters_that_miss_one_join_are_not_forked(voters, victims, is_cut_late):
    world = GrowthWorld(voters, 1)
    if not is_cut_late:
        world.cut_off(victims)
    assert not world.add(voters, cut_at_request=victims if is_cut_late else ())
    world.steal_keys()


def test_one_of_six_that_is_cut_off_at_the_request_to_join_is_not_forked():
    world = GrowthWorld(6, 1)
    assert world.add(6, cut_at_request=["m5"])
    world.steal_keys()


def test_voter_that_misses_three_joins_is_not_forked():
    world = GrowthWorld(4, 3)
    world.cut_off(["m3"])
    assert world.add(4)
    assert world.add(5)
    assert not world.add(6)
    assert world.core(6).catch_up.join_obstacle.endswith("so it waits for m3")
    world.steal_keys()


def test_voter_that_answers_from_an_earlier_epoch_does_not_count():
    world = GrowthWorld(6, 1)
    world.decide()
    world.host(5).receive = world.host(5).fetched = lambda *_: None
    assert not world.add(6)
    assert world.core(6).catch_up.join_obstacle.endswith("so it waits for m5")


@pytest.mark.parametrize("voters", [3, 6])
def test_growth_completes_once_the_voter_is_back(voters):
    world = GrowthWorld(voters, 1)
    assert world.change("add", voters)
    world.cut_off([f"m{voters - 1}"])
    world.host(voters).restart()
    assert not world.happens(lambda: world.size > voters)
    world.reconnect()
    assert world.happens(lambda: world.size > voters)
    assert world.core(voters).catch_up.join_obstacle == ""


def test_seventh_voter_joins_once_a_dead_voter_is_replaced_by_another():
    world = GrowthWorld(6, 2)
    world.host(5).stop()
    assert not world.add(6)
    assert world.change("remove", 5)
    assert world.happens(lambda: world.size == 6)
    assert world.add(7)


@pytest.mark.parametrize(("voters", "protocol"), [(3, 2), (3, 3), (6, 3)])
def test_cluster_with_the_smaller_quorum_grows_only_after_the_upgrade(voters, protocol):
    world = GrowthWorld(voters, 1, protocol=protocol)
    assert not world.add(voters)
    for _ in range(protocol, 4):
        assert "protocol_version = 4" in world.core(voters).catch_up.join_obstacle
        assert world.change("upgrade")
    assert world.happens(lambda: world.size > voters)


def test_second_of_two_simultaneous_joins_still_waits_for_every_voter():
    world = GrowthWorld(5, 2)
    world.cut_off(["m4"])
    assert world.change("add", 5)
    assert world.change("add", 6)
    world.host(5).restart()
    world.host(6).restart()
    world.pass_ms(10_000)
    assert world.size == 6


def test_wiped_voter_of_seven_confirms_the_history_of_four_without_backing_off(monkeypatch):
    serve = Host.serve
    monkeypatch.setattr(Host, "serve", lambda host, height: (serve(host, height)[0][:1], host.store.state.height))
    world = GrowthWorld(4, 3, epochs=(EpochChange(0, "add", 4),))  # With `epochs`, a node starts with epochs.json.
    for _ in range(20):
        world.decide()
    assert all(world.add(position) for position in range(4, 7))
    world.host(3).wipe()
    assert world.happens(lambda: world.core(3).replica.height >= 20, within_ms=2_000)


def test_cluster_grows_from_one_voter_to_ten_under_load():
    steps = tuple(EpochChange(1_500 * position, "add", position) for position in range(1, 10))
    world = World(Scenario(1, 1, 9, epochs=steps, fault_ms=17_000, proposals=20, max_events=500_000))
    assert world.run().violations == ()
    assert world.checkers.epoch.n == 10
