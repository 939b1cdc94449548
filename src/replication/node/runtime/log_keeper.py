"""The background work on a node's audit log: integrity checks, checkpoints, and catching up from a checkpoint."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from replication._util.files import sync_directory
from replication.errors import PeerError, VerificationError
from replication.node.runtime.driver import Driver
from replication.node.runtime.peers import PeerConnections
from replication.schema.epochs import ChangeError, Checkpoint
from replication.storage import checkpoints
from replication.storage.database import Store
from replication.storage.proofs import epoch_proofs
from replication.storage.scrubber import scrub
from replication.storage.state_transfer import PAGE_BYTES, Installer, fetched_path
from replication.verify.epochs import EpochChain
from replication.verify.errors import require

SCRUB_PAUSE_FACTOR: Final = 50
"""The pause after each step of the background integrity check, as a multiple of its duration (2% of one core)."""

SCRUB_PAUSE_SECONDS: Final = 0.02

SCRUB_INTERVAL_SECONDS: Final = 3600.0
"""The interval between integrity checks of an audit log that has not grown."""

_FINISHED: Final = object()

_log = logging.getLogger(__name__)


class LogKeeper:
    """The owner of the long operations on a node's database. Each runs in short steps between the driver's writes."""

    def __init__(self, driver: Driver, store: Store) -> None:
        self._driver = driver
        self._store = store
        self._changing_base = asyncio.Lock()

    async def prune(self) -> None:
        """Delete the blocks of each approved checkpoint, until canceled."""
        while True:
            approval = self._store.state.checkpoint_approval
            async with self._changing_base:
                base = self._store.base
                await self._run(checkpoints.prune(self._store))
                if self._store.base != base:
                    _log.info("deleted the archived blocks up to height %d", self._store.base.height)
            while self._store.state.checkpoint_approval == approval:
                await self._driver.wait_beyond(self._driver.audit_size)

    async def scrub(self) -> None:
        """Repeatedly verify the stored audit log. Damage stops the node, as it does at startup."""
        while True:
            size = self._driver.audit_size
            steps = scrub(self._store)
            started = time.perf_counter()
            while await self._step(steps):
                await asyncio.sleep(SCRUB_PAUSE_SECONDS + SCRUB_PAUSE_FACTOR * (time.perf_counter() - started))
                started = time.perf_counter()
            await asyncio.sleep(1)
            with suppress(TimeoutError):
                async with asyncio.timeout(SCRUB_INTERVAL_SECONDS):
                    await self._driver.wait_beyond(size)

    async def prepare(self, height: int) -> Checkpoint:
        """Compute the checkpoint at a height, and allow this voter to approve exactly that checkpoint.

        Raises:
            ChangeError: The height is out of range, or another checkpoint was approved meanwhile.
        """
        store = self._store
        voter = self._driver.core.local_voter
        prepared: list[Checkpoint] = []

        def steps() -> Iterator[None]:
            require_range(store, height)
            prepared.append((yield from checkpoints.build(store, height)))
            require_range(store, height)
            voter.archived = prepared[0]

        async with self._changing_base:
            await self._run(steps())
        return prepared[0]

    async def _run(self, steps: Iterator[object]) -> None:
        while await self._step(steps):
            pass

    async def _step(self, steps: Iterator[object]) -> bool:
        return await self._driver.read(lambda store: store.guarded(lambda: next(steps, _FINISHED))) is not _FINISHED

    async def fetch_state(self, peers: PeerConnections, joined: EpochChain) -> None:
        """Wait until a peer has archived the blocks that this node needs, and fetch the state that replaces them.

        Peers take turns until one delivers a valid state. The caller must then restart the node, which adopts it.
        """
        path = self._store.path
        draft = path.with_name(f".{path.name}.fetching")
        while True:
            draft.unlink(missing_ok=True)
            peer, height = await self._driver.offered_checkpoint()
            try:
                known = await self._driver.read(_epoch_chain)
                known.learn(joined)
                await self._write_draft(peers, peer, height, known, draft)
            except (PeerError, VerificationError) as error:
                _log.warning("failed to fetch the state of a checkpoint from %s: %s", peer, error)
                continue
            draft.replace(fetched_path(path))
            sync_directory(path.parent)
            _log.info("fetched the state at height %d from %s; restarting from it", height, peer)
            return

    async def _write_draft(
        self, peers: PeerConnections, peer: str, height: int, known: EpochChain, draft: Path
    ) -> None:
        Store.create(draft, known.genesis)
        with closing(Store.open(draft, known.genesis)) as store:
            installer = Installer(store, known, after=await self._driver.read(lambda own: own.head()[0]))
            await download(partial(peers.fetch_state, peer, height), installer)
            store.empty_write_ahead_log()


async def download(fetch: Callable[[int], Awaitable[tuple[list[bytes], int]]], installer: Installer) -> None:
    """Install a state from one peer. `fetch` returns the lines at a position, and the next position."""
    position = 0
    while not installer.is_complete:
        lines, position = await fetch(position)
        installer.add(lines)
        # Require full pages, so that a faulty peer cannot prolong the download with many small responses. Trailing
        # whitespace is not counted, because the peer could use it as padding.
        size = sum(len(line.rstrip()) for line in lines)
        require(installer.is_complete or size >= PAGE_BYTES, "a page of the state is short")


def _epoch_chain(store: Store) -> EpochChain:
    chain = EpochChain(store.genesis)
    chain.follow(tuple(epoch_proofs(store, store.state.epoch.number)))
    return chain


def require_range(store: Store, height: int) -> None:
    """Raise `ChangeError` unless this node can make a checkpoint at `height`.

    The height must not precede the approval of the previous checkpoint, or the same space would be refunded twice.
    """
    lowest = max(1, store.state.checkpoint_approval)
    is_current = checkpoints.next_checkpoint(store) is None and lowest > store.base.height
    if not is_current or not lowest <= height <= store.state.height:
        raise ChangeError(
            f"This node cannot make a checkpoint at height {height}. The height must be from {lowest} to "
            f"{store.state.height}, and the node must have applied the previous checkpoint. Run the command again."
        )
