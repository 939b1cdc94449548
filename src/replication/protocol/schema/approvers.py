"""The records that an approver's device signs, and the governance changes that enroll and remove approvers.

An approver is a human who has no node. A voter therefore relays the device's signed record to the audit log. Some
records concern a *grant*, which is a remembered approval of one value, such as an email address, until a date.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final, Generic, Literal, TypeVar

from msgspec import Meta

from replication._util.codec import Digest, Name, Number, TaggedStruct, decode
from replication._util.errors import MalformedError
from replication.protocol.crypto.keys import Signer, verify
from replication.protocol.schema.fields import ProposalId, PublicKey, Signature, Text, message_of
from replication.protocol.schema.tool_calls.grants import Grant

MAX_DEVICE_REQUEST_LIFE_MS: Final = 3_600_000
"""The maximum remaining lifetime of a device request. It keeps a wrong clock from creating a long-lived request."""

DEVICE_REQUEST_TTL_MS: Final = MAX_DEVICE_REQUEST_LIFE_MS // 6
"""The lifetime that clients give a request to add or remove a device or to stop an agent, in milliseconds.

Ten minutes leave time to read the confirmation page and to survive a short outage.
"""

Origin = Annotated[str, Meta(pattern=r"\A(?:https?://[a-z0-9.:_\[\]-]{1,120})?\Z")]
"""The web origin (RFC 6454) of the console that created a device key, or "" for a key stored in a file."""


class ApproverRecord(TaggedStruct, frozen=True, tag="approverrecord"):
    """Base class of the records that an approver's device signs.

    These records have no epoch, because an approver cannot be expected to sign again whenever an epoch ends.
    """

    cluster: Digest
    approver: Name


class Device(ApproverRecord, frozen=True, tag="device"):
    """A claim that a new device key belongs to an approver.

    The device key itself signs the claim, as proof of possession.
    """

    label: Name
    origin: Origin


class Approval(ApproverRecord, frozen=True, tag="approval"):
    """An approver's vote on the proposal whose digest is `proposal`.

    `signed_ms` comes from the device's clock and is informational only.
    """

    proposal: Digest
    value: Literal["approve", "reject"]
    reason: Text
    signed_ms: Number


class AddDevice(ApproverRecord, frozen=True, tag="adddevice"):
    """An approver's request to add a device.

    `sequence` must match the sequence number that the status list has for this approver, so that an old request cannot
    be replayed. The request is rejected after the block time `expires_ms`, so that a faulty voter cannot withhold it
    and submit it later.
    """

    sequence: Number
    expires_ms: Number
    device: DeviceSigned[Device]


class RemoveDevice(ApproverRecord, frozen=True, tag="removedevice"):
    """An approver's request to remove the device with this key. `sequence` and `expires_ms` are as in `AddDevice`."""

    sequence: Number
    expires_ms: Number
    key: PublicKey


class RequestGrant(ApproverRecord, frozen=True, tag="requestgrant"):
    """An approver's request that a voter propose a grant. It is no vote, and no node stores it.

    The random `nonce` distinguishes a new request from a retry.
    """

    grant: Grant
    nonce: Name


class RequestStop(ApproverRecord, frozen=True, tag="requeststop"):
    """An approver's request that a voter propose to quarantine an agent. It is no vote, and no node stores it.

    `seen` is the number of the newest proposal at the time of signing. The request becomes void if a later proposal
    releases the agent, or once the time `expires_ms` has passed.
    """

    agent: Text
    seen: Number
    expires_ms: Number


class RevokeGrant(ApproverRecord, frozen=True, tag="revokegrant"):
    """An approver's revocation of the grant that the proposal `proposal_id` created."""

    proposal_id: ProposalId


if TYPE_CHECKING:
    import typing_extensions

    P = typing_extensions.TypeVar("P", bound=ApproverRecord, default=ApproverRecord, covariant=True)
else:
    P = TypeVar("P", bound=Device | Approval | AddDevice | RemoveDevice | RequestGrant | RequestStop | RevokeGrant)

D = TypeVar("D", bound=ApproverRecord)


class DeviceSigned(TaggedStruct, Generic[P], frozen=True, tag="devicesigned"):
    """A record with the public key and the signature of a device."""

    record: P
    key: PublicKey
    signature: Signature

    @classmethod
    def by(cls, key: Signer, record: D) -> DeviceSigned[D]:
        """Sign a record with a device key."""
        return DeviceSigned(record, key.public_key, key.sign(message_of(record)))

    def verifies(self) -> bool:
        """Return whether `key` signed the record. The caller must look up the key's owner in the status list."""
        return verify(self.key, self.signature, message_of(self.record))


DeviceStatement = DeviceSigned[Approval | AddDevice | RemoveDevice | RevokeGrant]
"""A signed record that an enrolled device can submit to the audit log."""


class EnrollApprover(TaggedStruct, frozen=True, tag="enrollapprover"):
    """A governance change that enrolls an approver with one device, replacing any earlier devices."""

    device: DeviceSigned[Device]

    @property
    def approver(self) -> str:
        return self.device.record.approver


class RemoveApprover(TaggedStruct, frozen=True, tag="removeapprover"):
    """A governance change that removes an approver and all of the approver's devices."""

    approver: Name


def read_approver_change(change: bytes) -> EnrollApprover | RemoveApprover | None:
    """Return the enrollment or removal in the canonical JSON of a governance change, or None for any other change."""
    try:
        return decode(change, EnrollApprover | RemoveApprover)  # type: ignore[arg-type]  # a union
    except MalformedError:
        return None
