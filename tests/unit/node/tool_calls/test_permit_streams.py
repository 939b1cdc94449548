"""The permit streams of many replicas share the CPU quota of their name."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from replication._util.ratelimit import RateLimiter
from replication.node.tool_calls import permit_service
from replication.testing import InProcessClient

STREAMS = 20


def test_idle_streams_that_send_together_wait_for_their_shared_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (policy := tmp_path / "policy.toml").write_text("[tools.read]\nreads = true\n")
    handled: list[object] = []
    together = asyncio.Barrier(STREAMS)

    async def messages() -> AsyncIterator[bytes]:
        await together.wait()
        yield b""

    async def send() -> None:
        await anext(client._node.request_permits(messages()), None)

    async def send_together() -> None:
        tasks = [asyncio.create_task(send()) for _ in range(STREAMS)]
        for _ in range(10 * STREAMS):
            await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    with InProcessClient(policy) as client:
        # One message uses up the quota for an hour.
        monkeypatch.setattr(permit_service, "MESSAGE_MS", 3600)
        monkeypatch.setattr(client._node._permits, "_enforcer_ms", RateLimiter(1, 1, 3600))
        monkeypatch.setattr(client._node._permits.pipeline, "submit", lambda *arguments: handled.append(arguments))
        client._thread.run(send_together())
    assert len(handled) == 1
