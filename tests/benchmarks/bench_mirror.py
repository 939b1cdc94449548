"""Measures how quickly a quarantine reaches a fleet of hosts, and how much load the fleet puts on the cluster.

Usage: `python -m tests.benchmarks.bench_mirror`

The benchmark runs four real nodes with the default voting rules, `acp service publish`, nginx and 20 real followers. It
also simulates 5,000 hosts, each with its own connection. A simulated host polls like a follower and fetches every file
that a new head needs, but verifies nothing. Latency is measured from just before the deciding vote is sent. All
processes share this machine's CPUs.
"""

from __future__ import annotations

import asyncio
import gc
import json
import random
import re
import resource
import statistics
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.benchmarks.bench_gate import processor_seconds
from tests.support import acp_processes
from tests.support.enforcer.nginx import mirror, running
from tests.support.environment import find_program
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from agent_consensus.results import AgentStatus
from replication.admin.enrollment.addresses import pick_free_ports
from replication.api.client import AsyncClient
from replication.enforcer.gate.gate import Gate
from replication.enforcer.gate.sync import POLL_SECONDS
from replication.protocol.verify.status_list import HEAD_FILE, file_name

FOLLOWERS = 20
HOSTS = 5_000
DECISIONS = 7
IDLE_SECONDS = 20
"""The duration of an idle measurement, which covers two status list refresh intervals."""


