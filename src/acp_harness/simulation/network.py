"""The simulated network: delay, loss, duplication, reordering, partitions and resets, for each directed link.

`World` passes each message to `Network.send`, which drops it or schedules its delivery according to the scenario's
`NetworkFaults`. When the fault phase ends, `World` puts the healed voters into `calm`. The links between those voters
then lose nothing and keep their order, so that the run can demand progress from them.
"""

from __future__ import annotations

import random

from acp_harness.simulation.host import Environment, Host
from replication.protocol.ordering.messages import Message


class Network:
    """The simulated network that delivers messages between hosts.

    A Byzantine voter can have a *twin*, which is a second host with the same key. An *endpoint* names one host.
    """

    def __init__(self, world: Environment) -> None:
        self.blocked: set[tuple[str, str]] = set()
        """The (source, target) pairs of voters whose link is blocked in that direction."""
        self.calm: frozenset[str] = frozenset()
        """The voters whose links to each other have been healed."""
        self.alone = False
        """Whether all voters outside the healed set are unreachable."""
        self.sides: dict[tuple[str, str], bool] = {}
        """Whether each pair of endpoints is connected, by default true. This restricts a twin to some of the voters."""
        self._world = world
        self._engine = world.engine
        self._faults = world.scenario.network
        self._rng = random.Random(f"network/{world.scenario.seed}")
        self._last_arrival_us: dict[tuple[str, str], int] = {}
        # Each voter's permanent latency to the center of the network. A message is delayed by the sum of its sender's
        # and its receiver's.
        self._latencies_us = {
            name: 1000 * way_ms for name, way_ms in zip(world.names, world.scenario.ways_ms, strict=False)
        }

    def send(self, source: Host, voter: str, message: Message) -> None:
        for target in self._world.by_voter.get(voter, ()):
            if target is not source and self.sides.get((source.endpoint, target.endpoint), True):
                self._carry(source, target, message)

    def can_talk(self, source: str, target: str) -> bool:
        """Return whether messages from `source` can currently reach `target`."""
        if source in self.calm and target in self.calm:
            return True
        return not (self.calm and self.alone) and (source, target) not in self.blocked

    def delay_us(self, sender: str, voter: str) -> int | None:
        """Return a random delay for a message in microseconds, or None if the message is lost."""
        faults = self._faults
        rng = self._rng
        fired = self._engine.fired
        if not self.can_talk(sender, voter):
            fired["network: partition"] += 1
            return None
        path_us = self._latencies_us.get(sender, 0) + self._latencies_us.get(voter, 0)
        if sender in self.calm and voter in self.calm:
            return path_us + rng.randint(100, 2_000)
        if faults.drop_chance and rng.random() < faults.drop_chance:
            fired["network: drop"] += 1
            return None
        delay = rng.randint(faults.min_delay_us, faults.max_delay_us)
        if faults.slow_chance and rng.random() < faults.slow_chance:
            fired["network: slow"] += 1
            delay += rng.randrange(faults.slow_us)
        return path_us + delay

    def _carry(self, source: Host, target: Host, message: Message) -> None:
        engine = self._engine
        faults = self._faults
        sender = source.voter
        delay = self.delay_us(sender, target.voter)
        if delay is None:
            self._world.lost(sender, target.voter)
            return
        arrival = engine.now_us + delay
        if faults.fifo or sender in self.calm:
            link = (source.endpoint, target.endpoint)
            arrival = self._last_arrival_us[link] = max(arrival, self._last_arrival_us.get(link, 0))
        elif delay > faults.max_delay_us and not self._latencies_us:
            engine.fired["network: reorder"] += 1
        engine.after(arrival - engine.now_us, self._world.deliver, sender, target, message)
        if faults.duplicate_chance and not self.calm and self._rng.random() < faults.duplicate_chance:
            engine.fired["network: duplicate"] += 1
            engine.after(arrival - engine.now_us + delay, self._world.deliver, sender, target, message)
