"""The permit streams of one enforcement point share the node's event loop with its other tasks."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path

from msgspec import Raw
from tests.support.enforcer.permits import request_for

from replication._util.codec import decode, encode
from replication._util.times import host_time_ms
from replication.node.tool_calls.permit_quotas import INLINE_MS
from replication.policy.file.policy import FilePolicy
from replication.protocol.schema.tool_calls.permits import SignedVerdicts
from replication.testing._node import ENFORCER, InProcessNode
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse

STREAMS = 20


def test_permit_streams_with_simultaneous_messages_let_other_tasks_run_after_each(tmp_path: Path) -> None:
    policy = tmp_path / "policy.toml"
    policy.write_text("[tools.pay]\n")
    responses = 0
    seen_counts = set[int]()

    async def expired_request(node: InProcessNode) -> AsyncIterator[bytes]:
        """Yield a message that the node answers at once, without a policy process."""
        request = request_for(node.genesis.cluster, 1, enforcer=ENFORCER)
        yield RequestPermitsRequest(requests=[request.line]).SerializeToString()

    async def ask(node: InProcessNode) -> None:
        nonlocal responses
        async for _ in node.request_permits(expired_request(node)):
            responses += 1

    async def watch() -> None:
        async with AsyncExitStack() as cleanup:
            node = InProcessNode(policy, cleanup)
            await node.start()
            streams = asyncio.gather(*(ask(node) for _ in range(STREAMS)))
            while not streams.done():
                seen_counts.add(responses)
                await asyncio.sleep(0)
            await streams

    asyncio.run(watch())
    assert seen_counts == set(range(STREAMS + 1))


async def evaluate_message(
    tmp_path: Path, arguments: list[dict[str, object]], before_each: Callable[[InProcessNode], object]
) -> list[bool]:
    """Send one message of calls that the policy allows, and return whether the node itself evaluated each."""
    (path := tmp_path / "policy.toml").write_text("[tools.pay]\nreads = true\n")
    stayed = []

    def evaluate_inline(call, _is_late, fraction):
        before_each(node)
        evaluation = policy.evaluate_inline(call, fraction=fraction)
        stayed.append(evaluation is not None)
        return evaluation

    async def messages() -> AsyncIterator[bytes]:
        cluster, now_ms = node.genesis.cluster, host_time_ms()
        requests = [request_for(cluster, now_ms, enforcer=ENFORCER, arguments=Raw(encode(item))) for item in arguments]
        yield RequestPermitsRequest(requests=[request.line for request in requests]).SerializeToString()

    async with AsyncExitStack() as cleanup:
        node = InProcessNode(path, cleanup)
        await node.start()
        pipeline = node._permits.pipeline
        policy = FilePolicy(pipeline.policy.policy_set)
        pipeline.policy.evaluate_inline = evaluate_inline
        pipeline._inline.charge = lambda *_: None  # The quota on slow calls has its own tests.
        batches = [RequestPermitsResponse.FromString(item).verdicts async for item in node.request_permits(messages())]
    values = [verdict.value for batch in batches for verdict in decode(batch, SignedVerdicts).verdicts]
    assert values == ["allow"] * len(arguments)
    return stayed


def use_up_turn() -> None:
    deadline = time.thread_time() + (INLINE_MS + 1) / 1000
    while time.thread_time() < deadline:
        pass


def test_long_message_yields_to_other_tasks_and_hands_over_only_its_costly_calls(tmp_path: Path) -> None:
    events = []

    def take_long(_: InProcessNode) -> None:
        events.append("call")
        asyncio.get_running_loop().call_soon(events.append, "other")
        use_up_turn()

    costly = {f"n{number}": number for number in range(250)}
    stayed = asyncio.run(evaluate_message(tmp_path, [costly, {"id": 1}, costly, {"id": 2}], take_long))
    assert stayed == [True, True, False, True]
    assert events == ["call", "other"] * 4


def test_drain_waits_for_the_rest_of_a_long_message(tmp_path: Path) -> None:
    drains = []
    was_done = []

    def take_long(node: InProcessNode) -> None:
        drains.append(asyncio.create_task(node._permits.drain()))
        was_done.append(drains[0].done())
        use_up_turn()

    asyncio.run(evaluate_message(tmp_path, [{"id": 1}] * 3, take_long))
    assert was_done == [False] * 3


def test_no_garbage_is_collected_during_an_evaluation(tmp_path: Path) -> None:
    enabled = []
    asyncio.run(evaluate_message(tmp_path, [{"id": 1}], lambda _: enabled.append(gc.isenabled())))
    assert (enabled, gc.isenabled()) == ([False], True)
