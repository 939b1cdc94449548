"""Coordinators that die, sleep and return; too few nodes; disks that were lost or rolled back."""

from __future__ import annotations

import asyncio
import math
import shutil
import signal
import time
from collections.abc import Callable, Iterator

import pytest
from tests.support.real_cluster import WAIT_SECONDS, Cluster, made_cluster, until

from replication.api.messages import Decision, EntryInfo
from replication.cli.bench import LoadResult
from replication.cli.main import ExitCode
from replication.client import AsyncClient, Client, open_directory
from replication.client.errors import RemoteError, UnavailableError
from replication.node.config import Timing

pytestmark = pytest.mark.cluster

FAILOVER_SECONDS = 3 * Timing().idle_timeout_ms / 1000
"""Within this time of the coordinator's death the next decision must be acknowledged."""

CLEAR_ERROR_SECONDS = 8.0
TRIES = 3
TICK_SECONDS = 0.02
NOTICED_SECONDS = 0.15


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """It is well again after each test."""
    with made_cluster(tmp_path_factory.mktemp("failover") / "cluster", approving=True) as cluster:
        yield cluster


def entries(cluster: Cluster, event_type: str, node: str | None = None) -> list[EntryInfo]:
    """All of a type."""
    found: list[EntryInfo] = []
    with cluster.client("viewer") as client:
        while page := client.audit_entries(
            found[-1].sequence + 1 if found else 0, 500, event_type=event_type, node=node
        ).items:
            found += page
    return found


class Load:
    """Clients, spread over some nodes, that propose and wait; `acknowledged` has the time of each answer."""

    def __init__(self, cluster: Cluster, nodes: tuple[str, ...], clients: int = 4) -> None:
        handles = [open_directory(cluster.directory).only(node) for node in nodes]
        self._clients = [AsyncClient(handles[index % len(handles)], rounds=3) for index in range(clients)]
        self._is_over = False
        self.stood_still = 0.0
        """Seconds since the strike in which this process, which does little, did not get its turn."""
        self.acknowledged: list[float] = []
        self.result = LoadResult()

    async def _work(self, client: AsyncClient) -> None:
        target = f"agent-{self._clients.index(client)}"  # its own: restrictions of one agent would void each other
        while not self._is_over:
            try:
                proposal = await client.propose("restrict", target, wait_for_decision=True, timeout_seconds=20.0)
            except RemoteError as error:
                self.result.errors[error.reason] += 1
                await asyncio.sleep(0.05)
                continue
            self.acknowledged.append(time.monotonic())
            self.result.decisions[proposal.id] = proposal.decision

    async def run(self, strike: Callable[[], None]) -> float:
        """Load, then `strike`, then load until something begun later is decided; the time of the strike."""
        tasks = [asyncio.ensure_future(self._work(client)) for client in self._clients]
        try:
            await self._more_than(20)
            # `strike` blocks for as long as it takes to end a process, which is short.
            struck = time.monotonic()
            strike()
            self.stood_still = 0.0
            await self._more_than(len(self.acknowledged) + 20)
        finally:
            self._is_over = True
            await asyncio.wait(tasks, timeout=WAIT_SECONDS)
            for client in self._clients:
                await client.disconnect()
        return struck

    async def _more_than(self, count: int) -> None:
        async with asyncio.timeout(WAIT_SECONDS):
            while len(self.acknowledged) <= count:
                due = time.monotonic() + TICK_SECONDS
                await asyncio.sleep(TICK_SECONDS)
                late = time.monotonic() - due
                self.stood_still += late if late > NOTICED_SECONDS else 0.0


