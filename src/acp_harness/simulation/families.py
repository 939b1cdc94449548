"""Scenario families, which generate random scenarios that focus on one kind of fault.

Some bugs show only under a rare combination of faults, which one in a hundred general scenarios has. A family starts
from a general scenario and changes it so that the combination occurs for every seed. Tests look a family up in
`FAMILIES`, and seeded bugs in `acp_harness.bugs` name the family that must detect them.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from acp_harness.simulation.scenario import (
    BEHAVIORS,
    CrashFaults,
    Faulty,
    NetworkFaults,
    Scenario,
    VoterFunction,
    draw_healing,
    draw_mixed,
    towards_disks,
    towards_membership,
    towards_views,
    with_functions,
    with_protocol,
)
from replication.consensus.rules import max_byzantine_faults

Change = Callable[[random.Random, Scenario], Scenario]

FAMILIES: Final[dict[str, Callable[[int], Scenario]]] = {}
"""The function that generates a scenario from a seed, by family name."""


def family(name: str, lowest: int = 4, highest: int = 7, *, seed_label: str = "") -> Callable[[Change], Change]:
    """Return a decorator that registers a scenario transformation as a family.

    Args:
        name: The name of the family.
        lowest: The minimum number of voters.
        highest: The maximum number of voters.
        seed_label: The text that seeds the random generator, by default `name`. A renamed family keeps its original
            label, so that known seeds still produce the same scenarios.
    """

    def generate(change: Change, seed: int) -> Scenario:
        rng = random.Random(f"family/{seed_label or name}/{seed}")
        return change(rng, draw_mixed(rng, seed, lowest, highest))

    def register(change: Change) -> Change:
        FAMILIES[name] = partial(generate, change)
        return change

    return register


def _with_faulty(
    rng: random.Random, scenario: Scenario, attacks: tuple[str, ...], *positions: int, others: str = ""
) -> Scenario:
    """Return a scenario in which the voters at `positions` run `attacks` for the whole run.

    `others` says what becomes of the voters outside the quorum that is healed after the fault phase: they stop ("gone")
    or keep running ("active"). By default, `draw_healing` chooses.
    """
    faulty = tuple(Faulty(position, attacks) for position in positions)
    healing = draw_healing(rng, scenario.voters, faulty)
    healing = replace(healing, others=others or healing.others)
    return replace(scenario, faulty=faulty, spares=0, epochs=(), healing=healing)


@family("views", 4, 4)
def _views(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate frequent view changes with Byzantine voters that try to fork the chain."""
    return towards_views(rng, scenario)


