"""Bounds of the ordering protocol, each with its reason.

They bound memory and work per message against a faulty voter; they are checked before any signature is.
"""

from __future__ import annotations

from typing import Final

MAX_COMMAND_BYTES: Final = 256 * 1024
"""One command. Evidence may be 64 KiB of JSON, and a batch or ballot holds as many items as fit."""

MAX_BLOCK_BYTES: Final = 1024 * 1024
"""All commands of a block: some hundreds of usual ones, or sixteen with as much evidence as there may be. More would
take longer to read than a hundred signatures to check.
"""

MAX_BLOCK_COMMANDS: Final = 4096
"""Bounds the time that checking one block can take."""

MAX_BODIES: Final = 16
"""Bodies of one height that are kept, each prepared in a view of its own. One that turns out to be certified
after so many later views is fetched from whoever shows the certificate.
"""

MAX_PENDING_PER_VOTER: Final = 8192
"""Proposals, votes and other commands of one voter that may wait; a voter that floods fills only its own share."""

MAX_PENDING_BYTES_PER_VOTER: Final = 16 * 1024 * 1024
"""The same in bytes."""

MAX_FILED_PER_VOTER: Final = 2048
"""Votes and other items of one voter that wait for something to come: as many as honest voters have."""

PENDING_LIFETIME_MS: Final = 30_000
"""A command that cannot be executed yet (a vote on a proposal not seen) is dropped after this time, or later where
blocks take long. Its voter votes again as long as the proposal is open.
"""

MAX_ANSWERED: Final = 512
"""Nodes that are remembered for having told a voter what it has signed, with those that are no voters yet:
some times as many as a cluster has.
"""
