"""The default logs of real nodes tell what the cluster did, and quote nothing that a proposer wrote."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from tests.support.real_cluster import WAIT_SECONDS, provisioned_cluster, until

from replication.errors import RemoteError

pytestmark = pytest.mark.cluster

PRIVATE = "words-of-the-proposer"


def test_default_logs_tell_who_failed_who_took_over_and_what_was_decided(tmp_path: Path) -> None:
    def wait_for_line(pattern: str, *nodes: str) -> None:
        until(lambda: all(re.search(pattern, cluster.log(node)) for node in nodes), f"{nodes} log {pattern}")

    def warnings(node: str) -> list[str]:
        """Return a node's warnings and errors, except the one about this machine's limit on open files."""
        return re.findall(r"level=(?:warning|error) (?!.*the open-file limit).*", cluster.log(node))

    def decide(agent: str, *nodes: str) -> None:
        with cluster.client() as client:
            evidence = {PRIVATE: PRIVATE}
            decided = client.propose(
                "quarantine", agent, evidence, node=nodes[0], wait_for_decision=True, timeout_seconds=WAIT_SECONDS
            )
        wait_for_line(rf'{decided.id} approved with [34] for, 0 against .* of 4 voters: quarantine {agent}"', *nodes)

    with provisioned_cluster(tmp_path / "cluster", approving=True) as cluster:
        decide("before", *cluster.ids)
        with cluster.client() as client, pytest.raises(RemoteError, match=PRIVATE):
            client.propose("governance", "node-4", {"type": PRIVATE}, node="node-1")
        wait_for_line("VotingService.Propose from", "node-1")
        assert [line for node in cluster.ids for line in warnings(node)] == []

        failed = cluster.coordinator()
        others = [node for node in cluster.ids if node != failed]
        wait_for_line(f"connected to peer {failed}", *others)
        cluster.kill(failed)
        wait_for_line(f"lost the connection to peer {failed}", *others)
        successor = cluster.ids[(cluster.ids.index(failed) + 1) % 4]
        wait_for_line(rf"the coordinator changed from {failed} to {successor} in view \d+, because \w", *others)
        decide("during", *others)

        cluster.start_node(failed)
        wait_for_line(f"reconnected to peer {failed}", *others)
        wait_for_line(r"caught up on \d+ blocks? with 1 decision", failed)
        decide("after", *cluster.ids)

        for node in cluster.ids:
            log = cluster.log(node)
            agents = ["before", "after"] if node == failed else ["before", "during", "after"]
            assert re.findall(r'quarantine (\w+)"', log) == agents
            assert len(warnings(node)) == (node != failed)
            assert PRIVATE not in log