@family("quorums", 5, 6)
def _quorums(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate frequent view changes in cluster sizes for which 2f + 1 is not a safe quorum."""
    return towards_views(rng, scenario)


@family("beyond", 4, 4)
def _beyond(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate more than f Byzantine voters, as a positive control in which the checkers must detect forks."""
    changed = towards_views(rng, scenario)
    attacks = ("certificates", "choose-floor", "equivocate", "hide-lock", "twins", "vote-all")
    return replace(_with_faulty(rng, changed, attacks, 0, rng.randrange(1, 4)), healing=None)


@family("forgers", 4, 5)
def _forgers(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate a Byzantine voter, often the first coordinator, that forges signatures and certificates."""
    chosen = ("short-certificates", "impersonate", "mutate", "bad-timeout", "replay", "witness")
    attacks = tuple(sorted({"short-certificates", *rng.sample(chosen, rng.randint(1, 4))}))
    changed = towards_views(rng, scenario)
    return _with_faulty(rng, changed, attacks, rng.choice((0, 0, 1, 2)))


@family("neighbors", 4, 4)
def _neighbors(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate a Byzantine voter that replays the voters' statements from another cluster."""
    return _with_faulty(rng, scenario, ("other-cluster",), rng.randrange(4))


@family("voters", 4, 5)
def _voters(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate a Byzantine voter that votes twice, forges other voters' ballots and accuses correct voters."""
    attacks = ("double-vote", "false-evidence", "forge-votes")
    return _with_faulty(rng, scenario, attacks, rng.randrange(scenario.voters))


@family("fetchers", 4, 4)
def _fetchers(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate frequent crashes with a Byzantine voter that serves invalid blocks to recovering voters."""
    changed = _with_faulty(rng, towards_disks(rng, scenario, "crashes"), ("bad-fetch",), 0)
    return replace(changed, crashes=CrashFaults(chance=0.1, max_down_ms=500))


@family("attachments", 4, 4)
def _attachments(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate view changes or crashes with a voter that tampers with evidence, even after healing."""
    changed = towards_views(rng, scenario) if rng.random() < 0.5 else towards_disks(rng, scenario, "crashes")
    return _with_faulty(rng, changed, ("bad-attachments",), rng.choice((0, 0, 1, 2)), others="active")


@family("selective", 4, 4, seed_label="truths")
def _selective(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate frequent view changes with a voter that sends valid messages selectively, even after healing."""
    return _with_faulty(rng, towards_views(rng, scenario), ("selective",), rng.randrange(4), others="active")


def _coordinators(attacks: tuple[str, ...], others: str, rng: random.Random, scenario: Scenario) -> Scenario:
    """Return a scenario in which the first coordinator and up to f - 1 other voters run `attacks`."""
    count = rng.randint(1, max_byzantine_faults(scenario.voters))
    return _with_faulty(
        rng, scenario, attacks, 0, *sorted(rng.sample(range(1, scenario.voters), count - 1)), others=others
    )


# Coordinators that propose invalid blocks, use wrong timestamps, or censor commands even after healing.
family("bad-blocks", seed_label="liars")(partial(_coordinators, ("bad-block", "certificates", "vote-all"), ""))
family("clocks")(partial(_coordinators, ("bad-time", "certificates", "vote-all"), ""))
family("censors")(partial(_coordinators, ("censor",), "active"))


@family("epoch-crashes")
def _epoch_crashes(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate membership changes combined with frequent crashes."""
    while not scenario.epochs:
        scenario = draw_mixed(rng, scenario.seed, 4, 7)
    return replace(scenario, faulty=(), crashes=CrashFaults(chance=0.3, max_down_ms=20))


@family("membership")
def _membership(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate joins, removals and upgrades with Byzantine voters, often at a size where the next join raises f."""
    voters = rng.choice((1, 2, 3, 3, 4, 5, 6, 6))
    return towards_membership(rng, with_protocol(rng, draw_mixed(rng, scenario.seed, voters, voters)))


@family("approvers", 4, 7)
def _approvers(_rng: random.Random, scenario: Scenario) -> Scenario:
    """Add approvers, and attackers that impersonate them, to a random scenario."""
    # Approvers need time to enroll after the first partitions, and to vote before a voting window closes.
    longer = replace(scenario, fault_ms=7_000, window_ms=5_000, max_events=40_000)
    return replace(longer, statements=120, proposals=12, is_unanimous=True)


@family("permits", 4, 7)
def _permits(_rng: random.Random, scenario: Scenario) -> Scenario:
    """Add permit requests to a random scenario. Byzantine voters allow every tool call."""
    return replace(scenario, suspects=8, is_unanimous=True)


@family("liveness")
def _liveness(rng: random.Random, scenario: Scenario) -> Scenario:
    """Check liveness after a random scenario, while Byzantine voters keep attacking and cast no votes."""
    healing = replace(draw_healing(rng, scenario.voters, scenario.faulty), others="active")
    return replace(scenario, spares=0, epochs=(), healing=healing, window_ms=0, is_unanimous=True, checks_liveness=True)


@family("offenders")
def _offenders(rng: random.Random, scenario: Scenario) -> Scenario:
    """Add agents whose calls are denied, and Byzantine voters that try to cause or prevent their quarantine."""
    faulty = scenario.faulty or (Faulty(0, ("vote-all",)),)
    healing = replace(draw_healing(rng, scenario.voters, faulty), others="active")
    scenario = replace(scenario, offenders=3, lock_targets=rng.random() < 0.5)
    return replace(scenario, faulty=faulty, spares=0, epochs=(), healing=healing, window_ms=20_000)


@family("offenders-and-functions")
def _offenders_and_functions(rng: random.Random, scenario: Scenario) -> Scenario:
    """Add voter functions to the family "offenders". Often all of them reject everything, or all of them hang."""
    behaviors = rng.choice((("rejects",), ("hangs",), BEHAVIORS))
    functions = tuple(
        VoterFunction(position, rng.choice(behaviors), rng.choice((0, 2_000))) for position in range(scenario.voters)
    )
    return replace(_offenders(rng, scenario), functions=functions)


@family("late-votes", 4, 5)
def _late_votes(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate voter functions and attacks on late votes, in runs that are long enough to commit many late votes."""
    changed = _with_faulty(rng, scenario, (), rng.randrange(scenario.voters))
    changed = replace(changed, fault_ms=8_000, proposals=30, suspects=6, has_reviews=True, max_events=40_000)
    return with_functions(rng, with_protocol(rng, replace(changed, is_unanimous=rng.random() < 0.5)))


@family("lossy")
def _lossy(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate a network with heavy message loss and no Byzantine voters."""
    network = NetworkFaults(max_delay_us=20_000, drop_chance=rng.choice((0.1, 0.3)), slow_chance=0.1, slow_us=400_000)
    return replace(_with_faulty(rng, towards_views(rng, scenario), ()), network=network)


@family("slow")
def _slow(rng: random.Random, scenario: Scenario) -> Scenario:
    """Generate slow links and disks, for all voters, one voter or at random, with no Byzantine voters."""
    voters = scenario.voters

    def times_ms(longest_ms: int) -> tuple[int, ...]:
        usual_ms = int(longest_ms ** rng.random())
        slow_position = rng.randrange(voters)
        return rng.choice(
            (
                (usual_ms,) * voters,
                tuple(usual_ms if place == slow_position else 1 for place in range(voters)),
                tuple(rng.randint(1, usual_ms) for _ in range(voters)),
            )
        )

    longest_ms = 10 * 4 * Scenario.heartbeat_ms
    return Scenario(
        scenario.seed,
        voters,
        ways_ms=times_ms(longest_ms // 2),
        syncs_ms=times_ms(longest_ms),
        paced=4,
        window_ms=3_600_000,
        proposals=0,
        max_events=1_000_000,
    )


for _kind in ("crashes", "wipes", "restores"):
    family(_kind)(partial(towards_disks, wanted=_kind))
