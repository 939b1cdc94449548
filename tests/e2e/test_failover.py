"""Recovery from crashed or paused coordinators, loss of quorum, and lost or rolled-back disks."""

from __future__ import annotations

import asyncio
import math
import shutil
import signal
import time
from collections.abc import Callable, Iterator

import pytest
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from acp_harness.bench import LoadResult
from replication.api.client import AsyncClient, Client, ClientConfig
from replication.api.messages import Decision, EntryInfo
from replication.cli.common.main import ExitCode
from replication.errors import RemoteError, UnavailableError
from replication.node.setup.config import TimingSettings

pytestmark = pytest.mark.cluster

FAILOVER_SECONDS = 3 * TimingSettings().idle_timeout_ms / 1000
"""The maximum time from the coordinator's failure to the next acknowledged decision."""

CLEAR_ERROR_SECONDS = 8.0
TRIES = 3
TICK_SECONDS = 0.02
STALL_SECONDS = 0.15


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run a shared cluster that each test must leave healthy."""
    with provisioned_cluster(tmp_path_factory.mktemp("failover") / "cluster", approving=True) as cluster:
        yield cluster


def entries(cluster: Cluster, event_type: str, node: str | None = None) -> list[EntryInfo]:
    """Return all audit entries of one event type."""
    matching: list[EntryInfo] = []
    with cluster.client("viewer") as client:
        while page := client.audit_entries(
            matching[-1].sequence + 1 if matching else 0, 500, event_type=event_type, node=node
        ).items:
            matching += page
    return matching


class Load:
    """Clients that continuously propose to several nodes. `acknowledged` holds the time of each decision's response."""

    def __init__(self, cluster: Cluster, nodes: tuple[str, ...], clients: int = 4) -> None:
        configs = [ClientConfig.from_directory(cluster.directory).only(node) for node in nodes]
        self._clients = [AsyncClient(configs[index % len(configs)], rounds=3) for index in range(clients)]
        self._is_over = False
        self.stalled_seconds = 0.0
        """The number of seconds since the fault during which this mostly idle process was not scheduled."""
        self.acknowledged: list[float] = []
        self.result = LoadResult()

    async def _work(self, client: AsyncClient) -> None:
        # Each client restricts a different agent, so the proposals are independent.
        target = f"agent-{self._clients.index(client)}"
        while not self._is_over:
            try:
                proposal = await client.propose(
                    "restrict", target, deny=["shell"], wait_for_decision=True, timeout_seconds=20.0
                )
            except RemoteError as error:
                self.result.errors[error.reason] += 1
                await asyncio.sleep(0.05)
                continue
            self.acknowledged.append(time.monotonic())
            self.result.decisions[proposal.id] = proposal.decision

    async def run(self, inject: Callable[[], None]) -> float:
        """Inject a fault under load, wait until later proposals are decided, and return the time of the fault."""
        tasks = [asyncio.ensure_future(self._work(client)) for client in self._clients]
        try:
            await self._wait_for_more_than(20)
            # `inject` blocks the event loop only briefly, until the process exits.
            injected_at = time.monotonic()
            inject()
            self.stalled_seconds = 0.0
            await self._wait_for_more_than(len(self.acknowledged) + 20)
        finally:
            self._is_over = True
            await asyncio.wait(tasks, timeout=WAIT_SECONDS)
            for client in self._clients:
                await client.close()
        return injected_at

    async def _wait_for_more_than(self, count: int) -> None:
        async with asyncio.timeout(WAIT_SECONDS):
            while len(self.acknowledged) <= count:
                due = time.monotonic() + TICK_SECONDS
                await asyncio.sleep(TICK_SECONDS)
                late = time.monotonic() - due
                self.stalled_seconds += late if late > STALL_SECONDS else 0.0


