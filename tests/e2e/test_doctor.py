"""`acp doctor` on a real cluster that is healthy, has lost nodes, has exposed keys or has diverging audit logs."""

from __future__ import annotations

import shutil

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import Cluster, CommandResult, until

from replication.api.client import merge
from replication.cli.common.main import ExitCode

pytestmark = pytest.mark.cluster


def test_doctor_reports_stopped_nodes_lost_quorum_and_readable_keys(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.settle()
    healthy = until(lambda: run_doctor_if_healthy(cluster), "the doctor reports no findings")
    assert (healthy.out, "4 nodes responded" in healthy.err) == ("", True)
    assert "Permit probe passed on node-1, node-2, node-3, node-4" in cluster.acp("doctor", "--node", "node-1").err

    leader = cluster.coordinator()
    other = next(node for node in cluster.ids if node != leader)
    cluster.kill(leader)
    degraded = cluster.acp("doctor", "--json")
    assert degraded.code == ExitCode.CONFLICT
    assert any(
        (item["severity"], item["subject"]) == ("warning", leader) and "no process is listening on" in item["message"]
        for item in degraded.json
    )
    until(lambda: "Degraded: 3 of 4" in (out := cluster.acp("status").out) and "tolerates no more faults" in out)
    with cluster.client() as client:
        client.survey()
        cluster.kill(other)
        overview = merge(client.survey(up_to_date=True))
        assert not overview.can_decide, "the client must notice the outage before the peers do"
    assert "UNAVAILABLE: 2 of 4 nodes online" in cluster.acp("status").out
    assert cluster.acp("doctor", "--json", "--timeout", "8").code == ExitCode.CONFLICT
    cluster.start_node(leader)
    cluster.start_node(other)
    until(lambda: run_doctor_if_healthy(cluster), "both nodes are running and signing")

    keys = [cluster.node_dir(leader) / "tls" / "node.key", cluster.node_dir(leader) / "keys" / "signing.pem"]
    keys += [cluster.directory / "ca" / "ca.key", cluster.directory / "clients" / "viewer.key"]
    for key in keys:
        key.chmod(0o644)

    def reports_only_the_keys() -> bool:
        findings = {(item["severity"], item["subject"]) for item in cluster.acp("doctor", "--json").json}
        return findings == {("critical", str(key)) for key in keys}

    until(reports_only_the_keys, "the doctor reports only the readable keys")


def test_doctor_detects_divergence_on_lagging_node(make_cluster: MakeCluster) -> None:
    """The cluster runs twice from the same genesis, and node-4 returns with the shorter audit log of the first run."""
    cluster = make_cluster(approving=True, start=False)
    scratch = cluster.directory.parent
    data_dirs = {node: cluster.node_dir(node) / "data" for node in cluster.ids}
    for node, data in data_dirs.items():
        shutil.copytree(data, scratch / f"new-{node}", ignore=shutil.ignore_patterns("*.sock"))
    cluster.start()
    cluster.decide("first-run")
    cluster.settle()
    cluster.local.stop()
    first_run = data_dirs["node-4"].rename(scratch / "first-run")
    for node, data in data_dirs.items():
        shutil.rmtree(data, ignore_errors=True)
        shutil.copytree(scratch / f"new-{node}", data)
    cluster.start()
    for number in range(3):
        cluster.decide(f"second-run-{number}")
    cluster.settle()
    cluster.kill("node-4")
    shutil.rmtree(data_dirs["node-4"])
    first_run.rename(data_dirs["node-4"])
    cluster.start_node("node-4")

    def divergence() -> list[str]:
        messages = [item["message"] for item in cluster.acp("doctor", "--json").json]
        return [
            message
            for message in messages
            if "audit logs diverge" in message and all(node in message for node in data_dirs)
        ]

    (message,) = until(divergence, "the doctor reports diverging audit logs")
    assert "node-1, node-2, node-3: " in message
    assert "; node-4: " in message


def run_doctor_if_healthy(cluster: Cluster) -> CommandResult | None:
    """Run `acp doctor`, and return its result, or None if it reports a finding.

    Callers poll this function, because a node that responds late on a stalled machine is also a finding.
    """
    result = cluster.acp("doctor")
    return result if result.code == ExitCode.OK else None


def test_node_status_reports_that_it_suspects_unreachable_coordinator(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.settle()
    survivor = next(node for node in cluster.ids if node != cluster.coordinator())
    with cluster.client() as client:
        assert client.status(node=survivor).suspected == ""
        # A single node cannot start a view change, so its suspicion persists.
        cluster.kill(*(node for node in cluster.ids if node != survivor))
        until(lambda: client.status(node=survivor).suspected, "the node suspects the coordinator")
