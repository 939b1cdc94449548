"""The board ends when it is told to."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

from replication.api.messages import AuditHead
from replication.ui.console.cache import ConsoleCache


class Deaf:
    """A client whose calls swallow the first cancellation, as they can when they end in the same moment."""

    def __init__(self) -> None:
        self.handle = SimpleNamespace(genesis=None)

    def __getattr__(self, name: str) -> Any:
        async def call(*_: object, **__: object) -> AuditHead:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(600)
            await asyncio.sleep(600)
            raise AssertionError

        return call


def test_it_ends_although_a_cancellation_was_lost() -> None:
    async def work() -> None:
        async with asyncio.timeout(60), ConsoleCache(Deaf(), "node-1").kept():  # type: ignore[arg-type]  # a stand-in
            await asyncio.sleep(0)

    asyncio.run(work())
