"""Tests that network trouble does not slow the cluster down once it is over (PROTOCOL.md §7).

The simulations use the default timeouts. Each test prints the simulated time that it has measured.
"""

from __future__ import annotations

import pytest

from acp_harness.simulation.host import Host
from acp_harness.simulation.scenario import EpochChange, NetworkFaults, Scenario
from acp_harness.simulation.world import World
from replication.node.core.state_machine import Core
from replication.protocol.ledger.state import FinishedProposal

pytestmark = pytest.mark.usefixtures("fast_signatures")

FAILOVER_SECONDS = 1.5
FIRST_DECISION_SECONDS = 2.0


def slow(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.slow)


class TroubledCluster(World):
    """A running cluster whose network and voters the test controls. The voters in `unborn` have never started."""

    has_power_cuts = False

    def __init__(self, seed: int, voters: int = 4, unborn: tuple[int, ...] = ()) -> None:
        super().__init__(Scenario(seed, voters, proposals=0, window_ms=3_600_000, is_unanimous=True))
        self.has_faults = False
        self.all = list(self.hosts.values())
        for place, host in enumerate(self.all):
            if place not in unborn:
                host.boot()
        self.wait(1)
        self.decide()

    @property
    def client(self) -> Host:
        """The host at which clients propose."""
        return [host for host in self.all if host.core is not None][-1]

    @property
    def core(self) -> Core:
        assert self.client.core is not None
        return self.client.core

    def wait(self, seconds: float) -> None:
        end_us = self.engine.now_us + int(seconds * 1e6)
        self.engine.after(end_us - self.engine.now_us, lambda: None)
        self.engine.run(end_us, max_events=10**9)
        assert not self.engine.violations, self.engine.violations[0]

    def propose(self) -> str:
        return f"r{self.ask(self.client, 'quarantine', f'agent-{self._asked}', b'{}')}"

    def decide(self) -> float:
        """Submit a proposal, and return the seconds until its decision."""
        began_us = self.engine.now_us
        request = self.propose()
        while not any(isinstance(item, FinishedProposal) for item in self.client.store.state.requested(request)):
            assert self.engine.now_us - began_us < 600e6, "the proposal was not decided"
            self.wait(0.05)
        return (self.engine.now_us - began_us) / 1e6

    def set_network(self, faults: NetworkFaults) -> None:
        self.network._faults = faults

    def lose(self, chance: float, seconds: int, until_turn_of: Host | None = None) -> None:
        """Lose messages while a client proposes every ten seconds, and then heal the network."""
        self.set_network(NetworkFaults(drop_chance=chance))
        for _ in range(seconds // 10):
            self.propose()
            self.wait(10)
        while until_turn_of is not None and self.core.replica.coordinator != until_turn_of.voter:
            if not self.waiting:
                self.propose()
            self.wait(0.5)
        assert self.core.replica.pacemaker.timeout_scale > 2, "the loss must have raised the timeouts"
        self.set_network(NetworkFaults())

    def crash_coordinators(self, count: int = 1) -> None:
        """Stop the coordinator and its next successors."""
        replica = self.core.replica
        for view in range(replica.view, replica.view + count):
            self.hosts[replica.epoch.ids[view % replica.epoch.n]].stop()

    def require_decision(self, within_seconds: float, what: str) -> None:
        seconds = self.decide()
        print(f"{what}: {seconds:.2f} s")
        assert seconds <= within_seconds


def after_loss(seed: int, voters: int = 4, chance: float = 0.7, seconds: int = 120) -> TroubledCluster:
    """Return a cluster that has just had lost messages while all its spare voters were absent, and is whole again."""
    cluster = TroubledCluster(seed, voters)
    epoch = cluster.core.replica.epoch
    absent = cluster.all[1 : 1 + epoch.n - epoch.quorum]
    for host in absent:
        host.stop()
    cluster.lose(chance, seconds)
    for host in absent:
        host.boot()
    return cluster


@pytest.mark.parametrize(
    ("seed", "voters", "chance", "decisions"),
    [
        (0, 4, 0.7, 3),
        (1, 4, 0.85, 0),
        *(slow(seed, 4, 0.7, 3) for seed in range(1, 4)),
        slow(0, 4, 0.5, 3),
        slow(0, 6, 0.7, 0),
        slow(0, 7, 0.7, 3),
        slow(0, 10, 0.7, 0),
    ],
)
def test_failover_after_loss_and_a_healthy_minute_takes_about_a_second(
    seed: int, voters: int, chance: float, decisions: int
) -> None:
    cluster = after_loss(seed, voters, chance)
    cluster.wait(60)
    for _ in range(decisions):
        cluster.decide()
    cluster.crash_coordinators()
    cluster.require_decision(FAILOVER_SECONDS, f"failover of {voters} voters after {chance:.0%} loss")


@pytest.mark.parametrize(
    ("seed", "voters", "chance"),
    [
        (0, 4, 0.85),
        *(slow(seed, 4, 0.85) for seed in range(1, 4)),
        slow(0, 4, 0.7),
        slow(0, 4, 0.95),
        slow(0, 6, 0.85),
        slow(0, 7, 0.85),
    ],
)
@pytest.mark.parametrize("is_its_turn", [False, True])
def test_first_decision_after_long_loss_does_not_wait_for_the_absent_voter(
    seed: int, voters: int, chance: float, is_its_turn: bool
) -> None:
    cluster = TroubledCluster(seed, voters)
    cluster.all[1].stop()
    cluster.lose(chance, 300, cluster.all[1] if is_its_turn else None)
    cluster.require_decision(FIRST_DECISION_SECONDS, f"first decision of {voters} voters after {chance:.0%} loss")


def test_first_decision_of_three_voters_after_loss_is_prompt() -> None:
    after_loss(0, 3, 0.85).require_decision(FIRST_DECISION_SECONDS, "first decision of 3 voters")


def test_coordinator_that_was_never_heard_is_not_waited_for() -> None:
    cluster = TroubledCluster(0, unborn=(1,))
    cluster.lose(0.85, 60, cluster.all[1])
    cluster.require_decision(FIRST_DECISION_SECONDS, "first decision without a voter that never started")


def test_voter_that_returns_after_a_long_absence_and_crashes_is_replaced_promptly() -> None:
    cluster = TroubledCluster(0)
    absent = cluster.all[1]
    absent.stop()
    cluster.lose(0.7, 120, absent)
    cluster.wait(60)
    while cluster.core.replica.view % 4:  # Until the absent voter is the next coordinator.
        cluster.hosts[cluster.core.replica.coordinator].pause(3_000_000)
        cluster.wait(5)
    absent.boot()
    cluster.wait(1)
    cluster.all[0].pause(3_000_000)
    cluster.wait(4)
    assert cluster.core.replica.coordinator == absent.voter
    cluster.crash_coordinators()
    cluster.require_decision(FIRST_DECISION_SECONDS, "failover from a voter that has just returned")


@pytest.mark.parametrize(("voters", "dead"), [(7, 2), slow(10, 3)])
def test_several_dead_coordinators_in_a_row_cost_at_most_a_second_each(voters: int, dead: int) -> None:
    cluster = after_loss(0, voters, seconds=60)
    cluster.wait(30)
    cluster.crash_coordinators(dead)
    cluster.require_decision(dead + 0.5, f"failover past {dead} dead coordinators")


def test_first_coordinator_of_a_new_epoch_is_skipped_if_it_is_long_gone() -> None:
    cluster = TroubledCluster(0, 5)
    cluster.all[0].stop()
    cluster.lose(0.7, 60)
    cluster.decide()
    cluster._change_voters(EpochChange(0, "reweight", 2), 0)
    while not cluster.core.replica.epoch.number:
        cluster.wait(0.05)
    assert cluster.core.replica.coordinator == cluster.all[0].voter
    cluster.require_decision(FAILOVER_SECONDS, "first decision of a new epoch")


def test_dead_voter_leaves_the_contacts_quickly_after_loss() -> None:
    cluster = after_loss(1, chance=0.85)
    cluster.wait(20)
    assert len(cluster.core.contacts.in_contact(cluster.client.local_ms())) == 3
    cluster.all[1].stop()
    cluster.wait(2.1)
    assert cluster.all[1].voter not in cluster.core.contacts.in_contact(cluster.client.local_ms())


def test_timeouts_return_to_normal_in_a_quiet_cluster() -> None:
    cluster = after_loss(0)
    cluster.decide()
    cluster.decide()
    cluster.wait(60)
    assert cluster.core.replica.pacemaker.timeout_scale == 1


@pytest.mark.parametrize(("least_ms", "most_ms"), [(1_500, 1_500), slow(100, 5_000)])
def test_network_that_turns_slow_for_good_keeps_deciding_under_one_coordinator(least_ms: int, most_ms: int) -> None:
    cluster = TroubledCluster(0)
    cluster.all[1].stop()
    cluster.set_network(NetworkFaults(min_delay_us=1000 * least_ms, max_delay_us=1000 * most_ms))
    for _ in range(4):
        cluster.decide()
    view = cluster.core.replica.view
    for _ in range(3):
        cluster.wait(30)
        cluster.require_decision(7 * most_ms / 1000, f"decision with delays of up to {most_ms} ms")
    assert cluster.core.replica.view == view
