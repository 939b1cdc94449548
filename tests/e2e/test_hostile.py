"""Hostile clients and a hostile voter against a running node: it stays up, its memory is bounded, those who
are honest get their decisions, and whoever attacks gets clear errors.

The floods are processes of their own (tests/support/floods.py). What they cost in throughput is measured by
tests/benchmarks/bench_floods.py, not here.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import grpc
import pytest
from tests.support.floods import FLOODS, OF_VOTERS, ROWS, flooding, memory_bytes
from tests.support.odd_requests import odd_requests
from tests.support.real_cluster import WAIT_SECONDS, Cluster, made_cluster, until

from replication._util.listener import RESERVED_FILES
from replication.admin.ca import load_authority
from replication.admin.health import ask_health
from replication.admin.local_cluster import running_pid, spawn_node
from replication.api.methods import CALLS
from replication.client import AsyncClient, Client, open_directory
from replication.crypto.roles import Identity, Role
from replication.node import quotas
from replication.node.directory import check_node_dir
from replication.node.server import MAX_STREAMS_PER_CONNECTION

pytestmark = pytest.mark.cluster

MAX_GROWTH_BYTES = 64 * 1024 * 1024
DECISIONS = 3
"""That an honest client has to get while each flood lasts."""

# What the node may answer to each flood, and what it has to. gRPC shows a client INTERNAL when a stream is
# refused on which it is still writing; that the node itself failed nowhere is looked for in its log.
# "propose" has more than half of `MAX_STREAMS_PER_CONNECTION` under way, and one block answers them all.
ANSWERS: dict[str, tuple[set[str], set[str]]] = {
    "oversize": ({"RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"}, {"RESOURCE_EXHAUSTED"}),
    "malformed": ({"INVALID_ARGUMENT", "DEADLINE_EXCEEDED"}, {"INVALID_ARGUMENT"}),
    "propose": ({"OK", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "REFUSED_STREAM"}, {"OK", "INVALID_ARGUMENT"}),
    "evidence": ({"INVALID_ARGUMENT", "RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"}, {"INVALID_ARGUMENT"}),
    "watch": ({"STREAM", "RESOURCE_EXHAUSTED", "CANCELLED", "UNAVAILABLE"}, {"STREAM", "RESOURCE_EXHAUSTED"}),
    "strangers": ({"OPENED", "CLOSED_BY_NODE"}, {"OPENED"}),
    "handshakes": ({"OPENED", "CLOSED_BY_NODE"}, {"OPENED"}),
    "anonymous": ({"UNAVAILABLE", "DEADLINE_EXCEEDED"}, {"UNAVAILABLE"}),
    "idle": ({"OPENED", "CLOSED_BY_NODE"}, {"OPENED"}),
    "pages": ({"OK", "DEADLINE_EXCEEDED"}, {"OK"}),
    "dropped": ({"BEGUN", "CLOSED_BY_NODE"}, {"CLOSED_BY_NODE"}),
    "unread": ({"ASKED"}, {"ASKED"}),
    "incomplete": ({"SENT"}, {"SENT"}),
    "fetch": ({"OK", "DEADLINE_EXCEEDED"}, {"OK"}),
    "signatures": ({"SENT", "CANCELLED"}, {"SENT"}),
    "views": ({"SENT", "CANCELLED"}, {"SENT"}),
    "names": ({"SENT", "CANCELLED", "INVALID_ARGUMENT", "INTERNAL"}, {"SENT", "INVALID_ARGUMENT"}),
    "garbage": ({"SENT", "INVALID_ARGUMENT", "INTERNAL"}, {"SENT", "INVALID_ARGUMENT"}),
    "witnesses": ({"SENT"}, {"SENT"}),
    "empties": ({"SENT"}, {"SENT"}),
    "table": ({"SENT", *ROWS}, {*ROWS}),  # last, since its REJOIN ends the epoch for which the others sign
}


@pytest.fixture(scope="module")
def attacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three honest voters that approve everything; the keys of the fourth are the attacker's."""
    with made_cluster(tmp_path_factory.mktemp("attacked") / "cluster", approving=True) as cluster:
        with cluster.client() as client:
            decide(client, 20, 8_000 * "x")  # pages that are worth something
        cluster.stop("node-4")
        yield cluster


def decide(client: Client, count: int, evidence: str = "") -> None:
    for number in range(count):
        proposal = client.propose(
            "quarantine",
            f"agent-{number}",
            {"n": number, "log": evidence},
            wait_for_decision=True,
            timeout_seconds=WAIT_SECONDS,
        )
        assert proposal.approved


def status_of(channel: grpc.Channel, path: str, request: bytes, seconds: float) -> str:
    """How a call ends whose answers are all read. On the wire every call is a stream."""
    method: Any = channel.unary_stream(path)
    try:
        list(method(request, timeout=seconds))
    except grpc.RpcError as error:
        return str(error.code().name)
    return "OK"