class SimulatedFleet:
    """Simulated hosts that follow a mirror.

    `stopped` counts, for each target, the hosts that have fetched a complete status list with a hold on that target.
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self.stopped = Counter[str]()
        self.statuses = Counter[int]()

    async def host(self) -> None:
        await asyncio.sleep(random.uniform(0, 5 * POLL_SECONDS))
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)

        async def get(name: str, etag: str = "") -> tuple[str, bytes]:
            condition = f"If-None-Match: {etag}\r\n" if etag else ""
            writer.write(f"GET /{name} HTTP/1.1\r\nHost: mirror\r\n{condition}\r\n".encode())
            status, etag, length = parse_response(await reader.readuntil(b"\r\n\r\n"))
            self.statuses[status] += 1
            return etag, await reader.readexactly(length)

        etag = ""
        is_settled = False
        root = ""
        buckets = frozenset[str]()
        targets = set[str]()
        with closing(writer):
            while True:
                began = time.monotonic()
                before = etag
                etag, head = await get(HEAD_FILE, etag if is_settled else "")
                is_settled = etag == before  # Like a real follower, rely on an ETag only after receiving it twice.
                if head and root != (root := root_in(head)):
                    known = buckets
                    buckets = buckets_in((await get(file_name("digests", root)))[1])
                    fetched = [(await get(file_name("bucket", digest)))[1] for digest in added(known, buckets)]
                    new = {item["target"] for bucket in fetched for item in json.loads(bucket)} - targets
                    self.stopped.update(new)
                    targets |= new
                await asyncio.sleep(began + POLL_SECONDS - time.monotonic())


# Cache the parsing, because real hosts would each have their own CPU.
@cache
def parse_response(raw: bytes) -> tuple[int, str, int]:
    status = int(raw.split()[1])
    headers = dict(re.findall(r"(\S+): (.*)\r", raw.decode()))
    assert status in (200, 304), raw
    return status, headers["ETag"], int(headers.get("Content-Length", 0))


@cache
def root_in(head: bytes) -> str:
    return str(json.loads(head)["commit"]["record"]["header"]["state"])


@cache
def buckets_in(digests: bytes) -> frozenset[str]:
    return frozenset(json.loads(digests))


@cache
def added(known: frozenset[str], buckets: frozenset[str]) -> frozenset[str]:
    return buckets - known


async def wait_for(condition: Callable[[str], bool], agent: str) -> None:
    async with asyncio.timeout(WAIT_SECONDS):
        while not condition(agent):  # A gate reads files and has no change notification.
            await asyncio.sleep(0.002)


async def measure_quarantine_latency(client: AsyncClient, prefix: str, is_stopped: Callable[[str], bool]) -> str:
    """Quarantine several agents, and report the time from the deciding vote until `is_stopped` returns true."""
    times = []
    for number in range(DECISIONS):
        proposal = await client.propose("quarantine", agent := f"{prefix}-{number}")
        for node in ("node-1", "node-2"):
            await client.vote(proposal.id, "approve", node=node)
        await client.status(node="node-3")  # Open the connection before the measurement starts.
        await asyncio.sleep(random.uniform(0.2, 1))
        began = time.monotonic()
        await asyncio.gather(client.vote(proposal.id, "approve", node="node-3"), wait_for(is_stopped, agent))
        times.append(1000 * (time.monotonic() - began))
    return f"median {statistics.median(times):,.0f} ms, worst of {DECISIONS} {max(times):,.0f} ms"


async def idle_cost(client: AsyncClient, groups: dict[str, list[int]]) -> str:
    """Report the mean CPU usage per process in each group, and the number of new blocks."""

    async def height() -> int:
        return max(voter.height for voter in (await client.status()).voters)

    def used() -> dict[str, float]:
        return {name: statistics.mean(map(processor_seconds, pids)) for name, pids in groups.items()}

    await asyncio.sleep(POLL_SECONDS)
    blocks = await height()
    before = used()
    await asyncio.sleep(IDLE_SECONDS)
    shares = ", ".join(f"{name} {(now - before[name]) / IDLE_SECONDS:.2%}" for name, now in used().items())
    return f"CPU: {shares}; {await height() - blocks} new blocks"


def follow(stack: ExitStack, cluster: Path, directory: Path, *options: str) -> int:
    """Start a real follower, wait for its first status list, and return its process ID."""
    argv = ("sidecar", *options, "--gate-dir", str(directory), "--dir", str(cluster))
    process = stack.enter_context(running(acp_processes.start(*argv, log=directory.with_suffix(".log"))))
    until((directory / HEAD_FILE).exists, "the follower has a status list")
    return int(process.pid)


def all_gates_block(gates: Sequence[Gate], agent: str) -> bool:
    return all(gate.check(f"{agent}/researcher/2").status is AgentStatus.QUARANTINED for gate in gates)


async def measure(cluster: Cluster, stack: ExitStack) -> None:
    directory = cluster.directory.parent
    (port,) = pick_free_ports(1)
    async with AsyncClient.from_directory(cluster.directory, "admin") as client, asyncio.TaskGroup() as group:
        with ExitStack() as follower_stack:
            follow(follower_stack, cluster.directory, directory / "near")
            gates = [Gate(cluster.genesis, directory / "near")]
            latency = await measure_quarantine_latency(client, "near", lambda agent: all_gates_block(gates, agent))
        print(f"fleet: deciding vote to quarantine on a host that follows a node: {latency}")

        argv = ("service", "publish", str(directory / "list"), "--dir", str(cluster.directory), "--node", "node-1")
        publisher = stack.enter_context(running(acp_processes.start(*argv, log=directory / "publish.log")))
        web = stack.enter_context(mirror(directory / "list", f"127.0.0.1:{port}", 2 * HOSTS))
        until((directory / "list" / HEAD_FILE).exists, "the status list is published")
        groups = {"node": [*map(cluster.pid, cluster.ids)], "publisher": [publisher.pid], "nginx": [web]}
        print(f"fleet: idle with 0 hosts: {await idle_cost(client, groups)}")

        directories = [directory / f"host-{number}" for number in range(FOLLOWERS)]
        fleet = SimulatedFleet(port)
        groups["follower"] = [
            follow(stack, cluster.directory, gate_dir, f"--follow=http://127.0.0.1:{port}") for gate_dir in directories
        ]
        gates = [Gate(cluster.genesis, gate_dir) for gate_dir in directories]
        hosts = [group.create_task(fleet.host()) for _ in range(HOSTS)]

        def is_stopped(agent: str) -> bool:
            return fleet.stopped[agent] == HOSTS and all_gates_block(gates, agent)

        await wait_for(is_stopped, "near-0")
        gc.freeze()  # Otherwise garbage collection would pause all simulated hosts at once.
        started = time.monotonic()
        before = fleet.statuses.copy()
        print(f"fleet: idle with {FOLLOWERS} + {HOSTS:,} hosts: {await idle_cost(client, groups)}")
        responses = fleet.statuses - before
        rate = responses.total() / (time.monotonic() - started)
        print(f"fleet: {rate:,.0f} requests/s, {responses[304] / responses.total():.0%} Not Modified")
        latency = await measure_quarantine_latency(client, "far", is_stopped)
        print(f"fleet: deciding vote to the last host behind nginx: {latency}")
        for host in hosts:
            host.cancel()


def main() -> None:
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if find_program("nginx") is None or hard_limit < 2 * HOSTS:
        print(f"NOT RUN: the fleet needs nginx and {2 * HOSTS} open files")
        return
    resource.setrlimit(resource.RLIMIT_NOFILE, (2 * HOSTS, hard_limit))
    with TemporaryDirectory(prefix="bench-fleet-") as directory, ExitStack() as stack:
        cluster = stack.enter_context(provisioned_cluster(Path(directory, "cluster")))
        asyncio.run(measure(cluster, stack))


if __name__ == "__main__":
    main()
