"""Each request of a shared call counts against its caller's quotas, and none can hold up the others."""

import asyncio
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest
from tests.support.node.auth_server import AuthServer

from replication.node.errors import RequestRejectedError
from replication.node.rpc import shared_calls
from replication.node.runtime import quotas
from replication.protocol.crypto.roles import Role
from replication.protocol.ledger.results import Reason
from replication.v1 import voting_pb2

SERVICE = "replication.v1.VotingService"


class Node:
    """The real interceptor in front of a `Propose` that does what the request's action says."""

    def __init__(self):
        self.server = AuthServer()
        self.waiting = 0
        self.release = asyncio.Event()

    async def propose(self, request, _context):
        if request.action == "refuse":
            raise RequestRejectedError(Reason.UNKNOWN_ACTION, "no")
        if request.action == "compute":
            until = time.thread_time() + 0.002
            while time.thread_time() < until:
                pass
        if request.action == "wait":
            self.waiting += 1
            try:
                await self.release.wait()
            finally:
                self.waiting -= 1
        return voting_pb2.ProposalInfo(action=request.action, target="x" * 100_000 * (request.action == "large"))

    def send(self, *actions):
        """Start a shared call."""
        requests = [voting_pb2.ProposeRequest(action=action).SerializeToString() for action in actions]
        return self.send_encoded(*requests)

    def send_encoded(self, *requests):
        call = self.channel.unary_unary(
            f"/{SERVICE}/ProposeMany",
            voting_pb2.ProposeManyRequest.SerializeToString,
            lambda raw: [
                voting_pb2.ProposalInfo.FromString(item).action
                for item in voting_pb2.ProposeManyResponse.FromString(raw).responses
            ],
        )
        return call(voting_pb2.ProposeManyRequest(requests=requests), timeout=60)

    async def until_waiting(self, count):
        async with asyncio.timeout(30):
            while self.waiting != count:  # The handler has no event for each count.
                await asyncio.sleep(0.005)


@asynccontextmanager
async def running():
    node = Node()
    single = grpc.unary_unary_rpc_method_handler(node.propose, voting_pb2.ProposeRequest.FromString)
    handler = grpc.method_handlers_generic_handler(SERVICE, {"ProposeMany": node.server.interceptor.shared(single)})
    async with node.server.serving(handler), node.server.channel(Role.OPERATOR) as node.channel:
        yield node


def run(scenario):
    async def main():
        async with running() as node:
            await scenario(node)

    asyncio.run(main())


async def code_of(call):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code()


def test_refused_malformed_or_slow_request_leaves_only_its_own_response_empty():
    async def scenario(node):
        assert await node.send("first", "refuse", "wait", "last") == ["first", "", "", "last"]
        await node.until_waiting(0)
        assert await node.send_encoded(b"\xff\xff", b"\x12\x02ok") == ["", "ok"]

    run(scenario)


@pytest.mark.parametrize("count", [0, 65])
def test_call_with_no_request_or_too_many_is_refused(count):
    async def scenario(node):
        assert await code_of(node.send(*["any"] * count)) is grpc.StatusCode.INVALID_ARGUMENT

    run(scenario)


def test_responses_of_a_call_are_bounded():
    async def scenario(node):
        assert (await node.send(*["large"] * 64)).count("large") == shared_calls.MAX_RESPONSES_BYTES // 100_000

    run(scenario)


def test_each_request_takes_a_slot_until_its_call_ends():
    async def scenario(node):
        full = [node.send(*["wait"] * 64) for _ in range(quotas.CALLS.per_client // 64 - 1)]
        full.append(node.send(*["wait"] * 62))
        await node.until_waiting(quotas.CALLS.per_client - 2)
        assert await code_of(node.send("a", "b", "c")) is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await node.send("a", "b") == ["a", "b"]
        node.release.set()
        await asyncio.gather(*full)
        assert await node.send(*["a"] * 64) == ["a"] * 64

    run(scenario)


def test_each_request_of_a_canceled_call_counts_as_abandoned(monkeypatch):
    monkeypatch.setattr(quotas, "ABANDONED_PER_SECOND", 0.001)
    monkeypatch.setattr(quotas, "ABANDONED_BURST", 100)

    async def scenario(node):
        for _ in range(3):
            await node.send(*["answered"] * 64)
        call = node.send(*["wait"] * 64)
        await node.until_waiting(64)
        call.cancel()
        await node.until_waiting(0)
        assert not node.server.interceptor.to_evict
        call = node.send(*["wait"] * 64)
        async with asyncio.timeout(30):
            await node.server.interceptor.eviction_requested.wait()
        call.cancel()

    run(scenario)


def test_caller_over_the_limit_on_rejections_must_send_its_requests_singly(monkeypatch):
    monkeypatch.setattr(quotas, "REJECTIONS_PER_SECOND", 1)
    monkeypatch.setattr(quotas, "REJECTION_BURST", 40)

    async def scenario(node):
        for _ in range(2):
            assert (await node.send("accepted", *["refuse"] * 30))[0] == "accepted"
        assert await node.send("accepted", "accepted") == ["", ""]

    run(scenario)


def test_instant_response_waits_longer_for_the_others_where_blocks_are_slow():
    async def answer(request):
        await asyncio.sleep(0 if request == b"retry" else 3 * shared_calls.LINGER_SECONDS)
        return request

    assert asyncio.run(shared_calls.answer_together(answer, [b"retry", b"new"], 60)) == (b"retry", b"new")


def test_cpu_time_of_the_requests_counts_against_the_callers_share(monkeypatch):
    monkeypatch.setattr(shared_calls, "LINGER_SECONDS", 60)
    costs = []

    async def scenario(node):
        limiter = SimpleNamespace(reserve=lambda _name, _now, cost_ms: costs.append(cost_ms))
        monkeypatch.setattr(node.server.interceptor._cpu_limiter, "_limiter", limiter)
        assert await node.send(*["compute"] * 64) == ["compute"] * 64

    run(scenario)
    assert sum(costs) >= 64 * (2 - quotas.FREE_SHARED_STEP_MS)
    assert costs.count(0) >= 64, "each request first waits for the caller's share"
