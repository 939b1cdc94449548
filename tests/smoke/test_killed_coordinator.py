"""A cluster under load keeps deciding when its coordinator is killed. tests/e2e/test_failover.py has harder faults."""

from __future__ import annotations

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.node.failover import entries, fail_over
from tests.support.real_cluster import until

pytestmark = pytest.mark.cluster


def test_killed_coordinator_is_replaced_in_time_and_returns_as_follower(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(approving=True)
    (leader,) = fail_over(cluster, cluster.kill, cluster.start_node)
    assert cluster.coordinator() != leader, "a restarted node must not become the coordinator again"
    until(lambda: entries(cluster, "coordinator", leader)[-1].actor_id == cluster.coordinator())
    cluster.decide("agent-back", node=leader)
    cluster.verify()
