"""Tests that a slow coordinator is replaced even if it never times out, and that other slowness does not replace it.

The simulations use the default timeouts and eight proposals per second, spread over all voters.
"""

from __future__ import annotations

from typing import Any

import pytest

from acp_harness.simulation.host import Host
from acp_harness.simulation.scenario import NetworkFaults, Scenario
from acp_harness.simulation.signatures import fast_signatures
from acp_harness.simulation.world import World
from replication.protocol.ordering.messages import CommandOffer, Message, Proposed

pytestmark = pytest.mark.slow

MAX_VIEW_CHANGES = 2
"""The view changes allowed in a slow cluster. Two equally slow successors show that the coordinator is not the cause.
"""


class HoldsBlocksBack(Host):
    """A coordinator that sends each block late."""

    hold_ms = 700

    def send(self, to: str, message: Message) -> None:
        if isinstance(message, Proposed):
            self.engine.after(self.hold_ms * 1000, super().send, to, message)
        else:
            super().send(to, message)


class FarAway(Host):
    """A voter with high latency to all other voters."""

    def send(self, to: str, message: Message) -> None:
        self.engine.after(150_000, super().send, to, message)

    def receive(self, sender: str, message: Message) -> None:
        self.engine.after(150_000, super().receive, sender, message)


class HidesProposals(Host):
    """A voter that sends its proposals to every voter except the coordinator, which delays the votes on them."""

    def send(self, to: str, message: Message) -> None:
        hidden = isinstance(message, CommandOffer) and b"proposal" in bytes(message.command)[:200]
        if not (hidden and to == "m0"):
            super().send(to, message)


def last_view(seconds: int, special: dict[str, type[Host]], **changes: Any) -> int:
    """Simulate four voters, with the host classes in `special`, and return the highest view at the end."""

    class Changed(World):
        def _make_hosts(self) -> dict[str, Host]:
            return {name: special.get(name, Host)(self, name, name, place) for place, name in enumerate(self.names)}

    changes = {"network": NetworkFaults(), "sync_us": (100, 300), **changes}
    scenario = Scenario(1, 4, proposals=8 * seconds, fault_ms=1000 * seconds, max_events=10_000_000, **changes)
    with fast_signatures():
        world = Changed(scenario)
        result = world.run()
    assert result.violations == ()
    assert result.height > seconds // 2, "the cluster must keep committing blocks"
    return max(host.core.replica.view for host in world.hosts.values() if host.core is not None)


@pytest.mark.parametrize("hold_ms", [300, 700])
def test_slow_coordinator_is_replaced_exactly_once(hold_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HoldsBlocksBack, "hold_ms", hold_ms)
    assert last_view(40, {"m0": HoldsBlocksBack}) == 1


@pytest.mark.parametrize(
    "slow",
    [{"network": NetworkFaults(min_delay_us=70_000, max_delay_us=90_000)}, {"sync_us": (45_000, 55_000)}],
    ids=["network", "disks"],
)
def test_uniformly_slow_cluster_stops_replacing_coordinators(slow: dict[str, Any]) -> None:
    assert last_view(80, {}, **slow) <= MAX_VIEW_CHANGES


@pytest.mark.parametrize("special", [FarAway, HidesProposals])
def test_slow_or_byzantine_follower_causes_no_view_change(special: type[Host]) -> None:
    assert last_view(40, {"m3": special}) == 0
