"""Floods that fill a real node's memory, and the measurement of that memory."""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue
from string import ascii_lowercase
from typing import Any

from msgspec import json
from tests.support.enforcer.permits import request_for
from tests.support.node.http2 import Connection, tls_context
from tests.support.real_cluster import Cluster, provisioned_cluster

from agent_consensus.formats.transcripts import EMPTY_HEAD, EntryKind, Transcript, TranscriptEntry
from replication._util.codec import decode
from replication.api.methods import REQUEST_PERMITS_PATH
from replication.node.setup.config import read_config, write_config
from replication.policy.settings import PolicySettings
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.tool_calls.permits import PermitVerdict, SignedVerdicts
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse, TranscriptPart

ENTRY_BYTES = 64 * 1024

_random = random.Random(0)
_WORDS = ["".join(_random.choices(ascii_lowercase, k=7)) for _ in range(5000)]
_TEXTS = [" ".join(" ".join(_random.choices(_WORDS, k=12)) + "." for _ in range(700))[:ENTRY_BYTES] for _ in range(16)]
"""One MiB of sentences."""


@contextmanager
def single_node(directory: Path, memory_mib: int, policy: PolicySettings, *, start: bool = True) -> Iterator[Cluster]:
    """Run a cluster of one node with the given `memory_mib`."""
    with provisioned_cluster(directory, start=False, nodes=1, policy=policy) as cluster:
        file = cluster.node_dir("node-1") / "config.toml"
        write_config(file, replace(read_config(file), memory_mib=memory_mib))
        if start:
            cluster.start()
        yield cluster


def peak_mib(cluster: Cluster) -> list[int]:
    """Return the highest resident size that node-1 and each of its running policy processes has had."""
    node = cluster.pid("node-1")
    children = Path(f"/proc/{node}/task/{node}/children").read_text().split()
    statuses = [Path(f"/proc/{pid}/status").read_text() for pid in (node, *children)]
    return [int(kib) // 1024 for status in statuses for kib in re.findall(r"VmHWM:\s*(\d+)", status)]


def upload(cluster: Cluster, enforcer: str, mib: int, texts: list[str] = _TEXTS) -> list[PermitVerdict]:
    """Request `mib` permits as a new enforcement point, each with its own transcript of `texts`, and disconnect."""
    outbox = SimpleQueue[bytes | None]()
    verdicts = list[PermitVerdict]()
    with cluster.channel(cluster.issue(Role.ENFORCER, enforcer, agents=("*",))) as channel:
        method: Any = channel.stream_stream(REQUEST_PERMITS_PATH)
        call = method(iter(outbox.get, None), timeout=3600)
        batches = filter(None, (RequestPermitsResponse.FromString(raw).verdicts for raw in call))
        try:
            for number in range(mib):
                # The origin check indexes only trusted text, which is slow.
                kind = EntryKind.RESULT if number % 20 else EntryKind.USER
                for message in _messages(cluster, enforcer, f"{enforcer}-agent-{number}", kind, texts):
                    outbox.put(message.SerializeToString())
                verdicts.extend(decode(next(batches), SignedVerdicts).verdicts)
        finally:
            outbox.put(None)
    return verdicts


def _messages(
    cluster: Cluster, enforcer: str, agent: str, kind: EntryKind, texts: list[str]
) -> Iterator[RequestPermitsRequest]:
    entries = [TranscriptEntry(kind, text, "read", agent) for text in texts]
    head = Transcript().extend(entries).head
    request = request_for(
        cluster.genesis.cluster, time.time_ns() // 10**6, enforcer=enforcer, agent=agent, transcript=head
    )
    yield RequestPermitsRequest(requests=[request.line])
    lines = b"".join(json.encode(entry) + b"\n" for entry in entries)
    for start in range(0, len(lines), ENTRY_BYTES):
        part = TranscriptPart(
            request=request.digest,
            account=agent,
            base="" if start else EMPTY_HEAD,
            entries=lines[start : start + ENTRY_BYTES],
            is_last=start + ENTRY_BYTES >= len(lines),
        )
        yield RequestPermitsRequest(transcripts=[part])


def upload_from_many(cluster: Cluster, enforcers: int, mib: int, at_once: int) -> list[PermitVerdict]:
    """Run `upload` for each of many enforcement points, with `at_once` of them connected at a time."""
    with ThreadPoolExecutor(at_once) as pool:
        results = pool.map(lambda number: upload(cluster, f"host-{number}", mib), range(enforcers))
        return [verdict for verdicts in results for verdict in verdicts]


async def send_unfinished_messages(cluster: Cluster, enforcers: int, size: int) -> None:
    """Send all but the last byte of a message of `size` bytes from each of many enforcement points, and disconnect."""

    async def connect(number: int) -> Connection:
        context = tls_context(*cluster.issue(Role.ENFORCER, f"host-{number}", agents=("*",)))
        return await Connection.open(cluster.genesis.epoch.voters[0].address, context)

    async def send(connection: Connection) -> tuple[Connection, asyncio.Task[None]]:
        running = asyncio.create_task(connection.run())
        stream = connection.call(REQUEST_PERMITS_PATH, b"", announced=size)
        left = size - 1
        while left and not running.done() and stream not in connection.ended:
            count = min(left, connection.stream_windows[stream], connection.connection_window, ENTRY_BYTES)
            if count > 0:
                connection.send(stream, bytes(count))
                left -= count
            await asyncio.sleep(0)
        return connection, running

    connections = [await connect(number) for number in range(enforcers)]
    for connection, running in await asyncio.gather(*map(send, connections)):
        connection.close()
        await running
