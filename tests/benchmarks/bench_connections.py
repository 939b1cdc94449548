"""Measures what thousands of sidecars that follow a mirror cost one node, and checks that the node serves them all.

Each simulated sidecar has its own name, TLS certificate, connection and conversation of 20 KB. All of them make a call,
stay idle, and make a second call. The node is then killed, and after its restart they all call at once. The node starts
with the usual soft limit of 1,024 open files.

The exit code is 1 if a call is not allowed, a sidecar loses its connection, or the node exceeds `memory_mib`.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import resource
import tempfile
import time
from collections import Counter
from pathlib import Path
from string import ascii_lowercase
from typing import Any

import grpc
from msgspec import Raw, json
from tests.support.enforcer.permits import request_for
from tests.support.node.memory_floods import peak_mib, single_node
from tests.support.policy.conversations import TRUSTING
from tests.support.real_cluster import Cluster
from tests.support.resources import usage_of

from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from replication._util.codec import decode
from replication._util.times import host_time_ms
from replication.api.channels import channel_options
from replication.api.methods import REQUEST_PERMITS_PATH
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import SignedVerdicts
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse, TranscriptPart

POLICY = TRUSTING + 'tools.read_ticket.reads = true\ntools.send_email.content = ["body"]\n'
CALLERS = 50
IDLE_SECONDS = 10
RETRY_SECONDS = 5
"""The average time after which an agent repeats a call that has failed."""

_random = random.Random(0)
_WORDS = ["".join(_random.choices(ascii_lowercase, k=7)) for _ in range(5000)]


class Sidecar:
    """A permit stream to node-1. Its call is allowed only with the conversation, which names the recipient."""

    def __init__(self, cluster: Cluster, number: int, events: Counter[str]) -> None:
        self._cluster = cluster.genesis.cluster
        self._events = events
        self._name = f"sidecar-{number}"
        self._agent = f"agent-{number}"
        certificate, key = cluster.issue(Role.ENFORCER, self._name, agents=(self._agent,))
        credentials = grpc.ssl_channel_credentials((cluster.directory / "ca" / "ca.crt").read_bytes(), key, certificate)
        address = cluster.genesis.epoch.voters[0].address
        self.channel: Any = grpc.aio.secure_channel(address, credentials, channel_options("node-1"))
        self._stream: Any = None
        self._sent = Transcript()
        self._transcript = self._sent.extend([TranscriptEntry(EntryKind.USER, f"Report to {self._agent}@example.com.")])
        for _ in range(9):
            self.read_ticket()

    def read_ticket(self) -> None:
        """Add 2 KB to the conversation."""
        call_id = f"call-{len(self._transcript)}"
        call = TranscriptEntry(EntryKind.CALL, "{}", "read_ticket", call_id)
        result = TranscriptEntry(EntryKind.RESULT, " ".join(_random.choices(_WORDS, k=250)), "read_ticket", call_id)
        self._transcript = self._transcript.extend([call, result])

    async def call(self) -> str:
        """Request a permit, and return `allow` or the cause of the failure."""
        arguments = Raw(b'{"body":"Done.","to":"%b@example.com"}' % self._agent.encode())
        fields = {"enforcer": self._name, "agent": self._agent, "tool": "send_email", "arguments": arguments}
        request = request_for(self._cluster, host_time_ms(), transcript=self._transcript.head, **fields)
        self._stream = self._stream or self.channel.stream_stream(REQUEST_PERMITS_PATH)()
        try:
            await self._send(request.digest, self._sent, request.line)
            while not (response := RequestPermitsResponse.FromString(await self._stream.read())).verdicts:
                if response.missing_transcripts:
                    self._events["uploaded again"] += 1
                    await self._send(request.digest, Transcript())
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            stream, self._stream = self._stream, None
            return str((await stream.code()).name)
        [verdict] = decode(response.verdicts, SignedVerdicts).verdicts
        return str(verdict.code if verdict.value == "error" else verdict.value)

    async def _send(self, digest: str, base: Transcript, *lines: bytes) -> None:
        entries = b"".join(json.encode(entry) + b"\n" for entry in self._transcript.since(len(base)))
        part = TranscriptPart(request=digest, account=self._agent, base=base.head, entries=entries, is_last=True)
        self._sent = self._transcript
        await self._stream.write(RequestPermitsRequest(requests=lines, transcripts=[part]).SerializeToString())


async def measure(cluster: Cluster, count: int, memory_mib: int) -> bool:
    """Print the figures of each phase, and return whether the node served all sidecars within its memory."""
    events = Counter[str]()
    sidecars = [Sidecar(cluster, number, events) for number in range(count)]
    turns = asyncio.Semaphore(CALLERS)

    async def call_in_turn(sidecar: Sidecar) -> None:
        async with turns:
            sidecar.read_ticket()
            outcome = await sidecar.call()
            events[outcome] += 1

    async def call_until_allowed(sidecar: Sidecar) -> None:
        while (outcome := await sidecar.call()) != "allow":
            events[outcome] += 1
            await asyncio.sleep(_random.uniform(0, 2 * RETRY_SECONDS))
        events[outcome] += 1

    async def phase(title: str, *work: Any) -> bool:
        events.clear()
        before = usage_of([cluster.pid("node-1")])
        started = time.monotonic()
        await asyncio.wait_for(asyncio.gather(*work), 600)
        seconds = time.monotonic() - started
        cpu_seconds = usage_of([cluster.pid("node-1")]).cpu_seconds - before.cpu_seconds
        node_mib, *policy_mib = peak_mib(cluster)
        print(
            f"{title}: {seconds:.0f} s, {cpu_seconds:.1f} s of CPU in the node ({cpu_seconds / seconds:.2f} cores), "
            f"peak of {node_mib} MiB in the node and {sum(policy_mib)} MiB in the policy, {dict(events)}",
            flush=True,
        )
        return node_mib + sum(policy_mib) <= memory_mib

    checks = [await phase("First call", *map(call_in_turn, sidecars)), events["allow"] == count]
    checks += [await phase("Idle", asyncio.sleep(IDLE_SECONDS))]
    checks += [await phase("Second call", *map(call_in_turn, sidecars)), events["allow"] == count]
    await asyncio.to_thread(cluster.kill, "node-1")
    await asyncio.to_thread(cluster.start)
    checks += [await phase("All at once after a restart", *map(call_until_allowed, sidecars))]
    await asyncio.gather(*(sidecar.channel.close() for sidecar in sidecars))
    return all(checks) and not events[VerdictCode.CLOCK_SKEW]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sidecars", type=int, default=5000)
    parser.add_argument("--memory-mib", type=int, default=2048)
    options = parser.parse_args()
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if hard_limit < 2 * options.sidecars:
        print(f"NOT RUN: the benchmark needs {2 * options.sidecars} open files")
        return
    with tempfile.TemporaryDirectory() as directory:
        (file := Path(directory, "policy.toml")).write_text(POLICY)
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard_limit))
        with single_node(Path(directory, "c"), options.memory_mib, PolicySettings(PolicyKind.FILE, str(file))) as node:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
            is_served = asyncio.run(measure(node, options.sidecars, options.memory_mib))
    raise SystemExit(not is_served)


if __name__ == "__main__":
    main()
