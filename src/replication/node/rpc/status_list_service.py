"""Serves the status list, which has all holds, and from which a sidecar learns which agents are stopped.

The list consists of immutable files and one small *head* file that names them (see `storage.status_list_files`). A
quarantine should take effect without waiting for the next poll, so a request for the head can name the version that the
client already has, by its SHA-256 hash. The node then responds as soon as there is a newer version.
"""

from __future__ import annotations

from hashlib import sha256

from replication._util.limits import MAX_HEAD_WAIT_SECONDS
from replication._util.tasks import wait_at_most
from replication.node.runtime.driver import Driver
from replication.node.storage.status_list_files import StatusListFiles
from replication.protocol.verify.status_list import HEAD_FILE


class StatusListService:
    """The service through which `ClientService` returns the files of a node's status list."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._files = StatusListFiles()

    async def file(self, name: str, unless: str = "", wait_seconds: float = 0) -> bytes | None:
        """Return a file of the status list, or None if no file has that name.

        If the head has the SHA-256 hash `unless`, or no quorum has signed it yet, wait up to `wait_seconds` for a new
        head.

        Raises:
            NodeStoppingError: The node is shutting down.
        """
        changed = self._driver.status_list_changed  # Get the event before the read, so that no change is missed.
        replica = self._driver.core.replica
        raw = await self._driver.read(lambda store: self._files.read(store, replica.fresh, name))
        if name != HEAD_FILE or raw is None or not wait_seconds:
            return raw
        # A quorum has signed the head if it has committed the last block, or has attested that the block is the newest.
        if sha256(raw).hexdigest() != unless and (replica.certificate or replica.fresh):
            return raw
        await wait_at_most(min(wait_seconds, MAX_HEAD_WAIT_SECONDS), changed.wait())
        return await self.file(name)
