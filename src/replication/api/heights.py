"""The gRPC metadata with which a client learns how recent a node's answer is (PROTOCOL.md §15)."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple, Self

MIN_HEIGHT_KEY: Final = "acp-min-height-bin"
"""The key of the request metadata with the block that the node must have before it answers, as a big-endian integer.

A node answers such a request with its `Heights`.
"""

HEIGHTS_KEY: Final = "acp-heights-bin"
"""The key of the response metadata that contains the encoded `Heights`."""

PROOF_KEY: Final = "acp-proof-bin"
"""The key of the request metadata that asks for the `proof` of a decided proposal."""

PROOF_BESIDE: Final = b"1"
PROOF_ALONE: Final = b"alone"
"""The value of `PROOF_KEY` with which a node may leave out what the proof of a new decision shows anyway."""

HEIGHTS_VERSION: Final = 4
"""The protocol version from which every node sends heights, proofs and signed refusals, and has `ProposeMany`."""

NO_ATTESTATION: Final = 2**64 - 1
"""The `attested` height of a node that may not sign, and so may have forgotten what it has signed."""

_FORMAT: Final = struct.Struct(">QQQ")


class Heights(NamedTuple):
    """Where a node's audit log stood while the node answered a request. The voter's signature covers this.

    Attributes:
        attested: The highest block that the voter had committed, or signed a COMMIT for, when the request arrived.
        first: The last stored block when the node began to answer.
        last: The last stored block when it had finished.
    """

    attested: int
    first: int
    last: int

    @classmethod
    def read(cls, raw: bytes) -> Self | None:
        """Decode heights, or return None if the node sent none."""
        return cls(*_FORMAT.unpack(raw)) if len(raw) == _FORMAT.size else None

    @property
    def encoded(self) -> bytes:
        return _FORMAT.pack(*self)
