"""An approver's device whose key is in a file.

A key file signs only what f + 1 voters agree on, and a command reports success only when f + 1 have it on record. One
node could show a harmless proposal with the digest of another, or pretend that a stolen device is gone.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from replication._util.codec import encode
from replication._util.limits import MAX_TEXT
from replication.api.messages import (
    ApproverInfo,
    Approvers,
    GetProposalRequest,
    ListApproversRequest,
    ProposalInfo,
    SubmitStatementRequest,
)
from replication.cli import views
from replication.cli.output import confirm
from replication.client import Client, UsageError
from replication.consensus.canonical import is_text
from replication.crypto.keys import SigningKey
from replication.errors import CallerError
from replication.schema.records import AddDevice, Approval, DeviceSigned, RemoveDevice


class KeyFile:
    """An enrolled device whose key is in a file. Raises KeyFileError, or CallerError if it is not enrolled."""

    def __init__(self, client: Client, path: Path) -> None:
        self._client = client
        self._key = SigningKey.load(path)
        if client.handle.genesis is None:
            raise UsageError("A device signs for the cluster of a genesis file. Give --dir or --node-dir.")
        approver = owner_of(client.agreed(ListApproversRequest()), self._key.public_key)
        if approver is None:
            raise CallerError(f"The key in {path} is not enrolled, or was taken off. See acp approvers list.")
        self.cluster = client.handle.genesis.cluster
        self.approver = approver

    def submit(self, record: Approval | AddDevice | RemoveDevice) -> None:
        """Sign a record and hand it to all voters, so that none can hold it back."""
        self._client.agreed(SubmitStatementRequest(encode(DeviceSigned.by(self._key, record))))

    def say(self, proposal_id: str, value: Literal["approve", "reject"], reason: str, *, ask: bool) -> ProposalInfo:
        """Put this approver's word on record, and return the proposal. With `ask`, show it and wait for a yes first."""
        client = self._client
        name = self.approver.name
        if len(reason) > MAX_TEXT or not is_text(reason):
            raise CallerError(f"The reason must be text of at most {MAX_TEXT} characters.")
        about = client.agreed(
            GetProposalRequest(proposal_id), lambda found: found.evidence is not None or found.decided
        )
        if ask:
            shown = views.whole(about, client.voters(), client.epochs_for(about))
            confirm(f"Say {value} as {name}? It cannot be taken back.", *shown)
        self.submit(Approval(self.cluster, name, about.digest, value, reason, views.now_ms()))

        def has_word(found: ProposalInfo) -> bool:
            return any((word.approver, word.value) == (name, value) for word in found.approvals)

        found: ProposalInfo = client.agreed(GetProposalRequest(proposal_id), has_word)
        return found


def owner_of(approvers: Approvers, public_key: bytes) -> ApproverInfo | None:
    """The approver who has a device with this key."""
    return next((one for one in approvers.items if any(own.key == public_key for own in one.devices)), None)
