"""Families of scenarios: each seed again draws everything, but of one kind.

A fault that is drawn once in a hundred seeds is looked for in a family where it is drawn each time.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from acp_harness.simulation.scenario import (
    CrashFaults,
    Faulty,
    NetworkFaults,
    Scenario,
    draw_healing,
    draw_mixed,
    towards_disks,
    towards_views,
)
from replication.consensus.rules import max_byzantine_faults

Change = Callable[[random.Random, Scenario], Scenario]

FAMILIES: Final[dict[str, Callable[[int], Scenario]]] = {}
"""What draws the scenario of a seed, by the name of the family."""


def family(name: str, lowest: int = 4, highest: int = 7) -> Callable[[Change], Change]:
    """What the function below makes of any scenario with so many voters is a family."""

    def drawn(change: Change, seed: int) -> Scenario:
        rng = random.Random(f"family/{name}/{seed}")
        return change(rng, draw_mixed(rng, seed, lowest, highest))

    def register(change: Change) -> Change:
        FAMILIES[name] = partial(drawn, change)
        return change

    return register


def _with(
    rng: random.Random, scenario: Scenario, attacks: tuple[str, ...], *positions: int, others: str = ""
) -> Scenario:
    """The same with these voters faulty to the end. The correct ones are healed; `others` is for the rest."""
    faulty = tuple(Faulty(position, attacks) for position in positions)
    healing = draw_healing(rng, scenario.voters, faulty)
    healing = replace(healing, others=others or healing.others)
    return replace(scenario, faulty=faulty, spares=0, epochs=(), healing=healing)


@family("views", 4, 4)
def _views(rng: random.Random, scenario: Scenario) -> Scenario:
    """Many views, and faulty voters that want a fork."""
    return towards_views(rng, scenario)


@family("quorums", 5, 6)
def _quorums(rng: random.Random, scenario: Scenario) -> Scenario:
    """The same where 2f + 1 is not a safe quorum, with the network in two halves."""
    return towards_views(rng, scenario)


@family("beyond", 4, 4)
def _beyond(rng: random.Random, scenario: Scenario) -> Scenario:
    """More than f voters have twins and vote for everything: then the cluster must fork, or the checkers are blind."""
    changed = towards_views(rng, scenario)
    attacks = ("certificates", "choose-floor", "equivocate", "hide-lock", "twins", "vote-all")
    return replace(_with(rng, changed, attacks, 0, rng.randrange(1, 4)), healing=None)


@family("forgers", 4, 5)
def _forgers(rng: random.Random, scenario: Scenario) -> Scenario:
    """Faulty voters that forge, one of them the first coordinator."""
    chosen = ("short-certificates", "impersonate", "mutate", "bad-timeout", "replay", "witness")
    attacks = tuple(sorted({"short-certificates", *rng.sample(chosen, rng.randint(1, 4))}))
    changed = towards_views(rng, scenario)
    return _with(rng, changed, attacks, rng.choice((0, 0, 1, 2)))


@family("neighbors", 4, 4)
def _neighbors(rng: random.Random, scenario: Scenario) -> Scenario:
    """A faulty voter that has what all of them signed in another cluster."""
    return _with(rng, scenario, ("other-cluster",), rng.randrange(4))


@family("voters", 4, 5)
def _voters(rng: random.Random, scenario: Scenario) -> Scenario:
    """A faulty voter that votes twice, in others' names, and accuses them."""
    attacks = ("double-vote", "false-evidence", "forge-votes")
    return _with(rng, scenario, attacks, rng.randrange(scenario.voters))


@family("fetchers", 4, 4)
def _fetchers(rng: random.Random, scenario: Scenario) -> Scenario:
    """Voters that are often away, and one that gives them false blocks."""
    changed = _with(rng, towards_disks(rng, scenario, "crashes"), ("bad-fetch",), 0)
    return replace(changed, crashes=CrashFaults(chance=0.1, max_down_ms=500))


