"""The field types and the base class that the signed records share."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from replication._util.codec import Digest, Number, TaggedStruct, signing_input, type_tag
from replication._util.limits import MAX_TEXT

MAX_ITEMS: Final = 256
"""The maximum number of votes in a ballot or proposals in a batch, which bounds the work per signature."""

MAX_BATCH_PATH: Final = (MAX_ITEMS - 1).bit_length()
"""The maximum length of a Merkle path in a tree of `MAX_ITEMS` leaves."""

Text = Annotated[str, Meta(max_length=MAX_TEXT)]

Salt = Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]

Signature = Annotated[bytes, Meta(min_length=64, max_length=64)]

PublicKey = Annotated[bytes, Meta(min_length=32, max_length=32)]

ProposalId = Annotated[str, Meta(pattern=r"\Aprop-(?:[0-9]{4}|[1-9][0-9]{4,14})\Z")]

WithdrawalKey = Annotated[str, Meta(pattern=r"\A[!-~]{0,128}\Z")]

RequestedBy = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9._-]{0,64}\Z")]
"""The TLS certificate name of the client on whose behalf a voter acts, or "" if the voter acts on its own.

Only the voter's signature backs this name.
"""

Requester = Annotated[str, Meta(pattern=r"\A@?[A-Za-z0-9._-]{0,64}\Z")]
"""A `RequestedBy`, or an approver who requested a stop, such as "@anna"."""


class Record(TaggedStruct, frozen=True, tag="record"):
    """Base class of signed records.

    Each record contains the cluster ID and the epoch, which prevents replay in another cluster or epoch.
    """

    cluster: Digest
    epoch: Number


def message_of(record: TaggedStruct) -> bytes:
    """Return the bytes that a signature over `record` covers."""
    return signing_input(type_tag(type(record)), record)