def strike_under_load(
    cluster: Cluster, others: tuple[str, ...], strike: Callable[[], None]
) -> tuple[float, dict[str, Decision], bool]:
    """Seconds from the strike to the first decision that was acknowledged after it and needed a new
    coordinator, by the blocks' own times; what was acknowledged in all; and whether the seconds say nothing
    of the cluster: no new coordinator was needed, or the machine stood still.
    """
    load = Load(cluster, others)
    wall = time.time() - time.monotonic()
    struck = asyncio.run(load.run(strike))
    after = [answer for answer in load.acknowledged if answer > struck]
    # Answers under way when the coordinator died come at once: only blocks of its successor count.
    recorded = [entry for entry in entries(cluster, "coordinator") if entry.time_ms >= (struck + wall) * 1000]
    if not recorded:  # another one had become the coordinator already
        return math.inf, load.result.decisions, True
    tallies = [
        entry.time_ms
        for entry in entries(cluster, "tally")
        if (entry.height, entry.time_ms) >= (recorded[0].height, recorded[0].time_ms)
    ]
    by_block = tallies[0] / 1000 - (struck + wall)
    successors = [answer - struck for answer in after if answer - struck >= by_block - 0.001]
    return max(by_block, successors[0]), load.result.decisions, load.stood_still > 0


def fail_over(
    cluster: Cluster,
    strike: Callable[..., None],
    heal: Callable[..., None],
    victims: Callable[[str], tuple[str, ...]] = lambda leader: (leader,),
) -> tuple[str, ...]:
    """Strike the coordinator, and whom `victims` names with it, under load; check that nothing acknowledged is lost,
    heal them, and check it on them too. Who was struck.

    The next decision has to come in time, also on a slow machine. Only one that stood still meanwhile gets another try.
    """
    decisions: dict[str, Decision] = {}
    for _ in range(TRIES):
        struck = victims(cluster.coordinator())
        others = tuple(node for node in cluster.ids if node not in struck)
        took, acknowledged, says_nothing = strike_under_load(cluster, others, lambda: strike(*struck))  # noqa: B023
        decisions |= acknowledged
        cluster.settle(answering=len(others))
        cluster.require(decisions, *others)
        heal(*struck)
        cluster.settle()
        cluster.require(decisions, *struck)
        if took < FAILOVER_SECONDS:
            print(f"the next decision took {took:.3f} s")
            return struck
        if not says_nothing:
            break
    raise AssertionError(f"the next decision took {took:.3f} s, and not less than {FAILOVER_SECONDS} s before")


def test_a_killed_coordinator_is_replaced_in_time_and_returns_as_a_follower(cluster: Cluster) -> None:
    (leader,) = fail_over(cluster, cluster.kill, cluster.start_one)
    assert cluster.coordinator() != leader, "who was away does not take over when it returns"
    until(lambda: entries(cluster, "coordinator", leader)[-1].actor_id == cluster.coordinator())
    cluster.decide("agent-back", node=leader)
    cluster.verify()


def test_a_coordinator_that_slept_wakes_up_and_does_no_harm(cluster: Cluster) -> None:
    (leader,) = fail_over(
        cluster,
        lambda leader: cluster.signal(leader, signal.SIGSTOP),
        lambda leader: cluster.signal(leader, signal.SIGCONT),
    )
    assert cluster.coordinator() != leader
    cluster.decide("agent-awake", node=leader)
    assert not entries(cluster, "evidence")


