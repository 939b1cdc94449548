"""Size and count limits of the ordering protocol.

The limits cap the memory and the work that a faulty voter can cause with one message. They are checked before any
signature is verified.

A *command* is a signed input to a block, such as a *batch* of proposals or a *ballot* of votes. Until it is committed,
it waits in the mempool, where it is *ready* if it could be ordered now and *deferred* otherwise. The oldest ready
commands of each author are that author's *front*, the candidates for the next block. An *early vote* is a vote on a
proposal that the coordinator has announced in its *agenda*, but that is not committed yet.
"""

from __future__ import annotations

from typing import Final

from replication._util.limits import MAX_EVIDENCE_BYTES, MAX_LINE_BYTES, MAX_MESSAGE_BYTES
from replication.protocol.schema.epochs import MAX_VOTERS

MAX_COMMAND_BYTES: Final = 256 * 1024
"""The maximum size of a command. A batch or ballot has as many items as fit."""

MAX_BLOCK_BYTES: Final = 1024 * 1024
"""The maximum total size of the commands in a block.

This fits several hundred typical commands, or fifteen proposals with maximum evidence. A larger block would take longer
to parse than a hundred signatures take to verify.
"""

assert 2 * MAX_EVIDENCE_BYTES < MAX_COMMAND_BYTES < MAX_BLOCK_BYTES, "a command must fit evidence with its proposal"

PROOF_BYTES: Final = 32 * 1024
"""The size limit for a quorum certificate. A certificate of the largest supported cluster takes 11 KiB."""

OFFER_BYTES: Final = MAX_COMMAND_BYTES + 1024
"""The maximum size of a message without a block: the largest command, in an offer or an agenda."""

LARGEST_MESSAGE_BYTES: Final = MAX_BLOCK_BYTES + 2 * PROOF_BYTES
"""The maximum size of any message: a full block with its certificates."""

PEER_WRITE_BYTES: Final = 1024 * 1024
"""The size limit of one write to a peer, unless a single message is larger. Large writes delay later messages."""

FETCH_BYTES: Final = 2 * 1024 * 1024
"""The size limit of a page of blocks, unless a single block is larger."""

assert max(PEER_WRITE_BYTES, FETCH_BYTES) + LARGEST_MESSAGE_BYTES <= MAX_MESSAGE_BYTES, (
    "a gRPC message must fit a write or a page that ends with the largest block"
)
assert LARGEST_MESSAGE_BYTES < MAX_LINE_BYTES, "a line of an export or a backup must fit the largest block"

MAX_BLOCK_COMMANDS: Final = 4096
"""The maximum number of commands in a block, which limits the time needed to validate the block."""

MAX_BODIES: Final = 16
"""The maximum number of block bodies kept for one height, each from a different view.

If an evicted block turns out to be certified, the replica fetches it from the peer that sent the certificate.
"""

MAX_PENDING_PER_VOTER: Final = 8192
"""The maximum number of ready proposals, votes and other items per author. A flood fills only its author's quota."""

MAX_PENDING_BYTES_PER_VOTER: Final = 16 * 1024 * 1024
"""The maximum total size of the ready commands of one author."""

MAX_FRONT_COMMANDS: Final = 64
"""The maximum number of candidate commands per author, in addition to one batch."""

MAX_FRONT_ITEMS: Final = 1024
"""The maximum number of items in one author's candidates. A correct voter sends fewer for one block."""

MAX_PENDING_RECEIPTS: Final = MAX_FRONT_COMMANDS
"""The maximum number of uncommitted receipts per executor at one node, which is as many as fit into a block."""

MAX_DEFERRED_PER_VOTER: Final = 2048
"""The maximum number of deferred votes and other items per author, which is enough for a correct voter."""

MAX_EARLY_VOTES: Final = 512
"""The maximum number of early votes on one proposer's uncommitted proposals. Honest load stays below this limit."""

MAX_TOTAL_EARLY_VOTES: Final = MAX_PENDING_PER_VOTER // 4
"""The maximum number of early votes across all proposers, which leaves room in the mempool for ordinary votes."""

assert MAX_EARLY_VOTES < MAX_TOTAL_EARLY_VOTES <= MAX_DEFERRED_PER_VOTER, (
    "one proposer must not use up a voter's early votes, and a peer must be able to defer all of them"
)

PENDING_LIFETIME_MS: Final = 30_000
"""The time after which another node's pending command is dropped, such as a vote on an unknown proposal.

The lifetime is longer in a slow cluster. The voter votes again as long as the proposal is open.
"""

MAX_RESPONDERS: Final = 512
"""The maximum number of tracked peers, including non-voters, that have told a recovering replica what it last signed.

The value is several times the size of the largest cluster.
"""

assert MAX_VOTERS < MAX_RESPONDERS, "a recovering replica must be able to track every voter"
