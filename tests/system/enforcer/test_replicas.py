"""Many sidecars with one name, each with its own key and directory, on a real cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from tests.support.admin.replicas import pod_directory, running_replica
from tests.support.enforcer.pending_calls import new_agent, pending_ids, quarantine
from tests.support.enforcer.permits import RunningSidecar, approvers_decide, bank_cluster
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until

from agent_consensus import PermitClient
from agent_consensus.calls import ToolCall
from replication.api.client import ClientConfig
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.enforcer import PermitEnforcer
from replication.enforcer.sidecar.follower import Follower
from replication.errors import AlreadyResumedError, PermitError, PermitPendingError, PermitUnavailableError

pytestmark = pytest.mark.cluster

MAX_REPLICAS = 128
"""The number that the documentation promises."""

RAN = "ran"
PENDING = PermitPendingError.reason
UNAVAILABLE = PermitUnavailableError.reason
RESUMED = AlreadyResumedError.reason


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("bank"), 60) as bank:
        yield bank


def pay(sidecar: RunningSidecar, agent: str, key: str = "order-1", amount: int = 2000) -> str:
    try:
        PermitClient(sidecar.address).permit(agent, "pay", {"amount": amount}, idempotency_key=key, wait=False)
    except PermitError as error:
        return error.reason
    return RAN


def start_review(cluster: Cluster, sidecar: RunningSidecar, agent: str) -> None:
    assert pay(sidecar, agent) == PENDING
    until(lambda: pending_ids(cluster, agent), "approvers see the call")
    cluster.settle()


def decide(cluster: Cluster, agent: str, vote: str = "approve") -> None:
    approvers_decide(cluster, agent, vote)
    cluster.settle()


@pytest.mark.slow
def test_approved_call_runs_only_at_its_replica_even_after_a_crash(cluster: Cluster) -> None:
    agent = new_agent()
    with running_replica(cluster, agent) as first, running_replica(cluster, agent) as second:
        start_review(cluster, first, agent)
        assert pay(second, agent) == UNAVAILABLE
        assert PermitClient(second.address).pending(agent) == []
        first.process.kill()
        decide(cluster, agent)
        assert pay(second, agent) == RESUMED
        with running_replica(cluster, agent, first.directory) as restarted:
            assert [pay(restarted, agent), pay(restarted, agent)] == [RAN, RESUMED]
        # The policy allows this amount, as it would allow the approved call after a grant.
        assert [pay(second, agent, key, amount=1) for key in ("order-1", "order-2")] == [RESUMED, RAN]
        assert pending_ids(cluster, agent) == []


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
def test_call_of_a_vanished_pod_gets_a_new_review_once_it_has_ended(cluster: Cluster, is_killed: bool) -> None:
    agent = new_agent()
    with running_replica(cluster, agent) as first:
        start_review(cluster, first, agent)
        if is_killed:
            first.process.kill()
            decide(cluster, agent, "reject")
    cluster.settle()
    assert pending_ids(cluster, agent) == []
    with running_replica(cluster, agent) as second:
        start_review(cluster, second, agent)
        decide(cluster, agent)
        assert pay(second, agent) == RAN


async def start_enforcer(cluster: Cluster, agent: str, stack: AsyncExitStack) -> PermitEnforcer:
    """Start all that a sidecar connects to the nodes. So many processes would not fit on a test machine."""
    directory = pod_directory(cluster, agent)
    follower = Follower(cluster.genesis, directory / "gate", ClientConfig.from_directory(directory, "enforcer"))
    stack.callback(asyncio.create_task(follower.run()).cancel)
    enforcer = PermitEnforcer(directory, Gate(cluster.genesis, directory / "gate"), is_replica=True)
    stack.push_async_callback(enforcer.close)
    await asyncio.wait_for(follower.sync.changed.wait(), WAIT_SECONDS)
    return enforcer


@pytest.mark.slow
def test_largest_workload_works_refuses_another_replica_and_spares_other_workloads(tmp_path: Path) -> None:
    """Each node has its own quotas, so one node is enough."""
    agent, other = new_agent(), new_agent()
    small = ToolCall(agent=agent, tool="pay", arguments=b'{"amount":1}')
    large = ToolCall(agent=agent, tool="pay", arguments=b'{"amount":2000}', idempotency_key="k", step="k")

    async def scale(cluster: Cluster) -> None:
        async with AsyncExitStack() as stack:
            replicas = []
            for _ in range(MAX_REPLICAS):
                replicas.append(await start_enforcer(cluster, agent, stack))
                await replicas[-1].admit(small)
            await asyncio.gather(*(replica.admit(small) for replica in replicas))
            surplus = await start_enforcer(cluster, agent, stack)
            with pytest.raises(PermitUnavailableError, match="fewer replicas"):
                await surplus.admit(small)
            for _ in range(20):
                neighbor = await start_enforcer(cluster, other, stack)
                await neighbor.admit(ToolCall(agent=other, tool="pay", arguments=small.arguments))

            replicas.pop().transport.close()
            racing = (replica.admit(large, WAIT_SECONDS) for replica in replicas[:10])
            results = asyncio.gather(*racing, return_exceptions=True)
            await asyncio.to_thread(decide, cluster, agent)
            assert sum(not isinstance(result, PermitError) for result in await results) == 1
            await surplus.admit(small)

            await asyncio.to_thread(quarantine, cluster, agent)
            await asyncio.to_thread(until, lambda: all(replica.gate.check(agent).holds for replica in replicas))

    with bank_cluster(tmp_path, 60, nodes=1) as cluster:
        asyncio.run(scale(cluster))
