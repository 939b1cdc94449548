"""A real node with many sidecars. `tests/benchmarks/bench_connections.py` connects 5,000."""

from __future__ import annotations

import resource
import sys
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from tests.support import acp_processes
from tests.support.node.memory_floods import single_node
from tests.support.real_cluster import WAIT_SECONDS, provisioned_cluster, until

from replication._util.listener import (
    MAX_CONNECTIONS,
    MAX_FLEET_CONNECTIONS,
    RESERVED_FILES,
    connection_limit,
    is_listening,
)
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.local.local_cluster import running_pid, spawn_node
from replication.policy.settings import PolicySettings
from replication.protocol.verify.status_list import HEAD_FILE

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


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
