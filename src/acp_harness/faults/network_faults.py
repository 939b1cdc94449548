"""Faults of the network between the nodes, by proxies on every directed link, or by real interfaces.

Clients reach all nodes all the time, unless a fault says otherwise: a client at a cut-off coordinator is the one that
could be lied to.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import fields
from typing import Annotated, Literal

from msgspec import Meta

from acp_harness.faults.fault import DAY, Fault, Milliseconds, NotPossibleError, Share
from acp_harness.faults.nodes import NodeUnderTest
from acp_harness.faults.process_faults import OPERATOR_EXIT, ProcessFault, run_to_its_end
from acp_harness.faults.proxy import CLIENTS, Impairment, links_of, shape_cuts
from replication._util.files import write_private
from replication.admin.ca import load_authority
from replication.api.messages import ClusterStatus
from replication.crypto.roles import Identity, Role

Direction = Literal["both", "outgoing", "incoming"]
Period = Annotated[float, Meta(ge=0.02, le=600)]
Percent = Annotated[float, Meta(ge=0, le=100)]
Targets = str | tuple[str, ...]

SILENCE = Impairment(stall_forward=True, stall_backward=True)


class LinkFault(Fault):
    """Something is wrong with some links. Seen by what the proxies count."""

    needs = "links"
    direction: Direction = "both"

    def affected(self) -> list[tuple[str, str]]:
        return links_of(self.site.voters, self.log.voters, self.direction)

    def impairment(self) -> Impairment:
        """What is wrong with them: what it has settings for."""
        own = self.settings().keys() & {item.name for item in fields(Impairment)}
        return Impairment(**{name: getattr(self, name) for name in own})

    async def begin(self) -> None:
        self.pairs = self.affected()
        if not self.pairs:
            raise NotPossibleError("no link is hit: the cluster is too small for this shape")
        self._before = self.site.links.counts(self.pairs)
        self.impose()

    def impose(self) -> None:
        self.site.links.impose(self.who, self.pairs, self.impairment())

    async def observe(self) -> None:
        seen = self.site.links.counts(self.pairs) - self._before
        for what in ("stalled bytes", "swallowed bytes", "refused", "broken", "lost chunks", "late chunks"):
            if seen[what]:
                self.effect(f"{what} on {len(self.pairs)} links")

    async def end(self) -> None:
        await self.observe()
        if self.log.effects:
            seen = self.site.links.counts(self.pairs) - self._before
            self.effect(f"in total {', '.join(f'{count} {what}' for what, count in seen.items())}")
        self.site.links.lift(self.who)


class Partition(LinkFault):
    """The network falls apart: isolate, halves, ring, bridge or chain; both ways or one way."""

    shape: Literal["isolate", "halves", "ring", "bridge", "chain"] = "isolate"
    how: Literal["stall", "refuse"] = "stall"

    def affected(self) -> list[tuple[str, str]]:
        cuts = shape_cuts(self.shape, self.site.voters, self.log.voters, self.draw)
        if self.direction == "both":
            return cuts
        return [pair for pair in cuts if pair[self.direction == "incoming"] in self.log.voters]

    def impairment(self) -> Impairment:
        return Impairment(refuse=True) if self.how == "refuse" else SILENCE


class Flapping(Partition):
    """A partition that comes and goes."""

    period_seconds: Period = 1.0

    async def go_on(self) -> None:
        while True:
            await asyncio.sleep(self.period_seconds / 2)
            self.site.links.lift(self.who)
            await asyncio.sleep(self.period_seconds / 2)
            self.impose()
            self.effect("the links were cut, healed and cut again")


class Latency(LinkFault, tag="delay"):
    """Everything comes late, with jitter."""

    target: Targets = "all"
    delay_ms: Milliseconds = 50.0
    jitter_ms: Milliseconds = 0.0


class Bandwidth(LinkFault):
    """A narrow line."""

    target: Targets = "all"
    bytes_per_second: Annotated[float, Meta(ge=100)] = 32_000.0


class Loss(LinkFault):
    """Packets get lost: some bytes come a retransmission time-out later, and all behind them."""

    target: Targets = "all"
    loss_share: Share = 0.05
    loss_pause_ms: Milliseconds = 200.0


class HalfOpen(LinkFault):
    """The node's bytes arrive nowhere on any connection, but it gets everything."""

    def impose(self) -> None:
        for pair in self.pairs:
            is_own = pair[0] in self.log.voters
            self.site.links.impose(self.who, [pair], Impairment(stall_forward=is_own, stall_backward=not is_own))


class Clog(LinkFault):
    """Nothing comes through for a while, and then all of it at once."""

    def impairment(self) -> Impairment:
        return Impairment(stall_forward=True, stall_backward=True, clog=True)


class Reset(LinkFault):
    """All connections of the node break with a reset, again and again."""

    period_seconds: Period = 0.5

    async def go_on(self) -> None:
        while True:
            self.site.links.reset(self.pairs)
            await asyncio.sleep(self.period_seconds)


