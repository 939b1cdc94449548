"""Runs the steps of a search for proposals between the node's other work."""

from __future__ import annotations

import asyncio
from typing import Final

from replication._util.search import Search
from replication.node.runtime.driver import Driver
from replication.node.storage.proposal_index import SEARCH_SPAN
from replication.node.storage.proposal_search import SearchScope

ROUND_PAUSE_SECONDS: Final = 5.0
STEP_PAUSE_SECONDS: Final = 0.1
"""The pause after each step in the background, which keeps that work to a few percent of a processor."""


async def find_numbers(driver: Driver, search: Search, scope: SearchScope, numbers: range, count: int) -> list[int]:
    """Return the matching proposals among `numbers`, newest first. The search ends once it has more than `count`."""
    found: list[int] = []
    while numbers and len(found) <= count:
        matches, numbers = await _step(driver, search, scope, numbers)
        found += matches
    return found


async def prepare_searches(driver: Driver) -> None:
    """Keep the words of the newest proposals in memory, so that the first search is as fast as the next."""
    while True:
        await asyncio.sleep(ROUND_PAUSE_SECONDS)
        size = driver.audit_size
        end = await driver.read(lambda store: store.state.proposals) + 1
        for is_open in True, False:
            numbers = range(max(0, end - SEARCH_SPAN), end)
            while numbers:
                if not driver.core.replica.pending_count:  # Decisions go first.
                    _, numbers = await _step(driver, Search(), SearchScope(is_open), numbers)
                await asyncio.sleep(STEP_PAUSE_SECONDS)
        await driver.wait_beyond(size)


async def _step(driver: Driver, search: Search, scope: SearchScope, numbers: range) -> tuple[list[int], range]:
    return await driver.read(lambda store: store.search.step(search, scope, numbers))
