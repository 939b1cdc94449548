"""The `acp admin approvers` commands, which manage approvers and their devices.

`acp admin approvers invite` is in the `admin_invite` module.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication._util.files import read_file, write_file
from replication._util.names import is_voter_id
from replication._util.shell import shell_quote
from replication._util.text import trim
from replication._util.times import host_time_ms
from replication.api.client import Client
from replication.api.convert import plain
from replication.cli.common.connection import SIGNS
from replication.cli.common.key_file import KeyFile
from replication.cli.common.options import DirectoryOption, GenesisOption, WaitOption, WindowOption, YesOption
from replication.cli.common.output import CommandResult, confirm, table
from replication.cli.common.trusted_files import load_trusted_genesis
from replication.cli.operations.admin_voters import propose_change
from replication.errors import CallerError
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.approvers import (
    DEVICE_REQUEST_TTL_MS,
    AddDevice,
    Device,
    DeviceSigned,
    EnrollApprover,
    RemoveApprover,
    RemoveDevice,
)
from replication.ui.text.describe import describe_change, device_text, fingerprint

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the approver, without the @ prefix.")]
DeviceRequestArgument = Annotated[
    Path, typer.Argument(metavar="FILE", help="Enrollment request of the new device (NAME-LABEL.device.json).")
]
DeviceOption = Annotated[Path, typer.Option(help="Key file of one of your enrolled devices.")]


def list_approvers(client: Client) -> CommandResult:
    """List the enrolled approvers and their devices.

    Examples:
        acp admin approvers list
    """
    approvers = client.approvers()
    rows = [
        (
            approver.name,
            list(approver.groups),
            device.label,
            fingerprint(device.key),
            list(device.trust_domains) or "key file",
        )
        for approver in approvers
        for device in approver.devices
    ]
    if not rows:
        return CommandResult(
            approvers,
            messages="No approvers are enrolled. To add an approver, start with: acp admin approvers key NAME",
        )
    document = [{**plain(approver), "verified": approvers.verified} for approver in approvers]
    return CommandResult(document, table("", ("name", "groups", "device", "fingerprint", "trust domain"), rows))


def key(
    name: NameArgument,
    label: Annotated[str, "Name of this device."] = "laptop",
    output_dir: Annotated[Path, "Directory for the key file and the enrollment request."] = Path(),
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> CommandResult:
    """Generate an approver's device key and its enrollment request.

    Run this command on the approver's own machine, and keep the key file there. The enrollment request contains no
    secrets.

    Examples:
        acp admin approvers key alice --label laptop --genesis genesis.json
    """
    if not is_voter_id(name) or not is_voter_id(label):
        raise CallerError(
            f"Invalid approver name {name!r:.80} or label {label!r:.80}. Use 1 to 64 characters from A-Z a-z 0-9 . _ -"
        )
    signing_key = SigningKey.generate()
    key_path = output_dir / f"{name}-{label}.key"
    request = output_dir / f"{name}-{label}.device.json"
    signed_device = DeviceSigned.by(
        signing_key, Device(load_trusted_genesis(genesis, directory).cluster, name, label, "")
    )
    signing_key.save(key_path)
    write_file(request, encode(signed_device) + b"\n")
    messages = (
        (
            f"Saved the key of {name} to {key_path}. Keep the file private, and send the voters its fingerprint: "
            f"{fingerprint(signed_device.key)}"
        ),
        f"To enroll a first device:  acp admin approvers enroll {shell_quote(request)}",
        f"To add another device:     acp admin approvers add-device {shell_quote(request)} --device KEY",
    )
    return CommandResult(
        {"key": str(key_path), "request": str(request), "fingerprint": fingerprint(signed_device.key)},
        messages=messages,
    )


def enroll(
    client: Annotated[Client, SIGNS],
    file: DeviceRequestArgument,
    window: WindowOption = None,
    wait: WaitOption = False,
    yes: YesOption = False,
) -> CommandResult:
    """Propose enrolling an approver with one device.

    If the approver is already enrolled, the new device replaces all existing devices. An approver's votes count toward
    the groups that list the approver as @NAME in the voting rules.

    Examples:
        acp admin approvers enroll alice-laptop.device.json --wait
    """
    change = EnrollApprover(_read_device_request(file))
    if not yes:
        confirm(f"Propose to {describe_change(change).headline}?")
    return propose_change(client, change.approver, change, window, wait)


def remove(
    client: Annotated[Client, SIGNS], name: NameArgument, window: WindowOption = None, wait: WaitOption = False
) -> CommandResult:
    """Propose removing an approver.

    Removing an approver also cancels the approver's votes on open proposals.

    Examples:
        acp admin approvers remove alice
    """
    return propose_change(client, name, RemoveApprover(name), window, wait)


def add_device(
    client: Annotated[Client, SIGNS], file: DeviceRequestArgument, device: DeviceOption, yes: YesOption = False
) -> CommandResult:
    """Add a device to your approver account.

    You authorize the new device with a device that is already enrolled. The change needs no vote.

    Examples:
        acp admin approvers add-device alice-spare.device.json --device alice-laptop.key
    """
    signed_device = _read_device_request(file)
    key_file = KeyFile(client, device)
    if not yes:
        confirm(f"Allow {device_text(signed_device)} to vote as {key_file.approver.name}?")
    key_file.submit(
        AddDevice(
            key_file.cluster,
            key_file.approver.name,
            key_file.approver.sequence,
            host_time_ms() + DEVICE_REQUEST_TTL_MS,
            signed_device,
        )
    )
    return CommandResult(
        {"added": signed_device.record.label},
        messages=f"Added device {signed_device.record.label} for {key_file.approver.name}.",
    )


def remove_device(
    client: Annotated[Client, SIGNS],
    label: Annotated[str, typer.Argument(help="Name of the device, as shown by 'acp admin approvers list'.")],
    device: DeviceOption,
) -> CommandResult:
    """Remove a device from your approver account.

    Removing a device cancels its votes on open proposals. The change needs no vote.

    Examples:
        acp admin approvers remove-device phone --device alice-laptop.key
    """
    key_file = KeyFile(client, device)
    keys = {enrolled.label: enrolled.key for enrolled in key_file.approver.devices}
    if label not in keys:
        raise CallerError(
            f"{key_file.approver.name} has no device named {label!r:.80}. Specify one of: {', '.join(keys)}."
        )
    removed_key = keys.pop(label)
    key_file.submit(
        RemoveDevice(
            key_file.cluster,
            key_file.approver.name,
            key_file.approver.sequence,
            host_time_ms() + DEVICE_REQUEST_TTL_MS,
            removed_key,
        )
    )
    message = (
        f"Removed device {label}. Remaining devices of {key_file.approver.name}: {', '.join(keys)}. Remove any device "
        "that you do not recognize."
    )
    return CommandResult({"removed": label}, messages=message)


def _read_device_request(file: Path) -> DeviceSigned[Device]:
    try:
        return decode(trim(read_file(file, 4096)), DeviceSigned[Device])
    except MalformedError as error:
        raise CallerError(
            f"{file} is not a device enrollment request from 'acp admin approvers key': {error}"
        ) from error
