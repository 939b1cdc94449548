"""Measures what each kind of call costs a busy node, and calculates the resources that a fleet needs.

A node that is mostly idle spends more CPU time on each call than a busy node, so only a saturated node shows the
capacity. In a fleet with one sidecar for each agent, no two calls share a message. So each simulated sidecar has its
own TLS certificate and connection, and sends one request while the node is paused. The node then works off all of them.

Limited and reviewed calls need the whole cluster, so concurrent callers make them through a real sidecar.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import count, repeat
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from msgspec import Raw, json
from tests.benchmarks.calls.conversations import RESULT_BYTES, TOOLS, Conversation
from tests.benchmarks.calls.engines import Meter, measure_idle
from tests.benchmarks.calls.report import figure, table
from tests.support.enforcer.fleet_load import CALLERS, CONVERSATION_CALLS, Kind, Load, RunningFleet, running_fleet
from tests.support.enforcer.permits import request_for
from tests.support.real_cluster import WAIT_SECONDS, Cluster

from agent_consensus.collection.builder import TranscriptBuilder
from agent_consensus.formats.transcripts import Transcript
from agent_consensus.values import encode_arguments
from replication._util.codec import decode
from replication.api import methods
from replication.api.channels import channel_options
from replication.api.messages.tool_calls.permits import ProbePermitRequest
from replication.api.messages.tool_calls.verdicts import ListSeenAgentsRequest
from replication.node.setup.config import NodeConfig, read_config
from replication.node.setup.memory import MemorySizes
from replication.protocol.crypto.roles import Role
from replication.protocol.ledger.quotas import Part, nominal_size
from replication.protocol.ledger.state import REMEMBERED_DAYS
from replication.protocol.schema.tool_calls.permits import SignedVerdicts, VerdictValue
from replication.protocol.schema.tool_calls.transcript_cache import TranscriptCache
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse, TranscriptPart

NODE = "node-4"
"""The node that is measured. It is not the coordinator, so a pause changes no view."""

SIDECARS = 100
FLEET_SIZES = (100, 1_000, 10_000)
SECONDS_BETWEEN_CALLS = 10
"""The pace of each agent, around the clock."""

MIX = {"Ordinary": 0.98, "Within a limit": 0.01, "Reviewed": 0.01}
KEPT_BYTES_PER_CALL = 3000 * MIX["Reviewed"]
"""What stays charged after a checkpoint: the short record of each review."""

MAX_NODE_LOAD = 0.5
"""The part of a core to plan for. A node runs on one core, and needs the rest for bursts, archives and catching up."""


class Cost(NamedTuple):
    """What one call takes: CPU seconds and verdict log bytes of one node, and bytes of all shares of the audit log."""

    node: float
    policy: float
    verdict_log: float
    audit_log: float


class SimulatedSidecar:
    """A permit stream to `NODE`, for one agent. Each call adds `RESULT_BYTES` to the agent's conversation."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self._cluster = cluster.genesis.cluster
        self._name, self._agent = f"simulated-{number}", f"agent-{number}"
        certificate, key = cluster.issue(Role.ENFORCER, self._name, agents=(self._agent,))
        credentials = grpc.ssl_channel_credentials((cluster.directory / "ca/ca.crt").read_bytes(), key, certificate)
        voter = cluster.genesis.epoch.get(NODE)
        assert voter is not None
        self.channel = grpc.aio.secure_channel(voter.address, credentials, channel_options(NODE))
        self._stream: Any = None
        self._builder = TranscriptBuilder()
        self.begin("connecting")

    def begin(self, name: str) -> None:
        """Start a new conversation."""
        self._conversation = Conversation(self._agent, f"{name}-{self._name}", 0, RESULT_BYTES)
        self._sent = Transcript()

    def next_message(self) -> bytes:
        call = self._conversation.next_call()
        transcript = self._builder.from_request(call.conversation, call.messages or [], TOOLS)
        request = request_for(
            self._cluster,
            time.time_ns() // 10**6,
            enforcer=self._name,
            agent=self._agent,
            tool=call.tool,
            arguments=Raw(encode_arguments(call.arguments)),
            transcript=transcript.head,
            conversation=call.conversation,
            withdrawal=secrets.token_hex(16),
            review=secrets.token_hex(16),
        )
        entries = b"".join(json.encode(entry) + b"\n" for entry in transcript.since(len(self._sent)))
        part = TranscriptPart(
            request=request.digest, account=self._agent, base=self._sent.head, entries=entries, is_last=True
        )
        self._sent = transcript
        return RequestPermitsRequest(requests=[request.line], transcripts=[part]).SerializeToString()

    async def send(self, message: bytes) -> None:
        self._stream = self._stream or self.channel.stream_stream(methods.REQUEST_PERMITS_PATH)()
        await self._stream.write(message)

    async def receive(self) -> None:
        response = RequestPermitsResponse.FromString(await self._stream.read())
        (verdict,) = decode(response.verdicts, SignedVerdicts).verdicts
        assert verdict.value == VerdictValue.ALLOW, verdict


