"""Requests the permit for a connection as `acp run` does, but without a sandbox."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from queue import Queue

from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.connections import ConnectionPermits
from replication.enforcer.permits.enforcer import PermitEnforcer
from replication.protocol.schema.connections import Destination

WAIT_SECONDS = 240


@contextmanager
def connection_in_review(directory: Path, agent: str, destination: str) -> Iterator[str]:
    """Yield the proposal ID of a connection, which the body of the `with` statement must approve."""
    reviews = Queue[str]()

    async def connect() -> None:
        enforcer = PermitEnforcer(directory, Gate.from_directory(directory))
        permits = ConnectionPermits(enforcer, agent, lambda _, call: reviews.put(call.proposal_id))
        try:
            await asyncio.wait_for(permits.require(Destination.parse(destination)), WAIT_SECONDS)
        finally:
            reviews.put("")
            await permits.close()
            await enforcer.close()

    with ThreadPoolExecutor() as pool:
        connecting = pool.submit(asyncio.run, connect())
        proposal_id = reviews.get(timeout=WAIT_SECONDS)
        assert proposal_id, connecting.exception()
        yield proposal_id
        connecting.result()
