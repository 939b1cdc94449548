"""Approvers and their devices: which statements are well-formed, what they change, and how a voter follows them.

A *place* is whoever can use a key beside its owner. For a key in a browser that is the host which serves the console,
since every script of that origin can sign with it. A key in a file has no such host, and is a place of its own.
"""

from __future__ import annotations

from typing import Final

from replication.crypto.keys import KeyRefusedError, admit_public_key
from replication.schema.records import AddDevice, Device, DeviceSigned, RemoveDevice
from replication.schema.status_list import Approver, ListedDevice

MAX_DEVICES: Final = 8
MAX_PLACES: Final = 4
"""Devices of an approver, and places of a device. They bound the approver's item on the list, which every gate fetches."""

MAX_ADDITIONS: Final = 32
"""Devices that an approver may add between two enrollments. With that, all that one can change alone is finite."""


def flaw_of_statement(statement: DeviceSigned, cluster: str) -> str:
    """Why a statement is not signed for this cluster by the key that it names; "" if it is. Whether that key is on the
    list depends on the block, and is left to the rule book.
    """
    record = statement.record
    if record.cluster != cluster or not statement.verifies():
        return f"the signature of {record.approver}'s device does not verify for this cluster"
    if isinstance(record, AddDevice):
        if record.device.record.approver != record.approver:
            return f"{record.approver} cannot add a device of {record.device.record.approver}"
        return flaw_of_statement(record.device, cluster)
    if isinstance(record, Device):
        try:
            admit_public_key(statement.key)
        except KeyRefusedError as error:
            return str(error)
    return ""


def listed(claim: DeviceSigned[Device], sponsor: ListedDevice | None = None) -> ListedDevice:
    """A new device as the list has it. `sponsor` is the device that adds it, if no proposal does."""
    # Whoever can use the sponsor's key may have made this one, and lied about its place. Without inheritance one
    # console that is taken over could give each of its visitors a key file, and so become any number of places.
    inherited = () if sponsor is None else sponsor.places
    return ListedDevice(claim.key, claim.record.label, tuple(sorted({claim.record.place, *inherited} - {""})))


def is_made(approver: Approver, change: AddDevice | RemoveDevice) -> bool:
    """Whether an approver's devices are as the change asks."""
    if isinstance(change, AddDevice):
        return approver.device(change.device.key) is not None
    return approver.device(change.key) is None


def with_change(approver: Approver, signer: bytes, change: AddDevice | RemoveDevice, sequence: int) -> Approver:
    """An approver after a change that their device `signer` has signed, in the entry with this sequence number."""
    if isinstance(change, AddDevice):
        devices = (*approver.devices, listed(change.device, approver.device(signer)))
        return Approver(approver.name, devices, sequence, approver.added + 1)
    return Approver(
        approver.name, tuple(one for one in approver.devices if one.key != change.key), sequence, approver.added
    )


def flaw_of_devices(approver: Approver) -> str:
    """Why the list cannot have an approver like this; "" if it can."""
    if not approver.devices:
        return "the last device is replaced or removed by a proposal: acp approvers enroll, or acp approvers dismiss"
    if len(approver.devices) > MAX_DEVICES:
        return f"an approver has at most {MAX_DEVICES} devices; remove one first"
    if len({one.label for one in approver.devices}) < len(approver.devices):
        return f"{approver.name} has a device with this label; choose another"
    if approver.added > MAX_ADDITIONS or any(len(one.places) > MAX_PLACES for one in approver.devices):
        return (
            f"an approver adds at most {MAX_ADDITIONS} devices, through at most {MAX_PLACES} consoles in a row; have the "
            "new one enrolled by a proposal: acp approvers enroll"
        )
    return ""
