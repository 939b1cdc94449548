"""Network faults between nodes, injected through a TCP proxy on each directed link or through real interfaces.

Unless a fault specifies otherwise, clients can still reach every node. This tests that a partitioned coordinator does
not return uncommitted results to its clients.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import fields
from typing import Annotated, Literal

from msgspec import Meta

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.kinds.fault import Fault, Requirement
from acp_harness.faults.kinds.process_faults import OPERATOR_EXIT, ProcessFault, run_until_exit
from acp_harness.faults.settings import DAY, Milliseconds, UnitFraction
from acp_harness.faults.testbed.nodes import NodeUnderTest
from acp_harness.faults.testbed.proxy import CLIENTS, Impairment, links_touching, partition_links
from replication._util.files import write_private
from replication.admin.enrollment.ca import load_ca
from replication.api.messages.cluster import ClusterStatus
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.errors import CertificateExpiredError

Direction = Literal["both", "outgoing", "incoming"]
Period = Annotated[float, Meta(ge=0.02, le=600)]
Percent = Annotated[float, Meta(ge=0, le=100)]
Targets = str | tuple[str, ...]

FULL_STALL = Impairment(stall_forward=True, stall_backward=True)


class LinkFault(Fault):
    """The base class of faults that impair proxied links. The proxies' counters show whether the fault took effect."""

    requires = Requirement.PROXIES
    direction: Direction = "both"
    """The links to affect: the links that the target nodes open (`outgoing`), accept (`incoming`), or both."""

    def affected_links(self) -> list[tuple[str, str]]:
        """Return the directed links that this fault affects."""
        return links_touching(self.cluster.voters, self.log.voters, self.direction)

    def impairment(self) -> Impairment:
        """Return the impairment to apply, built from the fault's settings that `Impairment` also has."""
        shared = self.settings().keys() & {item.name for item in fields(Impairment)}
        return Impairment(**{name: getattr(self, name) for name in shared})

    async def inject(self) -> None:
        self.pairs = self.affected_links()
        if not self.pairs:
            raise InjectionError(f"the {self.kind} fault affects no links; use a larger cluster or a different target")
        self._before = self.cluster.links.counts(self.pairs)
        self.impair()

    def impair(self) -> None:
        """Apply the fault to the affected links."""
        self.cluster.links.impair(self.fault_id, self.pairs, self.impairment())

    async def observe(self) -> None:
        counts = self.cluster.links.counts(self.pairs) - self._before
        for counter in ("stalled bytes", "swallowed bytes", "refused", "broken", "lost chunks", "late chunks"):
            if counts[counter]:
                self.record_effect(f"{counter} on {len(self.pairs)} links")

    async def heal(self) -> None:
        await self.observe()
        if self.log.effects:
            counts = self.cluster.links.counts(self.pairs) - self._before
            self.record_effect(f"in total {', '.join(f'{count} {counter}' for counter, count in counts.items())}")
        self.cluster.links.restore(self.fault_id)


class Partition(LinkFault):
    """Partitions the network between the nodes."""

    shape: Literal["isolate", "halves", "ring", "bridge", "chain"] = "isolate"
    """The topology of the partition.

    `isolate` separates the target nodes from all other nodes. `halves` splits the cluster into two halves. `bridge`
    splits the other nodes into two groups that can both reach only the first target node. `ring` arranges the nodes in
    a circle in random order, and `chain` arranges them in a line. In both shapes, each node can reach only its
    neighbors.
    """
    mode: Literal["stall", "refuse"] = "stall"
    """The behavior of a cut link: `stall` holds back all bytes, and `refuse` resets connections."""

    def affected_links(self) -> list[tuple[str, str]]:
        cuts = partition_links(self.shape, self.cluster.voters, self.log.voters, self.rng)
        if self.direction == "both":
            return cuts
        # A pair is (source, target), so the index selects the target for "incoming" and the source for "outgoing".
        return [pair for pair in cuts if pair[self.direction == "incoming"] in self.log.voters]

    def impairment(self) -> Impairment:
        return Impairment(refuse=True) if self.mode == "refuse" else FULL_STALL


class FlappingPartition(Partition):
    """Repeatedly creates and heals a network partition."""

    period_seconds: Period = 1.0
    """The length of one cycle of partitioning and healing, in seconds."""

    async def repeat(self) -> None:
        while True:
            await asyncio.sleep(self.period_seconds / 2)
            self.cluster.links.restore(self.fault_id)
            await asyncio.sleep(self.period_seconds / 2)
            self.impair()
            self.record_effect("the links were cut, healed and cut again")


