"""Who is enrolled with which devices, followed through a record. Written apart from `ledger.approvers`."""

from __future__ import annotations

from replication.crypto.keys import KeyRefusedError, admit_public_key
from replication.schema.records import AddDevice, Device, DeviceSigned, Entry, RemoveDevice
from replication.schema.status_list import Approver, ListedDevice
from replication.verify.errors import VerificationError, require


def check_statement(statement: DeviceSigned, cluster: str) -> None:
    """Check that the key which a statement names has signed it for this cluster."""
    is_good = statement.record.cluster == cluster and statement.verifies()
    require(is_good, f"the signature of {statement.record.approver} does not verify")


def new_device(claim: DeviceSigned[Device], cluster: str, places: tuple[str, ...] = ()) -> ListedDevice:
    """The device that a verified claim puts on the list; `places` are those of the device that adds it."""
    check_statement(claim, cluster)
    try:
        admit_public_key(claim.key)
    except KeyRefusedError as error:
        raise VerificationError(str(error)) from error
    own = claim.record.place
    if own and own not in places:
        places = tuple(sorted((*places, own)))
    return ListedDevice(claim.key, claim.record.label, places)


def changed_approver(
    approver: Approver, signer: ListedDevice, change: AddDevice | RemoveDevice, entry: Entry
) -> Approver:
    """An approver after `entry` has added or removed a device. Raises VerificationError if it must not."""
    sequence = entry.sequence
    require(0 <= change.expires_ms - entry.time_ms <= 3_600_000, "the request has expired, or expires too late")
    require(change.sequence == approver.sequence, f"the devices of {approver.name} have changed since this was signed")
    if isinstance(change, RemoveDevice):
        left = tuple(one for one in approver.devices if one.key != change.key)
        require(0 < len(left) < len(approver.devices), "it removes no device, or the last")
        return Approver(approver.name, left, sequence, approver.added)
    require(change.device.record.approver == approver.name, "it adds the device of somebody else")
    new = new_device(change.device, change.cluster, signer.places)
    require(
        all(new.key != one.key and new.label != one.label for one in approver.devices), "its key or label is in use"
    )
    require(len(approver.devices) < 8 and approver.added < 32 and len(new.places) <= 4, "it is one device too many")
    return Approver(approver.name, (*approver.devices, new), sequence, approver.added + 1)
