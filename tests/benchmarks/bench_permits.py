"""Compares permit latency and throughput on a real cluster with a minimal baseline.

Usage: `python -m tests.benchmarks.bench_permits [SECONDS | arguments]`

The baseline consists only of four processes with mTLS, one CEL rule and one signature per batch. The cluster and the
baseline alternate in short rounds, so that both run under the same machine load.

The column `PermitClient` is what an agent gets, through the sidecar. The column `PermitEnforcer` is the part of that
work between the sidecar and the voters, which is the part that the baseline has too. The ratios compare those two.

With `arguments`, the benchmark instead compares two clusters that differ only in `permits.log_arguments`.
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

from acp_harness.faults.hosts import add_host
from agent_consensus.calls import ToolCall
from agent_consensus.values import encode_arguments
from replication.admin.enrollment.provision import configure
from replication.api.channels import SERVER_KEEPALIVE, channel_options
from replication.client import ClientConfig
from replication.crypto.merkle import merkle_root
from replication.crypto.roles import Role
from replication.gate.gate import Gate
from replication.node.setup.directory import NodeDirectory
from replication.permits.enforcer import PermitEnforcer
from replication.policy.settings import PolicyKind, PolicySettings

KEY = SigningKey(bytes(32))
ARGUMENTS = {"amount": 900, "to": "x" * 40}
POLICY = '[tools.pay]\ncontent = ["amount"]\nknown.to = ["x*"]\nreview = "args.amount >= 1000"\n'
ROUNDS = 5
Request = Callable[[], Awaitable[object]]


def root(requests: Sequence[str], votes: Sequence[bool]) -> bytes:
    return merkle_root(sha256(raw.encode()).digest() + bytes([vote]) for raw, vote in zip(requests, votes, strict=True))


async def baseline_voter(node_dir: NodeDirectory) -> None:
    rule = cel.compile("arguments.amount < 1000")
    server = grpc.aio.server(options=SERVER_KEEPALIVE)

    async def handle(batches: AsyncIterator[bytes], _: object) -> AsyncIterator[bytes]:
        async for batch in batches:
            requests = decode(batch)
            votes = [rule.execute(decode(raw)) for raw in requests]
            yield encode([votes, KEY.sign(root(requests, votes)).signature.hex()])

    handler = grpc.method_handlers_generic_handler(
        "Baseline", {"Request": grpc.stream_stream_rpc_method_handler(handle)}
    )
    server.add_generic_rpc_handlers([handler])
    pair = node_dir.tls_key.read_bytes(), node_dir.tls_certificate.read_bytes()
    tls = grpc.ssl_server_credentials([pair], node_dir.ca_certificate_file.read_bytes(), True)
    port = server.add_secure_port("127.0.0.1:0", tls)
    await server.start()
    print(port, flush=True)
    await server.wait_for_termination()


class BaselineStream:
    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self.waiting = asyncio.Queue[tuple[str, asyncio.Queue[bool]]]()
        self.task = asyncio.create_task(self.run())

    async def run(self) -> None:
        self.waiting.put_nowait(await self.waiting.get())  # Connect on the first request.
        call = self.channel.stream_stream("/Baseline/Request")(wait_for_ready=True)
        while True:
            batch = [await self.waiting.get(), *(self.waiting.get_nowait() for _ in range(self.waiting.qsize()))]
            requests = [raw for raw, _ in batch]
            await call.write(encode(requests))
            votes, signature = decode(await call.read())
            KEY.verify_key.verify(root(requests, votes), bytes.fromhex(signature))
            for (_, verdicts), vote in zip(batch, votes, strict=True):
                verdicts.put_nowait(vote)


def baseline_enforcer(cluster: Cluster, ports: dict[str, int]) -> Request:
    config = ClientConfig.from_directory(cluster.directory, "enforcer")
    tls = grpc.ssl_channel_credentials(config.ca_certificate, config.private_key, config.certificate)
    streams = [
        BaselineStream(grpc.aio.secure_channel(f"127.0.0.1:{ports[id]}", tls, channel_options(id))) for id in ports
    ]

    async def request() -> None:
        payload = encode({"agent": "agent-7", "id": time.time_ns(), "tool": "pay", "arguments": ARGUMENTS}).decode()
        verdicts = asyncio.Queue[bool]()
        for stream in streams:
            stream.waiting.put_nowait((payload, verdicts))
        assert all([await verdicts.get() for _ in range(3)])

    return request


def real_enforcer(cluster: Cluster, name: str) -> PermitEnforcer:
    node_dir = cluster.directory / name
    add_host(cluster.directory, node_dir, Role.ENFORCER, name, agents=["*"])
    return PermitEnforcer(node_dir, Gate.from_directory(cluster.directory))


async def compare(title: str, seconds: float, *sides: Sequence[Request]) -> None:
    async def send_until(request: Request, latencies: list[float], end: float) -> None:
        while (started := time.perf_counter()) < end:
            await request()
            latencies.append(time.perf_counter() - started)

    # Connect sequentially, because hundreds of concurrent handshakes time out.
    for request in {request for side in sides for request in side}:
        await asyncio.wait_for(request(), 60)
    results = [(side, list[float]()) for side in sides]
    for side, latencies in results * ROUNDS:
        await asyncio.gather(
            *(send_until(request, latencies, time.perf_counter() + seconds / ROUNDS) for request in side)
        )
    figures = [(1000 * median(latencies), len(side) * len(latencies) / sum(latencies)) for side, latencies in results]
    ratios = (f"{real / baseline:6.2f}" for baseline, real in zip(figures[0], figures[1], strict=True))
    columns = [f"{ms:9.1f} ms {rate:6.0f}/s" for ms, rate in figures]
    print(f"{title:32}", *columns[:2], *ratios, *columns[2:], flush=True)


async def measure(cluster: Cluster, ports: dict[str, int], seconds: float) -> None:
    enforcers = [real_enforcer(cluster, f"host-{number}") for number in range(64)]
    baseline = [baseline_enforcer(cluster, ports)]
    call = ToolCall(agent="agent-7", tool="pay", arguments=encode_arguments(ARGUMENTS))
    real = [partial(enforcer.admit, call) for enforcer in enforcers]
    client = [partial(cluster.permits().apermit, "agent-7", "pay", ARGUMENTS)]
    print(f"{'p50 and rate':32} {'baseline':>21} {'PermitEnforcer':>21} {'ratios':>13} {'PermitClient':>21}")
    await compare("one enforcer, one call", seconds, baseline, real[:1], client)
    await compare("one enforcer, 64 calls", seconds, baseline * 64, real[:1] * 64, client * 64)
    await compare("64 enforcers, one call each", seconds, [baseline_enforcer(cluster, ports) for _ in real], real)
    await asyncio.gather(*(enforcer.close() for enforcer in enforcers[1:]))
    cluster.kill("node-4")
    await compare("one call, one voter down", seconds, baseline, real[:1], client)
    (deny_all := cluster.directory / "deny-all.toml").write_text('[tools."*"]\ndeny = true\n')
    configure(cluster.node_dir("node-4"), policy=PolicySettings(PolicyKind.FILE, str(deny_all)))
    cluster.start_node("node-4")
    await compare("one call, one voter denies all", seconds, baseline, real[:1], client)
    await enforcers[0].close()


def main(seconds: float) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(
            bank_cluster(Path(stack.enter_context(tempfile.TemporaryDirectory())), 60, POLICY)
        )
        ports = {}
        started = time.monotonic()
        for node in cluster.ids:
            command = [sys.executable, "-m", "tests.benchmarks.bench_permits", "voter", str(cluster.node_dir(node))]
            # Start a new session, as nodes do, because Linux divides CPU time between sessions.
            process: Any = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
            )
            stack.callback(process.kill)
            ports[node] = int(process.stdout.readline())
        asyncio.run(measure(cluster, ports, seconds))
        with cluster.client() as client:
            entries = until(
                lambda: client.audit_entries(event_type="verdicts").items, "verdicts are in the audit log", 120
            )
        print(f"verdict audit entries after {time.monotonic() - started:.0f} s: {len(entries)}")


async def measure_logging(clusters: Sequence[Cluster], seconds: float) -> None:
    enforcers = [real_enforcer(cluster, "host") for cluster in clusters]
    print(f"{'p50 and rate':32} {'not logged':>21} {'logged':>21} {'ratios':>13}")
    for size, calls in ((200, 1), (200, 64), (8000, 1)):
        arguments = encode_arguments({**ARGUMENTS, "body": "word " * (size // 5)})
        call = ToolCall(agent="agent-7", tool="pay", arguments=arguments, conversation="ticket-41")
        sides = ([partial(enforcer.admit, call)] * calls for enforcer in enforcers)
        await compare(f"body of {size} bytes, {calls} at once", seconds, *sides)
    await asyncio.gather(*(enforcer.close() for enforcer in enforcers))


def compare_logging(seconds: float) -> None:
    with ExitStack() as stack:
        policy = POLICY.replace('["amount"]', '["amount", "body"]')
        directories = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
        clusters = [
            stack.enter_context(bank_cluster(directory, 60, policy, log_arguments=is_logged))
            for directory, is_logged in zip(directories, (False, True), strict=True)
        ]
        asyncio.run(measure_logging(clusters, seconds))


if __name__ == "__main__":
    if sys.argv[1:2] == ["voter"]:
        asyncio.run(baseline_voter(NodeDirectory(Path(sys.argv[2]))))
    elif sys.argv[1:] == ["arguments"]:
        compare_logging(10.0)
    else:
        main(float(sys.argv[1]) if sys.argv[1:] else 5.0)
