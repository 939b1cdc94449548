"""Permits from a real cluster, beside the bare pattern: four processes with mTLS, one CEL rule, one signature a batch,
and nothing else. Both take turns in short rounds, so that they meet the same load of the machine.

    python -m tests.benchmarks.bench_permits [SECONDS]
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial
from hashlib import sha256
from pathlib import Path
from statistics import median
from typing import Any

import cel
import grpc
from msgspec.json import decode, encode
from nacl.signing import SigningKey
from tests.support.permits import bank_cluster
from tests.support.real_cluster import Cluster, until

from replication.admin import enrollment
from replication.admin.provision import configure
from replication.api.channels import SERVER_KEEPALIVE, channel_options
from replication.client import open_directory
from replication.crypto.merkle import merkle_root
from replication.crypto.roles import Role
from replication.gate.gate import Gate
from replication.node.directory import NodeDirectory
from replication.permits.client import PermitClient, PermitEnforcer, ToolCall
from replication.policy.settings import PolicySettings

KEY = SigningKey(bytes(32))
ARGUMENTS = {"amount": 900, "to": "x" * 40}
ROUNDS = 5
Ask = Callable[[], Awaitable[object]]


def root(requests: Sequence[str], votes: Sequence[bool]) -> bytes:
    return merkle_root(sha256(raw.encode()).digest() + bytes([vote]) for raw, vote in zip(requests, votes, strict=True))


async def bare_voter(node_dir: NodeDirectory) -> None:
    rule = cel.compile("arguments.amount < 1000")
    server = grpc.aio.server(options=SERVER_KEEPALIVE)

    async def ask(batches: AsyncIterator[bytes], _: object) -> AsyncIterator[bytes]:
        async for batch in batches:
            requests = decode(batch)
            votes = [rule.execute(decode(raw)) for raw in requests]
            yield encode([votes, KEY.sign(root(requests, votes)).signature.hex()])

    handler = grpc.method_handlers_generic_handler("Bare", {"Ask": grpc.stream_stream_rpc_method_handler(ask)})
    server.add_generic_rpc_handlers([handler])
    pair = node_dir.tls_key.read_bytes(), node_dir.tls_certificate.read_bytes()
    tls = grpc.ssl_server_credentials([pair], node_dir.tls_authority.read_bytes(), True)
    port = server.add_secure_port("127.0.0.1:0", tls)
    await server.start()
    print(port, flush=True)
    await server.wait_for_termination()


class BareStream:
    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self.waiting = asyncio.Queue[tuple[str, asyncio.Queue[bool]]]()
        self.task = asyncio.create_task(self.run())

    async def run(self) -> None:
        self.waiting.put_nowait(await self.waiting.get())  # connect when it is first needed
        call = self.channel.stream_stream("/Bare/Ask")(wait_for_ready=True)
        while True:
            batch = [await self.waiting.get(), *(self.waiting.get_nowait() for _ in range(self.waiting.qsize()))]
            requests = [raw for raw, _ in batch]
            await call.write(encode(requests))
            votes, signature = decode(await call.read())
            KEY.verify_key.verify(root(requests, votes), bytes.fromhex(signature))
            for (_, verdicts), vote in zip(batch, votes, strict=True):
                verdicts.put_nowait(vote)


def bare_enforcer(cluster: Cluster, ports: dict[str, int]) -> Ask:
    own = open_directory(cluster.directory, "enforcer")
    tls = grpc.ssl_channel_credentials(own.authority, own.private_key, own.certificate)
    streams = [BareStream(grpc.aio.secure_channel(f"127.0.0.1:{ports[id]}", tls, channel_options(id))) for id in ports]

    async def ask() -> None:
        asked = encode({"agent": "agent-7", "id": time.time_ns(), "tool": "pay", "arguments": ARGUMENTS}).decode()
        verdicts = asyncio.Queue[bool]()
        for stream in streams:
            stream.waiting.put_nowait((asked, verdicts))
        assert all([await verdicts.get() for _ in range(3)])

    return ask


def real_enforcer(cluster: Cluster, name: str) -> PermitEnforcer:
    node_dir = cluster.directory / name
    asked = enrollment.request(node_dir, cluster.directory / "genesis.json", Role.ENFORCER, name)
    enrollment.finish(node_dir, enrollment.sign(cluster.directory, asked, Role.ENFORCER, agents=["*"])[1])
    return PermitEnforcer(node_dir, Gate.of(cluster.directory))


async def compare(title: str, seconds: float, *sides: Sequence[Ask]) -> None:
    async def keep_asking(ask: Ask, laps: list[float], end: float) -> None:
        while (began := time.perf_counter()) < end:
            await ask()
            laps.append(time.perf_counter() - began)

    for ask in {ask for side in sides for ask in side}:  # hundreds of handshakes at once would time out
        await asyncio.wait_for(ask(), 60)
    results = [(side, list[float]()) for side in sides]
    for side, laps in results * ROUNDS:
        await asyncio.gather(*(keep_asking(ask, laps, time.perf_counter() + seconds / ROUNDS) for ask in side))
    figures = [(1000 * median(laps), len(side) * len(laps) / sum(laps)) for side, laps in results]
    ratios = (f"{real / bare:6.2f}" for bare, real in zip(figures[0], figures[-1], strict=True) if len(sides) > 1)
    print(f"{title:32}", *(f"{ms:9.1f} ms {rate:6.0f}/s" for ms, rate in figures), *ratios, flush=True)


async def measure(cluster: Cluster, ports: dict[str, int], seconds: float) -> None:
    enforcers = [real_enforcer(cluster, f"host-{number}") for number in range(64)]
    bare = [bare_enforcer(cluster, ports)]
    real = [partial(enforcer.admit, "agent-7", ToolCall("pay", ARGUMENTS)) for enforcer in enforcers]
    print(f"{'p50 and rate':32} {'bare pattern':>21} {'PermitEnforcer':>21} {'ratios':>13}")
    await compare("one enforcer, one call", seconds, bare, real[:1])
    await compare("one enforcer, 64 calls", seconds, bare * 64, real[:1] * 64)
    await compare("64 enforcers, one call each", seconds, [bare_enforcer(cluster, ports) for _ in real], real)
    await asyncio.gather(*(enforcer.close() for enforcer in enforcers[1:]))
    cluster.kill("node-4")
    await compare("one call, one real voter down", seconds, bare, real[:1])
    (refusing := cluster.directory / "refusing.toml").write_text('[default]\nvote = "reject"\nreason = "a lie"\n')
    configure(cluster.node_dir("node-4"), policy=PolicySettings("cel", str(refusing)))
    cluster.start_one("node-4")
    await compare("one call, one real voter lies", seconds, bare, real[:1])
    await enforcers[0].close()


def main(seconds: float) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(bank_cluster(Path(stack.enter_context(tempfile.TemporaryDirectory())), 60))
        ports = {}
        began = time.monotonic()
        for node in cluster.ids:
            command = [sys.executable, "-m", "tests.benchmarks.bench_permits", "voter", str(cluster.node_dir(node))]
            # A session of its own, as nodes have: Linux shares the processors out by sessions.
            process: Any = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
            )
            stack.callback(process.kill)
            ports[node] = int(process.stdout.readline())
        with PermitClient.of(cluster.directory) as monitors:
            for calls in (1, 64):
                ask = partial(monitors.apermit, "agent-7", "pay", ARGUMENTS)
                asyncio.run(compare(f"PermitClient.apermit, {calls} under way", seconds, [ask] * calls))
        asyncio.run(measure(cluster, ports, seconds))
        with cluster.client() as client:
            entries = until(lambda: client.audit_entries(event_type="verdicts").items, "verdicts are on record", 120)
        print(f"entries on record after {time.monotonic() - began:.0f} s: {len(entries)}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["voter"]:
        asyncio.run(bare_voter(NodeDirectory(Path(sys.argv[2]))))
    else:
        main(float(sys.argv[1]) if sys.argv[1:] else 5.0)
