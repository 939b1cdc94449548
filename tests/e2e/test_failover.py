"""Recovery from paused or several failed coordinators, loss of quorum, and lost or rolled-back disks."""

from __future__ import annotations

import shutil
import signal
import time
from collections.abc import Callable, Iterator

import pytest
from tests.support.node.failover import entries, fail_over
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from replication.api.client import Client, ClientConfig
from replication.cli.common.main import ExitCode
from replication.errors import UnavailableError

pytestmark = pytest.mark.cluster

CLEAR_ERROR_SECONDS = 8.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run a shared cluster that each test must leave healthy."""
    with provisioned_cluster(tmp_path_factory.mktemp("failover") / "cluster", approving=True) as cluster:
        yield cluster


def test_paused_coordinator_is_replaced_and_resumes_without_equivocating(cluster: Cluster) -> None:
    (leader,) = fail_over(
        cluster,
        lambda leader: cluster.signal(leader, signal.SIGSTOP),
        lambda leader: cluster.signal(leader, signal.SIGCONT),
    )
    assert cluster.coordinator() != leader
    cluster.decide("agent-awake", node=leader)
    assert not entries(cluster, "equivocation")


@pytest.mark.exclusive
def test_seven_nodes_with_two_failed_coordinators_fail_over_in_time(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The coordinator is killed and its successor is paused.

    Both view changes use the base timeout, because up to f consecutive coordinators can be faulty.
    """
    with provisioned_cluster(tmp_path_factory.mktemp("seven") / "cluster", nodes=7, approving=True) as cluster:

        def inject(leader: str, following: str) -> None:
            cluster.signal(following, signal.SIGSTOP)
            cluster.kill(leader)

        def heal(leader: str, following: str) -> None:
            cluster.start_node(leader)
            cluster.signal(following, signal.SIGCONT)

        def victims(leader: str) -> tuple[str, ...]:
            return leader, cluster.ids[(cluster.ids.index(leader) + 1) % 7]

        _, following = fail_over(cluster, inject, heal, victims)
        cluster.decide("agent-seven", node=following)
        cluster.verify()


def test_cluster_without_quorum_reports_error_and_recovers_when_node_returns(cluster: Cluster) -> None:
    first = cluster.decide("agent-before")
    cluster.settle()
    leader = cluster.coordinator()
    gone = (leader, next(node for node in reversed(cluster.ids) if node != leader))
    left = next(node for node in cluster.ids if node not in gone)
    cluster.kill(*gone)
    until(lambda: "UNAVAILABLE:" in cluster.acp("status").out, "acp status reports the outage")
    with Client(ClientConfig.from_directory(cluster.directory).only(left), rounds=1) as client:
        begin = time.monotonic()
        with pytest.raises(UnavailableError) as caught:
            client.propose("restrict", "agent-kept", deny=["shell"], request_id="kept", timeout_seconds=WAIT_SECONDS)
        assert caught.value.reason == "NO_QUORUM_OF_NODES"
        assert time.monotonic() - begin < CLEAR_ERROR_SECONDS
        assert client.get_proposal(first.id).approved, "reads still work"
        cluster.start_node(gone[0])
        until(
            lambda: [item.target for item in client.list_proposals() if item.decided].count("agent-kept") == 1,
            "the queued proposal is decided without a retry",
        )
        again = client.propose(
            "restrict",
            "agent-kept",
            deny=["shell"],
            request_id="kept",
            wait_for_decision=True,
            timeout_seconds=WAIT_SECONDS,
        )
        assert again.approved
        assert [item.id for item in client.list_proposals() if item.target == "agent-kept"] == [again.id]
    until(lambda: "UNAVAILABLE:" not in cluster.acp("status").out)
    cluster.start_node(gone[1])
    cluster.settle()


def epoch_of(cluster: Cluster, node: str) -> int:
    """Return the epoch that a node reports, or -1 if the node does not respond."""
    with Client(ClientConfig.from_directory(cluster.directory, "viewer").only(node), rounds=1) as client:
        status = client.survey(timeout_seconds=1.0).get(node)
    return -1 if status is None else status.epoch


def assert_rejoins(cluster: Cluster, victim: str, disturb: Callable[[], object]) -> None:
    """Damage a stopped node's data with `disturb`, and assert that the node rejoins exactly once and signs again."""
    before = cluster.settle(answering=3).status.epoch
    disturb()
    cluster.start_node(victim)
    until(lambda: epoch_of(cluster, victim) == before + 1, "the node has committed its rejoin")
    (rejoin,) = entries(cluster, "governance", victim)[before:]
    assert (rejoin.actor_id, "rejoin" in str(rejoin.data)) == (victim, True)
    cluster.settle()
    other = next(node for node in cluster.ids if node not in (victim, cluster.coordinator()))
    cluster.kill(other)
    cluster.decide("agent-needs-it", node=victim)  # Only three nodes are running, so the victim must sign.
    cluster.start_node(other)
    assert not entries(cluster, "equivocation"), "the rejoined node equivocated"
    cluster.verify()


def test_node_with_lost_disk_rejoins_cluster(cluster: Cluster) -> None:
    decided = cluster.decide("agent-early")
    victim = cluster.coordinator()
    cluster.kill(victim)
    assert_rejoins(cluster, victim, lambda: shutil.rmtree(cluster.node_dir(victim) / "data"))
    assert "observer" in cluster.log(victim)
    cluster.require({decided.id: decided.decision}, victim)


def test_node_with_rolled_back_disk_rejoins_without_equivocating(cluster: Cluster) -> None:
    cluster.settle()
    # These nodes rejoined too recently to rejoin again.
    rejoined = {entry.actor_id for entry in entries(cluster, "governance")}
    victim = next(node for node in cluster.ids if node not in {cluster.coordinator(), *rejoined})
    data = cluster.node_dir(victim) / "data"
    backup = cluster.node_dir(victim) / "backup"
    assert cluster.stop(victim) == ExitCode.OK
    shutil.copytree(data, backup, ignore=shutil.ignore_patterns("*.sock"))
    cluster.start_node(victim)
    until(lambda: not cluster.settle().signing_disabled_reason)
    other = next(node for node in cluster.ids if node not in (victim, cluster.coordinator()))
    cluster.kill(other)  # Force the victim to sign statements that the backup does not contain.
    decided = cluster.decide("agent-forgotten", node=victim)
    cluster.start_node(other)
    cluster.settle()
    cluster.kill(victim)

    def roll_back() -> None:
        shutil.rmtree(data)
        shutil.copytree(backup, data)

    assert_rejoins(cluster, victim, roll_back)
    cluster.require({decided.id: decided.decision}, victim)