def test_two_faulty_of_seven(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The coordinator dies, and the one that would be next is asleep. There are two view changes, both with the base
    timeout: the first f coordinators in a row may well be faulty.
    """
    with made_cluster(tmp_path_factory.mktemp("seven") / "cluster", nodes=7, approving=True) as cluster:

        def strike(leader: str, following: str) -> None:
            cluster.signal(following, signal.SIGSTOP)
            cluster.kill(leader)

        def heal(leader: str, following: str) -> None:
            cluster.start_one(leader)
            cluster.signal(following, signal.SIGCONT)

        def victims(leader: str) -> tuple[str, ...]:
            return leader, cluster.ids[(cluster.ids.index(leader) + 1) % 7]

        _, following = fail_over(cluster, strike, heal, victims)
        cluster.decide("agent-seven", node=following)
        cluster.verify()


def test_without_a_quorum_of_nodes_it_says_so_and_goes_on_by_itself(cluster: Cluster) -> None:
    first = cluster.decide("agent-before")
    cluster.settle()
    leader = cluster.coordinator()
    gone = (leader, next(node for node in reversed(cluster.ids) if node != leader))
    left = next(node for node in cluster.ids if node not in gone)
    cluster.kill(*gone)
    until(lambda: "CANNOT DECIDE" in cluster.acp("status").out, "acp status notices")
    with Client(open_directory(cluster.directory).only(left), rounds=1) as client:
        begin = time.monotonic()
        with pytest.raises(UnavailableError) as caught:
            client.propose("restrict", "agent-kept", request_id="kept", timeout_seconds=WAIT_SECONDS)
        assert caught.value.reason == "NO_QUORUM_OF_NODES"
        assert time.monotonic() - begin < CLEAR_ERROR_SECONDS
        assert client.get_proposal(first.id).approved, "reads still work"
        cluster.start_one(gone[0])
        until(
            lambda: [item.target for item in client.list_proposals() if item.decided].count("agent-kept") == 1,
            "what was kept is decided without being sent again",
        )
        again = client.propose(
            "restrict", "agent-kept", request_id="kept", wait_for_decision=True, timeout_seconds=WAIT_SECONDS
        )
        assert again.approved
        assert [item.id for item in client.list_proposals() if item.target == "agent-kept"] == [again.id]
    until(lambda: "CANNOT DECIDE" not in cluster.acp("status").out)
    cluster.start_one(gone[1])
    cluster.settle()


def epoch_of(cluster: Cluster, node: str) -> int:
    """As the node says itself; -1 when it does not answer."""
    with Client(open_directory(cluster.directory, "viewer").only(node), rounds=1) as client:
        answer = client.survey(timeout_seconds=1.0).get(node)
    return -1 if answer is None else answer.epoch


def is_let_back_in(cluster: Cluster, victim: str, disturb: Callable[[], object]) -> None:
    """What is done to the data of a node that was killed has it ask the others once, and then it signs again."""
    before = cluster.settle(answering=3).status.epoch
    disturb()
    cluster.start_one(victim)
    until(lambda: epoch_of(cluster, victim) == before + 1, "the rejoin is ordered and followed")
    (rejoin,) = entries(cluster, "governance", victim)[before:]
    assert (rejoin.actor_id, "rejoin" in str(rejoin.data)) == (victim, True)
    cluster.settle()
    other = next(node for node in cluster.ids if node not in (victim, cluster.coordinator()))
    cluster.kill(other)
    cluster.decide("agent-needs-it", node=victim)  # three of four are left, so that it must sign
    cluster.start_one(other)
    assert not entries(cluster, "evidence"), "it contradicted nothing that it had signed"
    cluster.verify()


def test_a_node_without_its_disk_is_let_back_in(cluster: Cluster) -> None:
    decided = cluster.decide("agent-early")
    victim = cluster.coordinator()
    cluster.kill(victim)
    is_let_back_in(cluster, victim, lambda: shutil.rmtree(cluster.node_dir(victim) / "data"))
    assert "observer" in cluster.log(victim)
    cluster.require({decided.id: decided.decision}, victim)


def test_a_node_with_an_old_backup_is_muted_and_let_back_in(cluster: Cluster) -> None:
    cluster.settle()
    before = {entry.actor_id for entry in entries(cluster, "governance")}  # who may not ask again so soon
    victim = next(node for node in cluster.ids if node not in {cluster.coordinator(), *before})
    data = cluster.node_dir(victim) / "data"
    backup = cluster.node_dir(victim) / "backup"
    assert cluster.stop(victim) == ExitCode.OK
    shutil.copytree(data, backup)
    cluster.start_one(victim)
    until(lambda: not cluster.settle().signing_disabled_reason)
    other = next(node for node in cluster.ids if node not in (victim, cluster.coordinator()))
    cluster.kill(other)  # so that the victim must sign, which it would have forgotten
    decided = cluster.decide("agent-forgotten", node=victim)
    cluster.start_one(other)
    cluster.settle()
    cluster.kill(victim)

    def roll_back() -> None:
        shutil.rmtree(data)
        shutil.copytree(backup, data)

    is_let_back_in(cluster, victim, roll_back)
    cluster.require({decided.id: decided.decision}, victim)
