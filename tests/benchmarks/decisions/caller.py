"""The process whose callers wait for decisions. It uses only the public client, so that any release can run it.

The arguments are `cluster DIRECTORY`, `floor ADDRESS` or `etcd ADDRESS...`. Each line of standard input asks for one
turn, and gets the latencies and the duration in seconds as its response.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from replication.api.client import AsyncClient, ClientConfig

POLICY = """\
[[proposal]]
when = 'evidence.score > 0.9'
vote = "approve"
reason = "measurement"
"""

PUT = b"\x0a\x01k\x12\xc8\x01" + bytes(200)
"""etcd's PutRequest for the key "k" and a value of 200 bytes. The floor gets the same bytes."""

START_SECONDS = 120

Decide = Callable[[int], Awaitable[object]]
"""A function that gets one decision from one node for the caller with the given number."""


async def quarantine(client: AsyncClient, caller: int) -> None:
    evidence = {"signal": "load", "score": 0.97}
    proposal = await client.propose(
        "quarantine", f"agent-{caller}", evidence, wait_for_decision=True, timeout_seconds=START_SECONDS
    )
    assert proposal.approved, proposal


async def put(method: Any, _caller: int) -> None:
    await method(PUT, wait_for_ready=True, timeout=START_SECONDS)


async def connect(stack: AsyncExitStack, kind: str, places: list[str], count: int = 0) -> list[Decide]:
    """Return a function for each node that accepts requests, or for each of `count` clients of a cluster."""
    if kind == "cluster":
        config = ClientConfig.from_directory(Path(places[0]))
        nodes = len(config.endpoints)
        clients = (AsyncClient(config.starting_at(index % nodes)) for index in range(count or nodes))
        return [partial(quarantine, await stack.enter_async_context(client)) for client in clients]
    path = "/etcdserverpb.KV/Put" if kind == "etcd" else "/Floor/Propose"
    channels = (grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) for address in places)
    return [partial(put, (await stack.enter_async_context(channel)).unary_unary(path)) for channel in channels]


async def run(nodes: list[Decide], callers: int, seconds: float) -> tuple[list[float], float]:
    """Keep the callers busy. Many callers each keep their node, and a single one goes to all nodes equally often."""
    latencies = []
    started = time.perf_counter()

    async def work(caller: int) -> None:
        while True:
            for decide in nodes if callers == 1 else [nodes[caller % len(nodes)]]:
                began = time.perf_counter()
                await decide(caller)
                latencies.append(time.perf_counter() - began)
            if time.perf_counter() > started + seconds:
                return

    await asyncio.gather(*map(work, range(callers)))
    return latencies, time.perf_counter() - started


async def serve(kind: str, *places: str) -> None:
    async with AsyncExitStack() as stack:
        nodes = {0: await connect(stack, kind, list(places))}
        while line := await asyncio.to_thread(sys.stdin.readline):
            _, arguments = json.loads(line)
            if (clients := arguments.pop("clients", 0)) not in nodes:
                nodes[clients] = await connect(stack, kind, list(places), clients)
            print(json.dumps(await run(nodes[clients], **arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
