"""Asks the voters for later epochs, before a node fetches blocks that one voter has signed alone (PROTOCOL.md §11).

A node that knows of at most three voters trusts each of them to serve blocks. If its directory dates from before the
cluster grew, the first voter may be faulty by now, and could serve a fork of the time in which it was alone. The node
would never sign on that fork, but could not leave it either. Of two voters, one is correct and proves the growth.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from replication.errors import PeerError, VerificationError
from replication.node.runtime.peers import PeerConnections
from replication.protocol.verify.epochs import EpochChain, read_epoch_proofs

RETRY_SECONDS: Final = 0.2


def may_be_misled(known: EpochChain, height: int) -> bool:
    """Return whether a node at `height` would accept, from one voter, blocks that a single key has signed."""
    lacks_early_blocks = any(
        epoch.n == 1 and end.height > height for epoch, end in zip(known.epochs, known.ends, strict=False)
    )
    return lacks_early_blocks and known.latest.n > 1 and not known.latest.max_faulty


async def learn_later_voters(peers: PeerConnections, known: EpochChain) -> bool:
    """Extend `known` until its voters change, or two of them know of no later epoch. Return whether they changed."""
    voters = known.latest.voters
    others = set(known.latest.ids) - {peers.keys.voter}
    waiting = set(others)

    async def ask(peer: str) -> None:
        with suppress(PeerError, VerificationError):
            proofs = await peers.fetch_epoch_proofs(peer, known.latest.number)
            # Another voter may have delivered the same proofs in the meantime.
            known.follow(item for item in read_epoch_proofs(proofs) if item.commit.record.epoch >= known.latest.number)
            if not proofs:
                waiting.discard(peer)

    while True:
        await asyncio.gather(*map(ask, sorted(waiting)))
        if known.latest.voters != voters or len(others - waiting) >= min(len(others), 2):
            return known.latest.voters != voters
        await asyncio.sleep(RETRY_SECONDS)
