"""Pauses that a busy machine makes now and then, made all the time: a test that depends on winning a race loses it.

`make races` runs the tests of clusters once for each value of the variable PAUSES:

    callers: each call of a client waits first. Finds tests that look before something happens in the background.
    nodes: each process of `acp` stalls at random. Finds tests that look before a node has what another one answered.

Nothing is seeded: the scheduler decides as much as the draws do, so no seed would repeat a run.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
from typing import Any

import pytest

CALLER_SECONDS = 0.15
"""Several decisions long."""

STALL_SECONDS = 0.2
"""At most. Well below the timeouts of the protocol: a node that stalls so is slow, and not faulty."""


def delay_callers(patch: pytest.MonkeyPatch) -> None:
    """If PAUSES says so, have the clients of this process wait before each call."""
    if os.environ.get("PAUSES") != "callers":
        return
    from replication.client.transport import Transport

    unary = Transport.unary

    async def late(*arguments: Any, **more: Any) -> Any:
        await asyncio.sleep(CALLER_SECONDS)
        return await unary(*arguments, **more)

    patch.setattr(Transport, "unary", late)


def stall_this_process() -> None:
    """If PAUSES says so, have the main thread stand still for a fifth of the time from now on."""
    if os.environ.get("PAUSES") != "nodes":
        return

    def stall(*_: object) -> None:
        time.sleep(random.uniform(0, STALL_SECONDS))
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.001, 4 * STALL_SECONDS))

    signal.signal(signal.SIGALRM, stall)
    stall()
