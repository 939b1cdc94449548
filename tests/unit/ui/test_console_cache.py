"""Tests for the shutdown of the console's cache."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

from replication.api.messages import AuditHead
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
