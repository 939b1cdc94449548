"""Limits and names that both ends of a connection, or the writer and the reader of a file, must agree on.

Changing one changes what is accepted from older and newer releases. Bounds of the ordering protocol are in
`ordering.limits`; a node's own quotas for its callers are in `node.fairness`.
"""

from __future__ import annotations

from typing import Final

PROTOCOL_VERSION: Final = 1
"""The newest version of messages, records and their execution that this release knows. A release that adds anything to
them raises it by one, and neither sends nor accepts the addition until the cluster's `Rules.protocol_version` follows.
"""

MAX_MESSAGE_BYTES: Final = 4 * 1024 * 1024
"""Largest gRPC message that a node accepts. A page of blocks that ends with a block of maximum size must fit."""

MAX_ANSWER_BYTES: Final = 17 * 1024 * 1024
"""Largest gRPC message that a client accepts. One line of an export, a whole block with its proofs, must fit."""

MAX_EVIDENCE_BYTES: Final = 64 * 1024
"""Largest evidence of a proposal, as canonical JSON. Every voter stores it and passes it to its policy."""

MAX_TEXT: Final = 1024
"""Longest reason of a vote or detail of a receipt, in characters: a few sentences for approvers."""

MAX_GENESIS_BYTES: Final = 1024 * 1024
"""Largest genesis file. A hundred voters take about 50 KiB."""

MAX_INTEGER: Final = 2**53 - 1
"""The largest whole number that every JSON reader keeps exact (RFC 8785, section 3.2.2.3)."""

DEFAULT_PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 500
"""Items in one page of a list."""

ERROR_DOMAIN: Final = "agent-consensus"
"""Domain of the `google.rpc.ErrorInfo` that nodes attach to errors. Clients ignore reasons of other domains."""


def shortened(text: str, limit: int = MAX_TEXT) -> str:
    """`text` in at most `limit` characters, ending in … if it was cut. Lone surrogates, which UTF-8 lacks, become ?."""
    text = text if len(text) <= limit else text[: limit - 1] + "…"
    return text.encode("utf-8", "replace").decode("utf-8")


def id_of(number: int) -> str:
    """The id of the proposal with this number, counted from 1: ``prop-0001``."""
    return f"prop-{number:04d}"


def number_of(proposal_id: str) -> int:
    """Return the number of the proposal with this id. The inverse of `id_of`."""
    return int(proposal_id.removeprefix("prop-"))
