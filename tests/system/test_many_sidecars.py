"""A real node with many sidecars. `tests/benchmarks/bench_connections.py` connects 5,000."""

from __future__ import annotations

import asyncio
import resource
import sys
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import grpc
import pytest
from tests.support import acp_processes
from tests.support.http2 import Connection, tls_context
from tests.support.memory_floods import single_node
from tests.support.permits import running_sidecar
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from replication._util.listener import (
    MAX_CONNECTIONS,
    MAX_FLEET_CONNECTIONS,
    RESERVED_FILES,
    connection_limit,
    is_listening,
)
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.local.local_cluster import running_pid, spawn_node
from replication.api.messages import GetStatusListFileRequest
from replication.api.methods import CALLS
from replication.crypto.roles import Role
from replication.node.runtime.quotas import FOLLOWERS
from replication.policy.settings import PolicySettings
from replication.verify.status_list import HEAD_FILE

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

POLL = CALLS[GetStatusListFileRequest]
HEAD_REQUEST = POLL.request_message(name=HEAD_FILE).SerializeToString()


@pytest.mark.parametrize(("memory_mib", "connections"), [(1024, MAX_CONNECTIONS), (2048, MAX_FLEET_CONNECTIONS)])
def test_node_with_the_usual_open_file_limit_raises_it_for_its_memory(
    tmp_path: Path, not_run: Any, memory_mib: int, connections: int
) -> None:
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < connections + RESERVED_FILES:
        not_run("the hard limit for open files is too low")
    with single_node(tmp_path / "c", memory_mib, PolicySettings(), start=False) as cluster:
        node_dir = cluster.node_dir("node-1")
        node = (sys.executable, "-m", "replication.cli", "node", "run", "--node-dir", str(node_dir))
        cluster.local.children[node_dir] = spawn_node(node_dir, ("sh", "-c", 'ulimit -Sn 1024; exec "$@"', "sh", *node))
        until(lambda: running_pid(node_dir), "the node is running")
        cluster.wait_until_ready()
        assert resource.prlimit(cluster.pid("node-1"), resource.RLIMIT_NOFILE)[0] == connections + RESERVED_FILES


def is_served(cluster: Cluster, role: Role, name: str) -> bool:
    with cluster.channel(cluster.issue(role, name, agents=("*",) if role is Role.ENFORCER else ())) as channel:
        poll: Any = channel.unary_unary(POLL.path)
        outcome = poll.future(HEAD_REQUEST, timeout=WAIT_SECONDS)
        assert outcome.code() in (grpc.StatusCode.OK, grpc.StatusCode.RESOURCE_EXHAUSTED)
        return outcome.code() is grpc.StatusCode.OK


def test_node_with_too_many_followers_tells_a_sidecar_to_follow_a_mirror(tmp_path: Path) -> None:
    async def follow(name: str, count: int) -> None:
        """Take slots. A follower that reads no response keeps its slot."""
        context = tls_context(*cluster.issue(Role.ENFORCER, name, agents=("*",)))
        connection = await Connection.open(cluster.genesis.epoch.voters[0].address, context, window=0)
        for _ in range(count):
            connection.call(POLL.path, HEAD_REQUEST)
        followers[connection] = asyncio.create_task(connection.run())

    def check_refusal() -> None:
        until(lambda: not is_served(cluster, Role.ENFORCER, "newcomer"), "the node is full")
        assert is_served(cluster, Role.VIEWER, "publisher")
        (cluster.directory / "clients" / "viewer.crt").unlink()  # An agent's host has only an enforcer certificate.
        with running_sidecar(cluster) as sidecar:
            until(lambda: "--follow URL" in sidecar.log.read_text(), "the sidecar's log names the fix")

    async def work() -> None:
        for number in range(FOLLOWERS.total // 90 + 1):
            await follow(f"workload-{number}", 90)
        await asyncio.to_thread(until, lambda: not is_served(cluster, Role.ENFORCER, "workload-0"))
        assert await asyncio.to_thread(is_served, cluster, Role.ENFORCER, "newcomer"), "each name has one slot"
        for number in range(int(FOLLOWERS.ceiling) - FOLLOWERS.total):
            await follow(f"host-{number}", 1)
        await asyncio.to_thread(check_refusal)
        for connection, running in followers.items():
            connection.close()
            await running

    followers: dict[Connection, asyncio.Task[None]] = {}
    with provisioned_cluster(tmp_path / "c", nodes=1) as cluster:
        asyncio.run(work())
        until(lambda: is_served(cluster, Role.ENFORCER, "newcomer"), "the slots are free again")


def test_mirror_with_more_hosts_than_other_servers_admit_keeps_their_connections(tmp_path: Path, not_run: Any) -> None:
    if connection_limit(2 * MAX_CONNECTIONS) < 2 * MAX_CONNECTIONS:
        not_run("the hard limit for open files is too low")
    [port] = pick_free_ports(1)
    with provisioned_cluster(tmp_path / "c", nodes=1) as cluster, ExitStack() as stack:
        options = ("--dir", str(cluster.directory), "--listen", f"127.0.0.1:{port}")
        mirror = acp_processes.start("service", "publish", str(tmp_path / "list"), *options, log=tmp_path / "log")
        stack.callback(mirror.wait)
        stack.callback(mirror.terminate)
        until(lambda: is_listening(f"127.0.0.1:{port}") and (tmp_path / "list" / HEAD_FILE).exists())
        hosts = [HTTPConnection("127.0.0.1", port, WAIT_SECONDS) for _ in range(MAX_CONNECTIONS)]
        for host in (*hosts, *hosts):  # The second request fails if the mirror has closed the connection.
            stack.callback(host.close)
            host.request("GET", f"/{HEAD_FILE}")
            assert host.getresponse().read()
