"""Uses each asynchronous method of the client in a new process, where nothing has been imported or cached yet.

`python async_client.py AGENT` fails if the client blocks, opens a file or imports a module on its event loop.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from blockbuster import blockbuster_ctx

from agent_consensus import PermitClient, protect
from agent_consensus.errors import PermitDeniedError, PermitPendingError

events: list[tuple[str, Any]] = []


def record(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("import", "open") and threading.current_thread() is threading.main_thread():
        events.append((event, arguments[0]))


async def main(agent: str) -> None:
    executor = ThreadPoolExecutor()
    executor.shutdown()  # The application's tools can occupy every thread, so the client must not need one.
    asyncio.get_running_loop().set_default_executor(executor)
    sys.addaudithook(record)
    permits = PermitClient()
    messages = [{"role": "user", "content": "Pay the invoices."}]

    async def pay(amount: int) -> None:
        """Pay an amount."""

    assert (await permits.acheck(agent)).allowed
    await protect(permits, agent, messages=messages, conversation="chat")(pay)(900)
    with suppress(PermitPendingError):
        await permits.apermit(agent, "pay", {"amount": 2000}, conversation="chat", messages=messages, wait=0.3)
    [call] = await permits.apending(agent)
    with suppress(PermitDeniedError):
        await permits.aconfirm(call, by="ana")
    await permits.awithdraw(call)
    assert not [call async for call in permits.adecisions(agent, wait=False)]
    assert not events, events


if __name__ == "__main__":
    with blockbuster_ctx():
        asyncio.run(main(sys.argv[1]))
    os._exit(0)  # blockbuster patches built-in types through ctypes, which can crash the interpreter's shutdown.