@family("attachments", 4, 4)
def _attachments(rng: random.Random, scenario: Scenario) -> Scenario:
    """Many views or crashes, and a voter that tampers with evidence, also after the faults."""
    changed = towards_views(rng, scenario) if rng.random() < 0.5 else towards_disks(rng, scenario, "crashes")
    return _with(rng, changed, ("bad-attachments",), rng.choice((0, 0, 1, 2)), others="active")


@family("truths", 4, 4)
def _truths(rng: random.Random, scenario: Scenario) -> Scenario:
    """Many views, and a voter that tells the truth to whom it likes, and goes on doing so after the faults."""
    return _with(rng, towards_views(rng, scenario), ("selective",), rng.randrange(4), others="active")


def _coordinators(attacks: tuple[str, ...], others: str, rng: random.Random, scenario: Scenario) -> Scenario:
    """The first coordinator does this, and perhaps others too."""
    count = rng.randint(1, max_byzantine_faults(scenario.voters))
    return _with(rng, scenario, attacks, 0, *sorted(rng.sample(range(1, scenario.voters), count - 1)), others=others)


# Blocks that lie; blocks from the future and the past; and commands that are left out, also after the faults.
family("liars")(partial(_coordinators, ("bad-block", "certificates", "vote-all"), ""))
family("clocks")(partial(_coordinators, ("bad-time", "certificates", "vote-all"), ""))
family("censors")(partial(_coordinators, ("censor",), "active"))


@family("epoch-crashes")
def _epoch_crashes(rng: random.Random, scenario: Scenario) -> Scenario:
    """Changes of the voter set, and crashes at every turn."""
    while not scenario.epochs:
        scenario = draw_mixed(rng, scenario.seed, 4, 7)
    return replace(scenario, faulty=(), crashes=CrashFaults(chance=0.3, max_down_ms=20))


@family("approvers", 4, 7)
def _approvers(_rng: random.Random, scenario: Scenario) -> Scenario:
    """Approvers and thieves of their keys, beside whatever else goes wrong."""
    # Long enough to be enrolled after the first partitions, and to speak before a window closes.
    longer = replace(scenario, fault_ms=7_000, window_ms=5_000, max_events=40_000)
    return replace(longer, statements=120, proposals=12, is_unanimous=True)


@family("permits", 4, 7)
def _permits(_rng: random.Random, scenario: Scenario) -> Scenario:
    """An enforcer asks for permits, beside whatever else goes wrong. Faulty voters allow everything."""
    return replace(scenario, suspects=8, is_unanimous=True)


@family("liveness")
def _liveness(rng: random.Random, scenario: Scenario) -> Scenario:
    """Any faults, and then the liveness invariants, while the faulty voters go on attacking and cast no votes."""
    healing = replace(draw_healing(rng, scenario.voters, scenario.faulty), others="active")
    return replace(scenario, spares=0, epochs=(), healing=healing, window_ms=0, is_unanimous=True, checks_liveness=True)


@family("lossy")
def _lossy(rng: random.Random, scenario: Scenario) -> Scenario:
    """A network that loses much, and no faulty voter."""
    network = NetworkFaults(max_delay_us=20_000, drop_chance=rng.choice((0.1, 0.3)), slow_chance=0.1, slow_us=400_000)
    return replace(_with(rng, towards_views(rng, scenario), ()), network=network)


@family("slow")
def _slow(rng: random.Random, scenario: Scenario) -> Scenario:
    """Nobody is faulty, and lines and disks are slow: all of them, those of one voter, or each as it likes."""
    voters = scenario.voters

    def times_ms(longest_ms: int) -> tuple[int, ...]:
        usual_ms = int(longest_ms ** rng.random())
        one = rng.randrange(voters)
        return rng.choice(
            (
                (usual_ms,) * voters,
                tuple(usual_ms if place == one else 1 for place in range(voters)),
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
        max_backoff=6,
        proposals=0,
        max_events=1_000_000,
    )


for _kind in ("crashes", "wipes", "restores"):
    family(_kind)(partial(towards_disks, wanted=_kind))
