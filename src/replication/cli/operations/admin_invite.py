"""The `acp admin approvers invite` command, which sets up a phone through a shared console.

The command and the console communicate through the console's directory. The command stores an invitation there, and
shows its link as a QR code. The phone opens the link and generates a key, and the console saves the phone's enrollment
request, for which the command has been waiting. The voters must still approve that request.

On a host with the systemd units, root runs the command, and each step runs as the user of the console or of the node.
Root takes the console's URL from its own configuration, because the console may be compromised.
"""

from __future__ import annotations

import io
import json
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import segno
from rich.text import Text

from replication._util.codec import decode, encode
from replication._util.files import read_if_present
from replication._util.host.systemd import TMPFILES
from replication._util.paths import remove_file
from replication._util.shell import shell_quote
from replication.admin.hosts import host_services
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.discovery import suggest_directory
from replication.cli.common.host_service import NODE_USER
from replication.cli.common.installed_host import run_as
from replication.cli.common.options import DirectoryOption
from replication.cli.common.output import CommandResult, confirm
from replication.cli.decisions.console import DIRECTORY, normalize_origin
from replication.cli.decisions.vote import check_change, vote
from replication.cli.operations.admin_approvers import NameArgument
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.errors import CallerError, OperatorError
from replication.protocol.schema.approvers import Device, DeviceSigned, EnrollApprover
from replication.ui.console.devices import ConsoleDirectory
from replication.ui.text.describe import device_text, fingerprint

POLL_SECONDS: Final = 0.2


def invite(name: NameArgument, directory: DirectoryOption = None) -> Iterator[CommandResult]:
    """Show a QR code that sets up a phone as an approver's device.

    The phone generates its own key. The command then waits for the phone's enrollment request. Run it on the host of
    the shared console, with the same --dir as the console.

    Without --dir, run the command as root on a host with the systemd units. If that host also runs a voter, the command
    asks you to confirm the key's fingerprint. It then proposes the enrollment, and casts that voter's vote.

    Examples:
        acp admin approvers invite alice
        acp admin approvers invite alice --dir viewer
    """
    service = host_services.VIEWERS["console"]
    if directory is None:  # No directory is discovered, because it selects the origin to which the phone connects.
        if not TMPFILES.exists():
            raise CallerError(f"No directory was specified. Use the --dir of the shared console.{suggest_directory()}")
        host_services.require_installed("--dir")
    console = ConsoleDirectory((directory or service.directory) / DIRECTORY)

    def as_console(work: Callable[[], str]) -> str:
        return work() if directory else run_as(service.user, work, str)

    secret = as_console(lambda: _create_invitation(console, name))
    origin = console.origin if directory else _configured_origin()
    link = f"{origin}/enter?link={secret}"
    message = f"Ask {name} to scan this QR code within 15 minutes. The code works once."
    yield CommandResult({"link": link}, _qr_code(link), link, messages=message)
    device = decode(as_console(lambda: _wait_for_device(console, name, secret)).encode(), DeviceSigned[Device])
    file = console.device_request_file(name)
    if (device.record.approver, device.record.origin) != (name, origin):
        raise OperatorError(f"{file} does not match the invitation. The console may be compromised, so check its host.")
    nodes = [] if directory else host_services.enabled_services(NODE_USER)
    node = nodes[0] if len(nodes) == 1 else None
    messages = (
        f"Device {device.record.label} has the fingerprint {fingerprint(device.key)}. Check that {name} sees the same "
        "fingerprint.",
        "For a first device, or to replace all devices, answer y below."
        if node
        else f"For a first device, an operator runs:  acp admin approvers enroll {shell_quote(file)}",
        f"For an additional device, {name} opens:  {origin}/devices",
    )
    yield CommandResult({"request": file, "fingerprint": fingerprint(device.key)}, messages=messages)
    if node:
        confirm(f"Vote to make {device_text(device)} the only device of {name}?")
        proposal_id, *lines = run_as(node.user, lambda: _enroll(node.directory, device), list[str])
        yield CommandResult({"proposal_id": proposal_id}, messages=lines)


def _configured_origin() -> str:
    """Return the origin that root gave the console. A console that chose its own could invent trust domains."""
    file = host_services.CONFIG_DIR / "console.env"
    options = (read_if_present(file) or b"").decode()
    if not (origins := re.findall(r"""(?m)^[^#\n]*--origin[ =\\"']+([^\s\\"']+)""", options)):
        raise OperatorError(f"{file} has no --origin. Add the console's origin there, or use --dir as its user.")
    return normalize_origin(origins[-1])


def _create_invitation(console: ConsoleDirectory, name: str) -> str:
    """Return the secret of a new invitation."""
    if not console.origin:
        raise CallerError(
            f"No shared console has run with {console.path.parent}. Start it first: acp console --origin URL --listen "
            "ADDRESS"
        )
    secret = console.invitations.invite(name)
    remove_file(console.device_request_file(name))
    return secret


def _qr_code(link: str) -> Text:
    code = io.StringIO()
    segno.make_qr(link).terminal(code, compact=True)
    # The block characters are the light modules of the QR code, so the colors must not depend on the terminal theme.
    return Text(code.getvalue(), style="bright_white on black", no_wrap=True, overflow="ignore")


def _wait_for_device(console: ConsoleDirectory, name: str, secret: str) -> str:
    """Return the enrollment request that answers an invitation, as JSON."""
    while console.invitations.link_holder(secret):
        time.sleep(POLL_SECONDS)
    if (device := console.device_request(name)) is None:
        raise CallerError("The invitation expired or was replaced by a newer invitation. Run the command again.")
    return encode(device).decode()


def _enroll(node_dir: Path, device: DeviceSigned[Device]) -> list[str]:
    """Propose a device and vote for it, unless there is a warning. Return the proposal's ID, followed by messages."""
    change = EnrollApprover(device)
    with ConnectionOptions(node_dir=node_dir).open() as client:
        proposal = client.propose(GOVERNANCE, change.approver, json.loads(encode(change)), expiry_ms=0)
        if warnings := check_change(client, proposal):
            return [
                proposal.id,
                *warnings,
                f"No vote was cast. To vote anyway, run: sudo acp vote {proposal.id} approve",
            ]
        if not any(APPROVER + change.approver in group for group in client.epoch().rules.approval.groups.values()):
            warnings.append(
                f"Warning: {change.approver} is in no group, so their votes do not count. Add the name with acp admin "
                "rules propose, or undo a typo with acp admin approvers remove."
            )
        return [
            proposal.id,
            *warnings,
            *vote(client, proposal.id, "approve", "The fingerprint matches.", yes=True).messages,
        ]
