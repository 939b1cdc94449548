"""Signs an approver's votes and other statements with a device key that is stored in a file.

An approver is a human who votes with a key of their own instead of through a node. The commands that take --device open
that key as a `KeyFile`, sign a statement locally, and submit it to the voters.

The key signs only data on which f + 1 voters agree, because at least one of them is correct. For the same reason, a
command reports success only after f + 1 voters confirm the commit. A single compromised node could otherwise show a
harmless proposal with the digest of another proposal, or falsely report that a stolen device was removed.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from agent_consensus.formats.canonical import is_text
from replication._util.codec import encode
from replication._util.limits import MAX_TEXT
from replication._util.times import host_time_ms
from replication.api.client import Client
from replication.api.messages.cluster import ListApproversRequest
from replication.api.messages.voting import GetProposalRequest, ProposalInfo, StatementInfo, SubmitStatementRequest
from replication.errors import CallerError
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.approvers import (
    AddDevice,
    Approval,
    DeviceSigned,
    RemoveDevice,
    RequestGrant,
    RevokeGrant,
)
from replication.protocol.schema.free_text import mask_reason
from replication.ui.text.status import find_device_owner


class KeyFile:
    """An enrolled approver device whose key is stored in a file.

    Raises:
        KeyFileError: The key file cannot be loaded.
        CallerError: The key is not enrolled.
    """

    def __init__(self, client: Client, path: Path) -> None:
        self._client = client
        self._key = SigningKey.load(path)
        approver = find_device_owner(client.call_confirmed(ListApproversRequest()).items, self._key.public_key)
        if approver is None:
            raise CallerError(
                f"The key in {path} is not enrolled or has been removed. Run 'acp admin approvers list' to see "
                "the enrolled devices."
            )
        self.cluster = client.epoch_chain().genesis.cluster
        self.approver = approver

    def submit(self, record: Approval | AddDevice | RemoveDevice | RequestGrant | RevokeGrant) -> StatementInfo:
        """Sign a statement and submit it to all voters, so that no single voter can withhold it."""
        request = SubmitStatementRequest(encode(DeviceSigned.by(self._key, record)))
        result: StatementInfo = self._client.call_confirmed(request)
        return result

    def vote(self, proposal: ProposalInfo, value: Literal["approve", "reject"], reason: str) -> ProposalInfo:
        """Submit the approver's vote on a result of `read_confirmed`, and return the updated proposal."""
        client = self._client
        name = self.approver.name
        if len(reason) > MAX_TEXT or not is_text(reason):
            raise CallerError(f"The reason must be text of at most {MAX_TEXT} characters.")
        self.submit(Approval(self.cluster, name, proposal.digest, value, mask_reason(reason), host_time_ms()))

        def has_approval(current: ProposalInfo) -> bool:
            return any((approval.approver, approval.value) == (name, value) for approval in current.approvals)

        current: ProposalInfo = client.call_confirmed(GetProposalRequest(proposal.id), has_approval)
        return current


def read_confirmed(client: Client, proposal_id: str) -> ProposalInfo:
    """Return a proposal as f + 1 voters report it."""
    proposal: ProposalInfo = client.call_confirmed(
        GetProposalRequest(proposal_id), lambda current: current.evidence is not None or current.decided
    )
    return proposal