async def saturate(pid: int, sidecars: list[SimulatedSidecar], bursts: int) -> int:
    """Let every sidecar make a call in each burst, and return the number of calls."""
    for _ in range(bursts):
        messages = [sidecar.next_message() for sidecar in sidecars]
        async with asyncio.timeout(WAIT_SECONDS):
            os.kill(pid, signal.SIGSTOP)
            try:
                await asyncio.gather(*map(SimulatedSidecar.send, sidecars, messages))
            finally:
                os.kill(pid, signal.SIGCONT)
            await asyncio.gather(*map(SimulatedSidecar.receive, sidecars))
    return bursts * len(sidecars)


async def make_calls(load: Load, kind: Kind, calls: int) -> int:
    await load.run(repeat(kind, calls))
    assert not load.diverted, load.diverted
    return calls


async def log_bytes(fleet: RunningFleet) -> tuple[int, int]:
    """Return the size of the verdict log of `NODE`, and the bytes that all voters have used of their shares."""
    await asyncio.sleep(1)  # A node accepts one probe per second.
    await fleet.admin.call(ListSeenAgentsRequest(page_size=1), node=NODE)  # Flushes the verdict log.
    used = {}
    for node in fleet.cluster.ids:
        probe = await fleet.admin.call(ProbePermitRequest(secrets.token_hex(16), time.time_ns() // 10**6), node=node)
        used[node] = {quota.quota: quota.used for quota in probe.health.quotas}
    return used[NODE]["verdict_log"], sum(quotas["audit_log_share"] for quotas in used.values())


async def cost_of(fleet: RunningFleet, meter: Meter, work: Callable[[], Awaitable[int]]) -> Cost:
    """Return the cost per call of some work, which returns its number of calls."""
    before = await log_bytes(fleet)
    start = meter.settle()
    calls = await work()
    await asyncio.sleep(1)  # The node writes its verdict log.
    cpu = meter.used_since(start)
    sizes = (after - earlier for after, earlier in zip(await log_bytes(fleet), before, strict=True))
    return Cost(*(total / calls for total in (cpu["node"], cpu.get("policy", 0), *sizes)))


def cached_bytes(results: int) -> int:
    """Return what a node's cache charges for an agent with one conversation that has this number of tool results."""
    call = Conversation("agent", "cached", results * RESULT_BYTES // 1000).next_call()
    transcript = TranscriptBuilder().from_request(call.conversation, call.messages or [], TOOLS)
    cache = TranscriptCache()
    cache.keep(call.agent, transcript, now=0)
    return cache.used_bytes


@dataclass(frozen=True)
class Sizing:
    """A linear extrapolation from the measured cost of each kind of call in `MIX`."""

    costs: dict[str, Cost]
    idle_cores: float
    config: NodeConfig
    default_audit_log_mib: int

    def tables(self) -> list[str]:
        costs = [
            [
                title,
                *(f"{figure(1000 * seconds)} ms" for seconds in cost[:2]),
                *(f"{size / 1000:.1f} KB" for size in cost[2:]),
            ]
            for title, cost in self.costs.items()
        ]
        columns = [self._column(agents) for agents in FLEET_SIZES]
        needs = [[title, *(column[title] for column in columns)] for title in columns[0]]
        ceilings = {
            "The default `audit_log_mib`": self.default_audit_log_mib / self._audit_log_mib(1),
            "The default `memory_mib`": self._cached_agents(self.config.memory_mib, cached_bytes(CONVERSATION_CALLS)),
            "Half of the node's core": (MAX_NODE_LOAD - self.idle_cores) / self._per_second(1).node,
        }
        in_order = sorted(ceilings, key=ceilings.__getitem__)
        return [
            table(["Measured, per call", "Node", "Its policy", "Verdict log", "Audit log"], costs),
            table(["Extrapolated", *(f"{agents:,} agents" for agents in FLEET_SIZES)], needs),
            table(["Resource", "Agents that use it up"], [[title, figure(ceilings[title])] for title in in_order]),
        ]

    def _column(self, agents: int) -> dict[str, str]:
        rate = self._per_second(agents)
        column = {
            "Cores for each node": f"{self.idle_cores + rate.node:.2f}",
            "Cores for its policy": f"{rate.policy:.2f}",
        }
        for results in CONVERSATION_CALLS, 100:
            size = cached_bytes(results)
            memory_mib = next(mib for mib in count(512, 256) if self._cached_agents(mib, size) >= agents)
            column[f"`memory_mib` for conversations of {results * RESULT_BYTES // 1000} KB"] = f"{memory_mib:,}"
        return column | {
            "`permits.max_log_mib` for one day": figure(rate.verdict_log * 86_400 / 2**20),
            "`audit_log_mib`": figure(self._audit_log_mib(agents)),
        }

    def _per_second(self, agents: int) -> Cost:
        parts = ([share * value for value in self.costs[title]] for title, share in MIX.items())
        return Cost(*(sum(values) * agents / SECONDS_BETWEEN_CALLS for values in zip(*parts, strict=True)))

    def _audit_log_mib(self, agents: int) -> float:
        """Return the size of which the kept records and the calls of two hours fill a third of the shares."""
        kept = KEPT_BYTES_PER_CALL * agents / SECONDS_BETWEEN_CALLS * 86_400 * (REMEMBERED_DAYS + 1)
        return 3 * (kept + self._per_second(agents).audit_log * 7_200) / nominal_size(1, 1, Part.SHARE)

    def _cached_agents(self, memory_mib: int, agent_bytes: int) -> int:
        return MemorySizes.of(replace(self.config, memory_mib=memory_mib)).transcript_bytes // agent_bytes


async def measure_sizing(directory: Path, calls: int) -> Sizing:
    """Measure a cluster with the default settings. Each concurrent caller makes `calls` calls of each slow kind."""
    async with running_fleet(directory, sidecars=1) as fleet:
        cluster = fleet.cluster
        pid = cluster.local.children[cluster.node_dir(NODE)].pid
        meter = Meter(node=[pid])
        # The first calls create grants. No conversation ends, because revocations would add to the measured cost.
        load = Load(fleet.hosts, CALLERS, lambda slot, _: f"caller-{slot}", length=sys.maxsize)
        await make_calls(load, Kind.READ, CALLERS)
        measure_idle([meter])

        sidecars = [SimulatedSidecar(cluster, number) for number in range(SIDECARS)]
        try:
            for sidecar in sidecars:  # Hundreds of concurrent handshakes can time out.
                await sidecar.send(sidecar.next_message())
                await sidecar.receive()
                sidecar.begin("measured")
            costs = {"Ordinary": await cost_of(fleet, meter, partial(saturate, pid, sidecars, 2 * calls))}
        finally:
            await asyncio.gather(*(sidecar.channel.close() for sidecar in sidecars))
        for title, kind in ("Within a limit", Kind.LIMITED), ("Reviewed", Kind.REVIEWED):
            costs[title] = await cost_of(fleet, meter, partial(make_calls, load, kind, calls * CALLERS))
        config = read_config(cluster.node_dir(NODE) / "config.toml")
        return Sizing(costs, meter.idle_cores["node"], config, cluster.genesis.epoch.rules.audit_log_mib)
