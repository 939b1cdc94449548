"""A simulated cluster of real nodes that a test drives step by step, with no faults unless the test adds them."""

from __future__ import annotations

from collections.abc import Callable

from acp_harness.simulation.host import Host
from acp_harness.simulation.scenario import Scenario
from acp_harness.simulation.world import World, describe_hosts
from replication.node.core.state_machine import Core


class SmallWorld(World):
    """A booted simulated cluster without background clients. Use it inside `fast_signatures`."""

    def __init__(self, voters: int = 4, **more: object) -> None:
        super().__init__(Scenario(1, voters, proposals=0, **more))  # type: ignore[arg-type]
        for host in self.hosts.values():
            host.boot()
        self.until(
            lambda: not any(core.replica.is_voter and core.replica.signing_disabled_reason for core in self.cores)
        )

    @property
    def cores(self) -> list[Core]:
        """The cores of the running voters, in voter order."""
        return [host.core for host in self.hosts.values() if host.core is not None]

    def host(self, place: int) -> Host:
        """Return the host of the voter at an index."""
        return self.hosts[self.names[place]]

    def core(self, place: int) -> Core:
        """Return the core of the voter at an index, which must be running."""
        core = self.host(place).core
        assert core is not None, f"{self.names[place]} is down"
        return core

    def until(self, condition: Callable[[], bool], within_ms: int = 60_000) -> None:
        """Run until a condition holds, and fail the test on an invariant violation or a timeout."""
        self.engine.run(self.engine.now_us + within_ms * 1000, max_events=self.engine.events + 200_000, stop=condition)
        assert not self.engine.violations, self.engine.violations[0]
        assert condition(), describe_hosts(self.hosts.values())

    def pass_ms(self, time_ms: int) -> None:
        """Advance simulated time, and fail the test on an invariant violation."""
        self.engine.run(self.engine.now_us + time_ms * 1000, max_events=self.engine.events + 200_000)
        assert not self.engine.violations, self.engine.violations[0]

    def propose(self, place: int = 0, action: str = "quarantine", target: str = "agent-7") -> None:
        """Submit a client's proposal at the voter at an index."""
        self.ask(self.host(place), action, target, b'{"score":0.97}')

    def decide(self, place: int = 0) -> None:
        """Submit a proposal and run until every running voter has decided it."""
        goal = max(core.replica.height for core in self.cores) + 1
        self.propose(place)
        self.until(lambda: all(core.replica.height >= goal and not core.application.state.open for core in self.cores))
