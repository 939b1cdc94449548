"""Attacks by malicious clients and a Byzantine voter on a running node.

The node must stay up with bounded memory, honest clients must get their decisions, and the attacker must get clear
errors. The floods run as separate processes (tests/support/node/floods.py). tests/benchmarks/bench_floods.py measures
their effect on throughput.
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
from tests.support.node.floods import FLOODS, MESSAGE_TYPES, VOTER_FLOODS, flooding, memory_bytes
from tests.support.node.odd_requests import odd_requests
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from replication._util.listener import RESERVED_FILES
from replication.admin.enrollment.ca import load_ca
from replication.admin.hosts.health import check_health
from replication.admin.local.local_cluster import running_pid, spawn_node
from replication.api.client import AsyncClient, Client, ClientConfig
from replication.api.methods import CALLS
from replication.node.runtime import quotas
from replication.node.server import MAX_STREAMS_PER_CONNECTION
from replication.node.setup.directory import check_node_dir
from replication.protocol.crypto.roles import Identity, Role

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

MAX_GROWTH_BYTES = 64 * 1024 * 1024
DECISIONS = 3
"""The number of decisions that an honest client must get during each flood."""

# The allowed and the required responses to each flood. gRPC reports INTERNAL when the node refuses a stream that the
# client is still writing to, so the last test checks the node's log for real internal errors. "propose" can get
# REFUSED_STREAM because it keeps more than half of `MAX_STREAMS_PER_CONNECTION` in flight, and one block completes all
# those calls at once.
EXPECTED_RESPONSES: dict[str, tuple[set[str], set[str]]] = {
    "oversize": ({"RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"}, {"RESOURCE_EXHAUSTED"}),
    "malformed": ({"INVALID_ARGUMENT", "DEADLINE_EXCEEDED"}, {"INVALID_ARGUMENT"}),
    "propose": ({"OK", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "REFUSED_STREAM"}, {"OK", "INVALID_ARGUMENT"}),
    "evidence": ({"INVALID_ARGUMENT", "RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"}, {"INVALID_ARGUMENT"}),
    "shared": ({"OK", "RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"}, {"OK"}),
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
    "table": (
        {"SENT", *MESSAGE_TYPES},
        {*MESSAGE_TYPES},
    ),  # Runs last, because its REJOIN ends the epoch that other floods sign for.
}


@pytest.fixture(scope="module")
def attacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run three honest nodes that approve every proposal. The attacker has the keys of the fourth voter."""
    with provisioned_cluster(tmp_path_factory.mktemp("attacked") / "cluster", approving=True) as cluster:
        with cluster.client() as client:
            decide(client, 20, 8_000 * "x")  # Make the audit log pages large.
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
    """Make a call, read all its responses, and return the status code. A unary call is also a stream on the wire."""
    method: Any = channel.unary_stream(path)
    try:
        list(method(request, timeout=seconds))
    except grpc.RpcError as error:
        return str(error.code().name)
    return "OK"


@pytest.mark.parametrize("role", Role)
def test_extreme_field_values_cause_no_internal_error_in_any_rpc(attacked: Cluster, role: Role) -> None:
    """The node role simulates a former voter. Streaming calls hit their deadline while the node is responding."""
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
                    break  # The node denies this role before it reads the request.
    print(f"{role}: {dict(seen)}")
    attacked.decide(node="node-1")
    assert attacked.pid("node-1") == pid


def test_client_at_connection_stream_limit_retries_refused_streams(attacked: Cluster) -> None:
    """gRPC refuses new streams until it has released the streams that the last block completed."""

    async def decide_many() -> None:
        async with AsyncClient(ClientConfig.from_directory(attacked.directory), timeout_seconds=WAIT_SECONDS) as client:

            async def worker(number: int) -> None:
                for _ in range(4):
                    await client.propose("quarantine", f"busy-{number}", {}, node="node-1", wait_for_decision=True)

            await asyncio.gather(*map(worker, range(MAX_STREAMS_PER_CONNECTION)))

    asyncio.run(decide_many())


