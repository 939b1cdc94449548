"""The epochs that a client has verified, from which it takes the voters' names, addresses and keys.

An epoch is a period in which the voters do not change. The genesis file lists only the first voters, and each later
epoch comes with a proof that the voters before it have signed, so a client can follow the changes without trusting any
one node.

A client follows the membership in three steps:

1. A node ends each call with the revision of its epoch (`replication.api.channels.EPOCH_REVISION_KEY`).
2. If that revision is new, the client fetches the epoch proofs from the same node, and verifies them.
3. The client stores the proofs in `epochs.json`, beside its genesis file. Its next start begins with those voters.

The revision is only a hint. A false revision cannot change the voters. It adds one request to each call to that node.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from replication.api.messages.audit import EpochPage, ListEpochsRequest
from replication.errors import ReplicationError
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.epochs import EpochChain, read_epoch_proofs
from replication.protocol.verify.genesis_file import genesis_files, known_epochs, store_epochs, stored_versions

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class KnownEpochs:
    """A client's chain of verified epochs, with its copy on disk. All processes that use a directory share that copy.

    The client's transport extends `chain` with `fetch_epochs`, and then calls `sync` to store the result. It also calls
    `sync` before it chooses a node. The class is not thread-safe, so each client needs its own `copy`.

    Attributes:
        chain: The verified epochs. The client extends this object in place.
        genesis_file: The file beside which the epochs are stored, or None to keep them only in memory.
    """

    chain: EpochChain
    genesis_file: Path | None = None
    _synced: tuple[object, int] | None = None
    """The version of the file and the number of proofs in `chain` when the two last matched."""

    @classmethod
    def of(cls, genesis: Genesis, file: Path | None = None) -> Self:
        """Read the epochs that this host has stored for a cluster.

        New epochs are stored beside `file`, the genesis file of any name that the client was given, unless a
        `genesis.json` says whose directory that is.

        Raises:
            OperatorError: A file is unreadable, forged or from another cluster.
        """
        versions = stored_versions(genesis)
        chain = known_epochs(genesis)
        if file is None or file.with_name("genesis.json").exists():
            file = next(iter(genesis_files(genesis)), None)
        return cls(chain, file and file.absolute(), (versions, len(chain.proofs)))

    def copy(self) -> Self:
        """Return a copy for one client, because a chain is not thread-safe."""
        return replace(self, chain=self.chain.copy())

    def sync(self) -> EpochChain:
        """Store new epochs, adopt those that another process has stored, and return `chain`.

        Without a change, this costs one system call.

        Writers need no lock. If another process overwrites the file with a shorter chain, the next call of this method
        stores the longer chain again. A failure is logged once, because the client still works with the epochs in its
        memory.
        """
        versions = stored_versions(self.chain.genesis)
        if self._synced == (versions, len(self.chain.proofs)):
            return self.chain
        try:
            known_epochs(self.chain.genesis, self.chain)
            if self.genesis_file is not None:
                store_epochs(self.genesis_file, self.chain)
        except (ReplicationError, OSError) as error:
            _log.warning("Cannot store the current voters, so the next start may not find them: %s", error)
        self._synced = versions, len(self.chain.proofs)
        return self.chain


async def fetch_epochs(chain: EpochChain, send: Callable[[ListEpochsRequest], Awaitable[EpochPage]]) -> None:
    """Extend a chain with the epochs that it lacks. `send` returns a node's response to a request.

    Raises:
        VerificationError: The node sent an invalid epoch proof.
    """
    while True:
        from_epoch = chain.latest.number
        page = await send(ListEpochsRequest(from_epoch))
        if not page.proofs:
            return
        if chain.latest.number == from_epoch:  # No concurrent call has extended the chain.
            chain.follow(read_epoch_proofs(page.proofs))
