"""The exceptions of Agent Consensus.

Every exception derives from `ReplicationError` and has a `reason`: a stable, machine-readable error code. Compare the
class or the `reason`, because messages may change between releases.

Five base classes tell you who has to act:

* `CallerError`: the request is invalid, and repeating it unchanged fails again.
* `PeerError`: a node sent invalid data.
* `OperatorError`: a file, key, TLS certificate, setting or host needs attention.
* `StorageError`: a disk failed, or stored data is corrupt.
* `InvariantError`: an internal safety check failed.

A tool call that must not run raises a `PermitError`, whose subclasses tell a denial from an outage.

A failed RPC raises a `RemoteError`. Each gRPC status code has a subclass, which also derives from one of the five base
classes unless the failure is transient. The errors of `replication.consensus` are also a `ValueError` or a `KeyError`.

```text
ReplicationError
├── CallerError
│   ├── AgentBlockedError
│   ├── VerificationError
│   ├── UsageError
│   │   └── UnknownNodeError
│   ├── InvalidRequestError
│   │   ├── CanonicalJSONError
│   │   ├── InvalidConfigError
│   │   ├── InvalidEvidenceError
│   │   ├── ReasonRequiredError
│   │   ├── TargetLockedError
│   │   └── UnknownVoterError
│   ├── AlreadyVotedError
│   ├── ProposalLimitError
│   ├── ProposalNotOpenError
│   │   └── ProposalExpiredError
│   └── UnknownProposalError
├── PermitError
│   ├── AlreadyResumedError
│   ├── InvalidToolCallError
│   ├── PermitDeniedError
│   │   └── ReviewExpiredError
│   ├── PermitPendingError
│   └── PermitUnavailableError
├── PeerError
│   └── ResponseError
├── OperatorError
│   └── ConnectionSettingsError
├── StorageError
├── InvariantError
└── RemoteError
    ├── ConflictError (also a CallerError)
    ├── DataLossError (also a StorageError)
    ├── DeadlineExceededError
    │   └── UndecidedError
    ├── InternalServerError (also an InvariantError)
    ├── InvalidArgumentError (also a CallerError)
    ├── NotFoundError (also a CallerError)
    ├── PermissionDeniedError (also an OperatorError)
    ├── ResourceExhaustedError
    ├── UnauthenticatedError (also an OperatorError)
    │   └── TlsHandshakeError
    ├── UnavailableError
    │   └── CallCancelledError
    └── UnimplementedError (also an OperatorError)
```

The classes that an agent needs are defined in `agent_consensus.errors`.

An exception may belong to an internal subclass with a more specific `reason`. Catch the classes of this module.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from agent_consensus.errors import (
    AgentBlockedError,
    AlreadyResumedError,
    CallerError,
    CanonicalJSONError,
    InvalidRequestError,
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
    ReplicationError,
    ReviewExpiredError,
)

__all__ = [
    "AgentBlockedError",
    "AlreadyResumedError",
    "AlreadyVotedError",
    "CallCancelledError",
    "CallerError",
    "CanonicalJSONError",
    "ConflictError",
    "ConnectionSettingsError",
    "DataLossError",
    "DeadlineExceededError",
    "InternalServerError",
    "InvalidArgumentError",
    "InvalidConfigError",
    "InvalidEvidenceError",
    "InvalidRequestError",
    "InvalidToolCallError",
    "InvariantError",
    "NotFoundError",
    "OperatorError",
    "PeerError",
    "PermissionDeniedError",
    "PermitDeniedError",
    "PermitError",
    "PermitPendingError",
    "PermitUnavailableError",
    "ProposalExpiredError",
    "ProposalLimitError",
    "ProposalNotOpenError",
    "ReasonRequiredError",
    "RemoteError",
    "ReplicationError",
    "ResourceExhaustedError",
    "ResponseError",
    "ReviewExpiredError",
    "StorageError",
    "TargetLockedError",
    "TlsHandshakeError",
    "UnauthenticatedError",
    "UnavailableError",
    "UndecidedError",
    "UnimplementedError",
    "UnknownNodeError",
    "UnknownProposalError",
    "UnknownVoterError",
    "UsageError",
    "VerificationError",
]

MAX_TIME_MS: Final = 253_402_300_799_999
"""The end of the year 9999, which is the latest time that can be formatted."""

_MAX_REPR_LENGTH: Final = 100
"""The number of characters of a value that an error message includes. The value itself can have any size."""


# Base classes


class PeerError(ReplicationError, reason="BAD_PEER_MESSAGE"):
    """A message from a node is malformed or unauthorized, or violates the protocol.

    The receiver discards the message and continues. If the error recurs, check the sending node's version and log.
    """


class OperatorError(ReplicationError, reason="OPERATOR_ACTION_NEEDED"):
    """A configuration file, key, TLS certificate, port or other part of the environment is unusable.

    An operator has to correct the problem that the message names.
    """


class StorageError(ReplicationError, reason="STORAGE_FAILED"):
    """A write to disk failed, or stored data is corrupt.

    A node stops signing and shuts down after this error. Check the disk and its free space, and restart the node.
    """


class InvariantError(ReplicationError, reason="INVARIANT_VIOLATED"):
    """An internal safety invariant was violated.

    A node shuts down immediately after this error. Do not catch and ignore it. Keep the node directory and the log,
    and report a bug.
    """


# Verification


class VerificationError(CallerError, reason="VERIFICATION_FAILED"):
    """A decision certificate, audit log export, status list or permit failed verification.

    The input is corrupt or forged, or belongs to another cluster. The message names the check that failed. Make sure
    that you use the right genesis file, then fetch the input from another node.
    """


# Client errors that are detected locally


class UsageError(CallerError, reason="USAGE"):
    """An argument or option is missing or invalid, so the request was not sent.

    Correct the argument that the message names.
    """


class UnknownNodeError(UsageError, reason="UNKNOWN_NODE"):
    """The client has no endpoint for the requested voter.

    Check the voter ID, or add the voter's address with `--endpoint ID=HOST:PORT`.
    """


class ConnectionSettingsError(OperatorError, reason="CONNECTION_SETTINGS"):
    """A TLS certificate, key or genesis file that the client needs is missing or unreadable.

    Check the cluster directory, or the paths in the connection settings.
    """


class ResponseError(PeerError, reason="BAD_RESPONSE"):
    """A node's response violates the protocol.

    The node is faulty or compromised, or runs an incompatible version. Send the request to another node.
    """


# Failed RPCs


class RemoteError(ReplicationError):
    """The base class of errors from a failed RPC to a node.

    On an instance, `reason` is the node's specific error code, such as `ALREADY_VOTED`. If the node sent no code,
    `reason` is the default code of the exception class.

    Attributes:
        metadata: Additional details of the error, as strings.
        fields: The invalid fields of the request, as `(field, problem)` pairs.
        call_id: The ID that identifies the call in the nodes' logs. Tracebacks include it.
    """

    def __init__(
        self,
        message: str,
        *,
        reason: str = "",
        metadata: Mapping[str, str] | None = None,
        fields: tuple[tuple[str, str], ...] = (),
    ) -> None:
        """Create the error from the message and the error details that a node returned."""
        super().__init__(message)
        if reason:
            vars(self)["reason"] = reason  # Set on the instance, so that the class keeps its default.
        self.metadata = dict(metadata or {})
        self.fields = fields
        self.call_id = ""


class InvalidArgumentError(RemoteError, CallerError, reason="INVALID_ARGUMENT"):
    """The node rejected the request because a field is malformed or out of range.

    Correct the fields that the message and the `fields` attribute name.
    """


class NotFoundError(RemoteError, CallerError, reason="NOT_FOUND"):
    """The requested proposal, voter, audit entry or file does not exist on the node.

    Check the ID. A node that lags behind may not have a recent item yet. If `reason` is `ARCHIVED`, the item exists,
    but only in the archives.
    """


class ConflictError(RemoteError, CallerError, reason="FAILED_PRECONDITION"):
    """The request conflicts with the current state of the cluster.

    For example, the voter has already voted, the proposal is already decided, or the request ID was used for different
    content. Read the current state before you retry.
    """


class PermissionDeniedError(RemoteError, OperatorError, reason="PERMISSION_DENIED"):
    """The role in the client's TLS certificate does not allow the call.

    Use a TLS certificate whose role allows the call.
    """


class UnauthenticatedError(RemoteError, OperatorError, reason="UNAUTHENTICATED"):
    """The node does not accept the client's TLS certificate.

    Use a valid TLS certificate from the cluster's certificate authority (CA).
    """


class TlsHandshakeError(UnauthenticatedError, reason="TLS_HANDSHAKE_REFUSED"):
    """The TLS handshake failed, because the client or the node rejected the other's TLS certificate.

    Check that the client's TLS files belong to this cluster, that the address belongs to the expected voter, and
    that both clocks are correct.
    """


class UnavailableError(RemoteError, reason="UNAVAILABLE"):
    """No node is reachable, or no node can handle the call at the moment.

    Check the cluster with `acp status`, and retry later.
    """


class DeadlineExceededError(RemoteError, reason="DEADLINE_EXCEEDED"):
    """The call timed out before a node responded.

    A write may still have been committed. Retry it with the same request ID, which is safe.
    """


class UndecidedError(DeadlineExceededError, reason="UNDECIDED"):
    """The proposal was committed, but the wait for its decision timed out.

    Check the proposal later with `acp show`. Its ID is in `metadata["proposal_id"]`.
    """

    def __init__(self, proposal_id: str, ends_ms: int) -> None:
        """Create the error for a proposal whose voting ends at `ends_ms`, in milliseconds since the Unix epoch."""
        deadline = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(min(ends_ms, MAX_TIME_MS) / 1000))
        super().__init__(
            f"{proposal_id} is not decided yet. Voting is open until {deadline} UTC. "
            f"Check its status with: acp show {proposal_id}",
            metadata={"proposal_id": proposal_id},
        )


class CallCancelledError(UnavailableError, reason="CANCELLED"):
    """The call was canceled by a node that is shutting down, and no other node could take it.

    Retry the call. For a write, use the same request ID.
    """


class ResourceExhaustedError(RemoteError, reason="RESOURCE_EXHAUSTED"):
    """The call exceeds a limit: too many requests are pending, or a message is too large.

    Retry later, or send less data.
    """


class UnimplementedError(RemoteError, OperatorError, reason="UNIMPLEMENTED"):
    """The node does not implement the RPC, because the client and the node run different versions.

    Upgrade the client or the node, whichever runs the older version.
    """


class DataLossError(RemoteError, StorageError, reason="DATA_LOSS"):
    """The node's audit log is corrupt.

    Send the request to another node. Check the affected node's disk, and restore the node with `acp node restore`.
    """


class InternalServerError(RemoteError, InvariantError, reason="INTERNAL"):
    """The node failed unexpectedly while handling the call.

    Search the node's log for the call ID, and report a bug.
    """


# Errors of `replication.consensus`


class ReasonRequiredError(InvalidRequestError, reason="REASON_REQUIRED"):
    """The voting rules require a reason for this vote.

    Vote again and give a reason.
    """


class TargetLockedError(InvalidRequestError, reason="TARGET_LOCKED"):
    """The proposer already has an open proposal on this target, and `lock_targets` forbids a second one.

    Wait until the open proposal is decided.
    """


class InvalidConfigError(InvalidRequestError, reason="INVALID_CONFIG"):
    """A consensus setting, voter ID or voter weight is invalid.

    Use a value in the range that the message states.
    """


class InvalidEvidenceError(InvalidRequestError, reason="INVALID_EVIDENCE"):
    """The evidence of a proposal is not a JSON object.

    Pass a dictionary that contains only JSON values.
    """


class UnknownVoterError(InvalidRequestError, reason="UNKNOWN_VOTER"):
    """The voter ID does not belong to a voter of the session.

    Check the ID, which is the exception's only argument.
    """

    def __str__(self) -> str:
        return f"Unknown voter {short_repr(self.args[0])}: not one of the voters of this session"


class UnknownProposalError(CallerError, KeyError, reason="UNKNOWN_PROPOSAL"):
    """No proposal has the given ID.

    Use an ID that `propose()` returned. The unknown ID is the exception's only argument.
    """

    def __str__(self) -> str:
        return f"Unknown proposal {short_repr(self.args[0])}: use an id that propose() returned"


class ProposalNotOpenError(CallerError, ValueError, reason="PROPOSAL_NOT_OPEN"):
    """The proposal no longer accepts votes.

    Read its decision, or create a new proposal.
    """


class ProposalExpiredError(ProposalNotOpenError, reason="PROPOSAL_EXPIRED"):
    """The proposal has expired and no longer accepts votes.

    Create a new proposal.
    """


class AlreadyVotedError(CallerError, ValueError, reason="ALREADY_VOTED"):
    """The voter has already voted on the proposal, and the configuration does not allow changing a vote.

    The first vote stands. To let voters change their votes, enable `allow_vote_change`.
    """


class ProposalLimitError(CallerError, ValueError, reason="TOO_MANY_PROPOSALS"):
    """The number of open proposals has reached the configured limit.

    Wait until a proposal is decided, or raise the limit.
    """


class VotingBlocsTruncatedWarning(UserWarning):
    """The search for voting blocs reached its step limit, so the result may be incomplete."""


# Internal helpers


def short_repr(value: object) -> str:
    """Return `repr(value)`, shortened for an error message.

    This function never raises, even for values without a repr, such as very long integers.
    """
    try:
        text = repr(value)
    except Exception:
        return f"a value of type {type(value).__name__}"
    return text if len(text) <= _MAX_REPR_LENGTH else text[:_MAX_REPR_LENGTH] + "..."


@contextmanager
def prefix_errors(prefix: object, error_class: type[OperatorError] | None = None) -> Iterator[None]:
    """Add a prefix to the message of any `OperatorError` that the `with` block raises.

    Args:
        prefix: The source of the error, usually a file path.
        error_class: The class of the new error. By default, the error keeps its class.
    """
    try:
        yield
    except OperatorError as error:
        raise (error_class or type(error))(f"{prefix}: {error}") from error
