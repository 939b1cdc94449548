"""A voter that was started on the wrong disk, and then gets its intact disk back, in a simulated cluster."""

import pytest
from tests.support.node.growth_world import GrowthWorld

pytestmark = pytest.mark.usefixtures("fast_signatures")


def start_on_wrong_disk_and_put_back(world, place, away_ms):
    host = world.host(place)
    host.back_up()
    host.wipe()
    world.pass_ms(away_ms)
    assert world.core(place).replica.signing_disabled_reason
    host.restore()


@pytest.mark.parametrize("away_ms", [300, 5_000])
@pytest.mark.parametrize(
    ("voters", "down", "place"), [(2, 0, 1), (3, 0, 0), (3, 0, 1), (3, 0, 2), (4, 1, 0), (4, 1, 2)]
)
def test_voter_that_the_quorum_needs_does_not_commit_the_request_of_its_wrong_disk(voters, down, place, away_ms):
    world = GrowthWorld(voters)
    world.decide()
    if down:
        world.host(voters - 1).stop()
    start_on_wrong_disk_and_put_back(world, place, away_ms)
    world.pass_ms(10_000)
    world.decide()
    assert max(core.replica.view for core in world.cores) <= 1
    assert world.checkers.epoch.number == 0
    assert not any(core.replica.signing_disabled_reason for core in world.cores)


@pytest.mark.parametrize("place", [0, 2])
def test_intact_disk_rejoins_after_the_others_have_registered_the_wrong_one(place):
    world = GrowthWorld(4)
    world.decide()
    host = world.host(place)
    host.back_up()
    host.wipe()
    world.until(lambda: world.checkers.epoch.number == 1)
    host.restore()
    world.until(lambda: world.checkers.epoch.number == 2, 70_000)
    world.until(lambda: not world.core(place).replica.signing_disabled_reason)