class Latency(LinkFault):
    """Adds latency to the links. Bytes are never reordered."""

    target: Targets = "all"
    delay_ms: Milliseconds = 50.0
    """The fixed one-way delay, in milliseconds."""
    jitter_ms: Milliseconds = 0.0
    """The maximum random delay that is added to `delay_ms`, in milliseconds."""


class Bandwidth(LinkFault):
    """Limits the bandwidth of the links."""

    target: Targets = "all"
    bytes_per_second: Annotated[float, Meta(ge=100)] = 32_000.0
    """The limit for each direction of each connection, in bytes per second."""


class PacketLoss(LinkFault):
    """Emulates packet loss under TCP: a lost chunk and all bytes behind it wait for a retransmission."""

    target: Targets = "all"
    loss_fraction: UnitFraction = 0.05
    """The fraction of chunks that are lost, from 0 to 1."""
    retransmit_ms: Milliseconds = 200.0
    """The delay until a lost chunk is retransmitted, in milliseconds."""


class HalfOpen(LinkFault):
    """Holds back every byte that the node sends on any connection, while the node still receives normally."""

    def impair(self) -> None:
        for pair in self.pairs:
            is_outgoing = pair[0] in self.log.voters
            self.cluster.links.impair(
                self.fault_id, [pair], Impairment(stall_forward=is_outgoing, stall_backward=not is_outgoing)
            )


class Clog(LinkFault):
    """Buffers all traffic on the links, and delivers it in one burst when the fault is healed."""

    def impairment(self) -> Impairment:
        return Impairment(stall_forward=True, stall_backward=True, clog=True)


class ConnectionReset(LinkFault):
    """Repeatedly resets all connections between the node and its peers."""

    period_seconds: Period = 0.5
    """The time between resets, in seconds."""

    async def repeat(self) -> None:
        while True:
            self.cluster.links.reset(self.pairs)
            await asyncio.sleep(self.period_seconds)


class StaleConnections(LinkFault):
    """Silently discards all traffic on the node's existing peer and client connections, as a restarted firewall does.

    New connections work. Nodes and clients must detect and replace every stale connection.
    """

    def affected_links(self) -> list[tuple[str, str]]:
        return [*super().affected_links(), *((CLIENTS, voter) for voter in self.log.voters)]

    def impair(self) -> None:
        self._connections = {pair: self._count(pair) for pair in self.pairs}
        self.cluster.links.make_stale(self.pairs)

    def _count(self, pair: tuple[str, str]) -> int:
        return self.cluster.links.counts([pair])["connections"]

    @property
    def _links_not_reconnected(self) -> list[str]:
        """The affected links on which no new connection has been opened yet."""
        return [" to ".join(pair) for pair, before in self._connections.items() if self._count(pair) == before]

    @property
    def is_complete(self) -> bool:
        return not self._links_not_reconnected

    async def heal(self) -> None:
        await super().heal()
        if self._links_not_reconnected:
            self.record_violation(f"stale connections were not replaced: {', '.join(self._links_not_reconnected)}")


class LinkDown(Fault):
    """Takes the node's network link down, as if its cable were unplugged."""

    requires = Requirement.NAMESPACES

    async def inject_node(self, node: NodeUnderTest) -> None:
        self.cluster.namespaces.set_link(node.voter, up=False)

    async def observe_node(self, node: NodeUnderTest) -> None:
        before = self.cluster.namespaces.traffic(node.voter)
        await asyncio.sleep(0.3)
        if self.cluster.namespaces.traffic(node.voter) == before:
            self.record_effect(f"{node.voter}: no traffic on its interface")

    async def heal_node(self, node: NodeUnderTest) -> None:
        self.cluster.namespaces.set_link(node.voter, up=True)


class Blackhole(Fault):
    """Silently drops packets between the node and its peers with a blackhole route."""

    requires = Requirement.NAMESPACES
    direction: Direction = "both"
    """The packets to drop: packets from the target nodes (`outgoing`), to the target nodes (`incoming`), or both."""

    def _set(self, *, lost: bool) -> None:
        for source, target in links_touching(self.cluster.voters, self.log.voters, self.direction):
            self.cluster.namespaces.set_route(source, target, lost=lost)

    async def inject(self) -> None:
        self._set(lost=True)

    async def observe(self) -> None:
        targets = self.log.voters
        for status in (await self.cluster.survey()).values():
            others = targets if status.node_id not in targets else self.cluster.voters
            if lost := [voter for voter in others if _reports_unreachable(status, voter)]:
                self.record_effect(f"{status.node_id} cannot reach {', '.join(lost)}")

    async def heal(self) -> None:
        self._set(lost=False)


