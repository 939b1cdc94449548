"""Keeps a host's status list fresh, together with any other process that follows the same gate directory."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

from replication.enforcer.errors import StatusListLockedError
from replication.enforcer.gate.cache import StatusListCache
from replication.enforcer.gate.sources import DirectorySource, StatusListSource, WebSource, node_sources
from replication.enforcer.gate.sync import StatusListSync
from replication.errors import CallerError
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.genesis_file import has_stored_epochs
from replication.protocol.verify.status_list import HEAD_FILE

if TYPE_CHECKING:
    from replication.api.client import ClientConfig

TAKEOVER_SECONDS: Final = 0.5
"""The interval at which a follower on standby checks whether the writer has stopped."""

_log = logging.getLogger(__name__)


class Follower:
    """Keeps the status list in a gate directory up to date.

    `acp sidecar` creates one follower, and awaits `run` until it stops. Only the process that holds the directory's
    lock writes to the directory. The follower of any other process stands by, and takes over when the lock is free.

    Args:
        genesis: The genesis file of the cluster.
        directory: The gate directory.
        origin: The URLs of mirrors, or the settings for fetching the status list from the nodes.
        pin: An epoch that the operator knows to be real, as NUMBER:DIGEST, or an empty string. The status list's
            history must include that epoch, so that retired keys cannot sign another history.

    Raises:
        CallerError: A URL or the pin is malformed, or only mirrors would say whether a first voter is still alone.
    """

    def __init__(self, genesis: Genesis, directory: Path, origin: list[str] | ClientConfig, pin: str = "") -> None:
        self.directory = directory
        self._origin = [WebSource(url) for url in origin] if isinstance(origin, list) else origin
        if isinstance(origin, list) and genesis.epoch.n == 1 and not pin and not has_stored_epochs(genesis):
            raise CallerError(
                f"The genesis file has one voter, {genesis.epoch.ids[0]}, and a mirror cannot show whether the cluster "
                "has outgrown that voter's key. Put the cluster's epochs.json beside the genesis file, or pass the "
                "output of `acp status --epoch-pin` as --epoch, which also works if the cluster still has one voter."
            )
        self._writer = StatusListSync(genesis, directory, pin)
        self._observer = StatusListSync(genesis, None, pin)
        self.sync = self._writer
        """The status list that the metrics describe. On standby, it is the one that the other process writes."""

    async def run(self) -> None:
        """Keep the status list fresh until the task is canceled.

        Raises:
            OSError: The directory cannot be written, and no other process has written a status list to it.
        """
        async with AsyncExitStack() as stack:
            sources = await self._open_sources(stack)
            while True:
                try:
                    await self._writer.run(sources)
                except StatusListLockedError:
                    _log.info("another process keeps %s up to date. Standing by to take over", self.directory)
                except OSError as error:  # For example, a container has the host's directory mounted read-only.
                    if not (self.directory / HEAD_FILE).exists():
                        raise
                    _log.warning("cannot write to %s (%s). Another process must update it", self.directory, error)
                await self._stand_by()
                _log.info("taking over the status list in %s", self.directory)

    async def _open_sources(self, stack: AsyncExitStack) -> Callable[[], Iterable[StatusListSource]]:
        if isinstance(self._origin, list):
            return self._origin.copy
        from replication.api.client import AsyncClient  # imported here so that following mirrors does not load gRPC

        client = await stack.enter_async_context(AsyncClient(self._origin))
        return lambda: node_sources(client, self._writer.known)

    async def _stand_by(self) -> None:
        """Verify what the other process writes, until the directory's lock is free."""
        cache = StatusListCache(self.directory)
        self.sync = self._observer
        async with asyncio.TaskGroup() as group:
            observing = group.create_task(self._observer.run(lambda: [DirectorySource(cache)]))
            await asyncio.sleep(TAKEOVER_SECONDS)
            while not _can_lock(cache):
                await asyncio.sleep(TAKEOVER_SECONDS)
            observing.cancel()
        self.sync = self._writer


def _can_lock(cache: StatusListCache) -> bool:
    try:
        with cache.locked():
            return True
    except (StatusListLockedError, OSError):
        return False
