"""The console keeps a long list of open proposals current without reading all of it after each change."""

from __future__ import annotations

import asyncio

import pytest
from tests.support.real_cluster import WAIT_SECONDS, Cluster

from replication import AsyncClient
from replication.api.messages.voting import ListProposalsRequest
from replication.ui.console import cache as cache_module
from replication.ui.console.cache import ConsoleCache

pytestmark = pytest.mark.cluster


class CountingCache(ConsoleCache):
    whole_reads = 0

    async def ask(self, request):
        self.whole_reads += isinstance(request, ListProposalsRequest) and request.status == "open"
        return await super().ask(request)


def test_open_proposals_equal_the_voters_list_after_each_change(
    manual_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache_module, "ROWS_PER_READ", 0)

    async def work(client: AsyncClient, cache: CountingCache) -> None:
        async def until_current() -> None:
            while list(cache.open) != [item async for item in client.list_proposals("open")] or not cache.statuses:
                await asyncio.sleep(0.02)

        report = await client.propose("quarantine", "agent-1", incident="leak")
        await until_current()
        await client.propose("release", "agent-1")
        await until_current()
        assert [item.is_released for item in cache.open if item.id == report.id] == [True]

        whole_reads = cache.whole_reads
        task = await client.propose("escalate", "agent-2")
        await until_current()
        for voter in manual_cluster.ids[:3]:
            await client.vote(task.id, "approve", node=voter)
            await until_current()
        await client.vote(report.id, "reject", node="node-1")
        await client.close_proposal(report.id)  # The release now ends no hold.
        await until_current()
        assert [(item.action, item.ends) for item in cache.open] == [("release", ())]
        assert cache.whole_reads < whole_reads + 4  # A slow survey can cause one, but not each change.

    async def run() -> None:
        async with asyncio.timeout(WAIT_SECONDS), AsyncClient.from_directory(manual_cluster.directory) as client:
            cache = CountingCache(client, None)
            async with cache.running():
                await work(client, cache)

    asyncio.run(run())
