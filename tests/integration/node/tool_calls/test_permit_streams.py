"""The permit streams of one enforcement point share the node's event loop with its other tasks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

from tests.support.enforcer.permits import request_for

from replication.testing._node import ENFORCER, InProcessNode
from replication.v1.permit_pb2 import RequestPermitsRequest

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
