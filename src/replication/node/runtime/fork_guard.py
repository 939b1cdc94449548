"""Stops a voter that is shown something which it has signed alone and then forgotten. `core.own_history` decides.

- If the voter has lost the end of an epoch, other hosts reject its later blocks, and no repair of this log can help.
  The node stores the other history in `epochs.json`, which keeps it from signing after a restart, and exits.
- If it has lost only blocks, `acp node restore` can repair the log. Until then the node signs nothing, so that every
  gate closes, including those that never saw the lost blocks. It keeps running to tell `acp doctor` why.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from replication._util.codec import encode
from replication._util.files import write_file
from replication._util.limits import MAX_SHOWN_PROOFS
from replication._util.times import host_time_ms
from replication.errors import OperatorError, VerificationError
from replication.node.core.own_history import is_lost_block, superseding_history
from replication.node.errors import StoreDamagedError
from replication.node.runtime.driver import Driver
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.proofs import epoch_chain_of
from replication.node.storage.store import Store, Write
from replication.protocol.schema.blocks import Commit
from replication.protocol.schema.signatures import QuorumCertificate
from replication.protocol.verify.epochs import EpochChain, read_epoch_proofs
from replication.protocol.verify.errors import read
from replication.protocol.verify.genesis_file import EPOCHS_FILE

RESTORE_PREFIX: Final = "restore "
"""In the hard state, precedes the block hash of a restore's clock repair. The value is the time of the next start."""

ROLLBACK_KEY: Final = "rollback in epoch {}."
"""The name in the hard state of the reason why the only voter signs nothing more in an epoch. A restore ends it."""

_log = logging.getLogger(__name__)


class ForkGuard:
    """Compares a voter's audit log with what other hosts show it. The node creates it before it starts the driver."""

    def __init__(self, driver: Driver, store: Store, node_dir: NodeDirectory, key: bytes) -> None:
        self._driver = driver
        self._node_dir = node_dir
        self._key = key
        self._own = EpochChain(store.genesis)
        restores = store.hard_state.with_prefix(RESTORE_PREFIX)
        if unstarted := {name: b"%d" % host_time_ms() for name, value in restores.items() if not value}:
            store.write(Write(hard_state={**unstarted}))
        self._started_ms = {name.removeprefix(RESTORE_PREFIX): int(ms) for name, ms in (restores | unstarted).items()}
        for reason in store.hard_state.with_prefix(ROLLBACK_KEY.format(store.state.epoch.number)).values():
            driver.core.replica.disable_signing(reason.decode())

    async def proofs_for(self, peer: str) -> list[bytes]:
        """Return the epoch proofs to show to a peer. There are none unless that peer has been the only voter."""
        own = await self._driver.read(self._epochs)
        first = next((index for index, epoch in enumerate(own.epochs) if epoch.ids == (peer,)), len(own.proofs))
        return [encode(proof) for proof in own.proofs[first : first + MAX_SHOWN_PROOFS]]

    async def examine(self, proofs: Sequence[bytes], commit: bytes) -> None:
        """Stop the voter if epoch proofs or a commit certificate show that it has lost blocks. Ignore anything else."""

        def compare(store: Store) -> EpochChain | None:
            # A first voter that is catching up also lacks blocks, but it signs nothing.
            if not self._driver.core.replica.signing_disabled_reason:
                with suppress(VerificationError):
                    if proofs:
                        shown = read_epoch_proofs(proofs)
                        return superseding_history(self._epochs(store), self._key, shown, self._started_ms, now_ms)
                    self._compare_block(store, read(commit, QuorumCertificate[Commit]))
            return None

        now_ms = host_time_ms()
        if other := await self._driver.read(compare):
            self._give_way(other)

    def _epochs(self, store: Store) -> EpochChain:
        if store.state.epoch.revision != self._own.latest.revision:
            self._own = epoch_chain_of(store)
        return self._own

    def _give_way(self, other: EpochChain) -> None:
        epochs_file = self._node_dir.path / EPOCHS_FILE
        with suppress(OperatorError, OSError):  # The node must stop in any case.
            write_file(epochs_file, other.text)
        fix = "start the node again" if other.latest.n > 1 else "restore a newer backup"
        self._driver.fail(
            StoreDamagedError(
                f"{self._driver.core.voter} runs from an outdated backup or snapshot, because another host has proved "
                f"that the cluster had reached epoch {other.latest.number}. Move {self._node_dir.data} elsewhere, and "
                f"{fix}. If that is impossible, create a successor with acp admin recover. But if that host has only "
                "followed a practice restore, keep the data. Stop that host's services, empty its status list, and "
                f"replace its {EPOCHS_FILE} and {epochs_file} with a copy from before the practice."
            )
        )

    def _compare_block(self, store: Store, commit: QuorumCertificate[Commit]) -> None:
        height = commit.record.height
        if height <= store.chain.base.height:  # The block is archived.
            return
        stored = store.chain.block(height)[0].header if height <= store.state.height else None
        if is_lost_block(self._epochs(store), self._key, commit, stored):
            reason = (
                f"the node was rolled back, as by a disk snapshot, and has lost block {height}. Stop it, and run acp "
                "node restore with the status lists of the agent hosts"
            )
            self._driver.core.replica.disable_signing(reason)
            store.write(Write(hard_state={ROLLBACK_KEY.format(store.state.epoch.number): reason.encode()}))
            _log.critical("signing nothing more, because %s", reason)
