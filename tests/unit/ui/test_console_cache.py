"""Tests for the order of proposals in the console's cache, and for its shutdown."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

from replication.api.messages import AuditHead, Decision, ProposalInfo, ProposalStatus
from replication.ui.console.cache import ConsoleCache


class CancellationSwallowingClient:
    """A fake client whose calls swallow the first cancellation, as a call that completes at that moment can."""

    def __init__(self) -> None:
        self.config = SimpleNamespace(genesis=None)

    def __getattr__(self, name: str) -> Any:
        async def call(*_: object, **__: object) -> AuditHead:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(600)
            await asyncio.sleep(600)
            raise AssertionError

        return call


def test_console_cache_shuts_down_despite_swallowed_cancellation() -> None:
    async def work() -> None:
        async with asyncio.timeout(60), ConsoleCache(CancellationSwallowingClient(), "node-1").running():  # type: ignore[arg-type]  # a stand-in
            await asyncio.sleep(0)

    asyncio.run(work())


def test_open_page_with_flood_of_tool_calls_starts_with_the_holds() -> None:
    cache = ConsoleCache(CancellationSwallowingClient(), "node-1")  # type: ignore[arg-type]  # a stand-in
    cache.open = tuple(
        ProposalInfo(
            f"prop-{number:04d}",
            "node-1",
            action,
            "a",
            {},
            ProposalStatus.OPEN,
            Decision.PENDING,
            "",
            "",
            0,
            number,
            0,
            0,
        )
        for number, action in enumerate(["permit"] * 80 + ["quarantine", "terminate"], 1)
    )
    waiting, others, _ = cache.open_page(lambda proposal: proposal.action != "quarantine", 0)
    assert [waiting[0].action, waiting[1].action, others[0].action] == ["terminate", "permit", "quarantine"]


def test_shadow_mode_claimed_by_another_node_is_not_shown() -> None:
    cache = ConsoleCache(CancellationSwallowingClient(), "node-1")  # type: ignore[arg-type]  # a stand-in
    claim: Any = SimpleNamespace(shadow_mode=True)
    cache.statuses = {"node-4": claim}
    assert not cache.is_shadow_mode
    cache.statuses = {"node-1": claim}
    assert cache.is_shadow_mode