class Netem(Fault):
    """Delays, drops, duplicates, reorders or corrupts the node's outgoing packets with the Linux netem queue.

    Requires the `tc` program and a kernel with netem. Set at least one key to a nonzero value.
    """

    requires = Requirement.NAMESPACES
    delay_ms: Milliseconds = 0.0
    """The delay of each packet, in milliseconds."""
    jitter_ms: Milliseconds = 0.0
    """The random variation of the delay, in milliseconds."""
    loss_percent: Percent = 0.0
    """The percentage of packets to drop."""
    duplicate_percent: Percent = 0.0
    """The percentage of packets to duplicate."""
    reorder_percent: Percent = 0.0
    """The percentage of packets to reorder. Requires `delay_ms`."""
    corrupt_percent: Percent = 0.0
    """The percentage of packets to corrupt."""

    async def inject_node(self, node: NodeUnderTest) -> None:
        percentages = {name: getattr(self, f"{name}_percent") for name in ("loss", "duplicate", "reorder", "corrupt")}
        settings = f"delay {self.delay_ms:g}ms {self.jitter_ms:g}ms" if self.delay_ms or self.jitter_ms else ""
        settings += "".join(f" {name} {percent:g}%" for name, percent in percentages.items() if percent)
        if not settings:
            raise InjectionError("the netem fault has no nonzero setting; set a delay or a percentage")
        self.cluster.namespaces.set_netem(node.voter, settings)
        self.record_effect(f"{node.voter}: applied netem {settings}")

    async def heal_node(self, node: NodeUnderTest) -> None:
        self.cluster.namespaces.set_netem(node.voter, "")


class CertificateExpiry(ProcessFault):
    """Lets the node's TLS certificate expire while the node is running.

    The harness restarts the node with a short-lived TLS certificate, and resets its connections after the expiry. Peers
    must reject the node, and the node must refuse to start again. Healing installs a valid TLS certificate.
    """

    requires = Requirement.PROXIES
    valid_seconds: Annotated[float, Meta(ge=1, le=3600)] = 6.0
    """The lifetime of the short-lived TLS certificate, in seconds. It must cover the node's startup time."""

    async def inject_node(self, node: NodeUnderTest) -> None:
        self._is_rejected = False
        await self.take_down(node)
        valid_seconds = self.valid_seconds * self.cluster.slowdown  # must cover the node's startup
        expiry = time.monotonic() + valid_seconds
        self._install_certificate(node, valid_seconds)
        await super().heal_node(node)
        await asyncio.sleep(max(expiry + 1.0 - time.monotonic(), 0.0))  # X.509 times have 1 s resolution.
        self.cluster.links.reset(links_touching(self.cluster.voters, [node.voter], "both"))

    @property
    def is_complete(self) -> bool:
        return self._is_rejected

    async def observe(self) -> None:
        statuses = (await self.cluster.survey()).values()
        for voter in self.log.voters:
            if peers := sorted(status.node_id for status in statuses if _reports_unreachable(status, voter)):
                self._is_rejected = True
                self.record_effect(f"{', '.join(peers)} cannot reach {voter}, whose TLS certificate has expired")

    async def heal_node(self, node: NodeUnderTest) -> None:
        await node.keep_down(self.fault_id)
        refused = await run_until_exit(node)
        self.record_effect(f"{node.voter}: exited when restarted with the expired TLS certificate ({refused})")
        if refused.code != OPERATOR_EXIT or CertificateExpiredError.reason not in refused.output:
            self.record_violation(
                f"{node.voter} must refuse to start with an expired TLS certificate, but the result was {refused}"
            )
        self._install_certificate(node, 3600.0)
        await super().heal_node(node)

    def _install_certificate(self, node: NodeUnderTest, seconds: float) -> None:
        identity = Identity(self.cluster.genesis.cluster, Role.NODE, node.voter)
        certificate, key = load_ca(self.cluster.directory).issue(identity, seconds / DAY)
        node.node_dir.tls_certificate.write_bytes(certificate)
        write_private(node.node_dir.tls_key, key)


def _reports_unreachable(status: ClusterStatus, voter: str) -> bool:
    """Return whether a node's status lists `voter` as unreachable."""
    return any(state.id == voter and not state.reachable for state in status.voters)
