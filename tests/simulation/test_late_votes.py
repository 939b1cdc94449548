"""Runs voter functions that are slow, fail or hang, and attacks that forge, repeat and contradict late votes."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from tests.support.node.small_world import SmallWorld

from acp_harness.simulation.families import FAMILIES
from acp_harness.simulation.host import FAILURES
from acp_harness.simulation.scenario import LATE_ATTACKS, EpochChange, Faulty, Scenario, VoterFunction
from acp_harness.simulation.world import run
from replication.node.rpc.proposal_responses import past_votes

pytestmark = pytest.mark.usefixtures("fast_signatures")

SLOW = (VoterFunction(3, delay_ms=2_000),)

FORGERIES = ("open", "unknown", "permit", "mixed", "height", "revision")

ATTACKED: dict[str, tuple[dict[str, Any], list[str]]] = {
    "forged": (
        {"faulty": (Faulty(3, ("forge-late-votes",)),), "suspects": 8, "has_reviews": True, "fault_ms": 8_000},
        [f"attack: forge-late-votes: {variant}" for variant in FORGERIES],
    ),
    "forged in the slow voter's name": (
        {"faulty": (Faulty(1, ("forge-late-votes",)),)},
        ["attack: forge-late-votes: another voter"],
    ),
    "forged after ten minutes": (
        {
            "faulty": (Faulty(3, ("forge-late-votes",)),),
            "clock_steps": tuple((1_500, place, 601_000) for place in range(4)),
        },
        ["attack: forge-late-votes: no longer awaited"],
    ),
    "among expired proposals": (
        {"faulty": (Faulty(3, LATE_ATTACKS[:2]),), "functions": (VoterFunction(2, "defers"), *SLOW)},
        ["policy: defers", "late vote: of a Byzantine voter"],
    ),
    "repeated": (
        {"faulty": (Faulty(3, ("repeat-late-votes",)),)},
        [
            "attack: repeat-late-votes: before the commit",
            "attack: repeat-late-votes: after the commit",
            "late vote: of a Byzantine voter",
        ],
    ),
    "after a counted vote": (
        {"faulty": (Faulty(0, ("contradict-late-votes",)),)},
        ["attack: contradict-late-votes: counted"],
    ),
    "two different ones": (
        {"faulty": (Faulty(3, ("contradict-late-votes",)),), "fault_ms": 8_000},
        ["attack: contradict-late-votes: two late votes", "late vote: contradiction proven"],
    ),
    "around an upgrade": (
        {
            "faulty": (Faulty(3, LATE_ATTACKS),),
            "protocol": 2,
            "epochs": (EpochChange(6_000, "upgrade", 0),),
            "fault_ms": 9_000,
        },
        [
            "attack: forge-late-votes: protocol 2",
            "attack: contradict-late-votes: proof under protocol 2",
            "epoch: upgrade",
            "late vote: of a Byzantine voter",
        ],
    ),
}
"""The changes to a calm scenario, and what must have happened in it, or it did not test what its name says."""


@pytest.mark.parametrize("name", ATTACKED)
def test_attack_on_late_votes_takes_place_and_violates_no_invariant(name: str) -> None:
    changes, effects = ATTACKED[name]
    calm: dict[str, Any] = {"functions": SLOW, "is_unanimous": True, "window_ms": 1_000, "max_events": 100_000}
    result = run(Scenario(1, 4, **calm | changes))
    assert result.violations == ()
    assert set(effects) - result.fired.keys() == set()


@pytest.mark.slow
def test_late_votes_under_random_faults_and_attacks_violate_no_invariant() -> None:
    results = [run(FAMILIES["late-votes"](seed)) for seed in range(40)]
    assert {seed: result.violations[0] for seed, result in enumerate(results) if result.failed} == {}
    fired = sum((result.fired for result in results), Counter[str]())
    policies = {f"policy: {event}" for event in ("fails", "retried", "defers", "rejects", "hangs", "reloaded")}
    assert {*policies, "power lost", "epoch: upgrade", "late vote: of a correct voter"} - fired.keys() == set()


def test_voter_that_takes_two_seconds_has_every_vote_recorded_in_few_blocks() -> None:
    world = SmallWorld(functions=SLOW, is_unanimous=True, window_ms=3_600_000)
    for number in range(100):
        world.propose(1, target=f"agent-{number}")
        world.pass_ms(200)
    world.pass_ms(10_000)
    world.checkers.finish()
    store = world.host(1).store
    votes = [
        vote
        for name in world.names
        for entry in store.proposals.ballots_of(name, 0, 1_000)
        for vote in past_votes(entry)
    ]
    assert world.engine.violations == []
    assert len(votes) == 400
    assert sum(past.vote.late for past in votes) >= 100
    assert store.state.height <= 110
    assert store.counts.agreement.counts("m0", "m3") == (100, 100)


def test_voter_functions_that_all_fail_for_a_while_still_decide() -> None:
    world = SmallWorld(functions=tuple(VoterFunction(place, "fails") for place in range(4)), window_ms=60_000)
    world.decide()
    assert world.engine.fired["policy: fails"] == 4 * FAILURES
    assert world.host(0).store.counts.decisions.keys() <= {"approved", "rejected"}
    assert world.engine.now_us < 10_000_000


@pytest.mark.parametrize(("seconds", "ballots"), [(590, 1), (601, 0)])
def test_slow_voter_has_its_vote_recorded_only_within_ten_minutes(seconds: int, ballots: int) -> None:
    world = SmallWorld(functions=(VoterFunction(3, delay_ms=1000 * seconds),), is_unanimous=True, heartbeat_ms=5_000)
    world.decide()
    world.pass_ms(620_000)
    assert len(world.host(0).store.proposals.ballots_of("m3", 0, 1)) == ballots


def test_voter_that_crashes_with_a_late_vote_in_flight_sends_the_same_vote_again() -> None:
    world = SmallWorld(functions=SLOW, is_unanimous=True)
    world.decide()
    world.network.blocked = {("m3", name) for name in world.names}
    world.until(lambda: world.core(3).replica.pending_count > 0)
    world.pass_ms(100)
    world.host(3).crash("with a late vote in flight")
    world.network.blocked = set()
    assert not world.host(0).store.proposals.ballots_of("m3", 0, 1)
    world.until(lambda: bool(world.host(0).store.proposals.ballots_of("m3", 0, 1)))
