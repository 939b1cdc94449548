"""The one tree of errors, ordered by who is at fault.

Every error of this project is a `ReplicationError` (the voting library's errors are also the built-in
`ValueError` or `KeyError` that its interface promises). The branch says who has to act:

* `CallerError`: the request is wrong; sending it again unchanged will fail again.
* `PeerError`: another voter sent something invalid; drop it, keep the rest.
* `OperatorError`: files, keys, configuration, certificates or the host are wrong.
* `StorageError`: the disk failed or the record is damaged; the node stops and signs nothing.
* `InvariantError`: something that must always hold does not; the node stops at once.

`reason` is the stable, machine-readable name that travels in `google.rpc.ErrorInfo`; the message says what
was wrong, why, and what to do.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar


class ReplicationError(Exception):
    """Root of all errors raised by this package. A subclass names its `reason` beside its bases."""

    reason: ClassVar[str] = "INTERNAL"

    def __init_subclass__(cls, *, reason: str = "") -> None:
        super().__init_subclass__()
        if reason:
            cls.reason = reason


class CallerError(ReplicationError, reason="BAD_REQUEST"):
    """The caller's request cannot be carried out as it is."""


class PeerError(ReplicationError, reason="BAD_PEER_MESSAGE"):
    """A message from another voter is malformed, unauthorized or contradicts the protocol."""


class OperatorError(ReplicationError, reason="OPERATOR_ACTION_NEEDED"):
    """The node's surroundings (configuration, keys, certificates, ports) have to be put right by an approver."""


class StorageError(ReplicationError, reason="STORAGE_FAILED"):
    """The disk refused a write, or what is on it is not what was written."""


class InvariantError(ReplicationError, reason="INVARIANT_BROKEN"):
    """A safety invariant is broken. Never caught and passed over: the node stops."""


@contextmanager
def naming(place: object, kind: type[OperatorError] | None = None) -> Iterator[None]:
    """Prefix the message of an OperatorError with `place`, usually a file. It keeps its class, or becomes `kind`."""
    try:
        yield
    except OperatorError as error:
        raise (kind or type(error))(f"{place}: {error}") from error
