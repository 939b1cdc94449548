"""Metrics and health checks of real nodes during a coordinator crash and a loss of quorum."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from urllib.error import URLError
from urllib.request import urlopen

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import Cluster, until

from replication._util.addresses import split_address
from replication.admin.doctor.checks import STALLED_VOTE_MS
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.errors import ReplicationError
from replication.node.setup.config import read_config

pytestmark = pytest.mark.cluster


def get(port: int, path: str) -> tuple[int, str]:
    try:
        with urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as response:
            return response.status, response.read().decode()
    except URLError as error:
        code = getattr(error, "code", 0)
        return code, error.read().decode() if code else ""  # type: ignore[attr-defined]  # HTTPError has `read`.


def metric(port: int, name: str, default: float | None = None) -> float:
    sample = re.search(rf"^{re.escape(name)} (\S+)$", get(port, "/metrics")[1], re.MULTILINE)
    if sample is None and default is not None:
        return default
    assert sample is not None, name
    return float(sample[1])


def metrics_port(cluster: Cluster, node: str) -> int:
    """Return the metrics port that `acp init --metrics` assigned to a node."""
    listen = read_config(cluster.node_dir(node) / "config.toml").monitoring.listen
    assert listen
    return split_address(listen)[1]


def test_metrics_and_health_checks_track_decisions_failover_and_quorum_loss(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(approving=True, metrics=True, start=False)
    ports = {node: metrics_port(cluster, node) for node in cluster.ids}
    cluster.start()
    with cluster.client() as client:
        cluster.decide()
        cluster.settle()
        for port in ports.values():
            assert metric(port, 'acp_decisions_total{decision="approved"}') == 1
            assert metric(port, "acp_decision_duration_seconds_count") == 1
            assert metric(port, 'acp_decision_duration_seconds_bucket{le="+Inf"}') == 1
            assert metric(port, 'acp_write_duration_seconds_bucket{le="+Inf"}') >= metric(port, "acp_block_height") >= 1
            assert 3 <= metric(port, 'acp_votes_recorded_total{value="approve"}') <= 4
            until(lambda: metric(port, 'acp_rpcs_in_flight{method="PeerService.Exchange"}') == 3)  # noqa: B023
        assert 'acp_voter_queue_messages{voter="node-2"}' in get(ports["node-1"], "/metrics")[1]
        propose = 'acp_rpcs_total{code="OK",method="VotingService.Propose"} 1'
        assert sum(propose in get(port, "/metrics")[1] for port in ports.values()) == 1
        for port in ports.values():
            until(lambda: get(port, "/readyz")[0] == get(port, "/livez")[0] == 200)  # noqa: B023
        assert (
            cluster.acp("node", "health", "--node-dir", str(cluster.node_dir("node-3")), "--service", "ready").code == 0
        )
        status = client.status(node="node-3")
        leader = status.coordinator
        view = status.view
        cluster.kill(leader)
        left = [node for node in ports if node != leader]
        until(lambda: all(metric(ports[node], "acp_view") > view for node in left))
        until(lambda: metric(ports[left[0]], f'acp_voter_reachable{{voter="{leader}"}}') == 0)
        cluster.kill(left[0])
        alone = left[1]
        until(lambda: get(ports[alone], "/readyz")[0] == 503)
        assert "quorum" in json.loads(get(ports[alone], "/readyz")[1])["reason"]
        assert get(ports[alone], "/livez")[0] == 200
        until(
            lambda: (
                cluster.acp("node", "health", "--node-dir", str(cluster.node_dir(alone)), "--service", "ready").code
                == 6
            )
        )
        assert cluster.acp("node", "health", "--node-dir", str(cluster.node_dir(alone)), "--service", "live").code == 0
        cluster.start_node(leader)
        until(lambda: get(ports[alone], "/readyz")[0] == 200)


def test_metrics_and_doctor_report_uncommitted_vote(make_cluster: MakeCluster) -> None:
    rules = replace(DEFAULT_RULES, max_status_list_age_ms=8_000, max_clock_skew_ms=2_000)
    cluster = make_cluster(metrics=True, rules=rules)
    port = metrics_port(cluster, "node-1")

    def findings() -> str:
        reported = cluster.acp("doctor", "--json").json
        return "\n".join(item["message"] for item in reported if item["subject"] == "node-1")

    with cluster.client() as client:
        proposal = client.propose("quarantine", "agent-7", node="node-1")
        assert metric(port, "acp_unrecorded_vote_age_seconds") == 0
        cluster.kill("node-3", "node-4")
        with pytest.raises(ReplicationError):
            client.vote(proposal.id, "approve", node="node-1")
    until(lambda: metric(port, "acp_unrecorded_vote_age_seconds") > STALLED_VOTE_MS / 1000)
    assert metric(port, "acp_node_status_list_age_seconds") > metric(port, "acp_node_status_list_max_age_seconds") == 8
    reported = findings()
    assert "votes are not reaching the audit log" in reported
    assert "blocking all agents: the status list is" in reported

    cluster.start_node("node-3")
    until(lambda: metric(port, "acp_unrecorded_vote_age_seconds") == 0)
    until(lambda: not re.search("audit log|status list", findings()))
