"""A simulated cluster whose voters change while some of them are cut off, and whose keys can be stolen afterward."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from tests.support.node.small_world import SmallWorld

from acp_harness.simulation.host import Host, copied
from acp_harness.simulation.scenario import EpochChange
from replication.node.core.catch_up import Fetch


class GrowthWorld(SmallWorld):
    """A cluster whose policies approve everything. The spare nodes are stopped until `add` starts them."""

    def __init__(self, voters: int, spares: int = 0, **more: object) -> None:
        self.cut: set[str] = set()
        self._disks = {}
        super().__init__(voters, spares=spares, is_unanimous=True, window_ms=0, **more)
        for name in self.names[voters:]:
            self.hosts[name].stop()
        self.pass_ms(2_000)

    @property
    def size(self) -> int:
        return self.checkers.epoch.n

    def happens(self, condition: Callable[[], object], within_ms: int = 10_000) -> bool:
        """Run until a condition holds or the time is up, and return whether it holds."""
        end_us = self.engine.now_us + 1000 * within_ms
        self.until(lambda: bool(condition()) or self.engine.now_us >= end_us, 2 * within_ms)
        return bool(condition())

    def fetch(self, host: Host, fetch: Fetch) -> None:
        """Fetch only from a host on the same side of the partition."""
        self.engine.after(1000 * fetch.timeout_ms, host.fetched, fetch, [], 0)
        for peer in self.by_voter.get(fetch.peer, ()):
            if self.network.sides.get((host.endpoint, peer.endpoint), True):
                self.engine.after(500, peer.answer_fetch, host.voter, fetch, partial(self._carry_page, host, fetch))

    def _split(self) -> None:
        self.network.sides = {(a, b): (a in self.cut) == (b in self.cut) for a in self.hosts for b in self.hosts}

    def cut_off(self, victims: Sequence[str]) -> None:
        """Separate some hosts from the others, and keep a copy of every disk for `steal_keys`."""
        self.cut = set(victims)
        self._disks = {name: copied(self.hosts[name].disk) for name in self.names}
        self._split()

    def reconnect(self) -> None:
        self.cut = set()
        self._split()
        for host in self.hosts.values():
            self.reconnect_all(host)

    def request(self, kind: str, position: int = 0) -> None:
        """Propose a change at a host that is not cut off."""
        everyone = self.hosts
        self.hosts = {name: host for name, host in everyone.items() if name not in self.cut}
        self._change_voters(EpochChange(0, kind, position), 0)
        self.hosts = everyone

    def change(self, kind: str, position: int = 0) -> bool:
        """Propose a change, and return whether it took effect."""
        before = self.checkers.epoch.number
        self.request(kind, position)
        is_committed = self.happens(lambda: self.checkers.epoch.number > before)
        self.pass_ms(300)
        return is_committed

    def add(self, position: int, *, cut_at_request: Sequence[str] = ()) -> bool:
        """Approve and start a new voter, and return whether it joined."""
        size = self.size
        if not self.change("add", position):
            return False
        self.host(position).restart()
        if cut_at_request:
            self.until(lambda: self.core(position).replica.pending_count > 0)
            self.cut_off(cut_at_request)
        has_joined = self.happens(lambda: self.size > size)
        self.pass_ms(1_000)
        return has_joined

    def steal_keys(self) -> None:
        """Run the first f voters a second time, on their older disks beside the hosts that are cut off.

        The test fails if those hosts then commit a conflicting block.
        """
        for position, name in enumerate(self.names[: self.checkers.epoch.max_faulty]):
            twin = self.hosts[f"{name}-copy"] = Host(self, name, f"{name}-copy", position)
            twin.is_faulty, twin.disk = True, self._disks[name]
            self.by_voter[name].append(twin)
            self.cut.add(twin.endpoint)
        self._split()
        for name in sorted(self.cut):
            self.hosts[name].restart()
        self.pass_ms(2_000)
        for name in sorted(self.cut):
            self.ask(self.hosts[name], "terminate", "payroll", b"{}")
        self.pass_ms(10_000)
