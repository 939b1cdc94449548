"""Size and count limits of the ordering protocol.

The limits cap the memory and the work that a faulty voter can cause with one message. They are checked before any
signature is verified.
"""

from __future__ import annotations

from typing import Final

MAX_COMMAND_BYTES: Final = 256 * 1024
"""The maximum size of a command. Evidence can be 64 KiB of JSON, and a batch or ballot has as many items as fit."""

MAX_BLOCK_BYTES: Final = 1024 * 1024
"""The maximum total size of the commands in a block.

This fits several hundred typical commands, or sixteen proposals with maximum evidence. A larger block would take longer
to parse than a hundred signatures take to verify.
"""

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

MAX_DEFERRED_PER_VOTER: Final = 2048
"""The maximum number of deferred votes and other items per author, which is enough for a correct voter."""

PENDING_LIFETIME_MS: Final = 30_000
"""The time after which another node's pending command is dropped, such as a vote on an unknown proposal.

The lifetime is longer in a slow cluster. The voter votes again as long as the proposal is open.
"""

MAX_RESPONDERS: Final = 512
"""The maximum number of tracked peers, including non-voters, that have reported a replica's last statements.

The value is several times the size of the largest cluster.
"""