def measure_failover(
    cluster: Cluster, others: tuple[str, ...], inject: Callable[[], None]
) -> tuple[float, dict[str, Decision], bool]:
    """Inject a fault under load, and measure the time until a new coordinator's first decision is acknowledged.

    Returns:
        The failover time in seconds, all acknowledged decisions, and whether the measurement is inconclusive. It is
        inconclusive if no new coordinator was needed or the machine stalled.
    """
    load = Load(cluster, others)
    wall = time.time() - time.monotonic()
    injected_at = asyncio.run(load.run(inject))
    after = [acknowledged_at for acknowledged_at in load.acknowledged if acknowledged_at > injected_at]
    # Responses that were in flight during the fault arrive immediately, so count only the new coordinator's blocks.
    recorded = [entry for entry in entries(cluster, "coordinator") if entry.time_ms >= (injected_at + wall) * 1000]
    if not recorded:  # Another node had already become the coordinator.
        return math.inf, load.result.decisions, True
    tallies = [
        entry.time_ms
        for entry in entries(cluster, "tally")
        if (entry.height, entry.time_ms) >= (recorded[0].height, recorded[0].time_ms)
    ]
    by_block = tallies[0] / 1000 - (injected_at + wall)
    successors = [
        acknowledged_at - injected_at for acknowledged_at in after if acknowledged_at - injected_at >= by_block - 0.001
    ]
    return max(by_block, successors[0]), load.result.decisions, load.stalled_seconds > 0


def fail_over(
    cluster: Cluster,
    inject: Callable[..., None],
    heal: Callable[..., None],
    victims: Callable[[str], tuple[str, ...]] = lambda leader: (leader,),
) -> tuple[str, ...]:
    """Make the coordinator fail under load, check that no acknowledged decision is lost, and return the failed nodes.

    `victims` selects the nodes that fail. After `heal`, those nodes must also have every decision. The failover
    deadline applies on slow machines too, and only an inconclusive measurement is repeated.
    """
    decisions: dict[str, Decision] = {}
    for _ in range(TRIES):
        failed = victims(cluster.coordinator())
        others = tuple(node for node in cluster.ids if node not in failed)
        took, acknowledged, is_inconclusive = measure_failover(cluster, others, lambda: inject(*failed))  # noqa: B023
        decisions |= acknowledged
        cluster.settle(answering=len(others))
        cluster.require(decisions, *others)
        heal(*failed)
        cluster.settle()
        cluster.require(decisions, *failed)
        if took < FAILOVER_SECONDS:
            print(f"the next decision took {took:.3f} s")
            return failed
        if not is_inconclusive:
            break
    raise AssertionError(f"the next decision took {took:.3f} s, but the limit is {FAILOVER_SECONDS} s")


def test_killed_coordinator_is_replaced_in_time_and_returns_as_follower(cluster: Cluster) -> None:
    (leader,) = fail_over(cluster, cluster.kill, cluster.start_node)
    assert cluster.coordinator() != leader, "a restarted node must not become the coordinator again"
    until(lambda: entries(cluster, "coordinator", leader)[-1].actor_id == cluster.coordinator())
    cluster.decide("agent-back", node=leader)
    cluster.verify()


@pytest.mark.slow
def test_paused_coordinator_is_replaced_and_resumes_without_equivocating(cluster: Cluster) -> None:
    (leader,) = fail_over(
        cluster,
        lambda leader: cluster.signal(leader, signal.SIGSTOP),
        lambda leader: cluster.signal(leader, signal.SIGCONT),
    )
    assert cluster.coordinator() != leader
    cluster.decide("agent-awake", node=leader)
    assert not entries(cluster, "equivocation")


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_node_with_lost_disk_rejoins_cluster(cluster: Cluster) -> None:
    decided = cluster.decide("agent-early")
    victim = cluster.coordinator()
    cluster.kill(victim)
    assert_rejoins(cluster, victim, lambda: shutil.rmtree(cluster.node_dir(victim) / "data"))
    assert "observer" in cluster.log(victim)
    cluster.require({decided.id: decided.decision}, victim)


@pytest.mark.slow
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
