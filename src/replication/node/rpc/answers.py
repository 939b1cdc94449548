"""What a node adds to its answers, so that a client need not trust them: its heights, and the proof of a decision."""

from __future__ import annotations

from typing import Final

from replication._util.codec import encode
from replication._util.limits import parse_proposal_id
from replication._util.tasks import wait_at_most
from replication.api.descriptions import ProposalProof
from replication.api.heights import NO_ATTESTATION
from replication.node.errors import BehindError
from replication.node.runtime.driver import Driver
from replication.node.storage.proofs import certificate_of
from replication.node.storage.proposal_index import late_key
from replication.node.storage.store import Store
from replication.protocol.schema.audit_chain import AuditEventType
from replication.protocol.schema.epochs import MAX_VOTERS

CATCH_UP_SECONDS: Final = 1.0
"""The time that a request waits for a block which its client has already seen."""

COMMIT_SECONDS: Final = 0.2
"""The time that a request waits for a block whose COMMIT this voter has signed. It saves the client a second call."""


class LogProgress:
    """How far this node's audit log has come."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    @property
    def height(self) -> int:
        """The height of the last stored block."""
        return self._driver.stored.height

    @property
    def block_seconds(self) -> float:
        """The time that the last block took from its proposal to its commit."""
        return self._driver.core.replica.pacemaker.last_block_ms / 1000

    async def attest(self, min_height: int, *, is_read: bool) -> int:
        """Wait until the node can answer a request, and return its `Heights.attested`.

        Raises:
            BehindError: The node lacks the block at `min_height`.
        """
        replica = self._driver.core.replica
        attested = replica.signed_height
        if is_read and self.height < attested:
            await wait_at_most(COMMIT_SECONDS, self._driver.stored.wait_until(lambda end: end.height >= attested))
        if self.height < min_height:
            await wait_at_most(CATCH_UP_SECONDS, self._driver.stored.wait_until(lambda end: end.height >= min_height))
        if self.height < min_height:
            raise BehindError(
                f"{replica.voter} is behind: it has block {self.height}, and this client has seen block {min_height}. "
                "Retry in a moment, or use another node."
            )
        return NO_ATTESTATION if replica.signing_disabled_reason else attested


def proposal_proof(store: Store, proposal_id: str) -> bytes:
    """Return the encoded `ProposalProof` of a proposal, or nothing unless it is decided."""
    row = store.proposals.row(parse_proposal_id(proposal_id))
    if row is None or row.tally is None:
        return b""
    chain = store.chain
    cited = list(store.proposals.ballots_of(late_key(proposal_id), 0, MAX_VOTERS))
    proposal = chain.proposal_of(row.entry)
    if row.status == "executed" and proposal.kind.is_change:
        changes = chain.entries(row.tally, MAX_VOTERS, AuditEventType.GOVERNANCE)
        cited += (entry for _, entry in changes if entry.proposal_id == proposal_id)
    sequences = (row.entry, *(entry.sequence for entry in (*store.proposals.receipts(row), *cited)))
    disclosure = store.disclosures.get(row.number) if proposal.call else None  # Only a call has excerpts.
    return encode(
        ProposalProof(
            certificate_of(store, row.entry, chain.proof_of(row.tally), ()),
            tuple(map(chain.proof_of, sequences)),
            disclosure if disclosure is not None and disclosure.excerpts else None,
        )
    )
