"""Limits and constants on which both ends of a connection, or the writer and the reader of a file, must agree.

Changing a value affects compatibility with other releases. The limits of the ordering protocol are in
`protocol.ordering.limits`, and a node's quotas for its callers are in `node.runtime.quotas`.
"""

from __future__ import annotations

from typing import Final

PROTOCOL_VERSION: Final = 2
"""The newest version of the messages, records and execution rules that this release supports.

A release that extends any of them increments the version. It neither sends nor accepts the extension until the
cluster's `ClusterRules.protocol_version` has been raised too.
"""

OLDEST_PROTOCOL_VERSION: Final = 2
"""The oldest version that this release can read. Clusters of release 0.3 and earlier have version 1."""

MAX_MESSAGE_BYTES: Final = 4 * 1024 * 1024
"""The largest gRPC message that a node accepts. It must fit a page of blocks that ends with a maximum-size block."""

MAX_RESPONSE_BYTES: Final = 17 * 1024 * 1024
"""The largest gRPC message that a client accepts. It must fit one export line: a whole block with its proofs."""

MAX_EVIDENCE_BYTES: Final = 64 * 1024
"""The maximum size of a proposal's evidence as canonical JSON. Every voter stores it and passes it to its policy."""

MAX_TEXT: Final = 1024
"""The maximum length of a vote's reason or a receipt's detail, in characters."""

MAX_GENESIS_BYTES: Final = 8 * 1024 * 1024
"""The maximum size of a genesis file. A hundred voters take about 50 KiB, and a carried hold about 130 bytes."""


DEFAULT_PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 500
"""The maximum number of items in one page of a list response."""

LOCAL_OPERATOR: Final = "local-operator"
"""The name that the audit log records for a caller on the local socket. No pin or TLS certificate may use it."""

ERROR_DOMAIN: Final = "agent-consensus"
"""The domain of the `google.rpc.ErrorInfo` that nodes attach to errors. Clients ignore reasons of other domains."""


def truncate_text(text: str, limit: int = MAX_TEXT) -> str:
    """Truncate `text` to `limit` characters, ending with an ellipsis if it was cut.

    Lone surrogates, which UTF-8 cannot encode, are replaced with question marks.
    """
    text = text if len(text) <= limit else text[: limit - 1] + "…"
    return text.encode("utf-8", "replace").decode("utf-8")


def format_proposal_id(number: int) -> str:
    """Return the ID of the proposal with this 1-based number, such as ``prop-0001``."""
    return f"prop-{number:04d}"


def parse_proposal_id(proposal_id: str) -> int:
    """Return the number of the proposal with this ID."""
    return int(proposal_id.removeprefix("prop-"))
