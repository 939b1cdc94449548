"""`acp approvers`: who is enrolled, and with which devices."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from replication._util.codec import MalformedError, as_written, decode, encode
from replication._util.escape import quoted
from replication._util.files import read_file, write_file
from replication._util.names import is_voter_id
from replication.cli.key_file import KeyFile
from replication.cli.options import DirectoryOption, GenesisOption, WaitOption, WindowOption, YesOption, load_trusted
from replication.cli.output import Answer, confirm, table
from replication.cli.views import now_ms
from replication.cli.voters import propose_change
from replication.client import Client
from replication.crypto.keys import SigningKey
from replication.errors import CallerError
from replication.schema.records import (
    DEVICE_REQUEST_LIFE_MS,
    AddDevice,
    Device,
    DeviceSigned,
    EnrollApprover,
    RemoveApprover,
    RemoveDevice,
)
from replication.ui.text.describe import describe_change, device_text, fingerprint

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The approver, without @.")]
ClaimArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The new device's NAME-LABEL.device.json.")]
DeviceOption = Annotated[Path, typer.Option(help="The key file of a device of yours.", metavar="KEY")]


def list_approvers(client: Client) -> Answer:
    """List the enrolled approvers with their groups and devices."""
    found = client.approvers()
    rows = [
        (approver.name, list(approver.groups), one.label, fingerprint(one.key), list(one.places) or "a key file")
        for approver in found
        for one in approver.devices
    ]
    if not rows:
        return Answer(found, said="Nobody is enrolled. Begin with acp approvers key NAME.")
    return Answer(found, table("", ("name", "groups", "device", "key", "place"), rows))


def key(
    name: NameArgument,
    label: Annotated[str, "What you call this device."] = "laptop",
    out: Annotated[Path, "The directory for the two files."] = Path(),
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> Answer:
    """Make a key file on this device, and its request to be enrolled.

    The key stays here. The request holds no secret.
    """
    if not is_voter_id(name) or not is_voter_id(label):
        raise CallerError("NAME and --label have 1 to 64 characters of A-Z a-z 0-9 . _ -")
    made = SigningKey.generate()
    secret = out / f"{name}-{label}.key"
    request = out / f"{name}-{label}.device.json"
    claim = DeviceSigned.by(made, Device(load_trusted(genesis, directory).cluster, name, label, ""))
    made.save(secret)
    write_file(request, encode(claim) + b"\n")
    said = (
        f"{secret} is {name}'s key {fingerprint(claim.key)}. Keep it here, and tell the voters these digits.",
        f"A first device:  acp approvers enroll {quoted(request)}",
        f"Another one:     acp approvers add-device {quoted(request)} --device KEY",
    )
    return Answer({"key": str(secret), "request": str(request), "fingerprint": fingerprint(claim.key)}, said=said)


def enroll(
    client: Client, file: ClaimArgument, window: WindowOption = None, wait: WaitOption = False, yes: YesOption = False
) -> Answer:
    """Propose an approver with one device, in place of all that they have.

    They count where a group in the rules names them as @NAME.
    """
    change = EnrollApprover(_claim(file))
    if not yes:
        confirm(f"Propose to {describe_change(change).headline}?")
    return propose_change(client, change.approver, change, window, wait)


def dismiss(client: Client, name: NameArgument, window: WindowOption = None, wait: WaitOption = False) -> Answer:
    """Propose to take an approver off the list, with what they have said on open proposals."""
    return propose_change(client, name, RemoveApprover(name), window, wait)


def add_device(client: Client, file: ClaimArgument, device: DeviceOption, yes: YesOption = False) -> Answer:
    """Add a device of yours by one that is enrolled. Nobody has to vote."""
    claim = _claim(file)
    own = KeyFile(client, device)
    if not yes:
        confirm(f"Let {device_text(claim)} speak for {own.approver.name}?")
    own.submit(
        AddDevice(own.cluster, own.approver.name, own.approver.sequence, now_ms() + DEVICE_REQUEST_LIFE_MS, claim)
    )
    return Answer({"added": claim.record.label}, said=f"{claim.record.label} is a device of {own.approver.name} now.")


def remove_device(
    client: Client,
    label: Annotated[str, typer.Argument(help="The device, as acp approvers list calls it.")],
    device: DeviceOption,
) -> Answer:
    """Take a device of yours off, with what it has said on open proposals. Nobody has to vote."""
    own = KeyFile(client, device)
    keys = {one.label: one.key for one in own.approver.devices}
    if label not in keys:
        raise CallerError(f"{own.approver.name} has no device {label!r:.80}, only {', '.join(keys)}.")
    gone = keys.pop(label)
    own.submit(
        RemoveDevice(own.cluster, own.approver.name, own.approver.sequence, now_ms() + DEVICE_REQUEST_LIFE_MS, gone)
    )
    said = f"{label} is taken off. {own.approver.name} still has: {', '.join(keys)}. Remove any that you do not know."
    return Answer({"removed": label}, said=said)


def _claim(file: Path) -> DeviceSigned[Device]:
    try:
        return decode(as_written(read_file(file, 4096)), DeviceSigned[Device])
    except MalformedError as error:
        raise CallerError(f"{file} is not a device's request, as acp approvers key makes it: {error}") from error