class Forgotten(LinkFault):
    """All connections of the node, and of clients to it, lead nowhere from one moment on, as when a firewall is
    restarted or a laptop wakes up. Nobody closes them, and new ones work: each has to be replaced.
    """

    def affected(self) -> list[tuple[str, str]]:
        return [*super().affected(), *((CLIENTS, voter) for voter in self.log.voters)]

    def impose(self) -> None:
        self._connections = {pair: self._count(pair) for pair in self.pairs}
        self.site.links.forget(self.pairs)

    def _count(self, pair: tuple[str, str]) -> int:
        return self.site.links.counts([pair])["connections"]

    @property
    def _waiting(self) -> list[str]:
        """The links on which nobody has noticed yet."""
        return [" to ".join(pair) for pair, before in self._connections.items() if self._count(pair) == before]

    @property
    def is_complete(self) -> bool:
        return not self._waiting

    async def end(self) -> None:
        await super().end()
        if self._waiting:
            self.violation(f"connections that lead nowhere are still in use: {', '.join(self._waiting)}")


class Cable(Fault):
    """The cable is pulled (real interfaces): the kernel of the node notices what a kernel notices."""

    needs = "namespaces"

    async def strike(self, node: NodeUnderTest) -> None:
        self.site.namespaces.set_cable(node.voter, up=False)

    async def look(self, node: NodeUnderTest) -> None:
        before = self.site.namespaces.traffic(node.voter)
        await asyncio.sleep(0.3)
        if self.site.namespaces.traffic(node.voter) == before:
            self.effect(f"{node.voter}: no byte passed its interface")

    async def heal(self, node: NodeUnderTest) -> None:
        self.site.namespaces.set_cable(node.voter, up=True)


class Blackhole(Fault):
    """Packets between the node and the others vanish (real interfaces), one way or both, and nobody is told."""

    needs = "namespaces"
    direction: Direction = "both"

    def _set(self, *, lost: bool) -> None:
        for source, target in links_of(self.site.voters, self.log.voters, self.direction):
            self.site.namespaces.set_route(source, target, lost=lost)

    async def begin(self) -> None:
        self._set(lost=True)

    async def observe(self) -> None:
        hit = self.log.voters
        for status in (await self.site.survey()).values():
            others = hit if status.node_id not in hit else self.site.voters
            if lost := [voter for voter in others if _misses(status, voter)]:
                self.effect(f"{status.node_id} no longer hears {', '.join(lost)}")

    async def end(self) -> None:
        self._set(lost=False)


class Packets(Fault):
    """Packets are late, lost, doubled, reordered or corrupted (real interfaces, the kernel's netem)."""

    needs = "namespaces"
    delay_ms: Milliseconds = 0.0
    jitter_ms: Milliseconds = 0.0
    loss_percent: Percent = 0.0
    duplicate_percent: Percent = 0.0
    reorder_percent: Percent = 0.0
    corrupt_percent: Percent = 0.0

    async def strike(self, node: NodeUnderTest) -> None:
        shares = {name: getattr(self, f"{name}_percent") for name in ("loss", "duplicate", "reorder", "corrupt")}
        settings = f"delay {self.delay_ms:g}ms {self.jitter_ms:g}ms" if self.delay_ms or self.jitter_ms else ""
        settings += "".join(f" {name} {share:g}%" for name, share in shares.items() if share)
        if not settings:
            raise NotPossibleError("no setting says what should happen to packets")
        self.site.namespaces.set_queue(node.voter, settings)
        self.effect(f"{node.voter}: sends through netem {settings}")

    async def heal(self, node: NodeUnderTest) -> None:
        self.site.namespaces.set_queue(node.voter, "")


class CertificateExpires(ProcessFault):
    """A node's certificate runs out while it serves; nobody takes its connections any more.

    It is started on one that is valid for a few seconds only. When that has expired, the connections are broken: nobody
    may accept the node, and its next start has to be refused. Healed by a new certificate.
    """

    needs = "links"
    valid_seconds: Annotated[float, Meta(ge=1, le=3600)] = 6.0

    async def strike(self, node: NodeUnderTest) -> None:
        await self.take_down(node)
        valid_seconds = self.valid_seconds * self.site.pace  # the start has to fit in
        expiry = time.monotonic() + valid_seconds
        self._put_certificate(node, valid_seconds)
        await super().heal(node)
        await asyncio.sleep(max(expiry + 1.0 - time.monotonic(), 0.0))  # certificates count whole seconds
        self.site.links.reset(links_of(self.site.voters, [node.voter], "both"))

    @property
    def is_complete(self) -> bool:
        return any("no longer hear" in effect.text for effect in self.log.effects)

    async def observe(self) -> None:
        answers = await self.site.survey()
        for voter in self.log.voters:
            if deaf := sorted(status.node_id for status in answers.values() if _misses(status, voter)):
                self.effect(f"{', '.join(deaf)} no longer hear {voter}, whose certificate has expired")

    async def heal(self, node: NodeUnderTest) -> None:
        await node.hold(self.who)
        refused = await run_to_its_end(node)
        self.effect(f"{node.voter}: started again, it ended ({refused})")
        if refused.code != OPERATOR_EXIT or "expired" not in refused.words:
            self.violation(f"{node.voter}: started on an expired certificate, {refused}")
        self._put_certificate(node, 3600.0)
        await super().heal(node)

    def _put_certificate(self, node: NodeUnderTest, seconds: float) -> None:
        genesis = self.site.genesis
        identity = Identity(genesis.cluster, Role.NODE, node.voter)
        signing_key = genesis.epoch.key(node.voter) or b""
        certificate, key = load_authority(self.site.directory).issue(identity, seconds / DAY, signing_key)
        node.node_dir.tls_certificate.write_bytes(certificate)
        write_private(node.node_dir.tls_key, key)


def _misses(status: ClusterStatus, voter: str) -> bool:
    return any(state.id == voter and not state.reachable for state in status.voters)
