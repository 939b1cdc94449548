"""The messages of a join, as canonical JSON over HTTPS. `crypto.renewal_messages` has the messages of a renewal.

1. The host fetches `AUTHORITIES_PATH` without authenticating the server, and keeps the CAs that its token names.
2. On a new connection, the host authenticates the issuer with those CAs, and fetches `INVITATION_PATH`.
3. The host generates its keys, and posts a `JoinApplication` to `JOIN_PATH` until the response is an `Admission`.

A Kubernetes pod sends its service account token with the `JoinApplication`, as a bearer token.

A rejected request gets an error status and an `IssuerRefusal`.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final

from replication._util.codec import TaggedStruct
from replication.admin.enrollment.join_request import JoinRequest
from replication.protocol.crypto import pki
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.epochs import Epoch, ExecutorIdentity, Voter
from replication.protocol.schema.fields import ProposalId

AUTHORITIES_PATH: Final = "/v1/ca"
INVITATION_PATH: Final = "/v1/invitation"
JOIN_PATH: Final = "/v1/join"

MAX_APPLICATION_BYTES: Final = 32 * 1024
"""The maximum size of a `JoinApplication`."""

MAX_ADMISSION_BYTES: Final = 64 * 1024 * 1024
"""The maximum size of an `Admission`, which contains the proof of every membership change."""


class JoinApplication(TaggedStruct, frozen=True, tag="application"):
    """A host's request to join: the text of its token, and the text of its join request."""

    token: str
    request: str


class Pending(TaggedStruct, frozen=True, tag="pending"):
    """The response to an application that the host has to repeat later.

    Attributes:
        message: The event for which the host is waiting.
    """

    message: str


class Admission(TaggedStruct, frozen=True, tag="admission"):
    """The response to a successful application.

    Attributes:
        genesis: The text of the genesis file.
        certificate: The host's TLS certificate and its intermediate, in PEM format.
        epochs: The proofs of the cluster's membership changes, as `EpochChain.text`.
        proposal_id: The proposal to admit the host as a voter or an executor, if the host is not a member yet.
    """

    genesis: str
    certificate: str
    epochs: str
    proposal_id: ProposalId | None = None


def member_named(epoch: Epoch, name: str) -> Voter | ExecutorIdentity | None:
    """Return the voter, pending voter or executor with this name, or None."""
    members: tuple[Voter | ExecutorIdentity, ...] = (*epoch.voters, *epoch.pending_voters, *epoch.executors)
    return next((member for member in members if member.id == name), None)


def is_member(epoch: Epoch, request: JoinRequest) -> bool:
    """Return whether the cluster has admitted the name in a join request, with that request's key and role."""
    member = member_named(epoch, request.name)
    if member is None or isinstance(member, Voter) != (request.role is Role.NODE):
        return False
    return member.public_key == request.public_key


def holder_key(request: JoinRequest) -> str:
    """Return the digest of the key that identifies a host: its signing key if it has one, or else its TLS key."""
    if request.public_key:
        return signing_key_digest(request.public_key)
    return pki.public_key_digest(pki.csr_public_key(request.tls_request.encode()))


def signing_key_digest(public_key: bytes) -> str:
    """Return the SHA-256 of a raw Ed25519 public key in hex. Proposals show its first 20 digits."""
    return sha256(public_key).hexdigest()