@pytest.mark.parametrize("role", Role)
def test_every_call_with_extreme_values_in_every_field(attacked: Cluster, role: Role) -> None:
    """By every role; that of a node is a former voter's. Streams are ended by their deadline while they are sent."""
    pid = attacked.pid("node-1")
    seen = Counter[str]()
    with attacked.channel(attacked.issue(role, "mallory")) as channel:
        grpc.channel_ready_future(channel).result(WAIT_SECONDS)
        for call in CALLS.values():
            for name, request in odd_requests(call):
                status = status_of(channel, call.path, request, 0.05 if call.is_stream else WAIT_SECONDS)
                assert status not in ("INTERNAL", "UNKNOWN", "DATA_LOSS", "UNAVAILABLE"), name
                assert call.is_stream or status != "DEADLINE_EXCEEDED", name
                seen[status] += 1
                if role not in call.roles:
                    break  # refused before the request is read
    print(f"{role}: {dict(seen)}")
    attacked.decide(node="node-1")
    assert attacked.pid("node-1") == pid


def test_a_client_that_fills_its_connection_sees_no_refusal(attacked: Cluster) -> None:
    """gRPC refuses new streams while it still holds those that a block has just answered. The client asks again."""

    async def decide_many() -> None:
        async with AsyncClient(open_directory(attacked.directory), timeout_seconds=WAIT_SECONDS) as client:

            async def line(number: int) -> None:
                for _ in range(4):
                    await client.propose("quarantine", f"busy-{number}", {}, node="node-1", wait_for_decision=True)

            await asyncio.gather(*map(line, range(MAX_STREAMS_PER_CONNECTION)))

    asyncio.run(decide_many())


def test_every_flood_is_judged() -> None:
    assert ANSWERS.keys() == FLOODS.keys()


@pytest.mark.parametrize("kind", [*sorted(FLOODS.keys() - OF_VOTERS), *sorted(OF_VOTERS - {"table"}), "table"])
def test_a_flood_is_survived(attacked: Cluster, kind: str) -> None:
    pid = attacked.pid("node-1")
    before = memory_bytes(pid)
    allowed, needed = ANSWERS[kind]
    with attacked.client() as client, flooding(kind, attacked.directory, needed) as flood:
        decide(client, DECISIONS)
        flood.require_running()
        growth = memory_bytes(pid) - before
    print(f"{kind}: {flood.answers}, memory {growth / 2**20:+.0f} MiB")
    assert attacked.pid("node-1") == pid
    assert growth < MAX_GROWTH_BYTES, f"{growth >> 20} MiB more"
    assert needed <= flood.answers.keys() <= allowed, flood.answers
    if kind == "watch":
        assert flood.answers["STREAM"] <= quotas.STREAMS.each


OTHERS = 100
ROOM = 400


@pytest.fixture(scope="module")
def crowded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Nodes with room for 400 connections."""
    limited = ("sh", "-c", f'ulimit -n {ROOM + RESERVED_FILES}; exec "$@"', "sh")
    with made_cluster(tmp_path_factory.mktemp("crowded") / "cluster", approving=True, start=False) as cluster:
        for node_dir in cluster.local.node_dirs:
            node = (sys.executable, "-m", "replication.cli", "node", "run", "--node-dir", str(node_dir))
            cluster.local.children[node_dir] = spawn_node(node_dir, (*limited, *node))
        until(lambda: all(map(running_pid, cluster.local.node_dirs)), "all have begun to start")
        cluster.start()
        yield cluster


@pytest.mark.parametrize("kind", ["strangers", "idle"])
def test_nobody_takes_all_connections(crowded: Cluster, kind: str) -> None:
    """Strangers, or one viewer, open three times as many connections as there may be."""
    checked = check_node_dir(crowded.node_dir("node-1"))
    authority = load_authority(crowded.directory)
    cluster = crowded.genesis.cluster
    others = [authority.issue(Identity(cluster, Role.VIEWER, f"v{number}")) for number in range(OTHERS)]

    async def ask(certificate: bytes, private_key: bytes) -> str:
        handle = replace(open_directory(crowded.directory, "viewer"), certificate=certificate, private_key=private_key)
        async with AsyncClient(handle) as client:
            return (await client.status(node="node-1", timeout_seconds=WAIT_SECONDS)).node_id

    async def ask_all() -> list[str]:
        return await asyncio.gather(*(ask(*pair) for pair in others))

    with crowded.client() as client, flooding(kind, crowded.directory, {"CLOSED_BY_NODE"}) as flood:
        until(lambda: ask_health(checked, "live", 5.0) == "SERVING", "a health check is answered")
        decide(client, DECISIONS)
        assert asyncio.run(ask_all()) == ["node-1"] * OTHERS
        flood.require_running()
    assert "connections get scarce" in crowded.log("node-1")


def test_the_record_is_as_it_must_be_after_all_floods(attacked: Cluster) -> None:
    attacked.start_one("node-4")
    with attacked.client() as client:
        decide(client, 1)
    attacked.settle()
    log = attacked.log("node-1")
    assert "internal error" not in log
    assert "Traceback" not in log