def test_expected_responses_are_defined_for_every_flood_attack() -> None:
    assert EXPECTED_RESPONSES.keys() == FLOODS.keys()


@pytest.mark.parametrize("kind", [*sorted(FLOODS.keys() - VOTER_FLOODS), *sorted(VOTER_FLOODS - {"table"}), "table"])
def test_node_under_flood_keeps_deciding_with_bounded_memory(attacked: Cluster, kind: str) -> None:
    pid = attacked.pid("node-1")
    before = memory_bytes(pid)
    allowed, needed = EXPECTED_RESPONSES[kind]
    with attacked.client() as client, flooding(kind, attacked.directory, needed) as flood:
        decide(client, DECISIONS)
        flood.require_running()
        growth = memory_bytes(pid) - before
    print(f"{kind}: {flood.answers}, memory {growth / 2**20:+.0f} MiB")
    assert attacked.pid("node-1") == pid
    assert growth < MAX_GROWTH_BYTES, f"memory grew by {growth >> 20} MiB"
    assert needed <= flood.answers.keys() <= allowed, flood.answers
    if kind == "watch":
        assert flood.answers["STREAM"] <= quotas.STREAMS.per_client


HONEST_CLIENTS = 100
CONNECTION_LIMIT = 400


@pytest.fixture(scope="module")
def crowded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run nodes whose open file limit allows 400 connections."""
    limited = ("sh", "-c", f'ulimit -n {CONNECTION_LIMIT + RESERVED_FILES}; exec "$@"', "sh")
    with provisioned_cluster(tmp_path_factory.mktemp("crowded") / "cluster", approving=True, start=False) as cluster:
        for node_dir in cluster.local.node_dirs:
            node = (sys.executable, "-m", "replication.cli", "node", "run", "--node-dir", str(node_dir))
            cluster.local.children[node_dir] = spawn_node(node_dir, (*limited, *node))
        until(lambda: all(map(running_pid, cluster.local.node_dirs)), "all node processes are running")
        cluster.start()
        yield cluster


@pytest.mark.parametrize("kind", ["strangers", "idle"])
def test_node_under_connection_flood_still_serves_other_clients(crowded: Cluster, kind: str) -> None:
    """Anonymous clients, or a single viewer, try to open more connections than the node allows."""
    checked = check_node_dir(crowded.node_dir("node-1"))
    ca = load_ca(crowded.directory)
    cluster = crowded.genesis.cluster
    others = [ca.issue(Identity(cluster, Role.VIEWER, f"v{number}")) for number in range(HONEST_CLIENTS)]

    async def get_node_id(certificate: bytes, private_key: bytes) -> str:
        config = replace(
            ClientConfig.from_directory(crowded.directory, "viewer"), certificate=certificate, private_key=private_key
        )
        async with AsyncClient(config) as client:
            return (await client.status(node="node-1", timeout_seconds=WAIT_SECONDS)).node_id

    async def get_from_all_clients() -> list[str]:
        return await asyncio.gather(*(get_node_id(*pair) for pair in others))

    with crowded.client() as client, flooding(kind, crowded.directory, {"CLOSED_BY_NODE"}) as flood:
        until(lambda: check_health(checked, "live", 5.0) == "SERVING", "a health check succeeds")
        decide(client, DECISIONS)
        assert asyncio.run(get_from_all_clients()) == ["node-1"] * HONEST_CLIENTS
        flood.require_running()
    assert "near the connection limit" in crowded.log("node-1")


def test_cluster_after_all_floods_converges_without_internal_errors(attacked: Cluster) -> None:
    attacked.start_node("node-4")
    with attacked.client() as client:
        decide(client, 1)
    attacked.settle()
    log = attacked.log("node-1")
    assert "internal error" not in log
    assert "Traceback" not in log
