"""Metrics and health of real nodes while a coordinator dies and a quorum is lost."""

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
from replication.admin.doctor import STALLED_VOTE_MS
from replication.admin.provision import DEFAULT_RULES
from replication.client import UsageError
from replication.errors import ReplicationError
from replication.node.config import read_config

pytestmark = pytest.mark.cluster


def get(port: int, path: str) -> tuple[int, str]:
    try:
        with urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as response:  # loopback
            return response.status, response.read().decode()
    except URLError as error:
        code = getattr(error, "code", 0)
        return code, error.read().decode() if code else ""  # type: ignore[attr-defined]  # an HTTPError has it


def value(port: int, name: str, default: float | None = None) -> float:
    found = re.search(rf"^{re.escape(name)} (\S+)$", get(port, "/metrics")[1], re.MULTILINE)
    if found is None and default is not None:
        return default
    assert found is not None, name
    return float(found[1])


def metrics_port(cluster: Cluster, node: str) -> int:
    """Where `acp init --metrics` has put them."""
    listen = read_config(cluster.node_dir(node) / "config.toml").monitoring.listen
    assert listen
    return split_address(listen)[1]


def test_metrics_and_health_tell_the_truth(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(approving=True, metrics=True, start=False)
    ports = {node: metrics_port(cluster, node) for node in cluster.ids}
    cluster.start()
    with cluster.client() as client:
        made = cluster.decide()
        cluster.settle()
        voted = {vote.voter_id for vote in client.get_proposal(made.id).votes}
        for node, port in ports.items():
            assert value(port, 'acp_decisions_total{decision="approved"}') == 1
            assert value(port, "acp_decision_seconds_count") == 1
            assert value(port, 'acp_decision_seconds_bucket{le="+Inf"}') == 1
            assert value(port, 'acp_write_seconds_bucket{le="+Inf"}') >= value(port, "acp_height") >= 1
            # Who hears of a proposal with its decision has no vote to cast any more.
            cast = value(port, 'acp_votes_cast_total{value="approve"}', 0)
            # An early vote that misses its block is followed by an ordinary vote.
            assert cast in (1, 2) or (cast == 0 and node not in voted)
            assert 3 <= value(port, 'acp_votes_recorded_total{value="approve"}') <= 4
            until(lambda: value(port, 'acp_rpcs_in_flight{method="PeerService.Exchange"}') == 3)  # noqa: B023
        assert 'acp_voter_queue_messages{voter="node-2"}' in get(ports["node-1"], "/metrics")[1]
        propose = 'acp_rpcs_total{code="OK",method="VotingService.Propose"} 1'
        assert sum(propose in get(port, "/metrics")[1] for port in ports.values()) == 1
        for port in ports.values():
            until(lambda: get(port, "/readyz")[0] == get(port, "/livez")[0] == 200)  # noqa: B023
        assert (
            cluster.acp("node", "health", "--node-dir", str(cluster.node_dir("node-3")), "--service", "ready").code == 0
        )
        assert client.set_log_level("debug", node="node-2") == "info"
        answer = cluster.acp("node", "log-level", "info", "--node", "node-2", "--json")
        assert json.loads(answer.out) == {"node": "node-2", "level": "info", "previous": "debug"}
        assert cluster.acp("node", "log-level", "info").code == 2
        with pytest.raises(UsageError, match="must be debug, info, warning or error"):
            client.set_log_level("loud", node="node-2")
        status = client.status(node="node-3")
        leader = status.coordinator
        view = status.view
        cluster.kill(leader)
        left = [node for node in ports if node != leader]
        until(lambda: all(value(ports[node], "acp_view") > view for node in left))
        until(lambda: value(ports[left[0]], f'acp_voter_reachable{{voter="{leader}"}}') == 0)
        cluster.kill(left[0])
        alone = left[1]
        until(lambda: get(ports[alone], "/readyz")[0] == 503)
        assert "quorum" in json.loads(get(ports[alone], "/readyz")[1])["why"]
        assert get(ports[alone], "/livez")[0] == 200
        until(
            lambda: (
                cluster.acp("node", "health", "--node-dir", str(cluster.node_dir(alone)), "--service", "ready").code
                == 6
            )
        )
        assert cluster.acp("node", "health", "--node-dir", str(cluster.node_dir(alone)), "--service", "live").code == 0
        cluster.start_one(leader)
        until(lambda: get(ports[alone], "/readyz")[0] == 200)


def test_vote_that_does_not_reach_the_audit_log_is_reported_until_it_does(make_cluster: MakeCluster) -> None:
    rules = replace(DEFAULT_RULES, max_status_list_age_ms=8_000, fresh_interval_ms=1_000, clock_bound_ms=2_000)
    cluster = make_cluster(metrics=True, rules=rules)
    port = metrics_port(cluster, "node-1")

    def findings() -> str:
        reported = cluster.acp("doctor", "--json").json
        return "\n".join(item["what"] for item in reported if item["subject"] == "node-1")

    with cluster.client() as client:
        proposal = client.propose("quarantine", "agent-7", node="node-1")
        assert value(port, "acp_unrecorded_votes") == 0
        cluster.kill("node-3", "node-4")
        with pytest.raises(ReplicationError):
            client.vote(proposal.id, "approve", node="node-1")
    assert value(port, "acp_unrecorded_votes") == 1
    until(lambda: value(port, "acp_unrecorded_vote_age_seconds") > STALLED_VOTE_MS / 1000)
    assert value(port, "acp_node_status_list_age_seconds") > value(port, "acp_node_status_list_max_age_seconds") == 8
    reported = findings()
    assert "its votes do not reach the audit log" in reported
    assert "its status list is" in reported

    cluster.start_one("node-3")
    until(lambda: value(port, "acp_unrecorded_votes") == value(port, "acp_unrecorded_vote_age_seconds") == 0)
    until(lambda: not re.search("audit log|status list", findings()))
